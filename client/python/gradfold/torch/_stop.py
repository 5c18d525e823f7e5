"""Notices SIGTERM, so that the workers of this process can store their states before it ends."""

import os
import signal
import threading
from typing import Any, Set

import torch

_SECONDS = 10.0  # the longest time from SIGTERM to the end of the process
_autograd: Any = torch.autograd  # the types of PyTorch 1.13 lack the setting of its threads


class StopSignal:
    """`requested` is True after SIGTERM. A handler that the program itself has set is left alone.
    There is one signal for the whole process: see `stop_signal`."""

    def __init__(self) -> None:
        self.requested = False
        self._pid = 0

    def watch(self) -> None:
        """Begins to watch the signal."""
        if threading.current_thread() is threading.main_thread() and \
                signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
            self._pid = os.getpid()
            signal.signal(signal.SIGTERM, self._handle)

    def _handle(self, *_: Any) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a second SIGTERM ends the process at once
        if os.getpid() != self._pid:  # a fork, such as a worker of a DataLoader
            self.end()
        self.requested = True
        timer = threading.Timer(_SECONDS, self.end)
        timer.daemon = True
        timer.start()

    @staticmethod
    def end() -> None:
        """Ends the process as SIGTERM does without a handler."""
        os.kill(os.getpid(), signal.SIGTERM)

    @property
    def may_have_come(self) -> bool:
        """True after SIGTERM, and if the program handles that signal itself."""
        return self.requested or \
            signal.getsignal(signal.SIGTERM) not in (signal.SIG_DFL, self._handle)

    def forget(self) -> None:
        """Gives the signal its default handler back."""
        if signal.getsignal(signal.SIGTERM) == self._handle and \
                threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)


class MainThread:
    """Lets backward() run in the main thread. For a device, PyTorch would use another thread. No
    signal handler could then run while the backward pass waits for a dead worker."""

    def __init__(self) -> None:
        self._owners: Set[int] = set()

    def use(self, owner: int) -> None:
        """owner: a number for release(). Does nothing in PyTorch 1, which has no such setting."""
        if threading.current_thread() is threading.main_thread() and (
                self._owners or getattr(_autograd, "is_multithreading_enabled", bool)()):
            self._owners.add(owner)
            _autograd.set_multithreading_enabled(False)

    def release(self, owner: int) -> None:
        if owner in self._owners:
            self._owners.remove(owner)
            if threading.current_thread() is threading.main_thread():
                _autograd.set_multithreading_enabled(not self._owners)


stop_signal, main_thread = StopSignal(), MainThread()
