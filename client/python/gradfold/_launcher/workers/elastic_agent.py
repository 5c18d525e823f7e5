"""Performs StartWorkers and StopWorkers with torchrun's elastic agent, in the main thread.

1. The members of the attempt meet: they agree on their servers and on MASTER_ADDR.
2. torchrun is called once for each attempt. It assigns the ranks through the Store, and starts and
   watches the workers.
3. It returns when they have ended. To stop them before, the handler raises torchrun's exception for
   a signal, when torchrun asks whether machines wait.
"""

import contextlib
import dataclasses
import itertools
import logging
import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

import torch
from torch.distributed import run as torchrun
from torch.distributed.elastic import rendezvous as elastic
from torch.distributed.elastic.multiprocessing import LogsDest, LogsSpecs, SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from _gradfold_startup import messages, seeds, world
from _gradfold_startup.lifeline import Lifeline
from gradfold import errors
from gradfold._checkpoint.storage.local_store import LocalStore, locked
from gradfold._client import job_keys
from gradfold._client.client import Client
from gradfold._launcher import threads
from gradfold._launcher.core import events
from gradfold._launcher.errors import AttemptAborted, LaunchError
from gradfold._launcher.network import links, master_address, session
from gradfold._launcher.network.machine_server import dying_with_launcher
from gradfold._launcher.network.rendezvous import Rendezvous
from gradfold._launcher.network.shard_servers import ShardServers
from gradfold._launcher.options import RunOptions
from gradfold._launcher.run_log import RunLog
from gradfold._launcher.storage import disk
from gradfold._launcher.storage.mirror_threads import Mirrors
from gradfold._launcher.workers.worker_socket import Inbox
from gradfold._monitoring.history import History
from gradfold._runs.run_directory import STOP_SIGNAL
from gradfold._torch_utils import compat, gpus, internals
from gradfold._util import env
from gradfold._util.exit_status import ExitStatus
from gradfold.distributed._store import Store

_HAS_HASH_SEED = os.environ.get("PYTHONHASHSEED", "").isdecimal()  # the user's
_CONNECT_SECONDS = 5.0  # of one try
_POLL_SECONDS = 0.05  # a signal that another thread gets does not wake the main thread
_REPETITION_SECONDS = 0.5  # within which two SIGINTs count as one
_MONITOR_SECONDS = 0.1  # torchrun hears of a stop only when it checks its workers
_log_numbers = itertools.count()


@dataclasses.dataclass
class _Launch:
    order: events.StartWorkers
    stop: threading.Event = dataclasses.field(default_factory=threading.Event)
    stop_signal: int = signal.SIGTERM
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
        lifeline: A path for the pipe of _gradfold_startup/lifeline.py.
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
        lifeline: str,
    ) -> None:
        _silence_torchrun()
        self._post, self._options, self._job = post, options, job
        self._inbox, self._servers, self._store, self._run_log = inbox, servers, store, run_log
        self._launches = queue.SimpleQueue[_Launch]()
        self._launch: _Launch | None = None
        self._interrupt_times: list[float] = []
        self._handler: _RendezvousHandler
        elastic.rendezvous_handler_registry.register("gradfold", lambda _: self._handler)
        self._lifeline = Lifeline(lifeline)
        world.begin()
        internals.take_over_from_torchrun(self._on_signal, options.shutdown_timeout, self._stopping)
        os.environ.pop("TORCH_ELASTIC_WORKER_IDENTICAL", None)  # machines may have other sizes
        try:
            self._config, self._command = _configure_torchrun(options, job)
        except ValueError as error:
            raise LaunchError(f"torchrun rejects an option: {error}", ExitStatus.USAGE) from None
        self.workers, self.gpus = self._config.nproc_per_node, gpus.count()

    # -- In the supervisor's thread ---------------------------------------------------------------

    def start(self, action: events.StartWorkers) -> None:
        self._launch = _Launch(action)
        self._launches.put(self._launch)

    def stop(self, action: events.StopWorkers) -> None:
        launch = self._launch
        assert launch
        launch.stop_signal = action.signal
        launch.stop.set()
        if launch.client:  # which ends a wait for a server that does not answer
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
            if lost := self._run_log.replace_closed_output():  # which may explain a failure
                self._post(lost)
            self._inbox.post_after_messages(ended)

    def _handle_signals(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, STOP_SIGNAL):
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
        is_for_job = number == STOP_SIGNAL
        self._post(events.SignalReceived(signal.SIGTERM if is_for_job else number, is_for_job))

    @contextlib.contextmanager
    def _stopping(self) -> Iterator[None]:
        """Waits for workers that are writing their snapshots, so that the stop tears none."""
        with locked(self._store.snapshots, disk.LOCK_SECONDS, shared=True):
            with self._lifeline.stopping(self._options.shutdown_timeout):
                yield

    def _run(self, launch: _Launch, supervisor: threading.Thread) -> events.WorkersEnded:
        try:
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
            if launch.stop.is_set():  # and so the client is closed
                return events.WorkersEnded()
            has_peers = self._options.nnodes.max > 1 and not self._options.server
            silence = session.silence_of(error, has_peers)
            if silence is not None or isinstance(error, errors.NotFound):
                return events.WorkersEnded(server_error=silence or str(error))
            self._post(threads.crash_of(error))
            return events.WorkersEnded()
        finally:
            self._handle_signals()
            with self._lifeline.stopping(0):  # if torchrun has stopped the workers in its own way
                pass
            if launch.mirrors:
                launch.mirrors.close()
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
        self._run_log.note_rank(order.rank)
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
        elastic_launch(config, sys.executable)(*dying_with_launcher(*self._command))
        launch.mirrors.finish()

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
