"""Keeps the state of a loop of a torch.distributed program on the server, under `gradfold run`.

1. The loops of a program are numbered in the order in which they begin. Each has its own state.
2. If the server has a state of the loop, all ranks check that it belongs to this training, and
   load it. If that loop has ended, the program goes on behind it, as it did the first time.
3. The ranks meet before some steps. There they learn how long steps take, and so all choose the
   same step for the next meeting. No other step has a collective of this file.
4. At a meeting, they store a state if enough time has passed since the last one. A state that
   cannot be stored is a warning: the training goes on, and the state before it stays.
5. The end of the loop stores a last state. A `break` stores none, because the other ranks may be
   elsewhere. A new start then repeats the last steps, and comes to the same `break`.
"""

import itertools
import math
import os
import sys
import time
import weakref
from collections.abc import Iterable
from typing import Any

from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.replica_check import Inputs, Replicas
from gradfold._checkpoint.serialization import Pieces, pieces
from gradfold._checkpoint.state_dict import Objects, with_borrowed
from gradfold._checkpoint.storage import CheckpointStorage, Entry
from gradfold._diloco.registry import registry
from gradfold._torch_utils.internals import not_compiled

_SHARE = 0.03  # of the time of a training that states may take
_MANY_LOOPS = 3

_numbers = itertools.count()
_open: "weakref.WeakSet[CheckpointManager]" = weakref.WeakSet()


def is_launched() -> bool:
    """True under `gradfold run`."""
    return bool(os.environ.get("GRADFOLD_ATTEMPT_ID"))


def check_interval(every: int | None) -> None:
    if every is not None and every < 1:
        raise ValueError(f"every is {every}, but must be at least 1")


