"""A connection between two processes on one machine: a Unix socket without a file."""

import contextlib
import os
import select
import socket
import struct
import time
from collections.abc import Iterator
from typing import Any

from gradfold._client.deadline import POLL
from gradfold.distributed._watchdog import TICK, Failure, Wait

_HEAD = struct.Struct("<q")  # the bytes of a frame; negative: the frame is the text of an error


class Link:
    """name: the same in both processes, and unique on the machine; other: names the other process
    listens: True in one of the processes"""

    def __init__(self, name: str, listens: bool, other: str, wait: Wait):
        self.other = other
        address = f"\0gradfold-{name}"
        with socket.socket(socket.AF_UNIX) as listener:
            if listens:
                listener.bind(address)
                listener.listen()
            while not (found := _accept(listener) if listens else _connect(address)):
                wait.tick(lambda: other)
        self._socket = found
        self._socket.settimeout(TICK)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # a fork may have the socket, too
        self._socket.close()

    def write(self, data: Any, wait: Wait) -> None:
        """Sends one frame. data: bytes, or a flat array of uint8"""
        for rest in (memoryview(_HEAD.pack(len(data))), memoryview(data)):
            while rest:
                with self._attempt(wait):
                    rest = rest[self._socket.send(rest, socket.MSG_NOSIGNAL) :]

    def fail(self, text: str) -> None:
        """Makes the other process raise Failure with this text, and closes the connection."""
        with contextlib.suppress(OSError):
            self._socket.sendall(
                _HEAD.pack(-len(text.encode())) + text.encode(), socket.MSG_NOSIGNAL
            )
        self.close()

    def read(self, wait: Wait, into: Any = None) -> Any:
        """Returns one frame. into: a flat array of uint8 with the size of the frame"""
        (size,) = _HEAD.unpack(self._fill(bytearray(_HEAD.size), wait))
        if size < 0:
            raise Failure(self._fill(bytearray(-size), wait).decode())
        assert into is None or len(into) == size
        return self._fill(bytearray(size) if into is None else into, wait)

    def _fill(self, place: Any, wait: Wait) -> Any:
        rest = memoryview(place)
        while rest:
            with self._attempt(wait):
                if not (size := self._socket.recv_into(rest)):
                    raise ConnectionResetError
                rest = rest[size:]
        return place

    @contextlib.contextmanager
    def _attempt(self, wait: Wait) -> Iterator[None]:
        try:
            yield
        except socket.timeout:
            wait.tick(lambda: self.other)
        except ConnectionError:
            raise Failure(
                f"{wait.who} cannot finish {wait.call}: {self.other} has ended or has "
                "destroyed the process group"
            ) from None


def readable(links: Any) -> Any:
    """Returns the links that have something to read. Waits for a moment if none has."""
    poll = select.poll()
    for link in links:
        poll.register(link, select.POLLIN)
    ready = dict(poll.poll(TICK * 1000))
    return [link for link in links if link.fileno() in ready]


def _accept(listener: socket.socket) -> socket.socket | None:
    return _of_this_user(listener.accept()[0]) if readable([listener]) else None


def _connect(address: str) -> socket.socket | None:
    made = socket.socket(socket.AF_UNIX)
    if made.connect_ex(address) != 0:
        made.close()
    elif _of_this_user(made):
        return made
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
