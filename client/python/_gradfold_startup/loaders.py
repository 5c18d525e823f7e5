"""Lets the processes of PyTorch's DataLoader outlive SIGTERM while their parent is in its loop.

Slurm and systemd signal each process of a job. The worker needs its loaders for the rest of its
step. If they ended first, the step would raise an error, and the worker would save nothing.
"""

import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from types import ModuleType
from typing import Any

from _gradfold_startup import patches

_FORK_SERVER = "from multiprocessing.forkserver import main"  # in the program of `python -c`
_protected_targets: list[object] = []  # functions of processes that unblock SIGTERM themselves


def _unblock_unless_loader(_: object) -> None:
    if getattr(multiprocessing.current_process(), "_target", None) not in _protected_targets:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})


def protect_fork_server() -> None:
    """Blocks SIGTERM if this process is a fork server, which ends by itself with its last client.

    PyTorch's loaders end when their fork server does. Each child inherits the blocked signal, so a
    loader is safe while it starts. Other children unblock it, because a pool ends them with it.
    """
    if sys.argv[:1] != ["-c"] or _FORK_SERVER not in sys.orig_argv[-len(sys.argv)]:
        return
    from multiprocessing import util

    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    util.register_after_fork(_unblock_unless_loader, _unblock_unless_loader)


def install(is_in_loop: Callable[[int], bool], dataloader: ModuleType) -> None:
    """Patches the module torch.utils.data.dataloader, in the worker and in its loaders.

    Args:
        is_in_loop: Tells for the id of a process whether it leaves at SIGTERM.
    """
    if not patches.DATA_LOADERS.is_available():
        return

    def exit_unless_needed(signals: int) -> None:
        """At its own exit, the parent ends its loaders with SIGTERM, and waits for them."""
        parent = multiprocessing.parent_process()
        while True:
            if os.read(signals, 1)[0] != signal.SIGTERM:
                continue
            if parent is None or parent.pid is None or not is_in_loop(parent.pid):
                os._exit(0)

    def set_signal_handlers() -> None:
        set_original_handlers()
        # A thread decides, because a handler would not run while the dataset hangs in native code.
        reader, writer = os.pipe()
        os.set_blocking(writer, False)
        signal.signal(signal.SIGTERM, lambda *_: None)
        signal.set_wakeup_fd(writer)
        threading.Thread(target=exit_unless_needed, args=[reader], daemon=True).start()
        # The programs that a dataset starts would inherit a blocked signal.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})

    def start_loaders(iterator: Any, loader: Any) -> None:
        """A new process inherits the blocked signal, so it is safe before it sets its handlers."""
        context = loader.multiprocessing_context or multiprocessing
        if context.get_start_method() != "fork":  # see protect_fork_server()
            start_original_loaders(iterator, loader)
            return
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        try:
            start_original_loaders(iterator, loader)
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    _protected_targets.append(getattr(dataloader._utils.worker, "_worker_loop", object()))
    set_original_handlers = patches.wrap(
        dataloader._utils.signal_handling, "_set_worker_signal_handlers", set_signal_handlers
    )
    start_original_loaders = patches.wrap(
        dataloader._MultiProcessingDataLoaderIter, "__init__", start_loaders
    )
