"""The rendezvous: before they train, workers find each other and detect mistakes.

1. A worker that waits for others is a member: it has a key with its rank, its model and its state.
   It puts the key again every second. The key of a failed process vanishes with its lease.
2. After each put, the member reads all keys. If every rank is there once, it puts the key of the
   agreement: a new run for these members. Of several members that try this, one succeeds.
3. The number of the run is random. So no run uses the gradients of an earlier run.
4. A member may leave before it reads the agreement, or fail right after it. The others then wait in
   the new run, and become members again.
5. A worker that ends on purpose puts a key with the reason (_ends.py). Members of its run read it.

The keys do not survive a restart of the server, as the runs do not.
"""

import contextlib
import struct
from typing import Dict, List, NamedTuple, Optional, Tuple

from .. import errors
from .._client import Client
from .._keys import Values
from .._log import warn
from .._operation import Operation
from ._ends import End, Kind
from ._parts import Parts
from ._servers import CALL_SECONDS, NO_ANSWER, draw

_SECONDS = 1.0  # the time between two puts of a member
_LEASE_SECONDS = 3.0
_ALIVE_SECONDS = 10.0  # a run that has made no step for so long counts as dead
_KEYS = "run/"  # the part has other keys, too
_MEMBER, _AGREEMENT, _END = f"{_KEYS}member/", f"{_KEYS}agreement", f"{_KEYS}end/"


class Member(NamedTuple):
    """What a worker tells the others about itself."""

    trains: bool  # False in a new process, until it has the common state
    step: int  # the number of exchanges of a worker that trains, else the steps in its checkpoint
    run: int  # the number of the worker's run; 0: it has none
    server: int  # Agreement.server of that run


class Agreement(NamedTuple):
    """A new run. In its key, the tickets of its members follow."""

    run: int
    source: int  # the rank of the worker with the newest state
    step: int  # Member.step of the source
    server: int  # ServerInfo.started_us of the server that has the run


class _Row(NamedTuple):
    """The value of a member's key."""

    ticket: int  # random, and new each time that the worker begins to wait
    rank: int
    world_size: int
    model: int
    training: int
    trains: int
    step: int
    run: int
    busy: int  # another run may be in progress
    last: int  # the version of the member's last put, so that each put changes the key


def _pack(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}q", *numbers)


