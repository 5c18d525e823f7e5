"""Finds out whether all ranks stand at one place of the script, before gradfold makes collectives.

A rank that simply waited for the others could stop a healthy script: another rank may be in a
collective of the script, which the waiting rank would join only later. That happens with DDP's
join(), and if one rank validates alone.

1. A meeting is one all-gather of votes. So all ranks get the same result.
2. A rank that has waited for a while writes a key, with the number of collectives that it has begun
   in the script's groups.
3. A thread in each rank reads these keys while its own numbers are stalled. If its rank has begun
   more collectives, the rank cannot come, and the thread votes "absent" for it. A rank that is only
   slow has not begun more, so the others wait for it.
4. A rank that validates alone waits in DDP's broadcast of the buffers. The others would join that
   broadcast in their next forward pass. They do so now instead, and all ranks meet again.
5. Otherwise the meeting is missed. A rank that comes to its place later does not wait there.
"""

import itertools
import json
import logging
import threading
import weakref
import zlib
from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from gradfold import errors
from gradfold._torch_utils import internals
from gradfold.distributed._bootstrap import Members
from gradfold.distributed._watchdog import CALL_SECONDS, Failure

logger = logging.getLogger(__name__)

_TICK_SECONDS = 0.5
_SLOW_TICKS = 4  # ticks between two reads of the keys, after as many reads in a row
_MODELS = 8  # a vote describes so many of the newest DDP models that span all ranks

_model_numbers = itertools.count()
_models: "list[weakref.ref[DistributedDataParallel] | None]" = [None] * _MODELS


def note_model(ddp: DistributedDataParallel) -> None:
    """Is called for each new DDP model."""
    if ddp.process_group.size() == dist.get_world_size():
        _models[next(_model_numbers) % _MODELS] = weakref.ref(ddp)


def _living_models() -> dict[int, DistributedDataParallel]:
    models = {slot: reference() for slot, reference in enumerate(_models) if reference}
    return {slot: ddp for slot, ddp in models.items() if ddp is not None}


def _collectives_begun() -> dict[str, int]:
    """Counts those of the default group and of the groups of DDP, by the name of the group."""
    groups = [dist.group.WORLD, *(ddp.process_group for ddp in _living_models().values())]
    return {group.group_name: internals.collectives_begun(group) for group in groups if group}


class _Vote(NamedTuple):
    """The lists have an entry for each slot of `_models`.

    Attributes:
        place: The checksum of the name of the meeting.
        owing: The collectives that the rank has begun in the model's group, if its next forward
            pass will broadcast the buffers. Otherwise -1.
        ahead: Likewise, if the rank has begun or made that broadcast.
    """

    is_present: bool
    place: int
    owing: list[int]
    ahead: list[int]

    @classmethod
    def of_this_rank(cls, is_present: bool, place: int) -> "_Vote":
        owing, ahead = [-1] * _MODELS, [-1] * _MODELS
        for slot, ddp in _living_models().items():
            if ddp.process_group.size() == dist.get_world_size() and not internals.is_joining(ddp):
                counts = owing if internals.owes_buffer_broadcast(ddp) else ahead
                counts[slot] = internals.collectives_begun(ddp.process_group)
        return cls(is_present, place, owing, ahead)

    def to_tensor(self) -> torch.Tensor:
        return torch.tensor([self.is_present, self.place, *self.owing, *self.ahead], device="cpu")

    @classmethod
    def from_row(cls, row: list[int]) -> "_Vote":
        return cls(bool(row[0]), row[1], row[2 : 2 + _MODELS], row[2 + _MODELS :])


def _owed_broadcast(votes: list[_Vote]) -> int | None:
    """Returns the slot of a model whose broadcast some ranks have begun, and present ones owe."""
    for slot in range(_MODELS):
        begun = max(vote.ahead[slot] for vote in votes)
        owing = [vote for vote in votes if vote.owing[slot] >= 0]
        if owing and all(vote.is_present and vote.owing[slot] < begun for vote in owing):
            return slot
    return None


class CheckpointBarrier:
    """The meetings of all ranks of the default process group."""

    def __init__(
        self, members: Members, all_gather: Callable[[torch.Tensor], torch.Tensor]
    ) -> None:
        self._members, self._all_gather = members, all_gather
        self._prefix = f"meeting/{members.name}/"
        self._lock = threading.Lock()  # is held during a vote
        self._votes = 0  # number of votes that this rank has completed
        self._missed: set[int] = set()  # the places of missed meetings that this rank may come to
        self._waiting: tuple[int, int] | None = None  # the number of the vote, and its place
        self._published: bytes | None = None
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="gradfold-meetings", daemon=True)
        self._thread.start()

    def meet(self, name: str) -> bool:
        """Returns True on all ranks if all have come to the place with this name."""
        place = zlib.crc32(name.encode())
        with self._lock:
            while place not in self._missed:
                self._waiting = self._votes, place
                try:
                    if self._vote(is_present=True, place=place):
                        return True
                finally:
                    self._waiting = None
            self._missed.remove(place)
            return False

    def close(self) -> None:
        self._is_closed.set()
        self._thread.join(_TICK_SECONDS)

    def _vote(self, is_present: bool, place: int) -> bool:
        """Returns True if the ranks have met. Otherwise they vote again, or the place is missed."""
        own = _Vote.of_this_rank(is_present, place)
        votes = [_Vote.from_row(row) for row in self._all_gather(own.to_tensor()).tolist()]
        self._votes += 1
        slot = _owed_broadcast(votes)
        if slot is not None:
            if own.owing[slot] >= 0:
                internals.broadcast_buffers_early(_living_models()[slot])
            return False
        if all(vote.is_present and vote.place == place for vote in votes):
            return True
        self._missed.update(vote.place for vote in votes)
        return False

    # -- The thread -------------------------------------------------------------------------------

    def _watch(self) -> None:
        last_state, ticks = None, 0
        while not self._is_closed.wait(_TICK_SECONDS):
            try:
                waiting, begun = self._waiting, _collectives_begun()
                ticks = ticks + 1 if (waiting, begun) == last_state else 0
                last_state = waiting, begun
                self._publish([*waiting, begun] if waiting and ticks else None)
                if not waiting and (0 < ticks < _SLOW_TICKS or ticks % _SLOW_TICKS == 1):
                    self._excuse_if_ahead(begun)
            except (errors.Error, Failure, RuntimeError, ValueError) as error:
                logger.debug("cannot tell where the other ranks wait: %r", error)

    def _publish(self, wait: list[object] | None) -> None:
        value = json.dumps(wait).encode() if wait else None
        if value == self._published:
            return
        client, job = self._members.client(), self._members.job
        if value:
            client.create_keys(job, timeout=CALL_SECONDS)
        key = f"{self._prefix}{self._members.me}"
        client.put(job, key, value, exact=not value, timeout=CALL_SECONDS)
        self._published = value

    def _excuse_if_ahead(self, begun: dict[str, int]) -> None:
        client, job = self._members.client(), self._members.job
        _, entries = client.read(job, self._prefix, timeout=CALL_SECONDS)
        for _, value in entries.values():
            number, place, theirs = json.loads(value or b"")
            is_ahead = any(count > theirs.get(group, count) for group, count in begun.items())
            if is_ahead and self._lock.acquire(blocking=False):
                try:
                    if number == self._votes and not self._is_closed.is_set():
                        self._vote(is_present=False, place=place)
                finally:
                    self._lock.release()
