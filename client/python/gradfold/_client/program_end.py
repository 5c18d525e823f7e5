"""Tells whether a program ends in an orderly way, and lets a lost push decide its exit status.

Python shows an exception to `with` and `finally` blocks, and an uncaught one to exit handlers. It
does not show exit handlers the status of `sys.exit()`, and gives them no way to change the status.
"""

import atexit
import ctypes
import functools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from types import CodeType, FrameType

from gradfold._client import interrupt, operation

# Only a signal handler can run the program's code while one of these functions is on the stack.
_WAITING_CODES = (interrupt.run.__code__, operation.wait_any.__code__)


def status_of(exception: BaseException | None) -> int:
    """Returns the exit status that a program gets if it does not catch the exception."""
    if exception is None or isinstance(exception, GeneratorExit):
        return 0
    if not isinstance(exception, SystemExit):
        return 1
    if isinstance(exception.code, int):
        return exception.code % 256
    return int(exception.code is not None)


def _code_of(handler: object) -> CodeType | None:
    while isinstance(handler, functools.partial):
        handler = handler.func
    if callable(handler) and not hasattr(handler, "__code__"):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)


def _comes_from_signal_handler(exception: BaseException | None) -> bool:
    """Returns True if a signal handler is running, or has raised the exception."""
    running = {frame.f_code for frame, _ in traceback.walk_stack(sys._getframe())}
    if exception is not None:
        running.update(frame.f_code for frame, _ in traceback.walk_tb(exception.__traceback__))
    handlers = (signal.getsignal(number) for number in signal.valid_signals())
    return not running.isdisjoint([*_WAITING_CODES, *map(_code_of, handlers)])


def is_in_exit_handler() -> bool:
    """Returns True where an exception is only printed, and does not change the exit status."""
    main_thread = threading.main_thread()
    return threading.get_ident() == main_thread.ident and not main_thread.is_alive()


def _child_frame() -> FrameType | None:
    """Returns the frame that runs a process of multiprocessing, and then keeps its `exitcode`."""
    code = sys.modules["multiprocessing.process"].BaseProcess._bootstrap.__code__
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back
    return frame


class _ExitHandler:
    """atexit drops its handlers when all have run, so `__del__` comes after the program's own."""

    def __init__(self, begin: Callable[[], None], finish: Callable[[], None]):
        self._begin, self._finish = begin, finish

    def __call__(self) -> None:
        self._begin()

    def __del__(self) -> None:
        self._finish()


class ProgramEnd:
    """Calls two functions when the process exits.

    Args:
        begin: Runs as an ordinary exit handler.
        finish: Runs after all exit handlers. Returns an exit status, or 0 to leave it unchanged.

    Attributes:
        is_over: `finish` has been called.
    """

    def __init__(self, begin: Callable[[], None], finish: Callable[[], int]):
        self._finish = finish
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        atexit.register(_ExitHandler(begin, self.finish))

    def _reset(self) -> None:
        self.is_over = False
        self._has_failed = False
        self._watches_child = False
        self._child_frame: FrameType | None = None
        self._inherited = sys.exc_info()[1]  # a process may be forked within an `except` block

    def is_orderly(self, exception: BaseException | None) -> bool:
        """Returns False after a failure or a signal. `exception` is the one in flight, if any."""
        is_uncaught = hasattr(sys, "last_value") and is_in_exit_handler()
        if self._has_failed or is_uncaught or status_of(exception):
            return False
        return not _comes_from_signal_handler(exception)

    def finish(self) -> None:
        """Calls `finish`, and makes its result the exit status."""
        self.is_over = True
        if status := self._finish():
            # The C library calls these in reverse order, after Python has closed all its files.
            libc = ctypes.CDLL(None)
            libc["__cxa_atexit"](libc["_exit"], ctypes.c_void_p(status), None)
            libc["__cxa_atexit"](libc["fflush"], None, None)

    def watch_multiprocessing(self) -> None:
        """A forked process of multiprocessing ends by os._exit(), without the hooks of atexit."""
        self.is_over = False  # newer versions of Python drop those hooks when the process begins
        util = sys.modules.get("multiprocessing.util")
        if util is not None and not self._watches_child:
            self._watches_child = True
            self._child_frame = _child_frame()
            util.Finalize(None, self._end_child, exitpriority=-sys.maxsize)  # after the queues

    def _end_child(self) -> None:
        multiprocessing = sys.modules["multiprocessing"]
        if multiprocessing.parent_process() is None:
            return
        exception = sys.exc_info()[1]
        own_status = 0 if exception is self._inherited else status_of(exception)
        if self._child_frame is not None:  # newer versions of Python have handled the exception
            own_status = self._child_frame.f_locals.get("exitcode", own_status)
        self._has_failed = own_status != 0
        if multiprocessing.get_start_method(allow_none=True) == "spawn":
            return  # such a process has the hooks of atexit
        self.is_over = True
        status = self._finish()
        if not status or own_status:
            return
        if not is_in_exit_handler():
            raise SystemExit(status)  # multiprocessing catches it, and still joins the threads
        try:  # newer versions of Python come here as the last exit handler, after the threads
            sys.stdout.flush()
            sys.stderr.flush()
        finally:
            os._exit(status)
