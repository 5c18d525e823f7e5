"""Lets a restarted worker go on with its own random numbers.

The other workers can send a restarted worker everything but its generators. So each worker keeps
their states in keys of the server.

1. When a step begins, and before its exchange, the worker looks at its generators. If the program
   has drawn from one, the worker puts a record: the moment, and the states. It keeps a few records.
2. A restarted worker loads its newest record that is not later than the step with which it begins.
3. A worker may be killed between an exchange and the next step. Most programs draw nothing there,
   so the record of the exchange is exact. Otherwise the worker takes the state of another worker
   that had the same one at the exchange. Without such a worker, it draws these numbers twice.

DiLoCo's workers have no ranks, so a new worker can have the name of another one. It takes over only
those generators that have begun with the same state in both.

A record that cannot be put never stops a training.
"""

import contextlib
import zlib
from typing import Any, Callable, Dict, Iterable, List, Mapping, Optional, Tuple

import numpy as np

from .. import errors
from .._job import Part
from .._log import warn
from .._operation import Operation
from ._generators import Drawn, is_same
from ._group import Group, everywhere
from ._patience import completes
from ._servers import CALL_SECONDS, Servers, draw
from ._state import loading, pack, unpack

Moment = Tuple[int, int]  # a step or a round, and a place within it
Record = Dict[str, Any]

RECORDS = 4  # of each worker. Others can be two steps behind, and a step has two records.
_KEYS = "random/"
_WAIT_SECONDS = 1.0  # the longest wait for the put of a record
_FORM = {"moment": {0: int, 1: int}, "in_loop": bool, "is_early": bool,
         "processes": [{"generators": {str: object}, "origins": {str: int}}]}


