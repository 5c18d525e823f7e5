"""Lets the processes of PyTorch's DataLoader outlive a SIGTERM that is not their parent's.

Slurm and systemd signal each process of a job. The worker needs its loaders for the rest of its
step. If they ended first, the step would raise an error, and the worker would save nothing.
"""

import multiprocessing
import os
import signal
import threading
from types import ModuleType
from typing import Any

from _gradfold_startup import patches

_SIGNALS = {signal.SIGTERM}


def _exit_at_signal_of_parent() -> None:
    """The parent ends its loaders with SIGTERM, and Python then waits for them at its exit."""
    parent = multiprocessing.parent_process()
    while True:
        sender = signal.sigwaitinfo(_SIGNALS).si_pid
        if parent is None or sender == parent.pid or not parent.is_alive():
            os._exit(0)


def install(dataloader: ModuleType) -> None:
    """Patches the module torch.utils.data.dataloader, in the worker and in its loaders."""
    if not patches.DATA_LOADERS.is_available():
        return

    def set_signal_handlers() -> None:
        set_original_handlers()
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        # A thread that is older than this call can still get the signal.
        signal.signal(signal.SIGTERM, lambda *_: None)
        threading.Thread(target=_exit_at_signal_of_parent, daemon=True).start()

    def start_loaders(iterator: Any, loader: Any) -> None:
        """A new process inherits the blocked signal, so it is safe before it sets its handlers."""
        context = loader.multiprocessing_context or multiprocessing
        if context.get_start_method() != "fork":  # a fork server would pass the mask on to others
            start_original_loaders(iterator, loader)
            return
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            start_original_loaders(iterator, loader)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    set_original_handlers = patches.wrap(
        dataloader._utils.signal_handling, "_set_worker_signal_handlers", set_signal_handlers
    )
    start_original_loaders = patches.wrap(
        dataloader._MultiProcessingDataLoaderIter, "__init__", start_loaders
    )
