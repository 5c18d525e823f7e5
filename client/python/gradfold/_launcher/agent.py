"""Lets torchrun start, watch and stop the workers of this machine.

1. torchrun asks the handler for a start, and exchanges the ranks through the Store. No machine gets
   its ranks before machine 0 has cleared the job.
2. While the workers run, torchrun asks whether machines wait. If so, it stops the workers, and
   goes back to step 1.
3. If a worker fails, torchrun returns. It is called again, because all machines together decide
   when to give up.
4. When the workers have ended well, torchrun waits in the Store for the other machines. It has no
   way from such a wait to step 1. So the Store raises an exception, and torchrun is called again.
"""

import logging
import os
import signal
import socket
import sys
from typing import Any

import torch
from torch.distributed.elastic import rendezvous as elastic
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, SignalException
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from gradfold._launcher.machine_server import dying_with_launcher
from gradfold._launcher.rendezvous import Finished, Left, Rendezvous, store_prefix
from gradfold._launcher.shard_servers import VARIABLE, Spread
from gradfold._torch_utils import internals
from gradfold.distributed._store import Store

_STOP_SECONDS = 5  # from SIGTERM to SIGKILL. Lightning catches SIGTERM, and waits for dead ranks


class _Handler(elastic.RendezvousHandler):
    def __init__(self, rendezvous: Rendezvous, spread: Spread):
        self._rendezvous, self._spread = rendezvous, spread

    def next_rendezvous(self) -> elastic.RendezvousInfo:
        mine = self._rendezvous
        mine.next_start()
        os.environ["GRADFOLD_ATTEMPT_ID"] = mine.start.name  # workers inherit the environment
        os.environ.pop(VARIABLE, None)
        if servers := self._spread.decide():
            os.environ[VARIABLE] = servers
        store = Store(
            mine.client, mine.job, f"{store_prefix(mine.start.name)}torchrun/", self._check
        )
        with socket.socket() as probe:  # for libraries that open MASTER_PORT themselves
            probe.bind(("", 0))
            master = elastic.RendezvousStoreInfo("127.0.0.1", probe.getsockname()[1])
        return elastic.RendezvousInfo(store, mine.rank, len(mine.start.members), master)

    def _check(self) -> None:
        if self._rendezvous.must_leave():
            raise Left

    def num_nodes_waiting(self) -> int:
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


def count_processes() -> int:
    """One process for each GPU, or one if there is no GPU."""
    return torch.accelerator.device_count() if torch.accelerator.is_available() else 1


def _describe(error: ChildFailedError) -> str:
    """Names the worker that failed. torchrun has ended the others with SIGTERM or SIGKILL."""
    rank, failure = next(iter(error.failures.items()))
    how = (
        f"ended with exit status {failure.exitcode}"
        if failure.exitcode > 0
        else f"was killed by {failure.signal_name()}"
    )
    return f"rank {rank} on {socket.gethostname()} {how}"


def supervise(rendezvous: Rendezvous, spread: Spread, processes: int, program: list[str]) -> None:
    """Runs the program until it has ended well on all machines. A signal raises KeyboardInterrupt.

    program: the arguments of Python"""
    os.environ.pop("TORCH_ELASTIC_WORKER_IDENTICAL", None)  # it would skip the exchange of step 1
    if processes > 1:
        os.environ.setdefault("OMP_NUM_THREADS", "1")
    if "LOGLEVEL" not in os.environ:  # torchrun's variable
        for name in list(logging.root.manager.loggerDict):
            if name.startswith("torch.distributed."):
                logging.getLogger(name).setLevel(logging.CRITICAL)
    internals.limit_wait_for_stopped_workers(
        int(os.environ.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", _STOP_SECONDS))
    )
    handler = _Handler(rendezvous, spread)
    elastic.rendezvous_handler_registry.register("gradfold", lambda _: handler)
    config: Any = LaunchConfig(
        min_nodes=1,
        max_nodes=1,  # only the handler would read these
        nproc_per_node=processes,
        run_id=rendezvous.job,
        rdzv_backend="gradfold",
        max_restarts=0,
        logs_specs=DefaultLogsSpecs(os.devnull),
    )
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:  # nohup
        config.signals_to_handle = "SIGTERM,SIGINT,SIGQUIT"
    arguments = dying_with_launcher(  # torchrun expands ${local_rank}
        sys.executable, "-u", *(word.replace("$", "$$") for word in program)
    )
    try:
        while not _launch(rendezvous, config, arguments):
            pass
    except SignalException:
        raise KeyboardInterrupt from None
    finally:  # torchrun has set its own handlers
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.default_int_handler)


def _launch(rendezvous: Rendezvous, config: Any, arguments: list[str]) -> bool:
    """Calls torchrun once. Returns True if the program has ended well on all machines."""
    try:
        elastic_launch(config, sys.executable)(*arguments)
    except ChildFailedError as error:
        rendezvous.leave(_describe(error), has_failed=True)
        return False
    except Left:
        return False
    except Finished:
        return True
    rendezvous.finish()
    return True
