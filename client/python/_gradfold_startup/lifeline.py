"""Ties a rank to its launcher, also if other processes stand between them.

1. The launcher keeps a named pipe open for writing. Nothing is ever written.
2. A rank opens the pipe for reading, and asks the kernel for SIGKILL when the writer closes it.
3. When the workers of an attempt have been stopped, the launcher closes the pipe.
4. If the launcher dies, the kernel closes the pipe.

That also ends a rank which the launcher may not signal, such as one in a container.
"""

import contextlib
import fcntl
import os
import signal
from collections.abc import Iterator

VARIABLE = "GRADFOLD_LIFELINE"  # the path of the pipe

_held: list[int] = []  # the descriptor of this process


@contextlib.contextmanager
def offered(path: str) -> Iterator[None]:
    """The launcher's end, for one attempt. Leaving the block kills the ranks that still live."""
    with contextlib.suppress(FileExistsError):
        os.mkfifo(path, 0o600)
    os.environ[VARIABLE] = path
    # Without a reader, the next call would block.
    reader = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    writer = os.open(path, os.O_WRONLY)
    os.close(reader)
    try:
        yield
    finally:
        os.close(writer)


def hold() -> None:
    """From now on, this process ends with the attempt. Its children do not."""
    if _held:
        return
    try:
        reader = os.open(os.environ[VARIABLE], os.O_RDONLY | os.O_NONBLOCK)
    except (KeyError, OSError):  # no launcher, or a sandbox hides its files
        return
    _held.append(reader)
    fcntl.fcntl(reader, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(reader, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(reader, fcntl.F_SETFL, os.O_NONBLOCK | os.O_ASYNC)
    with contextlib.suppress(BlockingIOError):
        if not os.read(reader, 1):  # the launcher has died already
            os.kill(os.getpid(), signal.SIGKILL)


def _release() -> None:
    while _held:
        os.close(_held.pop())


os.register_at_fork(after_in_child=_release)
