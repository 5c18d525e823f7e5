"""The rendezvous: before they train, workers find each other and detect mistakes.

1. A part of the job is a table with a row for each rank. Each round of this part is one rendezvous.
   It closes when as many members as needed have joined, or one second after the first one.
2. A worker joins the open round with its row: its rank, its model and its state. A worker that
   waits for others joins every round. A failed process joins none.
3. All members of a round read the same table, so that all reach the same conclusion. If every rank
   is there once, a new run begins. Its number is a sum of random numbers. So no run uses the
   gradients of an earlier run.
4. A member may leave before the conclusion, or fail right after it. The others then wait in the new
   run, and join the next rounds.
"""

import contextlib
import math
import time
from typing import Any, Dict, List, NamedTuple, Optional

import numpy as np
from numpy.typing import NDArray

from .. import errors
from .._client import Client
from .._job import Job, Node
from .._operation import Operation, PullResult
from ._parts import Parts
from ._reservation import key_bytes
from ._servers import CALL_SECONDS, NO_ANSWER, draw

_SECONDS = 1.0  # how long a round waits for more members
_DELETED = "the job was deleted"  # the server's message to pulls that wait during the deletion
_ALIVE_SECONDS = 10.0  # a run that has made no step for so long counts as dead
_RETAINED = 8  # closed rounds that slow members can still read
_MEMBER_BYTES = 1 << 15  # the server's lists for one worker, here and in the barriers of its runs
# The columns of the table. _COUNT: processes with this rank. _BUSY: another run may be in progress.
_COUNT, _TRAINS, _STEP, _MODEL, _RUN, _BUSY, _DRAW, _COLUMNS = range(8)
_OUTDATED = (errors.NotFound, errors.StaleRound, errors.FutureRound, errors.InvalidArgument,
             errors.AlreadyExists)


class Member(NamedTuple):
    """What a worker tells the others about itself."""

    trains: bool  # False in a new process, until it has the common state
    step: int  # the number of exchanges of a worker that trains, else the steps in its checkpoint
    run: int  # the number of the worker's run; 0: it has none
    place: str  # the random name of the table in which the run began


class Agreement(NamedTuple):
    """A new run."""

    run: int
    source: int  # the rank of the worker with the newest state
    step: int  # Member.step of the source
    place: str  # the random name of the table


