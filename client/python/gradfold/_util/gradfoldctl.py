"""Starts gradfoldctl, the C tool for servers. Its messages then begin with "gradfold"."""

import os
import signal
import subprocess
import sys
from typing import NoReturn

from gradfold._util.exit_status import ExitStatus


def script_directory() -> str:
    """Returns where the script `gradfold` is. gradfoldd and gradfoldctl are installed there."""
    return os.path.dirname(os.path.realpath(sys.argv[0]))


def find() -> str | None:
    for directory in (script_directory(), *os.get_exec_path()):
        path = os.path.join(directory, "gradfoldctl")
        if os.access(path, os.X_OK):
            return path
    return None


def _not_found() -> str:
    return (
        f"gradfold: cannot find 'gradfoldctl' in '{script_directory()}' or in PATH. "
        "Install gradfold with pip, or install the Debian package gradfoldctl\n"
    )


def replace_process(arguments: list[str]) -> NoReturn:
    path = find()
    if path is None:
        sys.exit(_not_found().rstrip())
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, and exec would keep that
    os.execv(path, ["gradfold", *arguments])


def run(arguments: list[str]) -> "subprocess.CompletedProcess[str]":
    """Returns the exit status and the output. Without gradfoldctl, the status is FAILED."""
    command = ["gradfold", *arguments]
    path = find()
    if path is None:
        return subprocess.CompletedProcess(command, ExitStatus.FAILED, "", _not_found())
    return subprocess.run(
        command, executable=path, capture_output=True, encoding="utf-8", errors="replace"
    )
