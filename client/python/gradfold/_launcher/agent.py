"""Lets torchrun's elastic agent start, monitor and stop the workers of this machine.

1. torchrun asks the handler for a rendezvous, and assigns the ranks through the Store.
2. While the workers run, torchrun asks whether machines wait. If so, it stops the workers, and
   goes back to step 1.
3. If a worker fails, torchrun returns. It is called again, because all machines together decide
   when to give up.
4. When the workers have succeeded, torchrun waits in the Store for the other machines. It has no
   way from that wait to step 1. So the Store raises an exception, and torchrun is called again.
"""

import contextlib
import dataclasses
import itertools
import logging
import os
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator

import torch
from torch.distributed import run as torchrun
from torch.distributed.elastic import rendezvous as elastic
from torch.distributed.elastic.multiprocessing import LogsDest, LogsSpecs, SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from _gradfold_startup import seeds, world
from _gradfold_startup.lifeline import Lifeline
from _gradfold_startup.reports import VARIABLE as REPORTS_VARIABLE
from gradfold._client import env, job_keys
from gradfold._launcher import master_address
from gradfold._launcher.errors import AttemptAborted, ExitStatus, JobFinished, LaunchError
from gradfold._launcher.machine_server import dying_with_launcher
from gradfold._launcher.options import RunOptions
from gradfold._launcher.rendezvous import Rendezvous
from gradfold._launcher.shard_servers import ShardServers
from gradfold._launcher.snapshots import Snapshots
from gradfold._launcher.worker_reports import WorkerReports
from gradfold._torch_utils import compat, gpus, internals
from gradfold.distributed._store import Store

_HAS_HASH_SEED = os.environ.get("PYTHONHASHSEED", "").isdecimal()  # the user's
_log_numbers = itertools.count()


class Agent:
    """The workers of this machine. Raises LaunchError if torchrun rejects an option."""

    def __init__(self, options: RunOptions, job: str, reports: WorkerReports) -> None:
        _silence_torchrun()
        self._options = options
        self._reports = reports
        self._handler: _RendezvousHandler
        elastic.rendezvous_handler_registry.register("gradfold", lambda _: self._handler)
        self._lifeline = Lifeline(str(reports.path.with_name("lifeline")))
        world.begin(notes=tempfile.mkdtemp(dir=reports.path.parent))
        internals.control_stop_of_workers(options.shutdown_timeout, self._stopping)
        os.environ.pop("TORCH_ELASTIC_WORKER_IDENTICAL", None)  # machines may have other sizes
        os.environ[REPORTS_VARIABLE] = str(reports.path)
        try:
            self._config, self._command = _configure_torchrun(options, job)
        except ValueError as error:
            raise LaunchError(f"torchrun rejects an option: {error}", ExitStatus.USAGE) from None

    @property
    def workers(self) -> int:
        return self._config.nproc_per_node

    @property
    def gpus(self) -> int:
        return gpus.count()

    def run(
        self,
        rendezvous: Rendezvous,
        servers: ShardServers,
        snapshots: Snapshots,
        on_attempt: Callable[[Rendezvous], None],
    ) -> None:
        """Runs the script until it succeeds on all machines. A signal raises KeyboardInterrupt."""
        self._handler = _RendezvousHandler(
            rendezvous, servers, snapshots, on_attempt, self._options.listen
        )
        try:
            while not self._launch(rendezvous):
                pass
            world.warn_if_alone(len(rendezvous.attempt.members))
        except SignalException:
            raise KeyboardInterrupt from None
        finally:  # torchrun has set its own handlers
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, signal.default_int_handler)

    @contextlib.contextmanager
    def _stopping(self) -> Iterator[None]:
        seconds = self._options.shutdown_timeout
        with self._handler.snapshots.untouched(), self._lifeline.stopping(seconds):
            yield

    def _launch(self, rendezvous: Rendezvous) -> bool:
        """Calls torchrun once. Returns True if the script has succeeded on all machines."""
        assert self._config.logs_specs
        logs = _RestartCounter(
            self._config.logs_specs, lambda: rendezvous.attempt.restarts, self._options.max_restarts
        )
        launch = elastic_launch(dataclasses.replace(self._config, logs_specs=logs), sys.executable)
        try:
            launch(*dying_with_launcher(*self._command))
            rendezvous.finish()
        except ChildFailedError as error:
            failure = self._reports.end_attempt(*_describe(error))
            saved_steps = self._handler.snapshots.store.saved_steps()
            rendezvous.leave(failure.failure, failure, saved_steps=saved_steps)
            return False
        except AttemptAborted:
            return False
        except JobFinished:
            pass
        return True


