"""The signals that end a command, and programs that end with their parent."""

import os
import signal
import sys

# Terminals, users and schedulers send these signals, and each kills a process without a handler.
# SIGINT is not among them, because Python has a handler for it.
ENDING_SIGNALS = (
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGXCPU,
)

_DIE_WITH_PARENT = """import ctypes, os, sys
ctypes.CDLL(None).prctl(1, 9)
if os.getppid() == int(sys.argv[1]): os.execvp(sys.argv[2], sys.argv[2:])"""


def dying_with_parent(*command: str) -> list[str]:
    """Returns a command of Python, which becomes the given command.

    The kernel kills it when the thread that has started it ends, also after SIGKILL.
    """
    return [sys.executable, "-I", "-S", "-c", _DIE_WITH_PARENT, str(os.getpid()), *command]
