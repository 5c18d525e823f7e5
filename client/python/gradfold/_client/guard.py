"""Protects the C handle of a client from calls after close() and after fork()."""

import os
import sys
import threading
from collections.abc import Callable, Set

from gradfold import errors
from gradfold._client.ffi import CData, ffi, lib


class Guard:
    """`with guard as handle:` surrounds each call that uses the handle.

    `close()` never waits for these calls, because a signal handler may run in the middle of one. It
    cancels them, and the last one to return frees the handle.

    Attributes:
        awaited: The submissions that each running `wait_any()` waits for, by the id of their set.
        says_goodbye: Freeing the handle tells the server that the program ends in an orderly way.
        was_interrupted: The latest call has ended with the exception of a signal handler.
    """

    # __del__ methods need these functions at the interpreter's exit, when globals are gone.
    _getpid = staticmethod(os.getpid)
    is_finalizing = staticmethod(sys.is_finalizing)

    def __init__(self, handle: CData) -> None:
        self.lock = threading.RLock()  # also held while buffers, views and operations are freed
        self.awaited: dict[int, Set[object]] = {}
        self.closed = False
        self.says_goodbye = False
        self.was_interrupted = False
        self._handle = handle
        self._users = 0
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        return self._getpid() != self._pid

    def check_fork(self) -> None:
        if self._getpid() != self._pid:
            raise RuntimeError("cannot use a gradfold client after fork(): connect in the child")

    def acquire(self) -> CData:
        """Keeps the handle from being freed until `release()`. Returns NULL after `close()`."""
        self.check_fork()
        with self.lock:
            self._users += 1
            return ffi.NULL if self.closed else self._handle

    def release(self) -> None:
        with self.lock:
            self._users -= 1
            if self.closed and self._users == 0:
                handle, self._handle = self._handle, ffi.NULL
                if self.says_goodbye:
                    lib.gf_close(handle)
                else:
                    lib.gf_abort(handle)

    def __enter__(self) -> CData:
        handle = self.acquire()
        if not handle:
            self.release()
            raise RuntimeError("the gradfold client is closed")
        return handle

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.was_interrupted = error_type is not None and not issubclass(error_type, errors.Error)
        self.release()

    def close(self) -> None:
        """Cancels all calls and operations. The library then uses none of their arrays."""
        with self.lock:
            handle = self.acquire()
            try:
                self.closed = True
                if handle:
                    lib.gf_shutdown(handle)
            finally:
                self.release()


class Owned:
    """A gf_buffer or gf_view that is freed together with this object."""

    def __init__(self, guard: Guard, slot: CData, free: Callable[[CData], None]):
        """Takes the address of the handle, which the library may fill later."""
        self._guard, self._slot, self._free = guard, slot, free

    @property
    def handle(self) -> CData:
        return self._slot[0]

    def __del__(self) -> None:
        # At the exit, a push may still read a buffer, and a frozen thread may hold the lock.
        if self.handle and not self._guard.forked and not self._guard.is_finalizing():
            with self._guard.lock:
                self._free(self.handle)
