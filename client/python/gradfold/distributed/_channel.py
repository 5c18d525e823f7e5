"""Sums and moves bytes between the workers of one group, through the server.

1. A collective consists of steps. A step is one round of a part: see _layout. The first step also
   has a round of the part "calls", which sums a hash of the call. So different calls are noticed,
   and the web page has one round for each collective.
2. All parts are in memory only, so that no step waits for a disk. The library repeats requests
   after a lost connection. But a restarted server has lost the parts, perhaps when only some
   workers had the result of a step.
3. A step ends only when all workers have pushed. So no worker is more than one step ahead, and each
   keeps the pushes of its last step.
4. After a loss, the workers meet in round 0 of the part "meeting", and tell how many steps they
   have made. Those that are ahead push their last step again. All other parts get new names, from
   random numbers of this meeting. So a round of a part never means two different steps.
5. Each worker always has a pull waiting for round 1 of the meeting. This watch fails if the part is
   lost or deleted, and then the worker comes to a new meeting, also if its program is busy.
6. A worker that leaves calls a meeting, too. So it stays until all have the last result, and the
   others know at once that no further collective can succeed.
"""

import contextlib
import hashlib
import math
import os
import time
from typing import Any, Callable, Dict, List, Mapping, NamedTuple, Optional, Sequence

import numpy as np
from numpy.typing import NDArray

from .. import errors
from .._arrays import NUMPY
from .._buckets import Memory, Rounds
from .._client import AnyJob, Client
from .._job import Node, Part
from .._operation import Operation
from ..torch._patience import POLL
from ..torch._scalars import logged
from ..torch._servers import NO_ANSWER
from ._layout import BLOCK_BYTES, Cut, Kind, node_bytes, nodes_of, rounds_of
from ._waiting import CALL_SECONDS, TICK, Failure, Wait

PREFIX = "c10d."  # of the names of all parts
_CALLS = Kind("calls", "i64", "sum", 0)
_GONE = (errors.NotFound, errors.FutureRound)  # the part is lost, or was created anew since
_MEETING_SECONDS = 2.0  # after this time, a worker pushes its row again
_LEAVING_SECONDS = 3.0  # how long a worker that leaves waits for the others

Bytes = NDArray[np.uint8]


class Mismatch(Exception):
    """The workers make different calls."""


class _Lost(Exception):
    """The workers must meet."""


class _Round(NamedTuple):
    kind: Kind
    push: Mapping[int, NDArray[Any]]
    pull: Mapping[int, NDArray[Any]]
    weight: int = 1
    scalars: Mapping[str, float] = {}  # for the web page


