"""Runs the command of --notify, for the launcher and for the daemon."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Mapping

WAIT_SECONDS = 300.0  # the user is notified after a job has stalled for this long
_COMMAND_SECONDS = 60.0


def run(command: str, message: str, variables: Mapping[str, str]) -> str:
    """Returns a sentence for the log if the command has failed, or ""."""
    try:
        with subprocess.Popen(
            command,
            shell=True,
            stdin=subprocess.PIPE,
            env={**variables, "GRADFOLD_MESSAGE": message},
            start_new_session=True,
        ) as process:
            try:
                process.communicate(f"{message}\n".encode(errors="replace"), _COMMAND_SECONDS)
            except subprocess.TimeoutExpired:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
    except (OSError, ValueError) as error:
        return f"the command of --notify cannot start: {error}"
    status = process.returncode
    return f"the command of --notify has ended with status {status}" if status else ""
