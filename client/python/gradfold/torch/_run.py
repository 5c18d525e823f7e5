"""A run: the workers that train together, from a rendezvous until a worker is missing.

1. Every run has its own part of the job. So gradients of an earlier run cannot count.
2. When all workers have left the earlier run, it is deleted. The worker with the newest state sends
   it to new workers. When all have loaded the state, it is deleted, too, and the part of the new
   run is created. So the job reserves only the memory of the larger of these two parts.
3. A worker that has waited for a second joins the rendezvous. When the missing worker is back, all
   workers agree on a new run, and send the gradients of the interrupted step again.
4. One worker may have received the last means of a run, and others not. This worker is one step
   ahead. The others load its state instead of making the step.
5. If the server refuses a gradient that contains NaN, or a backward pass fails after some gradients
   were sent, no worker uses this round. The others wait until that worker has repeated the step or
   was started again.
6. After a restart, the server has lost the run. All workers join the rendezvous.
7. Worker 0 stores its state on the server now and then. A launcher that stops all workers, because
   one has failed, sends them SIGTERM: they store their state before they end. So the training goes
   on if all workers are started again. The state is deleted when the training is complete. The
   server deletes it earlier if a job needs the memory, unless it was stored on SIGTERM.
8. A program may have several runs, such as two for a GAN. Their states are stored as one, because
   they must belong to the same moment: the beginning of an iteration of the program's loop.
9. A program may also make several trainings in a row under one job name, as in cross-validation.
   They are numbered. A worker joins only the training with its number, and loads only its states.
"""

import collections
import contextlib
import math
import sys
import time
from typing import Any, Callable, Dict, Iterable, List, Mapping, Optional, Sequence, Set, Tuple

import numpy as np
import torch

from .. import errors
from .._job import Job, Node
from .._log import printable, warn
from ._draws import RECORDS, Draws, Moment, Record
from ._ends import Kind, reason_of
from ._exchange import Exchange, Results
from ._launcher import restart_advice
from ._parts import Parts, Series
from ._patience import POLL, Patience, completes
from ._rendezvous import Agreement, Member, Rendezvous
from ._reservation import Reservation, run_bytes, version_bytes
from ._servers import CALL_SECONDS, Servers, draw
from ._state import Pieces, checked, pieces, size_of, unpack
from ._stop import stop_signal
from ._store import Store
from ._training import STATE, Training

PROCEDURE = 4  # version of the steps in _begin(); workers with different versions are refused
_PATIENCE = 1.0  # seconds until a worker that waits joins the rendezvous
_ANSWER_SECONDS = 2.0  # the timeout of the question who is missing
_PROGRESS_SECONDS = 2.0  # the time between two questions about the progress of other workers
_STORE_COST = 0.01  # the part of the time that storing states may take
_MEMBER_BYTES = 1 << 15  # the server's lists for one worker, in the rendezvous and in barriers
_RECORD_BYTES = 1 << 15  # the generators of one process
_STATE = {**STATE, "exchanges": int}  # the form of a state, for unpack()
_STORED = {**_STATE, "training": int, "random": list}
_open: List["Run"] = []  # the runs of this process
_loaded: Dict[str, Any] = {}  # states of further jobs that the first run of this process has found
_begun: Set[str] = set()  # jobs that this process has trained
_trainings: Dict[Any, int] = collections.Counter()  # for each job and rank: those that have begun


