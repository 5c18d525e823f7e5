"""A connection between two processes on one machine: a Unix socket without a file."""

import contextlib
import os
import select
import socket
import struct
import time
from collections.abc import Collection, Iterator
from typing import TypeVar

from gradfold._client.deadline import POLL
from gradfold._torch_utils.memory import Bytes
from gradfold.distributed._watchdog import TICK, Failure, Wait

_HEAD = struct.Struct("<q")  # the bytes of a frame; negative: the frame is the text of an error


class Link:
    """A connection that carries frames of bytes.

    Args:
        name: The same in both processes, and unique on the machine.
        other: Names the other process.
        listens: True in one of the processes.
    """

    def __init__(self, name: str, listens: bool, other: str, wait: Wait):
        self.other = other
        address = f"\0gradfold-{name}"
        with socket.socket(socket.AF_UNIX) as listener:
            if listens:
                listener.bind(address)
                listener.listen()
            while not (connection := _accept(listener) if listens else _connect(address)):
                wait.tick(lambda: other)
        self._socket = connection
        self._socket.settimeout(TICK)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # a fork may have the socket, too
        self._socket.close()

    def write(self, data: bytes | Bytes, wait: Wait) -> None:
        """Sends one frame."""
        payload = memoryview(data) if isinstance(data, bytes) else data.data
        for remaining in (memoryview(_HEAD.pack(len(data))), payload):
            while remaining:
                with self._attempt(wait):
                    remaining = remaining[self._socket.send(remaining, socket.MSG_NOSIGNAL) :]

    def fail(self, text: str) -> None:
        """Makes the other process raise Failure with this text, and closes the connection."""
        with contextlib.suppress(OSError):
            self._socket.sendall(
                _HEAD.pack(-len(text.encode())) + text.encode(), socket.MSG_NOSIGNAL
            )
        self.close()

    def read(self, wait: Wait) -> bytearray:
        """Returns one frame."""
        return self._read_bytes(self._read_size(wait), wait)

    def read_into(self, array: Bytes, wait: Wait) -> None:
        """Reads one frame, which must have the size of the array."""
        size = self._read_size(wait)
        assert size == len(array)
        self._fill(array.data, wait)

    def _read_size(self, wait: Wait) -> int:
        (size,) = _HEAD.unpack(self._read_bytes(_HEAD.size, wait))
        if size < 0:
            raise Failure(self._read_bytes(-size, wait).decode())
        return int(size)

    def _read_bytes(self, size: int, wait: Wait) -> bytearray:
        data = bytearray(size)
        self._fill(memoryview(data), wait)
        return data

    def _fill(self, remaining: memoryview, wait: Wait) -> None:
        while remaining:
            with self._attempt(wait):
                if not (size := self._socket.recv_into(remaining)):
                    raise ConnectionResetError
                remaining = remaining[size:]

    @contextlib.contextmanager
    def _attempt(self, wait: Wait) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            wait.tick(lambda: self.other)
        except ConnectionError:
            raise Failure(
                f"{wait.who} cannot finish {wait.call}: {self.other} has ended or has "
                "destroyed the process group"
            ) from None


Readable = TypeVar("Readable", Link, socket.socket)


def readable(links: Collection[Readable]) -> list[Readable]:
    """Returns the links that have something to read. Waits for a moment if none has."""
    poll = select.poll()
    for link in links:
        poll.register(link, select.POLLIN)
    ready = dict(poll.poll(TICK * 1000))
    return [link for link in links if link.fileno() in ready]


def _accept(listener: socket.socket) -> socket.socket | None:
    return _of_this_user(listener.accept()[0]) if readable([listener]) else None


def _connect(address: str) -> socket.socket | None:
    connection = socket.socket(socket.AF_UNIX)
    if connection.connect_ex(address) != 0:
        connection.close()
    elif _of_this_user(connection):
        return connection
    time.sleep(POLL)
    return None


def _of_this_user(connection: socket.socket) -> socket.socket | None:
    """All users of the machine can use the address."""
    _, user, _ = struct.unpack(
        "iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
    )
    if user == os.geteuid():
        return connection
    connection.close()
    return None
