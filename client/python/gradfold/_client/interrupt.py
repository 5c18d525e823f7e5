"""Lets Ctrl-C interrupt a blocking call of the C library.

Python runs a signal handler only when its main thread executes Python code. So:

1. While the main thread waits in the library, the library calls `_run_signal_handlers()` every
   100 ms. Python runs the pending handlers when it enters that function.
2. If a handler returns, the call continues, with the rest of its timeout.
3. If a handler raises an exception, such as KeyboardInterrupt, the exception cannot pass through C.
   It is stored, the library cancels the call, and `call()` raises the exception.
"""

import threading
from collections.abc import Callable
from types import TracebackType
from typing import Any

from gradfold import errors
from gradfold._client.ffi import CData, ffi, lib

# The exceptions that signal handlers have raised. Only the main thread uses the list.
_exceptions: list[BaseException] = []


def _run_signal_handlers() -> bool:
    return False


def _store_exception(
    _type: type, exception: BaseException, traceback: TracebackType | None
) -> None:
    _exceptions.append(exception.with_traceback(traceback))


try:
    _CHECK = ffi.callback(
        "gf_interrupt_check", _run_signal_handlers, error=True, onerror=_store_exception
    )
except MemoryError:  # the system forbids executable memory, so Ctrl-C acts at the end of a call
    _CHECK = ffi.NULL


def call(function: Callable[..., int], *arguments: object) -> CData:
    """Like `errors.checked()`, for a function of the library that may wait."""
    return run(errors.checked, function, *arguments)


def run(function: Callable[..., Any], *arguments: object) -> Any:
    """Calls a function that waits in the library, and returns its result."""
    if threading.get_ident() != threading.main_thread().ident:
        return function(*arguments)
    check_before = ffi.NULL
    try:
        check_before = lib.gf_interrupt_set_check(_CHECK)
        return function(*arguments)
    finally:
        lib.gf_interrupt_set_check(check_before)
        if _exceptions:
            raise _exceptions.pop() from None