class Rendezvous:
    """The part of one worker in the rendezvous of a job. model: a hash that all members must share

    A mistake is an error only if two rounds in a row show it: a process that has just died may
    still be in the table of one.
    """

    def __init__(self, client: Client, job: str, rank: int, world_size: int, model: int):
        self._client, self._job, self._rank, self._world_size = client, job, rank, world_size
        self._model, self._part, self._runs = model, Parts(job).rendezvous, Parts(job).runs
        self._round_bytes = 2 * world_size**2 * _COLUMNS * 8  # two tables for each rank
        self._numbers = 4 * world_size + 64  # a member draws one of so many worker numbers
        # What the job must reserve for the rendezvous, and for the barriers of its runs.
        self.server_bytes = (self._round_bytes + world_size * _MEMBER_BYTES +
                             key_bytes(1, self._numbers, _RETAINED))
        self._sent = Parts(job).sent
        self._seen: Dict[int, int] = {}  # the open round of each run when it was first seen
        self._pull: Optional[Operation[PullResult]] = None
        self._watch: Optional[Operation[PullResult]] = None
        self._next = self._other_size_since = 0.0
        self._place = self._mistake = ""
        self.runs: List[int] = []  # runs that had parts before this worker joined the last round
        self.missing: Optional[List[int]] = None  # the ranks that the last round lacked

    def poll(self, me: Member) -> Optional[Agreement]:
        """Joins the open round, or reads its result. Does not wait."""
        if time.monotonic() < self._next:
            return None
        try:
            if self._pull is None:
                self._join(me)
            elif self._pull.done:
                pull, self._pull = self._pull, None
                return self._conclude(pull.wait()[0], me)
        except _OUTDATED:  # the round is over, or the server was restarted: join the next round
            self.leave()
        except NO_ANSWER:
            self.leave()
            self._next = time.monotonic() + _SECONDS
        return None

    def leave(self) -> None:
        """Cancels the pull of the table."""
        if self._pull is not None:
            self._pull.cancel()
            self._pull = None

    def watch(self) -> None:
        """Starts a pull of the next round. If the job is deleted, this pull fails at once."""
        self.close()
        with contextlib.suppress(*_OUTDATED, *NO_ANSWER):
            job = self._client.describe(self._part, CALL_SECONDS)
            self._watch = self._pull_table(job, job.open_round, math.inf)

    def was_deleted(self) -> bool:
        """Returns True if the job was deleted since watch(), and False if the server was restarted.
        Both have the same error code."""
        try:
            if self._watch is not None:
                self._watch.wait(_SECONDS)
        except (errors.Error, TimeoutError) as error:
            return isinstance(error, errors.NotFound) and _DELETED in str(error)
        return False

    def close(self) -> None:
        self.leave()
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None

    def was_replaced(self, place: str) -> bool:
        """Returns True if another process has deleted the run of this worker. Returns False after a
        restart of the server, which has then lost the table as well."""
        with contextlib.suppress(*_OUTDATED, *NO_ANSWER):
            nodes = self._client.describe(self._part, CALL_SECONDS).nodes
            return any(node.name == place for node in nodes)
        return False

    # -- Joining ----------------------------------------------------------------------------------

    def _join(self, me: Member) -> None:
        busy = self._other_run_is_busy(me.run)
        job = self._open_part(busy)
        if job is None:
            return
        self._place, number = job.nodes[0].name, job.open_round
        table = np.zeros((self._world_size, _COLUMNS), np.int64)
        run = me.run if me.place == self._place else 0  # a restarted server has lost the run
        table[self._rank] = (1, me.trains, me.step, self._model, run, busy, draw.getrandbits(31))
        worker = draw.randrange(job.world_size)  # two processes may have the same rank
        self._client.push(job, number, worker, draw.getrandbits(63), {0: table}, final=True,
                          timeout=CALL_SECONDS)
        latest = self._client.describe(job, CALL_SECONDS).rounds[-1]
        if latest.round == number and len(latest.final_workers) >= self._world_size:
            self._client.close_round(job, number, CALL_SECONDS)
        self._pull = self._pull_table(job, number, CALL_SECONDS)

    def _pull_table(self, job: Job, number: int, timeout: float) -> Operation[PullResult]:
        """Another worker may have made the part, so its node does not decide the size."""
        table = np.empty((self._world_size, _COLUMNS), np.int64)
        return self._client.pull_async(job, number, {0: table}, timeout=timeout)

    def _open_part(self, busy: bool) -> Optional[Job]:
        """Returns the part with the table. Returns None if the table has another number of rows:
        the caller tries again."""
        try:
            job = self._client.describe(self._part, CALL_SECONDS)
        except errors.NotFound:
            node = Node(f"place-{draw.getrandbits(64):x}", (self._world_size, _COLUMNS), "i64")
            try:
                job = self._client.create_job(
                    self._part, [node], self._numbers, quorum=1, grace=_SECONDS,
                    retain_rounds=_RETAINED, helper=True, durability="memory",
                    round_bytes=self._round_bytes, timeout=CALL_SECONDS)
            except errors.InvalidArgument as error:
                raise ValueError(f"cannot use the job name '{self._job}': {error}") from error
        if [(node.dtype, node.shape[1:]) for node in job.nodes] != [("i64", (_COLUMNS,))]:
            raise errors.ProtocolError(f"cannot join job '{self._job}': gradfold.torch did not "
                                       f"make its part '{self._part.name}'")
        size = job.nodes[0].shape[0]
        if size == self._world_size:
            self._other_size_since = 0.0
            return job
        now, latest = time.monotonic(), job.rounds[-1]
        if busy or not self._other_size_since:  # a busy run makes steps, or soon counts as dead
            self._other_size_since = now
        if not busy and not latest.final_workers and latest.age > _SECONDS:
            self._client.delete_job(self._part, CALL_SECONDS)  # no worker uses the table
        elif now > self._other_size_since + 3 * _SECONDS:
            raise RuntimeError(
                f"worker {self._rank} of job '{self._job}' was started with world_size "
                f"{self._world_size}, and others use the job with world_size {size}")
        return None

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

    # -- Conclusions: the same for all who read the same table -------------------------------------

    def _conclude(self, table: NDArray[Any], me: Member) -> Optional[Agreement]:
        self.missing = np.flatnonzero(table[:, _COUNT] == 0).tolist()
        before, self._mistake = self._mistake, self._find_mistake(table, me)
        if before and self._mistake:
            raise RuntimeError(f"cannot start worker {self._rank} of job '{self._job}': "
                               f"{self._mistake}")
        if (table[:, _COUNT] != 1).any():
            return None
        trains, runs = table[:, _TRAINS] > 0, table[:, _RUN]
        in_one_run = runs[0] != 0 and (runs == runs[0]).all()
        name_is_used = not trains.any() and table[:, _BUSY].any()
        if in_one_run or name_is_used or (table[:, _MODEL] != table[0, _MODEL]).any():
            self._next = time.monotonic() + _SECONDS  # no worker is missing, so there is no hurry
            return None
        steps = np.where(trains == trains.any(), table[:, _STEP], -1)  # prefer those that train
        run = int(table[:, _DRAW].sum()) % (2**32 - 1) + 1
        return Agreement(run, int(steps.argmax()), int(steps.max()), self._place)

    def _find_mistake(self, table: NDArray[Any], me: Member) -> str:
        """Describes a mistake of this worker, or returns "". If workers disagree, a new one is
        wrong."""
        rank, count, trains = self._rank, table[:, _COUNT], table[:, _TRAINS]
        if count[rank] > 1 and (not me.trains or trains[rank] > 1 and
                                2 * me.step <= table[rank, _STEP]):
            return (f"{count[rank]} processes have rank {rank}" + (
                f", and none has rank {', '.join(map(str, self.missing))}" if self.missing else ""))
        for other in np.flatnonzero((count == 1) & (trains == trains.any())):
            if not me.trains and table[other, _MODEL] != self._model:
                return (f"workers {min(rank, other)} and {max(rank, other)} have different models, "
                        "options of DistributedOptimizer, or releases of gradfold. All or none "
                        "must use torch.compile()")
        return ""