class Draws:
    """The records of one worker. All processes of its group call mark(), own(), begin(), note()
    and resume(). Only the leader calls the other methods.

    more: returns what else a record has of this process;  found: that part of a loaded record"""

    def __init__(self, group: Group, drawn: Drawn):
        self.group, self._drawn = group.add(self), drawn
        self.more: Callable[[], Any] = lambda: None
        self.found: Any = None
        self._origins: Dict[str, int] = {}  # hashes of the states of mark()
        self._found_origins: Dict[str, int] = {}  # those of a loaded record
        self._last: Any = None  # the processes of the last record
        self._draws_late = False  # the program has drawn between an exchange and the next step
        self._has_exchanged = self._has_warned = False
        self._writer, self._count = draw.getrandbits(62), 0
        self._puts: List[Optional[Operation[int]]] = [None] * RECORDS

    def connect(self, servers: Servers, part: Callable[[], Part], name: Any,
                lease: Optional[float] = None) -> None:
        """part: returns the part that has the keys;  name: of this worker, also after a restart"""
        self._client, self._reader = servers.client, servers.for_states  # no gradient delays a read
        self._part, self._name, self._lease = part, name, lease

    def mark(self, states: Mapping[str, Any]) -> None:
        """Notes the states with which these generators begin. Later calls change nothing."""
        for name in states.keys() - self._origins.keys():
            self._origins[name] = zlib.crc32(pack(states[name]).data)

    def own(self, states: Mapping[str, Any]) -> Dict[str, Any]:
        """Returns states of a loaded record without those that have begun otherwise here."""
        return {name: state for name, state in states.items()
                if self._origins.get(name) == self._found_origins.get(name)}

    # -- Step 1 -----------------------------------------------------------------------------------

    def begin(self) -> None:
        """Generators that change after this call are part of the records."""
        self._drawn.state()

    def note(self, moment: Moment, in_loop: bool, is_exchange: bool = False) -> None:
        """in_loop: the loop of a restarted process will call resume()"""
        if is_exchange:
            self._drawn.cancel()
        processes = self.group.gather({"generators": self._drawn.state(), "more": self.more(),
                                       "origins": dict(self._origins)})
        if not self.group.leads:
            return
        is_new = any(one["generators"] or one["more"] for one in processes) and \
            not is_same(processes, self._last)
        follows_exchange, self._has_exchanged = self._has_exchanged and not is_exchange, is_exchange
        is_awaited = follows_exchange and self._draws_late
        if follows_exchange:
            self._draws_late = is_new
        if is_new or is_awaited or is_exchange and self._draws_late:
            self._put({"moment": list(moment), "in_loop": in_loop, "processes": processes,
                       "is_early": is_exchange and self._draws_late}, waits=not is_exchange)

    def _put(self, record: Record, waits: bool) -> None:
        """The record of an exchange needs no wait, because it travels before the push."""
        self._count += 1
        self._last, place = record["processes"], self._count % RECORDS
        if before := self._puts[place]:
            before.cancel()
            self._check(before)
        self._puts[place] = put = self._client.put_async(
            self._part(), f"{_KEYS}{self._name}/{place}", pack(record).tobytes(), lease=self._lease,
            writer=self._writer + place, sequence=self._count)
        if waits:
            completes(put, _WAIT_SECONDS)

    def _check(self, put: Operation[int]) -> None:
        with contextlib.suppress(errors.Error):  # the exchange deals with a lost server or job
            try:
                put.wait()
            except (errors.ResourceExhausted, errors.PermissionDenied) as error:
                if not self._has_warned:
                    warn("cannot store the random generators of this worker, so it would repeat "
                         f"random numbers after a restart: {error}")
                self._has_warned = True

    # -- Steps 2 and 3 ----------------------------------------------------------------------------

    def _read(self, names: Iterable[Any]) -> List[List[Record]]:
        """Returns the records of each worker, the oldest first."""
        reads = [self._reader.read_async(self._part(), f"{_KEYS}{name}/", timeout=CALL_SECONDS)
                 for name in names]
        found: List[List[Record]] = [[] for _ in reads]
        with contextlib.suppress(errors.Error):
            for records, read in zip(found, reads):
                records += [unpack(np.frombuffer(value or b"", np.uint8), _FORM)
                            for _, value in sorted(read.wait()[1].values())]
                records.sort(key=lambda record: tuple(record["moment"]))
        return found

    def find(self, moment: Moment, other: Any = None, or_later: bool = False) -> Optional[Record]:
        """Returns the record with which this worker continues.

        other: the name of a worker for step 3;  or_later: any record is better than none"""
        mine, *theirs = self._read([self._name] + [other] * (other is not None))
        return _completed(_at(mine, moment), theirs[0] if theirs else [], moment) or (
            mine[-1] if mine and or_later else None)

    def of_all(self, moment: Moment, workers: int) -> List[Optional[Record]]:
        """Returns the records of workers that are numbered from 0, for a stored state."""
        found = self._read(range(workers))
        return [_completed(_at(one, moment), found[self._name], moment) for one in found]

    def offer(self, records: List[Optional[Record]]) -> None:
        """Lets each worker find its record of of_all()."""
        for name, record in enumerate(records):
            if record:
                with contextlib.suppress(errors.ResourceExhausted):
                    self._client.put(self._part(), f"{_KEYS}{name}/stored", pack(record).tobytes())

    def clear(self, of_all: bool = False) -> None:
        """Deletes the records of this worker, or those of all."""
        with contextlib.suppress(errors.Error):
            self._client.put(self._part(), _KEYS if of_all else f"{_KEYS}{self._name}/", None,
                             timeout=CALL_SECONDS)

    def load(self, record: Record) -> None:
        """Continues with a record of find()."""
        self._put(record, waits=True)
        self._load(record)

    @everywhere
    @loading()
    def _load(self, record: Record) -> None:
        for mine in record["processes"][self.group.place:][:1]:  # the group may have grown
            self.found, self._found_origins = mine["more"], mine["origins"]
            self._drawn.load(self.own(mine["generators"]), later=record["in_loop"])

    def resume(self) -> None:
        """Called when the loop begins a step."""
        self._drawn.resume()


def _at(records: List[Record], moment: Iterable[int]) -> Optional[Record]:
    return next((one for one in reversed(records) if one["moment"] <= list(moment)), None)


def _completed(record: Optional[Record], others: List[Record], moment: Moment) -> Optional[Record]:
    """Makes step 3. others: the records of another worker"""
    if record is None or not record["is_early"]:
        return record
    before, after = _at(others, record["moment"]), _at(others, moment)
    if before and after:
        for mine, old, new in zip(*([process["generators"] for process in one["processes"]]
                                    for one in (record, before, after))):
            mine.update({name: new[name] for name in mine.keys() & new.keys()
                         if is_same(mine[name], old.get(name))})
    return record
