"""The command's side of the socket that _gradfold_startup/report.py describes."""

import collections
import contextlib
import itertools
import json
import os
import selectors
import socket
import struct
from dataclasses import dataclass

from _gradfold_startup import report
from gradfold._cli import leftovers
from gradfold._cli.supervisor import Closed, Message

_CREDENTIALS = struct.Struct("iII")  # struct ucred
_ACCEPTS_MAX = 64  # at once. Thousands may wait for a command that was suspended


@dataclass
class _Connection:
    socket: socket.socket
    received: bytes = b""


class Channel:
    def __init__(self, directory: str) -> None:
        self._mark = f"{report.DIRECTORY}={directory}"
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(os.path.join(directory, report.SOCKET))
        self._listener.listen(socket.SOMAXCONN)
        self._listener.setblocking(False)
        self._selector = selectors.PollSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._posted: collections.deque[Message] = collections.deque()
        self._wakeups, self._waker = socket.socketpair(
            type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        )
        self._selector.register(self._wakeups, selectors.EVENT_READ)
        self._connections: dict[int, _Connection] = {}  # in the order of their arrival
        self._numbers = itertools.count()

    def post(self, message: Message) -> None:
        """Takes an event of the command itself, from any thread or a signal handler.

        It follows all that the workers have sent before. It does not use their socket, which may be
        full or deleted.
        """
        self._posted.append(message)
        with contextlib.suppress(OSError):  # the channel is closed
            self._waker.send(b"!")

    def receive(self, seconds: float) -> list[Message | Closed]:
        """Waits at most so long for the first event."""
        self._selector.select(seconds)
        with contextlib.suppress(BlockingIOError):
            self._wakeups.recv(1 << 16)
        posted = [self._posted.popleft() for _ in range(len(self._posted))]
        events: list[Message | Closed] = []
        may_have_more = True
        while may_have_more:
            # Reading in the order of arrival lets no message overtake one that was sent before it.
            may_have_more = self._accept_some()
            events += [event for number in list(self._connections) for event in self._read(number)]
        return [*events, *posted]

    def answer(self, number: int, value: report.Value) -> None:
        if connection := self._connections.get(number):
            with contextlib.suppress(OSError):  # the process has ended
                connection.socket.send(f"{json.dumps(value)}\n".encode())

    def close(self) -> None:
        """Each process that waits for an answer gets None."""
        for own in self._listener, self._wakeups, self._waker:
            own.close()
        for connection in self._connections.values():
            connection.socket.close()

    def _accept_some(self) -> bool:
        """Returns False if no further connection waits."""
        for _ in range(_ACCEPTS_MAX):
            try:
                accepted, _ = self._listener.accept()
            except BlockingIOError:
                return False
            accepted.setblocking(False)
            self._selector.register(accepted, selectors.EVENT_READ)
            self._connections[next(self._numbers)] = _Connection(accepted)
        return True

    def _read(self, number: int) -> list[Message | Closed]:
        connection = self._connections[number]
        events: list[Message | Closed] = []
        try:
            while data := connection.socket.recv(1 << 16):
                connection.received += data
                if data.endswith(b"\n"):
                    events += _parse(number, connection, self._mark)
        except BlockingIOError:
            return events
        except ConnectionError:
            pass
        self._selector.unregister(connection.socket)
        self._connections.pop(number).socket.close()
        return [*events, Closed(number)]


def _sender(connection: _Connection, own_id: report.Value, mark: str) -> int:
    """Returns the sender's id as this process sees it, also from a container, or else 0."""
    peer = connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    process: int = _CREDENTIALS.unpack(peer)[0]
    if process != os.getpid():
        return process
    # gVisor before November 2025 names the process that asks. The id that the sender has reported
    # may be that of another PID namespace, so it must belong to one of the workers' processes.
    return own_id if isinstance(own_id, int) and own_id in leftovers.find(mark) else 0


def _parse(number: int, connection: _Connection, mark: str) -> list[Message]:
    try:
        worker, kind, value = json.loads(connection.received)
        process = _sender(connection, value, mark) if kind == report.Kind.LIVES else 0
        return [Message(int(worker), report.Kind(kind), value, number, process)]
    except ValueError, TypeError:  # the sender is of another version
        connection.socket.shutdown(socket.SHUT_WR)
        return []
