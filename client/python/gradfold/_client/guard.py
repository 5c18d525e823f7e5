"""Protects the C handle of a client from calls after close() and after fork()."""

import os
import threading
from collections.abc import Callable

from gradfold._client.ffi import CData, lib

_CLOSE_SECONDS = 10  # longer than any call into the library takes


class Guard:
    """`with guard as handle:` surrounds each call that uses the handle."""

    def __init__(self) -> None:
        self.lock = threading.RLock()  # also held while buffers, views and operations are freed
        self.handle: CData = None
        self.closed = False
        self._closing = False
        self._calls = 0
        self._idle = threading.Condition(self.lock)
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        return os.getpid() != self._pid

    def check_fork(self) -> None:
        if self.forked:
            raise RuntimeError("cannot use a gradfold client after fork(): connect in the child")

    def __enter__(self) -> CData:
        self.check_fork()
        with self.lock:
            if self._closing:
                raise RuntimeError("the gradfold client is closed")
            self._calls += 1
        return self.handle

    def __exit__(self, *_: object) -> None:
        with self.lock:
            self._calls -= 1
            if self._closing:
                self._idle.notify_all()

    def close(self) -> None:
        """Waits for calls in progress and closes the handle. Does nothing in a forked child."""
        if self.forked:
            return
        with self.lock:
            self._closing = True
            if not self._idle.wait_for(lambda: self._calls == 0, _CLOSE_SECONDS):
                return  # a call still uses the handle; a leak is better than a crash
            if not self.closed:
                self.closed = True
                lib.gf_close(self.handle)
                self._idle.notify_all()

    def wait_closed(self) -> bool:
        """Returns False at once if no thread closes the client. Otherwise waits for the end."""
        with self.lock:
            return self._closing and self._idle.wait_for(lambda: self.closed, _CLOSE_SECONDS)


class Owned:
    """A gf_buffer or gf_view that is freed together with this object."""

    def __init__(self, guard: Guard, slot: CData, free: Callable[[CData], None]):
        """Takes the address of the handle, which the library may fill later."""
        self._guard, self._slot, self._free = guard, slot, free

    @property
    def handle(self) -> CData:
        return self._slot[0]

    def __del__(self) -> None:
        if self.handle and not self._guard.forked:
            with self._guard.lock:
                self._free(self.handle)