class _RendezvousHandler(elastic.RendezvousHandler):
    def __init__(
        self,
        rendezvous: Rendezvous,
        servers: ShardServers,
        snapshots: Snapshots,
        on_attempt: Callable[[Rendezvous], None],
        listen: str,
    ) -> None:
        self.snapshots = snapshots
        self._listen = listen
        self._rendezvous = rendezvous
        self._servers = servers
        self._on_attempt = on_attempt

    def next_rendezvous(self) -> elastic.RendezvousInfo:
        rendezvous, checkpoints = self._rendezvous, self.snapshots.store
        self.snapshots.hurry()
        attempt = rendezvous.next_attempt(checkpoints.saved_steps())
        self.snapshots.set_generation(attempt.generation, attempt.fresh)
        self._on_attempt(rendezvous)
        os.environ[env.ATTEMPT_ID] = attempt.id  # workers inherit the environment
        os.environ[env.IS_RESUME_GIVEN] = "1" if attempt.resume else ""
        os.environ[seeds.VARIABLE] = str(attempt.generation)
        if not _HAS_HASH_SEED:
            os.environ["PYTHONHASHSEED"] = str(attempt.generation % (2**32 - 1) + 1)
        os.environ[env.CHECKPOINTS] = checkpoints.to_json()
        os.environ[env.SHARD_SERVERS] = self._servers.negotiate()
        prefix = f"{job_keys.attempt_prefix(attempt.id)}torchrun/"
        store = Store(rendezvous.client, rendezvous.job, prefix, rendezvous.raise_if_aborted)
        master = elastic.RendezvousStoreInfo(*master_address.agree(rendezvous, self._listen))
        return elastic.RendezvousInfo(store, rendezvous.rank, len(attempt.members), master)

    def num_nodes_waiting(self) -> int:
        if not self._rendezvous.complete_seconds:
            self.snapshots.hurry()
        if reason := self._servers.reason_to_restart():
            self._rendezvous.leave(reason)
            return 1
        return int(self._rendezvous.must_leave())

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


class _RestartCounter(LogsSpecs):
    """Gives the job's restart count to the workers. torchrun's own stays 0."""

    def __init__(self, inner: LogsSpecs, restarts: Callable[[], int], limit: int | None) -> None:
        super().__init__()
        self._inner = inner
        self._restarts = restarts
        self._limit = limit

    @property
    def root_log_dir(self) -> str:
        return self._inner.root_log_dir

    def reify(self, envs: dict[int, dict[str, str]]) -> LogsDest:
        # torchrun names a log directory after this count, and would delete one that exists.
        number = str(next(_log_numbers))
        for variables in envs.values():
            variables["TORCHELASTIC_RESTART_COUNT"] = number
        destinations = self._inner.reify(envs)
        restarts = self._restarts()
        limit = restarts + 1 if self._limit is None else self._limit
        for variables in envs.values():
            variables["TORCHELASTIC_RESTART_COUNT"] = str(restarts)
            variables["TORCHELASTIC_MAX_RESTARTS"] = str(limit)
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
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # nohup
        compat.keep_ignoring_sighup(config)
    # torchrun expands ${local_rank}, and would also turn $$ into $.
    return config, [word.replace("$$", "$$$$") for word in (str(executable), *arguments)]


def _silence_torchrun() -> None:
    if "LOGLEVEL" not in os.environ:  # torchrun's variable
        for name in list(logging.root.manager.loggerDict):
            if name.startswith("torch.distributed."):
                logging.getLogger(name).setLevel(logging.CRITICAL)


def _describe(error: ChildFailedError) -> tuple[str, str]:
    """Returns the rank that has failed, and how. torchrun has ended the others with a signal."""
    rank, failure = next(iter(error.failures.items()))
    if failure.exitcode > 0:
        return str(rank), f"ended with exit status {failure.exitcode}"
    return str(rank), f"was killed by {failure.signal_name()}"
