"""Performs StartWorkers and StopWorkers with torchrun's elastic agent, in the main thread.

1. The members of the attempt meet: they agree on their servers and on MASTER_ADDR.
2. torchrun is called once for each attempt. It assigns the ranks through the Store, and starts and
   watches the workers.
3. It returns when they have ended. To stop them before, the handler raises torchrun's exception for
   a signal, when torchrun asks whether machines wait.
4. After a success, the agent waits while a process that the script has left still works.
5. All processes of the attempt get the signal, and SIGKILL if they outlast their time. The log
   names each of them.
"""

import contextlib
import dataclasses
import itertools
import logging
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType

import torch
from torch.distributed import run as torchrun
from torch.distributed.elastic import rendezvous as elastic
from torch.distributed.elastic.multiprocessing import LogsDest, LogsSpecs, SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from _gradfold_startup import lifeline, messages, seeds, world
from gradfold import errors
from gradfold._checkpoint.storage.local_store import LocalStore, locked
from gradfold._client import job_keys
from gradfold._client.client import Client
from gradfold._launcher import threads
from gradfold._launcher.core import events, hangs, last_copy
from gradfold._launcher.errors import AttemptAborted, LaunchError
from gradfold._launcher.network import links, master_address, session
from gradfold._launcher.network.rendezvous import Rendezvous
from gradfold._launcher.network.shard_servers import ShardServers
from gradfold._launcher.options import RunOptions
from gradfold._launcher.run_log import RunLog
from gradfold._launcher.storage import disk
from gradfold._launcher.storage.mirror_threads import Mirrors
from gradfold._launcher.workers import leftovers
from gradfold._launcher.workers.processes import usage_of
from gradfold._launcher.workers.worker_socket import Inbox
from gradfold._monitoring.history import History
from gradfold._runs.run_directory import STOP_SIGNAL
from gradfold._torch_utils import compat, gpus, internals
from gradfold._util import env
from gradfold._util.exit_status import ExitStatus
from gradfold._util.processes import ENDING_SIGNALS, dying_with_parent
from gradfold.distributed._store import Store

logger = logging.getLogger(__name__)

_SAVE_SECONDS = 30  # time from an external signal to SIGKILL, as under torchrun
# Time from SIGTERM to SIGKILL before a restart. Lightning catches SIGTERM, and waits for dead
# ranks.
_RESTART_SECONDS = 5
_SIGNALS_OF_TORCHRUN = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
_HAS_HASH_SEED = os.environ.get("PYTHONHASHSEED", "").isdecimal()  # the user's
_CONNECT_SECONDS = 5.0  # timeout of one attempt to connect
_POLL_SECONDS = 0.05  # a signal that another thread gets does not wake the main thread
_REPETITION_SECONDS = 0.5  # two SIGINTs within this time are treated as one
_MONITOR_SECONDS = 0.1  # torchrun hears of a stop only when it checks its workers
_log_numbers = itertools.count()


@dataclasses.dataclass
class _Launch:
    order: events.StartWorkers
    stop: threading.Event = dataclasses.field(default_factory=threading.Event)
    stop_signal: int = signal.SIGTERM
    is_stopped_from_outside: bool = False
    # Process ids of the workers, once they end.
    workers: list[int] = dataclasses.field(default_factory=list)
    have_exited_with_0: bool = False  # all workers, after the order to stop
    client: Client | None = None
    mirrors: Mirrors | None = None


@dataclasses.dataclass(frozen=True)
class _Past:
    history: History
    has_gap: bool


class _Stopped(SignalException):
    """Makes torchrun stop its workers on the supervisor's order."""


