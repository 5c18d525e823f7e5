"""Lets Ctrl-C end a rank whose main thread waits in backward().

Python handles signals only in its main thread, and not while that thread waits in C++: for the
buckets of DDP, or for the thread in which a device runs its backward pass.

1. Python writes the number of each signal to a pipe at once. A thread reads the pipe.
2. After SIGINT, this thread watches whether the main thread stays at one instruction of PyTorch.
3. If it stays there for some seconds, calls that wait for other ranks fail. backward() then ends,
   and Python raises KeyboardInterrupt.

A script with its own handler for SIGINT, or with its own pipe, as in asyncio, is left alone.
"""

import os
import signal
import sys
import threading
import time
from types import FrameType

_SECONDS = 2.0  # a backward pass that ends in this time leaves the process groups usable


def _main_place() -> tuple[FrameType, int] | None:
    """The instruction of the main thread, or None outside of PyTorch."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    if frame and str(frame.f_globals.get("__name__")).startswith("torch."):
        return frame, frame.f_lasti
    return None


class Interrupt:
    """`is_stuck` is True while the main thread cannot handle a Ctrl-C.

    There is one signal for the whole process: see `interrupt`.
    """

    def __init__(self) -> None:
        self.is_stuck = False
        self._writer = -1
        os.register_at_fork(after_in_child=self._forget)

    def watch(self) -> None:
        """Begins to watch the signal. May be called repeatedly."""
        if self._writer >= 0 or threading.current_thread() is not threading.main_thread():
            return
        reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        other = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        if other >= 0:
            signal.set_wakeup_fd(other)
        thread = threading.Thread(target=self._read, args=(reader,), name="gradfold", daemon=True)
        thread.start()

    def _read(self, reader: int) -> None:
        while numbers := os.read(reader, 256):
            if (
                signal.SIGINT in numbers
                and signal.getsignal(signal.SIGINT) is signal.default_int_handler
            ):
                self._follow_main_thread()

    def _follow_main_thread(self) -> None:
        place, end = _main_place(), time.monotonic() + _SECONDS
        while place and place == _main_place():
            self.is_stuck = time.monotonic() > end
            time.sleep(0.05)
        self.is_stuck = False

    def _forget(self) -> None:
        """The signals of a fork, such as a worker of a DataLoader, must not reach the pipe."""
        if self._writer >= 0 and (other := signal.set_wakeup_fd(-1)) != self._writer:
            signal.set_wakeup_fd(other)
        self.is_stuck, self._writer = False, -1


interrupt = Interrupt()