class Run:
    """The part of one worker in the runs of a job. model: a hash that all workers must share"""

    def __init__(self, servers: Servers, rank: int, world_size: int, model: int,
                 training: Training, exchange: Exchange, draws: Draws):
        self._servers, self._client, self._job = servers, servers.client, servers.job
        self._rank, self._world_size = rank, world_size
        self._training, self._exchange, self._parts = training, exchange, Parts(self._job)
        self._name = f"worker {rank} of job '{self._job}'"
        self._place = self._job, rank, world_size
        self._ordinal = _trainings[self._place]
        self._rendezvous = Rendezvous(self._client, self._job, rank, world_size, model,
                                      self._ordinal)
        part, self._draws = self._parts.rendezvous, draws
        draws.connect(servers, lambda: part, rank)
        self._record: Optional[Record] = None  # the generators with which this worker continues
        self._offered: List[Optional[Record]] = []  # the generators of all in a loaded state
        self._has_told = False  # the other workers know of a refusal
        self._is_exchanging = self._has_means = False  # the program is in this part of a step
        self._sent = Store(self._client, self._parts.sent, servers.timeout, self._beat, "memory")
        self._states = servers.store(self._parts.states)
        self._states.expendable = True
        self._spread = [Parts(self._job, number)  # the parts on each server
                        for number in range(len(exchange.nodes_of_servers))]
        self._reservation = Reservation(self._client, self._parts.reservation)
        self._has_reserved = False  # the reservation includes the state of the optimizer
        self._barrier: Optional[Job] = None  # the barrier that this worker passes next
        self._next_state = 0.0  # the time at which the next state is stored; infinite: never
        self._together: List[Run] = []  # runs of one loop: the first one stores the states of all
        self._trains = False  # this process has had the common state
        self._exchanges = 0  # the number of exchanges in all runs of this training
        self._number = self._server = 0  # Agreement.run and Agreement.server of the current run

    def join(self) -> None:
        """Waits for the other workers, and loads the newest state."""
        stored = ""
        if self._rank == 0:
            self._servers.ask(self._client.parts, self._job)
            stored = self._load_stored()
        agreement = self._await_agreement()
        if agreement and agreement.source == 0 and stored:
            warn(stored)
        self._begin(agreement)
        self._draws.clear()
        if self._record:
            self._draws.load(self._record)
        _begun.add(self._job)
        _trainings[self._place] = self._ordinal + 1
        others = [run._together for run in _open if run._rank == self._rank]
        if others and not any(run._training.stepped for run in others[-1]):
            self._together = others[-1]  # both trainings belong to one loop
        self._together.append(self)
        _open.append(self)
        stop_signal.watch()

    def exchange(self, gradients: Mapping[int, torch.Tensor], weight: int, checks: Sequence[int],
                 scalars: Mapping[str, float]) -> Optional[Results]:
        """Returns Exchange.results(). Returns None if this worker was one step behind and has
        loaded the state of another worker."""
        if self._has_told:
            self._has_told = False
            self._rendezvous.take_back()
        self._is_exchanging = True
        self._reserve()
        self._store()
        while True:
            if self.active:
                self._exchange.send_all(gradients, weight, checks, scalars)
                agreement = self._wait(self._exchange.wait, self._exchange.progress)
            else:
                agreement = self._await_agreement()
            if agreement is None:
                try:
                    results = self._exchange.results()
                    if results is not None:
                        self._is_exchanging, self._has_means = False, True
                        return results
                except (errors.NotFound, errors.FutureRound, errors.StaleRound) as error:
                    self._check_server(error)
                except errors.Error:
                    self.leave()  # the step may be repeated with other gradients
                    raise
                self.leave()
            elif self._begin(agreement):
                self._is_exchanging = False
                return None

    def next_round(self) -> None:
        """Begins the next round, after the means were used or dropped."""
        if self._exchange.first_round and self._rank == 0:  # earlier runs are over
            for parts in self._spread:
                parts.runs.clear(self._client, but=self._number)
            self._parts.sent.clear(self._client, but=self._number)
            self._parts.left.clear(self._client)
            self._parts.loaded.clear(self._client)
        self._exchange.next_round()
        self._exchanges, self._has_means = self._exchanges + 1, False
        self._training.passes += 1

    @property
    def active(self) -> bool:
        """False if this worker has left its run. The next exchange() finds a new one."""
        return self._number != 0

    def leave(self) -> None:
        """Leaves the run, because gradients of this round must not count. All workers will send
        theirs again, in a new run."""
        self._exchange.cancel()
        self._number = 0

    def forget(self) -> None:
        """Ends the job and deletes its states: the next training under this name begins anew."""
        if self._rank == 0:
            for run in {*self._together[:1], self}:
                run._states.finish()
                with contextlib.suppress(errors.Error, RuntimeError):  # a thread has closed `run`
                    run._parts.states.clear(run._client)
            self._servers.end_job()
        self._store_at(min(self._next_state, time.monotonic()))  # the program may go on

    @property
    def moment(self) -> Moment:
        """The beginning of the current step, for the records of generators."""
        return self._training.round, 2 * self._exchanges

    @property
    def in_steps(self) -> bool:
        """True if the program is in a loop over steps(), also that of another optimizer."""
        return any(run._training.began for run in self._together)

    def refuse(self, error: Exception) -> None:
        """Tells the others that this worker cannot go on. They stop, too."""
        self._tell(Kind.REFUSAL, reason_of(error))
        self._has_told = True

    def _tell(self, kind: Kind, reason: str) -> None:
        if not self._has_told:
            self._rendezvous.tell(kind, self._trains * (self._exchanges + self._has_means), reason)

    def _end(self, complete: bool, failure: Optional[BaseException]) -> None:
        if _trainings[self._place] != self._ordinal + 1:  # the next training has begun
            return
        if complete:
            self._tell(Kind.COMPLETE, f"its program has ended after {self._training.round} steps")
            return
        self._tell(Kind.PAUSE, reason_of(failure) if failure else
                   f"its program has left after {self._training.round} steps")
        _trainings[self._place] = self._ordinal  # this process may join again

    def close(self, complete: bool, failure: Optional[BaseException]) -> None:
        self._end(complete, failure)
        if complete:
            self.forget()
        self._release()
        self._states.finish()

    def _release(self) -> None:
        self._exchange.cancel()
        if self in _open:
            _open.remove(self)
            self._together.remove(self)
            self._store_at(0)
        if not _open:
            stop_signal.forget()

    def end_forgotten(self) -> None:
        """Called when the program has forgotten the optimizer. The states stay: the training is
        complete only if all workers end in this way after the same step."""
        failure = getattr(sys, "last_value", None) or sys.exc_info()[1]
        with contextlib.suppress(RuntimeError):  # in a forked child
            self._end(not (failure or self._is_exchanging or stop_signal.may_have_come), failure)
            self._release()
            if self._rank == 0:
                self._servers.end_forgotten_job(self._states)

    # -- The state on the server ------------------------------------------------------------------

    def _load_stored(self) -> str:
        """Loads the state of a training whose workers were all killed. Returns a message about it,
        for the case that no worker has a newer state. A checkpoint that the program has loaded
        counts more, because the program may have changed the settings."""
        if self._job in _begun:  # the next training of a program that makes several
            return ""
        if self._rendezvous.is_complete():
            self._parts.states.clear(self._client)
            self._draws.clear(of_all=True)
            _loaded.pop(self._job, None)
        found, difference = self._find_stored() if self._training.round == 0 else None, ""
        if found is not None:
            difference = self._training.difference(found)
            if found["training"] != self._ordinal:
                difference = f", but in training {found['training'] + 1} of its program"
            if not difference:
                self._training.load(found)
                self._offered = found["random"]
                self._exchanges = found["exchanges"]
                return (f"this training continues job '{self._job}' in step "
                        f"{self._training.round}. A new training needs a new job name")
        made = max([found["exchanges"] if found else 0,
                    *(run.open_round for _, run in self._parts.runs.describe(self._client))])
        if made <= self._training.round:
            return ""
        return (f"this training begins with step {self._training.round}, although job "
                f"'{self._job}' has made {made} steps{difference}")

    def _find_stored(self) -> Any:
        """Returns the newest state of this job, or None. The program's first run may have it."""
        stored, states = self._states.read(), [_loaded.pop(self._job, None)]
        if stored is not None:
            _loaded.update(unpack(stored[1], dict))
            states.append(_loaded.pop(self._job, None))
        return max(states, key=lambda state: checked(state, _STORED)["exchanges"] if state else -1)

    def _store_at(self, when: float) -> None:
        for run in self._together:
            run._next_state = math.inf if run._next_state == math.inf else when

    def _is_exact(self) -> bool:
        """Returns True if the states are those with which the program's loop began its iteration.
        Only steps() tells when that was, if there are several runs."""
        trainings = [run._training for run in self._together]
        began = max((training.began for training in trainings), default=0)
        return self in self._together and (began > 0 or len(trainings) == 1) and all(
            training.is_exact() and (not began or training.stepped < (training.began or began))
            for training in trainings)

    def _has_room(self, size: int) -> bool:
        """Returns False if states of so many bytes would take much of the memory that other jobs
        need."""
        left = self._client.ping(self._servers.timeout).memory_left
        if size <= left / 4:
            return True
        warn(f"the server has {left // 10**6} MB left, so it does not store the state of job "
             f"'{self._job}', which has {size // 10**6} MB. If all workers are killed, a new "
             "training must begin with a checkpoint")
        self._store_at(math.inf)
        return False

    def _reserve(self) -> None:
        """Raises the reservation once, when the optimizer has made its state."""
        if self._rank == 0 and self._world_size > 1 and self._training.stepped and \
                not self._has_reserved:
            self._has_reserved = True
            self._reservation.wish(self._needed(size_of(self._pieces())),
                                   f"start a worker of job '{self._job}' again")

    def _needed(self, state_bytes: int) -> int:
        """The memory for a run or for a state that is sent, and for the rendezvous and barriers."""
        records = (RECORDS + 1) * _RECORD_BYTES * self._draws.group.size
        return (_MEMBER_BYTES + records) * self._world_size + max(
            run_bytes(self._exchange.nodes_of_servers[0], self._world_size),
            version_bytes(state_bytes))

    def _require(self, state_bytes: int) -> None:
        """Reserves the memory on all servers. Only the first one gets states."""
        self._reservation.require(self._needed(state_bytes))
        for parts, nodes in list(zip(self._spread, self._exchange.nodes_of_servers))[1:]:
            Reservation(self._client, parts.reservation).require(run_bytes(nodes, self._world_size))

    def _store(self) -> None:
        """Stores the states before a step, if this costs little time."""
        runs = self._together
        if stop_signal.requested and self._is_exact():
            self._store_and_end()
        if len(runs) > 1 and self._exchanges == 1 and not any(run._training.began for run in runs):
            warn("this program has several gradfold optimizers. So their states are stored only in "
                 "a loop over opt.steps(). Without one, the training begins anew if all workers "
                 "are killed")
        now = time.monotonic()
        if self._rank != 0 or self._exchanges == 0 or now < self._next_state or \
                not runs[0]._states.is_cheap or not self._is_exact():
            return
        version, data = self._all_pieces()
        if self._next_state == 0:
            _loaded.clear()
            for run in runs:
                if run is not runs[0] or max(run._parts.states.numbers(run._client),
                                             default=0) > version:
                    run._parts.states.clear(run._client)  # states of an earlier training
            if any(run._training.lacks_scheduler for run in runs):
                warn("the learning rate follows a scheduler, whose state is not sent. So no worker "
                     "can be started again: pass stateful=[scheduler]")
            if not self._has_room(size_of(data)):
                return
        if data:
            runs[0]._states.store(version, data, self._servers.timeout)
        self._store_at(now + (time.monotonic() - now) / _STORE_COST)

    def _pieces(self) -> Pieces:
        """At the start, all workers need the state. Later, only a new worker does."""
        state = self._training.state(exchanges=self._exchanges)
        if not self._trains:
            return pieces(state)
        return self._training.packed(state) or pieces(self._training.unstorable)

    def _all_pieces(self) -> Tuple[int, Pieces]:
        """Returns the states of all runs of this worker, and the number of this version."""
        runs = self._together
        return sum(run._exchanges for run in runs), self._training.packed({
            run._job: run._training.state(exchanges=run._exchanges, training=run._ordinal,
                                          random=run._draws.of_all(run.moment, run._world_size))
            for run in runs})

    def _store_and_end(self) -> None:
        """Stores the states before the current step, and ends the process as SIGTERM does."""
        self._store_last()
        stop_signal.end()

    def _store_last(self) -> None:
        if self._is_exact() and self._next_state < math.inf:
            states = self._together[0]._states
            with contextlib.suppress(errors.Error):
                states.finish()
                # With reserve_bytes, this state does not count against the reservation for runs.
                states.expendable, states.reserve_bytes = False, 1
                version, data = self._all_pieces()
                if data:
                    states.write(version, data)

    # -- To the next run --------------------------------------------------------------------------

    def _await_agreement(self) -> Optional[Agreement]:
        return self._wait(time.sleep, delay=0)

    def _check_server(self, error: errors.Error) -> None:
        """Finds out why the server does not have the run: a restart, or another process."""
        fate = self._rendezvous.fate(self._server)
        if fate == "replaced":
            raise errors.NotFound(f"{self._name} was replaced: its run was deleted, or another "
                                  "process was started with its rank") from error
        if fate == "deleted":
            self._states.withdraw()
            self._reservation.withdraw()
            raise errors.NotFound(f"job '{self._job}' was deleted, so worker {self._rank} "
                                  "stops") from error
        warn(f"the server was restarted and has lost job '{self._job}': worker {self._rank} looks "
             "for the others")

    def _begin(self, agreement: Optional[Agreement]) -> bool:
        """Joins the new run. Returns True if this worker loaded the state of a worker that is one
        step ahead."""
        caught_up = False
        while agreement is not None:
            behind = self._trains and self._exchanges < agreement.step
            if behind and self._exchanges < agreement.step - 1:
                raise RuntimeError(f"{self._name} was replaced while it did not answer")
            self._exchange.cancel()
            earlier = {self._number, *self._rendezvous.runs} - {0, agreement.run}
            self._number, self._server = agreement.run, agreement.server
            try:
                if self._offered and agreement.source == self._rank:
                    self._draws.offer(self._offered)
                self._offered = []
                own = self._state_to_send() if agreement.source == self._rank else []
                new, size = self._pass_barrier(self._parts.left, earlier, size_of(own))
                if new is None:  # all workers ask for the same, so that a refusal ends them all
                    self._require(size)
                    new = self._share_state(agreement, behind, own)
                del own
                if new is None:
                    caught_up |= behind
                    new, _ = self._pass_barrier(self._parts.loaded)
                if new is None:
                    self._parts.sent.delete(self._client, self._number)
                    self._exchange.begin(lambda server: self._spread[server].runs[self._number])
            except BaseException:  # a repeated step must not push to the earlier run
                self.leave()
                raise
            finally:
                self._barrier = None
            agreement = new
        return caught_up

    def _approach(self, barriers: Series) -> Job:
        """Creates this run's barrier, unless it exists."""
        self._barrier = self._client.create_job(
            barriers[self._number], [Node("", (), "i64")], self._world_size, retain_rounds=1,
            helper=True, durability="memory")
        return self._barrier

    def _pass_barrier(self, barriers: Series, unused: Iterable[int] = (),
                      number: int = 0) -> Tuple[Optional[Agreement], int]:
        """Waits until all workers are at this run's barrier, and then deletes the parts of unused
        runs. Returns a new agreement if there is one meanwhile, and the sum of the numbers of all
        workers. The first exchange deals with a server that has lost the run."""
        total = np.zeros((), np.int64)
        barrier = self._client.push_pull_async(
            self._approach(barriers), 0, self._rank, 0, {0: np.array(number, np.int64)}, {0: total},
            timeout=math.inf)
        try:
            agreement = self._wait(lambda seconds: completes(barrier, seconds), self._beats)
            if agreement is None:
                with contextlib.suppress(errors.Error):
                    barrier.wait()
                    for run in unused:
                        for parts in self._spread:
                            parts.runs.delete(self._client, run)
                        self._parts.sent.delete(self._client, run)
            return agreement, int(total)
        finally:
            barrier.cancel()

    def _beat(self) -> None:
        """Shows the workers at the barrier that this one is busy with the state of the training."""
        with contextlib.suppress(errors.Error):
            self._client.push(self._parts.loaded[self._number], 0, self._rank,
                              draw.getrandbits(63), timeout=CALL_SECONDS)

    def _beats(self) -> int:
        """Changes while other workers are busy with the state of the training."""
        return self._client.describe(self._parts.loaded[self._number],
                                     CALL_SECONDS).rounds[-1].pushes

    def _state_to_send(self) -> Pieces:
        if self._world_size == 1:
            return []
        if not self._training.is_exact():
            warn(f"the program of job '{self._job}' has changed its weights for the time of this "
                 "step, as SAM does. If a worker joins now, stop all and start all again")
        return self._pieces()

    def _share_state(self, agreement: Agreement, behind: bool, own: Pieces) -> Optional[Agreement]:
        """Sends or loads the newest state. Returns a new agreement if there is one meanwhile.

        own: the state of this worker, if it is the source"""
        self._approach(self._parts.loaded)
        if agreement.source == self._rank:
            while own and not self._sent.send(agreement.run, own, hashes=self._exchanges == 0):
                # a lost answer hides that this worker has created the part
                self._parts.sent.delete(self._client, agreement.run)
        elif behind or not self._trains:
            data = None

            def has_arrived(seconds: float) -> bool:
                nonlocal data
                data = self._sent.receive(agreement.run, self._pieces)
                time.sleep(seconds if data is None else 0)
                return data is not None

            new = self._wait(has_arrived, lambda: self._sent.received(agreement.run))
            if data is None:
                return new
            try:
                self._load_sent(unpack(data, (_STATE, str)), behind)
            except (RuntimeError, TypeError, ValueError) as error:
                self.refuse(error)
                raise
        if not self._trains and self._training.round + self._exchanges > 0:
            # A checkpoint can be older than all records.
            self._record = self._draws.find(self.moment, agreement.source, self._exchanges == 0)
        self._trains = True
        return None

    def _load_sent(self, found: Any, behind: bool) -> None:
        """found: a state, or a text that says why the others have none"""
        if isinstance(found, str):
            raise RuntimeError(f"worker {self._rank} cannot join job '{self._job}': "
                               f"{printable(found)}. Start all workers again from a checkpoint")
        problem = self._training.difference(found)
        if found["passes"]:
            problem = (f" now: the others are in pass {found['passes'] + 1} of a step with "
                       "several, and this one would begin with the first. Stop all workers, and "
                       "start all of them again")
        if problem:
            raise RuntimeError(f"worker {self._rank} cannot join job '{self._job}'{problem}")
        self._training.load(found, behind)
        self._exchanges = found["exchanges"]

    # -- Waiting ----------------------------------------------------------------------------------

    def _wait(self, ready: Callable[[float], Any], progress: Callable[[], Any] = lambda: 0,
              delay: float = _PATIENCE) -> Optional[Agreement]:
        """Waits until ready() returns True, or until all workers agree to begin a new run.

        ready: waits at most the given seconds; delay: seconds until this worker joins the
        rendezvous; progress: returns another value whenever others have sent something"""
        patience, ask_at = Patience(self._servers.timeout), _PROGRESS_SECONDS
        try:
            while not ready(POLL):
                if stop_signal.requested and (self._is_exact() or patience.waited > _PATIENCE):
                    self._store_and_end()
                if patience.waited < delay:
                    continue
                found = self._poll()
                if found is not None:
                    return found
                if patience.waited > ask_at:
                    ask_at += _PROGRESS_SECONDS
                    with contextlib.suppress(errors.Error):
                        patience.see(progress())
                if patience.is_over:
                    raise errors.DeadlineExceeded(self._complaint(patience.waited))
                if patience.start_report():
                    warn(self._complaint(patience.waited))
            return None
        finally:
            self._rendezvous.leave()

    def _poll(self) -> Optional[Agreement]:
        step = self._exchanges if self._trains else self._training.round
        try:
            return self._rendezvous.poll(Member(self._trains, step, self._number, self._server))
        except errors.NotFound as error:
            self._check_server(error)
            return None
        except RuntimeError:
            if self._rendezvous.end and self._rendezvous.end.kind is Kind.REFUSAL:
                self._store_last()  # all workers can be started again, and lose no step
            raise

    def _complaint(self, seconds: float) -> str:
        me = f"{self._name} has waited {seconds:.0f} s for"
        if self._rendezvous.end:
            return f"{me} a new start, because {self._rendezvous.end}"
        try:
            missing = self._missing()
        except errors.Error as error:
            return f"{me} the server: {error}"
        if missing is None:
            return f"{me} the other workers"
        if not missing:
            return f"{me} data: the network or the server is slow"
        who = "worker" if len(missing) == 1 else "workers"
        advice = (f"{restart_advice(missing[0], self._world_size)}. If one has fewer batches, use "
                  "opt.steps(). If one needs longer, such as for an evaluation, pass more than "
                  f"timeout={self._servers.timeout:g}")
        if len(_open) > 1:
            advice = ("This program has several gradfold optimizers, so if a worker is dead, stop "
                      "all and start all again")
        return (f"{me} {who} {', '.join(map(str, missing))}: slow, dead, or never started with "
                f"this job name, this list of servers and world_size {self._world_size}. {advice}")

    def _missing(self) -> Optional[List[int]]:
        if self._number and self._trains:
            final = self._exchange.final_workers() if not self._barrier else self._client.describe(
                self._barrier, _ANSWER_SECONDS).rounds[0].final_workers
            return [] if final is None else sorted(set(range(self._world_size)) - set(final))
        self._client.parts(self._job, _ANSWER_SECONDS)  # fails if the server is down
        return self._rendezvous.missing