class ElasticAgent:
    """The workers of this machine. Raises LaunchError if torchrun rejects an option.

    Args:
        store: Its snapshots may be added later.
        lifeline_path: For the pipe of _gradfold_startup/lifeline.py.
        repair: Is called before each attempt, and makes the launcher's temporary files again.
    """

    def __init__(
        self,
        post: threads.Post,
        options: RunOptions,
        job: str,
        inbox: Inbox,
        servers: ShardServers,
        store: LocalStore,
        run_log: RunLog,
        lifeline_path: str,
        repair: Callable[[], None],
    ) -> None:
        _silence_torchrun()
        self._post, self._options, self._job = post, options, job
        self._inbox, self._servers, self._store, self._run_log = inbox, servers, store, run_log
        self._launches = queue.Queue[_Launch]()
        self._launch: _Launch | None = None
        self._interrupt_times: list[float] = []
        self._handler: _RendezvousHandler
        elastic.rendezvous_handler_registry.register("gradfold", lambda _: self._handler)
        self._lifeline_path, self._repair = lifeline_path, repair
        # Environment entry that all processes of the workers have.
        self._mark = f"{messages.VARIABLE}={inbox.variable}"
        world.begin()
        internals.take_over_from_torchrun(self._on_signal, self._stop_workers)
        os.environ.pop("TORCH_ELASTIC_WORKER_IDENTICAL", None)  # machines may have different sizes
        try:
            self._config, self._command = _configure_torchrun(options, job)
        except ValueError as error:
            raise LaunchError(f"torchrun rejects an option: {error}", ExitStatus.USAGE) from None
        self.workers, self.gpus = self._config.nproc_per_node, gpus.count()
        self._reaper = subprocess.Popen(
            [sys.executable, "-I", "-S", leftovers.__file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,  # Ctrl-C must not reach it
        )
        assert self._reaper.stdin
        self._reaper.stdin.write(self._mark.encode())

    def close(self) -> None:
        self._reaper.communicate()

    # -- In the supervisor's thread ---------------------------------------------------------------

    def start(self, action: events.StartWorkers) -> None:
        self._launch = _Launch(action)
        self._launches.put(self._launch)

    def stop(self, action: events.StopWorkers) -> None:
        launch = self._launch
        assert launch
        launch.stop_signal, launch.is_stopped_from_outside = action.signal, action.is_from_outside
        launch.stop.set()
        if launch.client:  # closing the client ends a wait for a server that does not answer
            threads.start(self._post, "stop", launch.client.close)

    def ask_mirror(self, action: events.AskMirror) -> None:
        if self._launch and self._launch.mirrors:
            self._launch.mirrors.ask(action)

    # -- In the main thread -----------------------------------------------------------------------

    def serve(self, supervise: Callable[[], None]) -> None:
        """Runs the supervisor in another thread, and performs its orders until that ends."""
        self._handle_signals()
        supervisor = threading.Thread(target=supervise, name="supervisor", daemon=True)
        supervisor.start()
        while supervisor.is_alive():
            try:
                launch = self._launches.get(timeout=_POLL_SECONDS)
            except queue.Empty:
                continue
            ended = self._run(launch, supervisor)
            # A closed output may explain a failure.
            if lost := self._run_log.replace_closed_output():
                self._post(lost)
            self._inbox.post_after_messages(ended)

    def _handle_signals(self) -> None:
        for number in (signal.SIGINT, *ENDING_SIGNALS, STOP_SIGNAL):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        """Only the third Ctrl-C abandons the checkpoint. A wrapper may pass each one on again."""
        times = self._interrupt_times
        if number == signal.SIGINT:
            if times and time.monotonic() < times[-1] + _REPETITION_SECONDS:
                return
            times.append(time.monotonic())
            if len(times) > 2:
                raise KeyboardInterrupt
        # Scripts save on SIGTERM. To them, a scheduler's warning means something else, or death.
        passed_on = number if number in _SIGNALS_OF_TORCHRUN else signal.SIGTERM
        self._post(events.SignalReceived(passed_on, is_for_job=number == STOP_SIGNAL))

    def _stop_workers(self, workers: list[int]) -> int:
        """Is called by torchrun at each end of its workers. Returns the time that they get."""
        launch = self._launch
        assert launch
        if launch.workers:  # torchrun has collected them, so their exit codes are gone
            return self._seconds_to_stop(launch)
        launch.workers = workers
        if any(_exit_code(worker) is None for worker in workers):
            self._end_processes(launch)
        # A process has left /proc's list of the living before its last thread has ended.
        deadline = time.monotonic() + _RESTART_SECONDS
        while None in map(_exit_code, workers) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        launch.have_exited_with_0 = all(_exit_code(worker) == 0 for worker in workers)
        return self._seconds_to_stop(launch)

    def _seconds_to_stop(self, launch: _Launch) -> int:
        if self._options.shutdown_timeout is not None:
            return self._options.shutdown_timeout
        return _SAVE_SECONDS if launch.is_stopped_from_outside else _RESTART_SECONDS

    def _end_processes(self, launch: _Launch) -> None:
        """Ends all processes of the attempt. No signal hits a worker that writes its snapshot."""
        if not leftovers.find(self._mark, launch.workers):
            return
        with locked(self._store.snapshots, disk.LOCK_SECONDS, shared=True):
            processes = leftovers.find(self._mark, launch.workers)
            if names := leftovers.describe(processes):
                self._post(events.ProcessesSignalled(launch.stop_signal, names))
            leftovers.send(processes, launch.stop_signal)
        seconds = self._seconds_to_stop(launch)
        deadline = time.monotonic() + seconds
        while processes := leftovers.find(self._mark, launch.workers):  # a handler may start more
            if survivors := leftovers.wait(processes, deadline - time.monotonic()):
                logger.warning(
                    "SIGKILL for %s: still running %d s after %s. --shutdown-timeout allows more",
                    leftovers.describe(survivors),
                    seconds,
                    signal.Signals(launch.stop_signal).name,
                )
                with locked(self._store.snapshots, disk.LOCK_SECONDS, shared=True):
                    leftovers.kill(self._mark, launch.workers)
                return

    def _await_helpers(self, launch: _Launch) -> None:
        """After a success, a process that the script has started may still compute or write.

        Returns when all such processes have ended or are idle. Raises LaunchError if they still
        work after an hour.
        """
        leftovers.wait(leftovers.find(self._mark, launch.workers), 1.0)
        if not (helpers := leftovers.find(self._mark, launch.workers)):
            return
        logger.info("the script has ended. Waiting for %s", leftovers.describe(helpers))
        idle_limit = max(self._options.shutdown_timeout or 0, _SAVE_SECONDS)
        window = min(hangs.WINDOW_SECONDS, idle_limit)
        start_time = work_time = time.monotonic()
        while True:
            earlier_helpers, earlier_usage = helpers, usage_of(helpers)
            leftovers.wait(helpers, window, launch.stop.is_set)
            helpers, now = leftovers.find(self._mark, launch.workers), time.monotonic()
            if not helpers or launch.stop.is_set():
                return
            has_worked = hangs.has_worked(earlier_usage, usage_of(helpers), window)
            if has_worked or helpers != earlier_helpers:
                work_time = now
            if now >= work_time + idle_limit:
                logger.warning(
                    "ending %s, which the script has left: nothing was computed or written for "
                    "%d s. To wait longer, raise --shutdown-timeout",
                    leftovers.describe(helpers),
                    idle_limit,
                )
                return
            if work_time > start_time + last_copy.LIMIT_SECONDS:
                raise LaunchError(
                    f"the script has ended, but {leftovers.describe(helpers)} still works after an "
                    "hour, and is stopped. Its results may be incomplete. Let the script wait for "
                    "that process",
                    ExitStatus.FILE,
                    may_pass=False,
                )

    def _run(self, launch: _Launch, supervisor: threading.Thread) -> events.WorkersEnded:
        try:
            self._repair()
            with self._connect(launch) as client:
                order = launch.order
                rendezvous = Rendezvous(client, self._job, order.attempt, order.rank, launch.stop)
                self._call_torchrun(launch, rendezvous, supervisor)
            return events.WorkersEnded(has_succeeded=True)
        except ChildFailedError as error:  # torchrun has ended the other workers with a signal
            rank, failure = next(iter(error.failures.items()))
            return events.WorkersEnded(failed_rank=str(rank), exit_code=failure.exitcode)
        except (AttemptAborted, _Stopped):
            return events.WorkersEnded()
        except SignalException as error:  # from torchrun's own handler, see patches.LAUNCHER
            self._on_signal(error.sigval, None)
            return events.WorkersEnded()
        except Exception as error:
            if launch.stop.is_set():  # the stop has closed the client
                return events.WorkersEnded()
            has_peers = self._options.nnodes.max > 1 and not self._options.server
            silence = session.silence_of(error, has_peers)
            if silence is not None or isinstance(error, errors.NotFound):
                return events.WorkersEnded(server_error=silence or str(error))
            self._post(threads.crash_of(error))
            return events.WorkersEnded()
        finally:
            self._handle_signals()
            if launch.mirrors:
                is_third_ctrl_c = isinstance(sys.exc_info()[1], KeyboardInterrupt)
                launch.mirrors.close(have_workers_ended=not is_third_ctrl_c)
            self._servers.stop_probing()

    def _connect(self, launch: _Launch) -> Client:
        while not launch.stop.is_set():
            with contextlib.suppress(errors.Unreachable, errors.DeadlineExceeded):
                launch.client = Client(
                    launch.order.address,
                    connect_timeout=_CONNECT_SECONDS,
                    call_timeout=links.TIMEOUT_SECONDS,
                    shared_memory=False,
                )
                if not launch.stop.is_set():
                    return launch.client
                launch.client.close()
        raise AttemptAborted

    def _call_torchrun(
        self, launch: _Launch, rendezvous: Rendezvous, supervisor: threading.Thread
    ) -> None:
        order = launch.order
        self._run_log.note_attempt(order.attempt.number, order.rank)
        if order.rank == 0:
            rendezvous.delete_earlier_keys()
        pasts = []
        if len(order.attempt.members) > 1:
            pasts = rendezvous.all_gather("history", _Past(order.history, order.has_gap))
        servers = self._servers.negotiate(rendezvous)
        store = dataclasses.replace(self._store, generation=order.attempt.generation)
        variables = self._variables(order, store) | {env.SHARD_SERVERS: servers}
        launch.mirrors = Mirrors(
            self._post, self._inbox.answer, rendezvous, store, servers, self.workers
        )
        if self._options.mirror:
            launch.mirrors.open_directory(self._options.mirror)
        master = master_address.agree(rendezvous, self._options.listen)
        rendezvous.raise_if_aborted()
        # A launcher that has been there all the time knows more than the file of a new one.
        pasts = [past for past in pasts if not past.has_gap] or pasts
        self._post(events.MachinesMet([past.history for past in pasts]))

        last_faults = self._servers.faults()

        def watch() -> None:
            nonlocal last_faults
            if launch.stop.is_set() or not supervisor.is_alive():
                raise _Stopped("the attempt has ended", signal.Signals(launch.stop_signal))
            if (faults := self._servers.faults()) != last_faults:
                self._post(last_faults := faults)

        self._handler = _RendezvousHandler(rendezvous, master, watch)
        assert self._config.logs_specs
        logs = _WorkerVariables(self._config.logs_specs, variables)
        config = dataclasses.replace(self._config, logs_specs=logs)
        try:
            self._run_workers(launch, config)
            launch.mirrors.finish()
        except (AttemptAborted, _Stopped):
            if launch.have_exited_with_0:
                launch.mirrors.keep_last_save()
            raise
        self._run_log.note_success()

    def _run_workers(self, launch: _Launch, config: LaunchConfig) -> None:
        with lifeline.offered(self._lifeline_path):
            try:
                python, *arguments = dying_with_parent(*self._command)
                elastic_launch(config, python)(*arguments)
                self._await_helpers(launch)
            finally:
                if not isinstance(sys.exc_info()[1], KeyboardInterrupt):  # the third Ctrl-C
                    self._end_processes(launch)

    def _variables(self, order: events.StartWorkers, store: LocalStore) -> dict[str, str]:
        attempt, limit = order.attempt, self._options.max_restarts
        elsewhere = gpus.ON_OTHER_MACHINES if order.others_have_gpus else ""
        variables = {
            messages.VARIABLE: self._inbox.variable,
            seeds.VARIABLE: str(attempt.generation),
            env.ATTEMPT_ID: attempt.id,
            env.SERVER: order.address,
            env.CHECKPOINTS: store.to_json(),
            env.IS_RESUME_GIVEN: "1" if attempt.resume else "",
            env.MIRROR: str(self._options.mirror or ""),
            env.GPUS: gpus.ON_THIS_MACHINE if self.gpus else elsewhere,
            env.SHARES_GPUS: "1" if self.workers > self.gpus else "",
            "TORCHELASTIC_RESTART_COUNT": str(attempt.restarts),
            "TORCHELASTIC_MAX_RESTARTS": str(attempt.restarts + 1 if limit is None else limit),
        }
        if not _HAS_HASH_SEED:
            variables["PYTHONHASHSEED"] = str(attempt.generation % (2**32 - 1) + 1)
        return variables


class _RendezvousHandler(elastic.RendezvousHandler):
    """Tells torchrun of one attempt. `watch` is called again and again while the workers run."""

    def __init__(self, rendezvous: Rendezvous, master: tuple[str, int], watch: Callable[[], None]):
        self._rendezvous, self._master, self._watch = rendezvous, master, watch

    def next_rendezvous(self) -> elastic.RendezvousInfo:
        rendezvous = self._rendezvous
        prefix = f"{job_keys.attempt_prefix(rendezvous.attempt.id)}torchrun/"
        store = Store(rendezvous.client, rendezvous.job, prefix, rendezvous.raise_if_aborted)
        master = elastic.RendezvousStoreInfo(*self._master)
        return elastic.RendezvousInfo(
            store, rendezvous.rank, len(rendezvous.attempt.members), master
        )

    def num_nodes_waiting(self) -> int:
        self._watch()
        return 0

    def get_backend(self) -> str:
        return "gradfold"

    def get_run_id(self) -> str:
        return self._rendezvous.job

    def is_closed(self) -> bool:
        return False

    def set_closed(self) -> None:
        pass

    def shutdown(self) -> bool:
        return True


class _WorkerVariables(LogsSpecs):
    """Adds variables to those that torchrun gives each worker, or replaces them."""

    def __init__(self, inner: LogsSpecs, variables: dict[str, str]) -> None:
        super().__init__()
        self._inner = inner
        self._variables = variables

    @property
    def root_log_dir(self) -> str:
        return self._inner.root_log_dir

    def reify(self, envs: dict[int, dict[str, str]]) -> LogsDest:
        # torchrun names a log directory after this count, and would delete one that exists.
        number = str(next(_log_numbers))
        for variables in envs.values():
            variables["TORCHELASTIC_RESTART_COUNT"] = number
        destinations = self._inner.reify(envs)
        for variables in envs.values():
            variables.update(self._variables)
            world.remember_place(variables)
        return destinations


def _exit_code(worker: int) -> int | None:
    """Returns None while the worker lives. It stays for torchrun to collect."""
    try:
        status = os.waitid(os.P_PID, worker, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:  # torchrun has collected it, and reports a failure itself
        return 0
    return status.si_status if status else None


def _configure_torchrun(options: RunOptions, job: str) -> tuple[LaunchConfig, list[str]]:
    """Returns torchrun's configuration, and the command of a worker."""
    script, *script_args = options.command
    args = compat.parse_torchrun_options(options.torchrun_args, script)
    args.training_script_args = script_args
    args.module, args.no_python, args.run_path = options.module, options.no_python, False
    args.nproc_per_node = options.nproc_per_node
    if args.nproc_per_node is None:
        args.nproc_per_node = "auto" if torch.accelerator.is_available() else "1"
    if (
        not (args.log_dir or args.logs_specs or args.local_ranks_filter)
        and not (args.duplicate_stdout_filters or args.duplicate_stderr_filters)
        and args.redirects == args.tee == "0"
    ):
        args.log_dir = os.devnull  # torchrun would leave a temporary directory behind
    config, executable, arguments = torchrun.config_from_args(args)
    config = dataclasses.replace(config, run_id=job, rdzv_backend="gradfold", max_restarts=0)
    config.monitor_interval = min(config.monitor_interval, _MONITOR_SECONDS)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # nohup
        compat.keep_ignoring_sighup(config)
    # torchrun expands ${local_rank}, and would also turn $$ into $.
    return config, [word.replace("$$", "$$$$") for word in (str(executable), *arguments)]


def _silence_torchrun() -> None:
    if "LOGLEVEL" not in os.environ:  # torchrun's variable
        for name in list(logging.root.manager.loggerDict):
            if name.startswith("torch.distributed."):
                logging.getLogger(name).setLevel(logging.CRITICAL)
