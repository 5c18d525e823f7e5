"""Lets the launcher see where a Python process of a worker stands, even if that holds the GIL.

On a signal, faulthandler writes the stack of the main thread to a file in memory. The launcher
finds that file among the descriptors of the process. A fork, such as a DataLoader's, gets its own.
"""

import contextlib
import faulthandler
import os
import signal

SIGNAL = signal.SIGRTMAX - 3
FILE_NAME = "gradfold-stack"


def offer() -> None:
    with contextlib.suppress(OSError):  # a sandbox may forbid such files
        descriptor = memfd_create(FILE_NAME)
        faulthandler.register(SIGNAL, descriptor, all_threads=False)
        os.register_at_fork(after_in_child=lambda: _renew(descriptor))


def _renew(descriptor: int) -> None:
    with contextlib.suppress(OSError):
        if FILE_NAME in os.readlink(f"/proc/self/fd/{descriptor}"):  # the script may have closed it
            own = memfd_create(FILE_NAME)
            os.dup2(own, descriptor, inheritable=False)
            os.close(own)


def memfd_create(name: str) -> int:
    """conda's Python is built for an old glibc, and lacks os.memfd_create()."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    close_on_exec = 1
    descriptor = int(ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), close_on_exec))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