class Rendezvous:
    """One worker in the rendezvous of a job. model: a hash that all members must share

    training: how many trainings the program has made under this job name before
    end:      of a worker that this one waits for, if it has told one"""

    def __init__(self, client: Client, job: str, rank: int, world_size: int, model: int,
                 training: int = 0):
        self._client, self._job, self._rank, self._world_size = client, job, rank, world_size
        self._model, self._part, self._runs = model, Parts(job).rendezvous, Parts(job).runs
        self._sent = Parts(job).sent
        self._seen: Dict[int, int] = {}  # the open round of each run when it was first seen
        self._news: Optional[Operation[Tuple[int, Values]]] = None  # waits for an agreement
        self._ticket = 0  # 0: this worker is no member
        self._first = self._last = 0  # the versions of the first and the last put of the member
        self._mistake = ""
        self._training, self._run = training, 0  # the run of the last agreement with this worker
        self.end: Optional[End] = None
        self.runs: List[int] = []  # runs that had parts before the agreement was read
        self.missing: Optional[List[int]] = None  # the ranks that were no members at the last look

    def poll(self, me: Member) -> Optional[Agreement]:
        """Takes part in the rendezvous, without waiting for others. Raises NotFound if the job of
        this worker's run was deleted, and RuntimeError if a worker has ended for good."""
        with contextlib.suppress(*NO_ANSWER):
            if self._news is None:
                return self._look(me)
            if self._news.done:
                news, self._news = self._news, None
                with contextlib.suppress(errors.NotFound):  # the next look finds out why
                    return self._agreement_in(news.wait()[1])
        return None

    def leave(self) -> None:
        """Ends the membership, if there is one."""
        ticket, news = self._ticket, self._news
        self._ticket, self._first, self._news, self._mistake = 0, 0, None, ""
        if news is not None:
            news.cancel()
        if ticket:
            with contextlib.suppress(errors.Error):
                self._client.put(self._part, f"{_MEMBER}{ticket}", None, exact=True,
                                 timeout=_SECONDS)

    def fate(self, server: int) -> str:
        """Tells why a run is gone: the server was "restarted", the job was "deleted", or another
        process has "replaced" the run. server: Agreement.server of the run"""
        with contextlib.suppress(*NO_ANSWER):
            exists = self._part.name in self._client.parts(self._part, CALL_SECONDS)
            if self._client.ping(CALL_SECONDS, self._part).started_us == server:
                return "replaced" if exists else "deleted"
        return "restarted"

    # -- Step 5 -----------------------------------------------------------------------------------

    def tell(self, kind: Kind, exchanges: int, reason: str, run: int = 0) -> None:
        """Tells the workers of a run, by default the own one, that this worker has ended."""
        end = End(self._rank, run or self._run, exchanges, kind, reason)
        with contextlib.suppress(errors.Error):
            if end.run:
                self._client.put(self._part, f"{_END}{self._rank}", end.pack(), timeout=_SECONDS)

    def take_back(self) -> None:
        """Undoes tell(), because the program goes on."""
        with contextlib.suppress(errors.Error):
            self._client.put(self._part, f"{_END}{self._rank}", None, exact=True, timeout=_SECONDS)

    def _ends_in(self, keys: Values, run: int) -> Dict[End, int]:
        """Returns the ends of the workers of a run, with the versions of their keys."""
        found = {End.unpack(value, self._job): version for key, (version, value) in keys.items()
                 if key.startswith(_END)}
        return {end: version for end, version in found.items() if end.run == run}

    def is_complete(self) -> bool:
        """True if all workers of the last run have ended their training after the same step."""
        with contextlib.suppress(errors.NotFound):
            keys = self._client.read(self._part, _KEYS)[1]
            _, agreement, tickets = self._last_agreement(keys)
            ends = self._ends_in(keys, agreement.run)
            return len(ends) == len(tickets) and len({end.exchanges for end in ends}) == 1 and \
                all(end.kind is Kind.COMPLETE for end in ends)
        return False

    def _hear(self, keys: Values, members: Dict[_Row, int], me: _Row) -> None:
        """An end counts if this worker waits for a step that the other one has not made, and if no
        new process has come in its place."""
        ends = [end for end, version in self._ends_in(keys, self._run).items()
                if end.worker != me.rank and end.exchanges <= me.step and not any(
                    (row.rank, row.training) == (end.worker, me.training) and members[row] > version
                    for row in members)]
        ends.sort(key=lambda end: end.kind)
        before, self.end = self.end, ends[-1] if ends else None
        if self.end and self.end.kind is not Kind.PAUSE:
            advice = "Remove the cause, and start all workers again" if \
                self.end.kind is Kind.REFUSAL else "All workers must end after the same step: " \
                "decide an early stop by a number that is equal on all of them"
            raise RuntimeError(f"worker {me.rank} cannot continue job '{self._job}', because "
                               f"{self.end}. {advice}")
        if self.end and self.end != before:
            warn(f"{self.end}. Worker {me.rank} of job '{self._job}' waits for its new start")

    # -- Steps 1 and 2 ----------------------------------------------------------------------------

    def _look(self, me: Member) -> Optional[Agreement]:
        server = self._client.ping(CALL_SECONDS, self._part).started_us
        busy = self._other_run_is_busy(me.run)
        self._ticket = self._ticket or draw.randrange(1, 2**63)
        row = _Row(self._ticket, self._rank, self._world_size, self._model, self._training,
                   me.trains, me.step, me.run if me.server == server else 0, busy, self._last)
        try:
            self._last = self._client.put(self._part, f"{_MEMBER}{row.ticket}", _pack(*row),
                                          lease=_LEASE_SECONDS, timeout=CALL_SECONDS)
            self._first = self._first or self._last
            version, keys = self._client.read(self._part, _KEYS, timeout=CALL_SECONDS)
            agreement = self._agreement_in(keys)
            if agreement is None:
                self._conclude(keys, row, server)
                self._news = self._client.read_async(
                    self._part, _AGREEMENT, exact=True, after_version=version, wait=_SECONDS,
                    timeout=CALL_SECONDS)
            return agreement
        except errors.NotFound:
            if self.fate(me.server) == "deleted":
                raise
        try:
            self._client.create_job(self._part, [], 1, helper=True, durability="memory",
                                    timeout=CALL_SECONDS)
        except errors.InvalidArgument as error:
            raise ValueError(f"cannot use the job name '{self._job}': {error}") from error
        return None

    def _unpack(self, value: Optional[bytes], least: int) -> Tuple[int, ...]:
        if value is None or len(value) % 8 or len(value) < 8 * least:
            raise errors.ProtocolError(f"cannot join job '{self._job}': gradfold.torch did not "
                                       f"make the keys of its part '{self._part.name}'")
        return struct.unpack(f"<{len(value) // 8}q", value)

    def _last_agreement(self, keys: Values) -> Tuple[int, Agreement, Tuple[int, ...]]:
        """Returns the version of the key, the agreement, and the tickets of its members."""
        size = len(Agreement._fields)
        version, value = keys.get(_AGREEMENT, (0, bytes(8 * size)))
        numbers = self._unpack(value, size)
        return version, Agreement(*numbers[:size]), numbers[size:]

    def _agreement_in(self, keys: Values) -> Optional[Agreement]:
        _, agreement, tickets = self._last_agreement(keys)
        if self._ticket not in tickets:
            return None
        self._run, self.end = agreement.run, None
        return agreement

    def _other_run_is_busy(self, mine: int) -> bool:
        """Returns True if another run of this job may be in progress. Its last step shows how long
        a step takes. A run that makes two steps meanwhile has all workers: that raises an error."""
        busy, self.runs = False, self._sent.numbers(self._client, CALL_SECONDS)
        for run, job in self._runs.describe(self._client, CALL_SECONDS):
            self.runs.append(run)
            if run == mine:
                continue
            latest = job.rounds[-1]
            if latest.round >= self._seen.setdefault(run, latest.round) + 2:
                raise RuntimeError(
                    f"job '{self._job}' is in use: another run of it is training, with a worker "
                    f"{self._rank} of its own. Stop that run, or choose another job name")
            step = job.rounds[-2].age - latest.age if len(job.rounds) > 1 else 0.0
            busy = busy or latest.age < min(2 * step + _SECONDS, _ALIVE_SECONDS)
        return busy

    # -- Conclusions ------------------------------------------------------------------------------

    def _conclude(self, keys: Values, me: _Row, server: int) -> None:
        """Puts an agreement if the members need a new run, or raises a mistake."""
        agreed, last, tickets = self._last_agreement(keys)
        size, in_a_run = len(_Row._fields), set(tickets)
        members = {_Row(*self._unpack(value, size)[:size]): version
                   for key, (version, value) in keys.items() if key.startswith(_MEMBER)}
        rows = sorted((row for row in members if row.ticket not in in_a_run),
                      key=lambda row: row.rank)
        self.missing = sorted(set(range(me.world_size)) - {row.rank for row in rows})
        self._hear(keys, members, me)
        # A process that has put since this one came is alive. It may have just been stopped,
        # though, so a mistake is an error only if two looks in a row show it.
        alive = [row for row in rows if members[row] >= self._first]
        before, self._mistake = self._mistake, self._find_mistake(alive, me)
        if before and self._mistake:
            self._ticket = 0  # the key stays for its lease, so that the others see the mistake
            text = f"cannot start worker {me.rank} of job '{self._job}': {self._mistake}"
            if [row.rank for row in alive].count(me.rank) == 1:
                # A stray process must not end a training. But no new start finds a later training.
                is_behind = any(row.training > me.training for row in alive)
                self.tell(Kind.REFUSAL if is_behind else Kind.PAUSE, 0, text, last.run)
            raise RuntimeError(text)
        if [(row.rank, row.world_size, row.model, row.training) for row in rows] != \
                [(rank, me.world_size, me.model, me.training) for rank in range(me.world_size)]:
            return
        in_one_run = me.run != 0 and all(row.run == me.run for row in rows)
        name_is_used = not any(row.trains for row in rows) and any(row.busy for row in rows)
        if not in_one_run and not name_is_used:
            source = max(rows, key=lambda row: (row.trains, row.step))
            agreement = Agreement(draw.randrange(1, 2**32), source.rank, source.step, server)
            self._client.put(self._part, _AGREEMENT,
                             _pack(*agreement, *(row.ticket for row in rows)), if_version=agreed,
                             timeout=CALL_SECONDS)

    def _find_mistake(self, rows: List[_Row], me: _Row) -> str:
        """Describes a mistake of this worker, or returns "". If workers disagree, a new one is
        wrong."""
        some_train = any(row.trains for row in rows)
        for other in rows:
            if not me.trains and other.world_size != me.world_size:
                return (f"it was started with world_size {me.world_size}, and others use the job "
                        f"with world_size {other.world_size}")
        twins = [row for row in rows if row.rank == me.rank and row.ticket != me.ticket]
        if any(not me.trains or twin.trains and twin.step >= me.step for twin in twins):
            return (f"{len(twins) + 1} processes have rank {me.rank}" + (
                f", and none has rank {', '.join(map(str, self.missing))}" if self.missing else ""))
        for other in rows:
            is_ending = other.trains and other.training < me.training
            if not me.trains and other.training != me.training and not is_ending:
                return (f"it cannot join worker {other.rank}, whose program has come to training "
                        f"{other.training + 1} under this job name. This one has come to training "
                        f"{me.training + 1}. Start all workers again, or let the program skip "
                        "finished trainings and give each training its own job name")
        for other in rows:
            if not me.trains and other.trains == some_train and other.model != me.model and \
                    other.training == me.training:
                return (f"workers {min(me.rank, other.rank)} and {max(me.rank, other.rank)} have "
                        "different models, options of DistributedOptimizer, or releases of "
                        "gradfold. All or none must use torch.compile()")
        return ""
