"""Finds and ends all processes of `gradfold worker`, also those that a worker has left behind.

A process belongs to the command if it is in the session of a worker, if it has inherited the
command's variable for workers, or if its parent belongs to the command.

A command that is killed can end nothing. So it runs this file as a program, the *reaper*, which
waits for the command's end and then kills those processes. The file needs only the standard
library.
"""

import contextlib
import os
import signal
import sys
import time
from collections.abc import Collection, Iterable

_POLL_SECONDS = 0.02
_KILL_ROUNDS = 5  # a process may fork while it is being killed


def _read(process_id: int, name: str) -> bytes:
    with open(f"/proc/{process_id}/{name}", "rb") as file:
        return file.read()


def _parent_and_session(process_id: int) -> tuple[int, int] | None:
    """Returns None if the process has ended."""
    with contextlib.suppress(OSError, ValueError):
        state, parent, _, session = _read(process_id, "stat").rpartition(b") ")[2].split()[:4]
        if state != b"Z":
            return int(parent), int(session)
    return None


def _has_variable(process_id: int, variable: str) -> bool:
    with contextlib.suppress(OSError):
        return variable.encode() in _read(process_id, "environ").split(b"\0")
    return False


def find(variable: str | None, workers: Collection[int] = ()) -> set[int]:
    """Returns the ids of the living processes of the command.

    Args:
        variable: NAME=VALUE, which only the workers of this command have got. None finds
            only the processes of the given workers.
        workers: The ids of the workers, dead or alive. Each has begun a session.
    """
    if os.path.realpath("/proc/self") != f"/proc/{os.getpid()}":  # a different PID namespace's
        return set()
    parents, processes = {}, set()
    for process_id in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        if relatives := _parent_and_session(process_id):
            parents[process_id], session = relatives
            if session in workers or (variable and _has_variable(process_id, variable)):
                processes.add(process_id)
    while (
        children := {child for child, parent in parents.items() if parent in processes} - processes
    ):
        processes |= children
    return processes


def send(processes: Iterable[int], number: int) -> None:
    for process_id in processes:
        with contextlib.suppress(OSError):  # the process has ended, or belongs to a different user
            os.kill(process_id, number)


def wait(processes: set[int], seconds: float) -> set[int]:
    """Returns those of the processes that still live after so many seconds."""
    deadline = time.monotonic() + seconds
    while processes := set(filter(_parent_and_session, processes)):
        if time.monotonic() >= deadline:
            break
        time.sleep(_POLL_SECONDS)
    return processes


def kill(variable: str | None, workers: Collection[int] = ()) -> None:
    """Kills what find() returns."""
    for _ in range(_KILL_ROUNDS):
        if not (processes := find(variable, workers)):
            return
        send(processes, signal.SIGKILL)
        wait(processes, 0.2)


if __name__ == "__main__":
    # Only the command has the other end of this pipe. An empty mark would match each process.
    if given_mark := sys.stdin.read():
        kill(given_mark)