class Interval:
    """Chooses the steps of meetings and states. Ranks that pass the same numbers choose alike.

    step: with which this start begins;  every: steps between states, or None to adapt them
    meeting: the step before which the ranks meet next;  since: the step of the last state"""

    def __init__(self, step: int, every: int | None):
        self._first, self._every, self.since = step, every, step
        self._cost = self._last_cost = self._pace = 0.0  # seconds for a state, and for a step
        self.meeting = (step // every + 1) * every if every else step + 1

    def is_due(self, step: int, seconds: float) -> bool:
        """Called at a meeting. seconds: of training since the last state"""
        self._pace = seconds / max(step - self.since, 1)
        self._plan(step, seconds)
        return bool(self._every) or seconds >= 0.9 * self._cost / _SHARE

    def after_state(self, step: int, seconds: float) -> None:
        """seconds: that the state took. One slow state, as in a restart of the server, does not
        make the interval longer."""
        self._cost, self._last_cost = min(seconds, self._last_cost or seconds), seconds
        self.since = step
        self._plan(step, 0.0)

    def _plan(self, step: int, seconds: float) -> None:
        """The first steps tell little about later ones. So the distance of meetings doubles."""
        steps = math.ceil((self._cost / _SHARE - seconds) / max(self._pace, 1e-9))
        self.meeting = (
            (step // self._every + 1) * self._every
            if self._every
            else step + max(1, min(steps, step - self._first))
        )


class CheckpointManager:
    """All ranks make the same calls. Raises ValueError if the stored state is of another training.

    total: the steps that this rank plans, if it knows them
    step:  the steps that the loaded state has made;  has_ended: it is the last state of the loop
    continues: a state was loaded, and the loop goes on from it
    ranks_before: the number of ranks that wrote the state;  is_own: this rank is one of them"""

    @not_compiled
    def __init__(self, things: Iterable[Any], total: int | None, every: int | None):
        if _open:
            raise RuntimeError(
                "cannot begin a loop with stored states inside of another one: a new start could "
                "not tell which inner loop a state belongs to. Keep only one of the two"
            )
        self.ranks = ranks = Ranks()
        self._objects, self._job = Objects(things), os.environ["GRADFOLD_JOB"]
        self._identity = {**self._objects.identity, "total": total}
        totals = set(ranks.gather(total or 0, int))
        # With DDP's join(), a rank with fewer steps takes no part in later meetings.
        self._limit = math.inf if len(totals) == 1 else min(totals)
        loop = next(_numbers)
        if loop == 0:
            self._objects.refuse_running_loaders()
        self._saved = CheckpointStorage(ranks, self._job, loop)
        entry = self._saved.entry or Entry(0, False, ranks.size, 0, 0)
        self.step, self.has_ended, self.ranks_before = entry.step, entry.is_last, entry.ranks
        self.continues = self._saved.entry is not None and not self.has_ended
        self.is_own = ranks.rank < self.ranks_before
        self._loaded = self._read(total) if self._saved.entry else None
        self.load()
        if loop + 1 == _MANY_LOOPS:
            ranks.say(
                "the server keeps the last state of each loop of this program. To save its "
                "memory, make one loop of all epochs"
            )
        self._replicas = Replicas(ranks, self._objects.wrapped)
        self._inputs = Inputs(ranks, self._objects.wrapped)
        self._interval, self._trains_since = Interval(self.step, every), time.monotonic()
        self._has_failed = False
        _open.add(self)

    def _download(self) -> tuple[dict[str, Any], dict[str, Any]]:
        identity, state = self._saved.read(min(self.ranks.rank, self.ranks_before - 1))
        return identity, with_borrowed(state, lambda rank: self._saved.read(rank)[1])

    def _read(self, total: int | None) -> dict[str, Any]:
        ranks, objects = self.ranks, self._objects
        same_ranks = ranks.size == self.ranks_before
        found, unread = ranks.transfer(self._download)
        identity, state = found or ({}, {})
        complaint = (
            unread
            or objects.difference(identity, ranks, self.ranks_before)
            or objects.other_frozen(state)
        )
        if not complaint and same_ranks and identity.get("total") != total:
            complaint = f"it was planned for {identity.get('total')} steps, not {total}"
        if complaint := ranks.first_complaint(complaint):
            refusal = (
                f"cannot continue job '{self._job}' in step {self.step}: {complaint}. "
                "To begin anew, use `gradfold run --fresh`, or another job name"
            )
            if not unread:  # a transfer may succeed in the next start
                self._saved.refuse(refusal)
            raise ValueError(refusal)
        if self.has_ended:
            ranks.say(
                f"job '{self._job}' has made all {self.step} steps of this loop before. The "
                "program goes on with their result; `gradfold run --fresh` begins anew"
            )
        else:
            ranks.say(
                f"job '{self._job}' continues in step {self.step}"
                + (
                    ""
                    if same_ranks
                    else f", with {ranks.size} ranks instead of {self.ranks_before}. "
                    "The learning rate stays, and some data may be repeated or left out"
                )
            )
        if identity.get("program") != objects.identity["program"]:
            ranks.say(
                f"warning: {sys.argv[0]} has changed since this state was stored. If that "
                "changes the training, stop it and use `gradfold run --fresh`"
            )
        if objects.has_other_weights(identity):
            ranks.say(
                f"job '{self._job}' began with other weights than this start has made, and "
                "its state replaces them. That is right for a model that is built without a "
                "seed. If this is another training, use `gradfold run --fresh`"
            )
        return state

    def load(self) -> None:
        """Loads the state again, if the loop has not made a step yet."""
        if self._loaded:
            self._objects.load(self._loaded, self.is_own)

    @not_compiled
    def before_step(self, step: int) -> None:
        """Called at the moment of a step with which a new start can continue."""
        self._end_loading()
        if self._interval.meeting <= step < self._limit:
            if self._interval.is_due(step, self._longest(self._trains_since)):
                self.store(step)

    def _end_loading(self) -> None:
        if self._loaded and self.is_own:  # a new iterator of a loader has drawn random numbers
            self._objects.load_generators(self._loaded)
        self._loaded = None

    def _longest(self, since: float) -> float:
        return float(max(self.ranks.gather(time.monotonic() - since, float)))

    def store(self, step: int, is_last: bool = False) -> None:
        began = time.monotonic()
        registry.verify()
        self._inputs.compare()
        self._replicas.compare(step, max(step - self._interval.since, 1))
        data: Pieces = []
        complaint = ""
        try:
            data = pieces(self._objects.state())
        except Exception as error:  # also of a state_dict() of the program
            complaint = str(error) or type(error).__name__
        complaint = self.ranks.first_complaint(complaint) or self._saved.write(
            step, is_last, self._identity, data
        )
        if complaint and not self._has_failed:
            self.ranks.say(
                f"cannot store the state of job '{self._job}' after {step} steps: "
                f"{complaint}. The training goes on, but a new start would repeat "
                "these steps"
            )
        self._has_failed = bool(complaint)
        self._interval.after_state(step, self._longest(began))
        self._trains_since = time.monotonic()

    @not_compiled
    def end(self, step: int) -> None:
        """Called when the loop has ended on all ranks."""
        self._end_loading()
        registry.finish()
        if not self.has_ended and self._limit == math.inf:
            self.store(step, is_last=True)
        self.close()

    def close(self) -> None:
        """Needs no other rank. May be called repeatedly."""
        _open.discard(self)
        self._loaded = None
        self._inputs.close()
        self._saved.close()
