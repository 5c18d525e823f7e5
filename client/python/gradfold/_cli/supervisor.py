"""Decides what the workers of one command may do. An event comes in, and actions come out.

It starts no process and reads no clock, so a table of events can test it.

1. The first worker prepares alone. A script for one GPU may unpack its data unless the folder
   exists, so a second copy could define the job on half of the data. When the first worker has
   reached its training loop, all others start.
2. Each GPU has one worker. None is restarted: the others take over the work of one that fails.
3. A script may write any file after its training, so only one worker runs that code at a time: it
   has the *turn*. The reporter comes first, because it uploads the model. After a success, the
   workers that wait are killed. After a failure, one of them gets the turn.
4. At the first signal, the processes in a loop get SIGTERM, because they need their data loaders
   for the last step. When they have ended, all others get it. A second signal kills all.
5. If SIGTERM ends a worker, the command waits briefly for its own. Slurm signals each process, so
   a shell script may end first, while its loop is still saving.
"""

import collections
import logging
import math
import signal
from dataclasses import dataclass, field
from typing import NamedTuple

from _gradfold_startup.report import Kind, Value
from gradfold._cli import oom

JOINING_SECONDS = 50.0  # a first worker that has joined no job by then is named in a warning
FOLLOWING_SECONDS = 20.0  # a worker that lacks the job's result for so long is named in a warning
SIGNAL_SECONDS = 2.0  # a signal to all processes reaches the last one within this time

# -- Events ----------------------------------------------------------------------------------------


class Message(NamedTuple):
    worker: int
    kind: Kind
    value: Value = None
    connection: int = 0
    process: int = 0  # of LIVES, the sender's id; 0: it is invisible to the command


class Closed(NamedTuple):
    connection: int


class Tick(NamedTuple):
    seconds: float  # since the start
    job_has_finished: bool = False
    is_oom_recent: bool = False


class Lookup(NamedTuple):
    """The outcome of LookUpResult. `has_result` is None if no server has the job."""

    worker: int
    has_result: bool | None


type Event = Message | Closed | Tick | Lookup

# -- Actions ---------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Start:
    worker: int


@dataclass(frozen=True)
class Answer:
    connection: int
    value: Value


@dataclass(frozen=True)
class Kill:
    """An ordinary exit would run the script's `finally` blocks, and the rest of a shell script.

    Those may write the same files as the worker that has run the code after the training.
    """

    worker: int


@dataclass(frozen=True)
class LookUpResult:
    """A program in C does not report its result, so the servers must be asked."""

    worker: int


@dataclass(frozen=True)
class StoreReceipts:
    texts: tuple[str, ...]


@dataclass(frozen=True)
class Leave:
    """Tells the other machines that this one leaves, and sends SIGTERM to these processes."""

    processes: frozenset[int]


@dataclass(frozen=True)
class SignalAll:
    number: int


@dataclass(frozen=True)
class Log:
    level: int
    text: str


type Action = Start | Answer | Kill | LookUpResult | StoreReceipts | Leave | SignalAll | Log

# -- The state -------------------------------------------------------------------------------------


@dataclass
class Worker:
    """One run of the user's command."""

    number: int
    name: str  # for messages
    is_running: bool = False
    is_killed: bool = False
    is_named: bool = False  # in a warning that it hangs
    refusal: str | None = None  # why it was told to end
    reports: set[Kind] = field(default_factory=set)  # those that hold now
    starts: collections.Counter[Value] = field(default_factory=collections.Counter)
    receipts: list[str] = field(default_factory=list)
    waiting: set[int] = field(default_factory=set)  # the connections that ask for the turn
    ended_turns: int = 0

    @property
    def has_reached_loop(self) -> bool:
        """The call of train() is too early, because a Trainer may prepare its data after it.

        That the job exists proves nothing either: another machine may have begun it.
        """
        return bool(self.reports & {Kind.JOINED, Kind.FINISHED})

    @property
    def has_result(self) -> bool:
        return bool(self.reports & {Kind.FINISHED, Kind.LOOP_RESULT})

    @property
    def is_reporter(self) -> bool:
        return Kind.REPORTER in self.reports


