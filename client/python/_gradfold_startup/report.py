"""A worker's side of the socket of `gradfold worker`.

Each message is one line of JSON, [worker, kind, value], on a connection of its own. So messages
arrive in the order in which they were sent, by whichever process or thread.
"""

import contextlib
import enum
import json
import os
import socket

DIRECTORY = "GRADFOLD_WORKER_REPORTS"  # the variable with the directory of the socket
NUMBER = "GRADFOLD_WORKER_NUMBER"  # the variable that tells the workers of one command apart
COUNT = "GRADFOLD_WORKER_COUNT"  # the variable with the number of workers of the command
SOCKET = "socket"

type Value = bool | int | str | None


class Kind(enum.StrEnum):
    """The comment has the value, and after the arrow the answer."""

    START = "start"  # a hash of a Python script → how often the worker has started it before
    GPU = "gpu"  # the GPU that the script has chosen → no other worker has it
    TRAIN = "train"  # → the worker has not finished a training before
    LOOP = "loop"  # the script has made an ElasticLoop
    JOINED = "joined"  # gf_loop_open() has succeeded: see client/elastic/job/worker_report.h
    LOOP_RESULT = "loop-result"  # the loop has its job's result
    FINISHED = "finished"  # the Trainer has its job's result
    REPORTER = "reporter"  # in its last step, the worker was the one that reports and uploads
    RECEIPT = "receipt"  # a text of gradfold/_elastic/receipts.py
    TURN = "turn"  # → the worker replaces a reporter that has failed; or None: it is needless
    END_TURN = "end-turn"  # the script begins a further training
    LIVES = "lives"  # a process's own id. The connection ends with that process
    ENTER = "enter"  # the id of a process that now leaves its loop at SIGTERM
    LEAVE = "leave"  # the id of a process that no longer does
    IS_IN_LOOP = "is-in-loop"  # the id of a process → it has sent ENTER, and no LEAVE since
    EXITED = "exited"  # from the command itself: the worker's status
    SIGNAL = "signal"  # from the command itself


def has_command() -> bool:
    return DIRECTORY in os.environ


def begin(kind: Kind, value: Value = None) -> socket.socket:
    """Returns the open connection. Raises OSError if the command has ended."""
    line = f"{json.dumps([os.environ[NUMBER], kind, value])}\n"
    with contextlib.ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        connection.settimeout(None)  # the script may have set a default
        connection.connect(os.path.join(os.environ[DIRECTORY], SOCKET))
        connection.sendall(line.encode(), socket.MSG_NOSIGNAL)
        on_failure.pop_all()
    return connection


def notify(kind: Kind, value: Value = None) -> None:
    """Does nothing without `gradfold worker`, or if that has ended."""
    if has_command():
        with contextlib.suppress(OSError):
            begin(kind, value).close()


def ask(kind: Kind, value: Value = None) -> Value:
    """Waits for the answer. Returns None if the command cannot be reached."""
    with contextlib.suppress(OSError, ValueError):
        with begin(kind, value) as connection, connection.makefile("rb") as lines:
            answer: Value = json.loads(lines.readline())
            return answer
    return None
