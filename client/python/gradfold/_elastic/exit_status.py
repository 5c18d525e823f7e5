"""Tells an exit handler whether the script has surely succeeded, which Python itself does not.

A call of sys.exit() is watched. Otherwise the script must have reached its end, or the function in
its `sys.exit(main())` must have returned a literal None or 0. A frame that has ended still shows
its last instruction.

Tests: tests/python/e2e/test_changed_programs.py
"""

import atexit
import dis
import sys
import threading
import traceback
from collections.abc import Callable
from types import FrameType

from _gradfold_startup import patches
from gradfold._client import program_end

_LITERALS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")


def _is_in_exit(frame: FrameType) -> bool:
    """True if the result of the frame's current call is the status, as in `sys.exit(main())`."""
    instructions = list(dis.get_instructions(frame.f_code))
    match [own for own in instructions if own.offset > frame.f_lasti]:
        case [call, end, *_] if call.opname == "CALL" and end.opname in (
            "POP_TOP",
            "RAISE_VARARGS",
        ):
            return any(
                own.argval in ("exit", "SystemExit") and own.line_number == call.line_number
                for own in instructions
            )
    return False


def _is_zero(status: object) -> bool:
    return program_end.status_of(SystemExit(status)) == 0


def _deciding_frame() -> FrameType | None:
    """Keeps no other function's frame, whose variables may have a model that the script drops."""
    innermost = sys._current_frames().get(threading.main_thread().ident or 0)
    frames = [frame for frame, _ in traceback.walk_stack(innermost)][::-1]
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
    """Calls the function at the exit, if the status is known to be 0."""
    statuses, frame = [], _deciding_frame()

    def note_status(status: object = None, /) -> None:
        if threading.current_thread() is threading.main_thread():  # others end only themselves
            statuses.append(status)
        original(status)

    def at_exit() -> None:
        if hasattr(sys, "last_value"):  # Python has printed an uncaught exception
            return
        has_returned = frame is not None and _has_returned_zero(frame)
        if has_returned or (statuses and _is_zero(statuses[-1])):
            function()

    original = patches.wrap(sys, "exit", note_status)
    atexit.register(at_exit)