@dataclass
class _LoopProcess:
    connection: int
    visible_id: int
    is_in_loop: bool = False


class Supervisor:
    """Call `start()`, and then `take()` until `is_done`.

    Attributes:
        has_result: A worker has got the job's result, and has then ended with status 0.
    """

    def __init__(self, job: str, names: list[str]) -> None:
        self.has_result = False
        self._job = job
        self._workers = [Worker(number, name) for number, name in enumerate(names)]
        self._unstarted = self._workers[1:]
        self._gpus: dict[Value, Worker] = {}
        self._turn: Worker | None = None
        self._is_script_done = self._has_reporter_failed = False
        self._processes: dict[tuple[int, Value], _LoopProcess] = {}  # by worker and own id
        self._signals = 0
        self._leaving: set[int] = set()  # the connections of the processes that have got SIGTERM
        self._is_oom_recent = False
        self._joining_deadline, self._following_deadline = JOINING_SECONDS, math.inf
        self._seconds = self._signal_deadline = 0.0

    @property
    def running(self) -> list[Worker]:
        return [worker for worker in self._workers if worker.is_running]

    @property
    def is_done(self) -> bool:
        awaits_signal = not self._signals and self._seconds < self._signal_deadline
        return self._signals > 1 or not (self.running or self._leaving or awaits_signal)

    def start(self) -> list[Action]:
        first = self._workers[0]
        actions = self._start(first)
        if self._unstarted:
            text = (
                f"waiting until {first.name} has reached its training loop, so that it prepares "
                "the script's files alone. The other workers start then"
            )
            actions.append(Log(logging.INFO, text))
        return actions

    def take(self, event: Event) -> list[Action]:
        match event:
            case Message(kind=Kind.SIGNAL):
                actions = self._take_signal()
            case Message() if 0 <= event.worker < len(self._workers):
                actions = self._take_message(self._workers[event.worker], event)
            case Message():
                actions = [Answer(event.connection, None)]
            case Closed():
                actions = self._take_end_of_connection(event.connection)
            case Tick():
                self._seconds, self._is_oom_recent = event.seconds, event.is_oom_recent
                actions = [*self._warn_if_without_job(event), *self._warn_of_hanging(event)]
            case Lookup():
                actions = self._end(self._workers[event.worker], self._lack(event.has_result))
        return [*actions, *self._start_others(), *self._pass_turn()]

    def _take_message(self, worker: Worker, message: Message) -> list[Action]:
        process = self._processes.get((worker.number, message.value))
        match message.kind:
            case Kind.START:
                worker.starts[message.value] += 1
                return [Answer(message.connection, worker.starts[message.value] - 1)]
            case Kind.GPU:
                return [Answer(message.connection, self._claim_gpu(worker, message.value))]
            case Kind.TRAIN:
                return [Answer(message.connection, self._begin_training(worker))]
            case Kind.LOOP | Kind.JOINED | Kind.FINISHED:
                worker.reports.add(message.kind)
            case Kind.LOOP_RESULT | Kind.REPORTER:
                holds = message.value and worker.is_running
                (worker.reports.add if holds else worker.reports.discard)(message.kind)
            case Kind.RECEIPT:
                worker.receipts.append(str(message.value))
            case Kind.TURN if worker.is_running:
                worker.waiting.add(message.connection)
            case Kind.TURN:  # the process has outlived its worker
                return [Answer(message.connection, None)]
            case Kind.END_TURN:
                worker.reports.discard(Kind.REPORTER)
                if self._turn is worker:
                    worker.ended_turns += 1
                    self._turn = None
            case Kind.LIVES:
                key = worker.number, message.value
                self._processes[key] = _LoopProcess(message.connection, message.process)
            case Kind.ENTER | Kind.LEAVE if process:
                process.is_in_loop = message.kind is Kind.ENTER
            case Kind.IS_IN_LOOP:
                return [Answer(message.connection, process is not None and process.is_in_loop)]
            case Kind.EXITED if isinstance(message.value, int):
                return self._take_exit(worker, message.value)
        return []

    def _take_end_of_connection(self, connection: int) -> list[Action]:
        for worker in self._workers:
            worker.waiting.discard(connection)
        self._processes = {
            key: own for key, own in self._processes.items() if own.connection != connection
        }
        was_last = self._leaving == {connection}
        self._leaving.discard(connection)
        return [SignalAll(signal.SIGTERM)] if was_last else []

    # -- Starts and GPUs ---------------------------------------------------------------------------

    def _start(self, worker: Worker) -> list[Action]:
        worker.is_running = True
        return [Log(logging.INFO, f"starting {worker.name}"), Start(worker.number)]

    def _start_others(self) -> list[Action]:
        if self._signals or not self._workers[0].has_reached_loop:
            return []
        others, self._unstarted = self._unstarted, []
        return [action for worker in others for action in self._start(worker)]

    def _claim_gpu(self, worker: Worker, gpu: Value) -> bool:
        if self._gpus.setdefault(gpu, worker) is worker:
            return True
        worker.refusal = (
            "has ended, because the script chooses its own GPU, which another worker uses. To use "
            "all GPUs, remove CUDA_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES from the script"
        )
        return False

    def _begin_training(self, worker: Worker) -> bool:
        worker.reports.add(Kind.TRAIN)
        if Kind.FINISHED not in worker.reports:
            return True
        worker.refusal = "has called train() a second time, which was refused"
        return False

    # -- The turn ----------------------------------------------------------------------------------

    def _may_have_turn(self, worker: Worker) -> bool:
        """A worker may learn only late that it has reported the last step. It still uploads."""
        if self._turn is not None:
            return self._turn is worker
        # Waiting for the reporter of a later training would keep this worker out of that training.
        awaits_reporter = any(
            other.is_reporter and other.ended_turns <= worker.ended_turns for other in self._workers
        )
        return worker.is_reporter or not (awaits_reporter or self._is_script_done)

    def _pass_turn(self) -> list[Action]:
        actions: list[Action] = []
        for worker in sorted(self.running, key=lambda worker: not worker.is_reporter):
            if not worker.waiting or worker.is_killed:
                continue
            if self._may_have_turn(worker):
                actions += [Answer(own, self._has_reporter_failed) for own in worker.waiting]
                self._turn, worker.waiting = worker, set()
            elif self._is_script_done and not worker.is_reporter:
                actions.append(Kill(worker.number))
                worker.is_killed = True
        return actions

    # -- The end of a worker -----------------------------------------------------------------------

    def _take_exit(self, worker: Worker, status: int) -> list[Action]:
        # A shell script passes the death of its child on as 128 + the signal's number.
        if status in (-signal.SIGTERM, 128 + signal.SIGTERM):
            self._signal_deadline = self._seconds + SIGNAL_SECONDS
        if worker.refusal:
            failure = worker.refusal
        elif self._is_oom_recent and status in (-signal.SIGKILL, 128 + signal.SIGKILL):
            failure = f"was killed by the kernel, because the host is out of memory. {oom.ADVICE}"
        elif status < 0:
            failure = (
                f"was killed by signal {-status} ({signal.strsignal(-status)}). To join the job "
                "again, run the same command"
            )
        elif status > 0:
            failure = f"has ended with status {status}"
        elif Kind.TRAIN in worker.reports:
            return self._end(worker, self._lack(Kind.FINISHED in worker.reports))
        elif Kind.LOOP in worker.reports or self._signals:
            return self._end(worker, self._lack(Kind.LOOP_RESULT in worker.reports))
        else:
            return [LookUpResult(worker.number)]
        return self._end(worker, failure)

    def _lack(self, has_result: bool | None) -> str | None:
        """Returns the failure of a worker that has ended with status 0, or None."""
        if has_result is None:
            return (
                f"has exited without joining job '{self._job}'. The script must use transformers' "
                "Trainer, gradfold.torch.Steps or an elastic loop, and its Python must have "
                "gradfold installed. To convert a plain PyTorch loop to Steps, see docs/pytorch.md"
            )
        if not has_result:
            return "has left before the end of the job. To rejoin the job, run the same command"
        return None

    def _end(self, worker: Worker, failure: str | None) -> list[Action]:
        actions: list[Action] = []
        if self._turn is worker:
            self._turn = None
            self._is_script_done |= not failure
            self._has_reporter_failed |= bool(failure) and worker.is_reporter
        worker.is_running = False
        worker.reports.discard(Kind.REPORTER)
        actions += [Answer(own, None) for own in worker.waiting]  # survivors, as in a container
        if not failure:
            self.has_result = True
            return [*actions, StoreReceipts(tuple(worker.receipts))]
        if self._signals or worker.is_killed:
            return actions
        actions.append(Log(logging.ERROR, f"{worker.name} {failure}"))
        if self._unstarted and not worker.has_reached_loop:
            text = (
                f"the other workers were not started, because {worker.name} has ended before its "
                "training loop"
            )
            actions.append(Log(logging.ERROR, text))
        return actions

    # -- Signals -----------------------------------------------------------------------------------

    def _take_signal(self) -> list[Action]:
        self._signals += 1
        if self._signals > 1:
            return [SignalAll(signal.SIGKILL)]
        loops = [own for own in self._processes.values() if own.is_in_loop and own.visible_id]
        self._leaving = {own.connection for own in loops}
        text = (
            "the workers will exit after their current step. A second signal kills them immediately"
        )
        actions: list[Action] = [Leave(frozenset(own.visible_id for own in loops))]
        return [*actions, Log(logging.INFO, text), *([] if loops else [SignalAll(signal.SIGTERM)])]

    # -- Warnings ----------------------------------------------------------------------------------

    def _warn_if_without_job(self, tick: Tick) -> list[Action]:
        """A script without a Trainer or a loop would train by itself for hours, on each machine."""
        first = self._workers[0]
        if tick.seconds < self._joining_deadline:
            return []
        self._joining_deadline = math.inf
        if not first.is_running or Kind.TRAIN in first.reports or first.has_reached_loop:
            return []
        text = (
            f"{first.name} has not joined the job yet. That is normal if it is still loading its "
            "model or data. But a script that uses neither transformers' Trainer, nor Steps, nor "
            "an ElasticLoop trains without the other workers"
        )
        if self._unstarted:
            text += (
                ". This machine's other workers start only when it has reached its training loop, "
                "so it must not wait for them"
            )
        return [Log(logging.WARNING, text)]

    def _warn_of_hanging(self, tick: Tick) -> list[Action]:
        """A rented machine would idle for days. No worker is killed: it may be evaluating."""
        training = [
            worker
            for worker in self.running
            if worker.reports & {Kind.TRAIN, Kind.LOOP}
            and not (worker.has_result or worker.is_named)
        ]
        if not training or not tick.job_has_finished:
            self._following_deadline = math.inf
            return []
        self._following_deadline = min(self._following_deadline, tick.seconds + FOLLOWING_SECONDS)
        if tick.seconds < self._following_deadline:
            return []
        actions: list[Action] = []
        for worker in training:
            worker.is_named = True
            text = (
                f"warning: job '{self._job}' has finished, but {worker.name}{self._ids_of(worker)} "
                "is still in its training loop. Unless it is evaluating or saving, it hangs, for "
                "example in its data loader. The job's result is saved, so you can then kill it"
            )
            actions.append(Log(logging.WARNING, text))
        return actions

    def _ids_of(self, worker: Worker) -> str:
        own = (
            process for (number, _), process in self._processes.items() if number == worker.number
        )
        return "".join(f" (process {process.visible_id})" for process in own if process.visible_id)
