"""Notes the signals that a worker handles. A script that stops on SIGTERM has not finished."""

import contextlib
import functools
import os
import signal

from _gradfold_startup import reports

SUFFIX = ".signals"  # of the file of a rank, after the path of the reports and before the rank


@functools.cache  # once in a process
def watch() -> None:
    """Python itself writes the number of each handled signal to the file. No handler changes."""
    with contextlib.suppress(KeyError, OSError, ValueError):  # no launcher, or another thread
        path = f"{os.environ[reports.VARIABLE]}{SUFFIX}{os.environ.get('RANK', '0')}"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK)
        previous = signal.set_wakeup_fd(descriptor, warn_on_full_buffer=False)
        if previous != -1:  # asyncio needs its own
            signal.set_wakeup_fd(previous)
        else:
            os.register_at_fork(after_in_child=lambda: signal.set_wakeup_fd(-1))