class Channel:
    """One thread at a time may use a channel. It must call tend() often while it has no work.

    name:     the same on all workers, and never used before in the job
    names:    of the workers, for messages
    lanes:    see node_bytes()
    is_shown: the web page shows the collectives of this channel"""

    def __init__(self, client: Client, job: str, name: str, worker: int, names: Sequence[str],
                 lanes: int, is_shown: bool = False):
        self._client, self._worker, self._names = client, worker, names
        self._lanes, self._is_shown = lanes, is_shown
        self._meeting = Part(job, f"{PREFIX}{name}.meeting")
        self._stem, self._suffix = f"{PREFIX}{name}", ""
        self._parts: Dict[Kind, Rounds] = {}  # those that this worker has used since the meeting
        self._memory = Memory(client)
        self._steps = 0
        self._last: List[_Round] = []
        self._row: Optional[List[int]] = None  # for the meeting to which this worker is going
        self._deletes = False  # the part of the last meeting may still exist
        self._watch: Optional[Operation[Any]] = None
        self._is_ahead = False  # others need the pushes of the last step
        self._left: List[int] = []  # the workers that have left

    # -- Collectives ------------------------------------------------------------------------------

    def exchange(self, call: str, wait: Wait, kind: Kind = _CALLS, lengths: Sequence[int] = (),
                 sent: Optional[Mapping[int, Bytes]] = None,
                 received: Optional[Mapping[int, Bytes]] = None, weight: int = 1) -> None:
        """Sums the pieces that the workers send. Raises Mismatch or Failure.

        call:           must be equal on all workers, and must determine `kind` and `lengths`
        lengths:        bytes of each piece
        sent, received: {number of a piece: its bytes}; a piece may be summed in place"""
        digest = int.from_bytes(hashlib.sha256(call.encode()).digest()[:5], "little")
        first = [_Round(_CALLS, {0: np.array([digest])}, {0: np.empty(1, np.int64)},
                        scalars=logged.take() if self._is_shown else {})]
        for cuts in rounds_of(kind, self._lanes, tuple(lengths)) if any(lengths) else []:
            self._move(first, kind, cuts, sent or {}, received or {}, weight, wait)
            first = []
        if first:
            self._step(first, wait)

    def _move(self, first: List[_Round], kind: Kind, cuts: List[Cut], sent: Mapping[int, Bytes],
              received: Mapping[int, Bytes], weight: int, wait: Wait) -> None:
        dtype = NUMPY[kind.dtype]
        push, pull, ends = {}, {}, []
        room = self._room(kind, sum(cut.end - cut.begin for cut in cuts if cut.piece in sent))
        for piece, begin, end, node in cuts:
            if piece in sent:
                data, copy, room = sent[piece][begin:end], room[:end - begin], room[end - begin:]
                copy[:data.size], copy[data.size:] = data, 0
                push[node] = copy.view(dtype)
            if piece in received:
                place = received[piece][begin:end]
                if place.size < end - begin:
                    ends.append((place, np.empty(end - begin, np.uint8)))
                    place = ends[-1][1]
                pull[node] = place.view(dtype)
        self._step([*first, _Round(kind, push, pull or _anything(kind), weight)], wait)
        for place, padded in ends:
            place[:] = padded[:place.size]

    def _room(self, kind: Kind, nbytes: int) -> Bytes:
        """Memory for the pushes of a step. They are copies, because they must outlive the call."""
        if kind.block_bytes < BLOCK_BYTES or not nbytes:
            return np.empty(nbytes, np.uint8)
        largest = sum(node_bytes(kind._replace(dtype="f16"), self._lanes))  # it has the most nodes
        return self._memory.take(largest // 4 + 1).view(np.uint8)

    def _step(self, rounds: List[_Round], wait: Wait) -> None:
        while True:
            with contextlib.suppress(_Lost):
                while not self._catch_up(wait):
                    wait.tick(lambda: self._missing(self._meeting, 0))
                if self._left:
                    raise Failure(
                        f"{wait.who} cannot finish {wait.call}: {self._list(self._left)} has ended "
                        "or has destroyed the process group. All ranks must make the same calls")
                is_same = self._run(rounds, wait)
                break
        self._steps += 1
        self._last = [one._replace(pull=one.pull if one.kind == _CALLS else _anything(one.kind))
                      for one in (rounds if is_same else rounds[:1])]
        wait.progress()
        if not is_same:
            raise Mismatch

    def _run(self, rounds: List[_Round], wait: Wait) -> bool:
        """Makes one step. Returns False if the calls differ."""
        try:
            for one in rounds:
                self._create(one.kind, wait).send(0, one.push, one.pull, weight=one.weight,
                                                  scalars=one.scalars)
            for one in rounds:
                self._await(self._parts[one.kind], wait)
                if one.kind == _CALLS and one.pull[0][0] != one.push[0][0] * len(self._names):
                    return False
            return True
        except (_Lost, errors.Unavailable, *_GONE):
            self._call_meeting()
            raise _Lost from None
        finally:
            for part in self._parts.values():
                part.cancel()

    def _await(self, part: Rounds, wait: Wait) -> None:
        assert self._watch
        while not part.wait(TICK, *[self._watch] * (not self._watch.done)):
            if self._watch.done:  # but a closed round needs no meeting
                with contextlib.suppress(*NO_ANSWER):
                    if part.newest(CALL_SECONDS).round <= part.round:
                        raise _Lost
            wait.tick(lambda: self._missing(part.part, part.round))
        part.results()
        part.next()

    # -- Parts ------------------------------------------------------------------------------------

    def _create(self, kind: Kind, wait: Wait) -> Rounds:
        while kind not in self._parts:
            nodes = [Node("calls", (1,), "i64", auxiliary=True)] if kind == _CALLS else nodes_of(
                kind, self._lanes)
            made = Rounds(
                self._client, nodes, self._worker, len(self._names), non_finite="propagate",
                reduction="mean" if kind.reduction == "mean" else "sum",
                helper=not (self._is_shown and kind == _CALLS),
                reserve_bytes=1,  # so that the part does not use the memory kept for states
                round_bytes=sum(node_bytes(kind, self._lanes)) if kind.reduction == "move" else 0)
            try:
                made.begin(self._part(kind), CALL_SECONDS)
                self._parts[kind] = made
            except NO_ANSWER:
                wait.tick(lambda: f"the server {self._client.address}")
                time.sleep(POLL)
        return self._parts[kind]

    def _part(self, kind: Kind) -> Part:
        return Part(self._meeting.job, f"{self._stem}.{self._suffix}.{kind.name}")

    def _delete(self, part: Part) -> None:
        with contextlib.suppress(errors.NotFound):
            self._client.delete_job(part, CALL_SECONDS)

    def _missing(self, part: AnyJob, number: int) -> str:
        with contextlib.suppress(errors.Error):
            latest = self._client.describe(part, CALL_SECONDS).rounds[-1]
            absent = set(range(len(self._names))) - {self._worker, *latest.final_workers}
            if latest.round == number and absent:
                return self._list(sorted(absent))
        return f"the server {self._client.address}"

    def _list(self, workers: Sequence[int]) -> str:
        more = f" and {len(workers) - 8} more" if len(workers) > 8 else ""
        return " and ".join(self._names[worker] for worker in workers[:8]) + more

    # -- Meetings ---------------------------------------------------------------------------------

    def tend(self, wait: Callable[[], Wait]) -> None:
        """Helps the other workers after a loss. Returns within seconds if they are not there."""
        if self._row or self._is_ahead or self._watch and self._watch.done:
            with contextlib.suppress(_Lost):
                self._catch_up(wait())

    def leave(self, wait: Wait) -> None:
        """Waits until the others have the last result. Gives up after some seconds, or at the end
        of `wait` if the server does not answer."""
        end = time.monotonic() + _LEAVING_SECONDS
        with contextlib.suppress(Failure, errors.Error):
            if self._row and not self._suffix:  # the others have never come
                self._row = None
                self._delete(self._meeting)
            while (self._watch or self._row) and time.monotonic() < end:
                if self._watch and not self._is_ahead:
                    self._call_meeting(leaves=True)
                with contextlib.suppress(_Lost):
                    if self._catch_up(wait) or not self._answers():
                        end = time.monotonic() + _LEAVING_SECONDS + _MEETING_SECONDS
                wait.tick(lambda: "the others")
        if self._watch:
            self._watch.cancel()

    def _answers(self) -> bool:
        with contextlib.suppress(*NO_ANSWER):
            return bool(self._client.ping(_MEETING_SECONDS))
        return False

    def _call_meeting(self, leaves: bool = False) -> None:
        """A new meeting cannot end without this worker. So deleting its part never does harm."""
        self._deletes = self._watch is not None
        if self._watch:
            self._watch.cancel()
        self._watch, self._is_ahead = None, False
        self._row = [self._steps, leaves, int.from_bytes(os.urandom(7), "little")]

    def _catch_up(self, wait: Wait) -> bool:
        """Returns True if a step can begin, or if a worker has left. False: try again."""
        if self._left:
            return True
        if not self._row and (not self._watch or self._watch.done):
            self._call_meeting()
        if self._row:
            try:
                table = self._meet()
            except (*NO_ANSWER, *_GONE):
                time.sleep(POLL)
                return False
            self._begin(table)
        if self._is_ahead:
            self._run(self._last, wait)
            self._is_ahead = False
        return True

    def _meet(self) -> NDArray[np.int64]:
        """Returns the rows of all workers. The push is repeated in each attempt, because another
        worker may have created the part anew."""
        if self._deletes:
            self._delete(self._meeting)
            self._deletes = False
        table = np.zeros((len(self._names), 3), np.int64)
        table[self._worker] = self._row
        self._client.create_job(self._meeting, [Node("rows", table.shape, "i64")], len(table),
                                retain_rounds=1, durability="memory", helper=True,
                                timeout=CALL_SECONDS)
        self._client.push(self._meeting, 0, self._worker, 0, {0: table}, final=True,
                          timeout=CALL_SECONDS)
        self._client.pull(self._meeting, 0, {0: table}, timeout=_MEETING_SECONDS)
        return table

    def _begin(self, table: NDArray[np.int64]) -> None:
        """Goes on with new parts, or ends the channel if a worker that leaves is not needed."""
        steps, leaves, _ = table.T
        self._row = None
        self._left = np.flatnonzero((leaves != 0) & (steps == steps.min())).tolist()
        if self._left and self._is_shown:
            self._parts.pop(_CALLS, None)  # the web page keeps showing the job
        with contextlib.suppress(*NO_ANSWER, *_GONE):
            for kind in self._parts:
                self._delete(self._part(kind))
            if self._left:  # the last worker that has read the table deletes it
                self._client.push(self._meeting, 1, self._worker, 0, final=True,
                                  timeout=CALL_SECONDS)
                if self._client.describe(self._meeting, CALL_SECONDS).open_round > 1:
                    self._delete(self._meeting)
        self._parts, self._suffix = {}, hashlib.sha256(table.tobytes()).hexdigest()[:12]
        if not self._left:
            self._is_ahead = bool(self._steps > steps.min())
            self._watch = self._client.pull_async(self._meeting, 1, {0: np.empty_like(table)},
                                                  timeout=math.inf)


def _anything(kind: Kind) -> Dict[int, NDArray[Any]]:
    """The smallest pull. A worker that needs no sum must still wait for the end of the round."""
    return {0: np.empty(1, NUMPY[kind.dtype])}
