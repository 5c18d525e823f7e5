"""The command's side of the socket that _gradfold_startup/report.py describes."""

import contextlib
import itertools
import json
import os
import selectors
import socket
import struct
from dataclasses import dataclass

from _gradfold_startup import report
from gradfold._cli.supervisor import Closed, Message

_CREDENTIALS = struct.Struct("iII")  # struct ucred


@dataclass
class _Connection:
    socket: socket.socket
    received: bytes = b""


class Channel:
    def __init__(self, directory: str) -> None:
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(os.path.join(directory, report.SOCKET))
        self._listener.listen(socket.SOMAXCONN)
        self._listener.setblocking(False)
        self._selector = selectors.PollSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._connections: dict[int, _Connection] = {}  # in the order of their arrival
        self._numbers = itertools.count()

    def receive(self, seconds: float) -> list[Message | Closed]:
        """Waits at most so long for the first event."""
        self._selector.select(seconds)
        # All are accepted before any is read, so no message overtakes one that was sent before it.
        with contextlib.suppress(BlockingIOError):
            while True:
                accepted, _ = self._listener.accept()
                accepted.setblocking(False)
                self._selector.register(accepted, selectors.EVENT_READ)
                self._connections[next(self._numbers)] = _Connection(accepted)
        return [event for number in list(self._connections) for event in self._read(number)]

    def answer(self, number: int, value: report.Value) -> None:
        if connection := self._connections.get(number):
            with contextlib.suppress(OSError):  # the process has ended
                connection.socket.send(f"{json.dumps(value)}\n".encode())

    def close(self) -> None:
        """Each process that waits for an answer gets None."""
        self._listener.close()
        for connection in self._connections.values():
            connection.socket.close()

    def _read(self, number: int) -> list[Message | Closed]:
        connection = self._connections[number]
        events: list[Message | Closed] = []
        try:
            while data := connection.socket.recv(1 << 16):
                connection.received += data
                if data.endswith(b"\n"):
                    events += _parse(number, connection)
        except BlockingIOError:
            return events
        except ConnectionError:
            pass
        self._selector.unregister(connection.socket)
        self._connections.pop(number).socket.close()
        return [*events, Closed(number)]


def _parse(number: int, connection: _Connection) -> list[Message]:
    """The kernel gives the sender's id as this process sees it, also from a container."""
    peer = connection.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    try:
        worker, kind, value = json.loads(connection.received)
        return [
            Message(int(worker), report.Kind(kind), value, number, _CREDENTIALS.unpack(peer)[0])
        ]
    except ValueError, TypeError:  # the sender is of another version
        connection.socket.shutdown(socket.SHUT_WR)
        return []
