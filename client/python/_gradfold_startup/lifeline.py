"""Ties a rank to its launcher, also if other processes stand between them.

1. The launcher keeps a named pipe open for writing. Nothing is ever written.
2. A rank opens the pipe for reading, and asks the kernel for SIGKILL when the writer closes it.
3. To stop its workers, the launcher sends SIGTERM to their process groups. A wrapper ends at once.
   The launcher waits until the pipe has no reader, or until the time is over. Then it closes it.
4. If the launcher dies, the kernel closes the pipe.
"""

import contextlib
import fcntl
import os
import select
import signal
import time
from collections.abc import Iterator

VARIABLE = "GRADFOLD_LIFELINE"  # the path of the pipe

_held: list[int] = []  # the descriptor of this process


class Lifeline:
    """The launcher's end."""

    def __init__(self, path: str) -> None:
        os.mkfifo(path, 0o600)
        self._path = os.environ[VARIABLE] = path
        self._open()

    def _open(self) -> None:
        reader = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)  # or the next call would wait
        self._writer = os.open(self._path, os.O_WRONLY)
        os.close(reader)

    @contextlib.contextmanager
    def stopping(self, seconds: float) -> Iterator[None]:
        """After the block, waits for the ranks. Kills them so many seconds after its beginning."""
        deadline = time.monotonic() + seconds
        try:
            yield
            poll = select.poll()
            poll.register(self._writer, select.POLLERR)
            poll.poll(1000 * max(deadline - time.monotonic(), 0))
        finally:
            os.close(self._writer)
            self._open()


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
