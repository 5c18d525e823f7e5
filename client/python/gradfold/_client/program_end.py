"""Decides whether a program has failed, and lets a lost push decide its exit status.

Python shows an exception to `with` and `finally` blocks, and an uncaught one to exit handlers. It
does not show exit handlers the status of `sys.exit()`, and gives them no way to change the status.
"""

import atexit
import ctypes
import dis
import functools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from types import CodeType, FrameType

from _gradfold_startup import patches
from gradfold._client import interrupt, operation

# Only a signal handler can run the program's code while one of these functions is on the stack.
_WAITING_CODES = (interrupt.run.__code__, operation.wait_any.__code__)
_LITERALS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
_AFTER_EXIT = ("POP_TOP", "RAISE_VARARGS")  # follow the calls of sys.exit() and of SystemExit()


def status_of(exception: BaseException | None) -> int:
    """Returns the exit status that a program gets if it does not catch the exception."""
    if exception is None or isinstance(exception, GeneratorExit):
        return 0
    if not isinstance(exception, SystemExit):
        return 1
    if isinstance(exception.code, int):
        return exception.code % 256
    return int(exception.code is not None)


def has_failed(exception: BaseException | None) -> bool:
    """True if the exception in flight is a failure, or if an uncaught one has ended the script."""
    # An interactive interpreter also sets sys.last_exc, and then continues.
    has_script_ended = not threading.main_thread().is_alive() and not hasattr(sys, "ps1")
    return status_of(exception) != 0 or (has_script_ended and hasattr(sys, "last_exc"))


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


def _main_frames() -> list[FrameType]:
    """Returns the running functions of the main thread, the innermost first."""
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    return [frame for frame, _ in traceback.walk_stack(innermost)]


def _child_frame() -> FrameType | None:
    """Returns the frame that runs a process of multiprocessing, and then keeps its `exitcode`."""
    code = sys.modules["multiprocessing.process"].BaseProcess._bootstrap.__code__
    return next((frame for frame in _main_frames() if frame.f_code is code), None)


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
        self._has_child_failed = False
        self._watches_child = False
        self._child_frame: FrameType | None = None

    def is_orderly(self, exception: BaseException | None) -> bool:
        """Returns False after a failure or a signal. `exception` is the one in flight, if any."""
        if self._has_child_failed or has_failed(exception):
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
        """A forked process of multiprocessing drops the inherited exit handlers."""
        self.is_over = False  # dropping them has called finish()
        util = sys.modules.get("multiprocessing.util")
        if util is not None and not self._watches_child:
            self._watches_child = True
            self._child_frame = _child_frame()
            util.Finalize(None, self._end_child, exitpriority=-sys.maxsize)  # after the queues

    def _end_child(self) -> None:
        multiprocessing = sys.modules["multiprocessing"]
        if multiprocessing.parent_process() is None:
            return
        if self._child_frame is not None:
            self._has_child_failed = self._child_frame.f_locals.get("exitcode", 0) != 0
        if multiprocessing.get_start_method(allow_none=True) == "spawn":
            return  # such a process keeps its exit handlers
        self.is_over = True
        status = self._finish()
        if status and not self._has_child_failed:
            try:  # this is the last exit handler, and the threads have ended
                sys.stdout.flush()
                sys.stderr.flush()
            finally:
                os._exit(status)


def _is_in_exit(frame: FrameType) -> bool:
    """True if the result of the frame's current call is the status, as in `sys.exit(main())`."""
    instructions = list(dis.get_instructions(frame.f_code))
    match [own for own in instructions if own.offset > frame.f_lasti]:
        case [call, end, *_] if call.opname == "CALL" and end.opname in _AFTER_EXIT:
            return any(
                own.argval in ("exit", "SystemExit") and own.line_number == call.line_number
                for own in instructions
            )
    return False


def _is_zero(status: object) -> bool:
    return status_of(SystemExit(status)) == 0


def _deciding_frame() -> FrameType | None:
    """Keeps no other function's frame, whose variables may have a model that the script drops."""
    frames = _main_frames()[::-1]
    for frame, called in zip(frames, [*frames[1:], None]):
        if frame.f_globals.get("__name__") == "__main__":
            return called if called and _is_in_exit(frame) else frame
    return None


def _has_returned_zero(frame: FrameType) -> bool:
    *earlier, last = (
        own for own in dis.get_instructions(frame.f_code) if own.offset <= frame.f_lasti
    )
    if last.opname != "RETURN_VALUE" or last.is_jump_target:
        return False
    return earlier[-1].opname in _LITERALS and _is_zero(earlier[-1].argval)


def call_at_success(function: Callable[[], None]) -> None:
    """Calls the function at the exit, if the status is known to be 0.

    A call of sys.exit() is watched. Otherwise the script must have reached its end, or the function
    in its `sys.exit(main())` must have returned a literal None or 0. A frame that has ended still
    shows its last instruction.
    """
    statuses, frame = [], _deciding_frame()

    def note_status(status: object = None, /) -> None:
        if threading.current_thread() is threading.main_thread():  # others end only themselves
            statuses.append(status)
        original(status)

    def at_exit() -> None:
        if hasattr(sys, "last_exc"):  # Python has printed an uncaught exception
            return
        has_returned = frame is not None and _has_returned_zero(frame)
        if has_returned or (statuses and _is_zero(statuses[-1])):
            function()

    original = patches.wrap(sys, "exit", note_status)
    atexit.register(at_exit)
