"""A TCP proxy that cuts each of its connections at an exact byte, as a list of cuts says."""

import contextlib
import dataclasses
import socket
import threading


@dataclasses.dataclass(frozen=True)
class Cut:
    """The end of one connection.

    Attributes:
        direction: "up" counts the bytes to the server, and "down" those to the client.
        after_bytes: So many bytes are delivered.
        lingers: Only the client notices the cut. The server's side stays open, and silent.
        victim: "worker" or "server", to be killed before the connection ends; or None.
    """

    direction: str
    after_bytes: int
    lingers: bool = False
    victim: str | None = None


def _shut_down(end, how=socket.SHUT_RDWR):
    with contextlib.suppress(OSError):
        end.shutdown(how)


class CuttingProxy:
    """The n-th connection that reaches the server gets the n-th cut. Later ones are not cut.

    Args:
        dial: Returns a new connection to the server, whose address changes with each restart.
        cuts: A list of `Cut`.
        on_cut: Is called with a cut whose bytes have been delivered, before its connection ends.
    """

    def __init__(self, dial, cuts, on_cut):
        self._dial, self._cuts, self._on_cut = dial, iter(cuts), on_cut
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = "{}:{}".format(*self._listener.getsockname())
        self._sockets, self._copiers = [], {}
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def await_ends(self):
        """Waits until the server can see that the client has closed its connections."""
        for copier, direction in list(self._copiers.items()):
            if direction == "up":
                copier.join()

    def close(self):
        """Also ends the connections that linger."""
        _shut_down(self._listener)
        self._acceptor.join()
        for end in self._sockets:
            _shut_down(end)
        for copier in self._copiers:
            copier.join()
        for end in self._listener, *self._sockets:
            end.close()

    def _accept(self):
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:
                return
            try:
                server = self._dial()
            except OSError:  # the server has died, which the test reports
                client.close()
                continue
            self._sockets += client, server
            cut, is_cut = next(self._cuts, None), threading.Event()
            for direction, source, sink in ("up", client, server), ("down", server, client):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                own_cut = cut if cut and cut.direction == direction else None
                copier = threading.Thread(
                    target=self._copy, args=(source, sink, own_cut, is_cut), daemon=True
                )
                copier.start()
                self._copiers[copier] = direction

    def _copy(self, source, sink, cut, is_cut):
        """Reads until the source ends, also after a cut, so that the source never blocks."""
        delivered = 0
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 18):
                if is_cut.is_set():
                    continue
                if cut is not None and delivered + len(data) > cut.after_bytes:
                    is_cut.set()
                    with contextlib.suppress(OSError):
                        sink.sendall(data[: cut.after_bytes - delivered])
                    self._end(cut, *((source, sink) if cut.direction == "up" else (sink, source)))
                    continue
                with contextlib.suppress(OSError):  # the other copier notices the end of the sink
                    sink.sendall(data)
                delivered += len(data)
        if not is_cut.is_set():
            _shut_down(sink, socket.SHUT_WR)

    def _end(self, cut, client, server):
        self._on_cut(cut)
        _shut_down(client, socket.SHUT_WR)
        if not cut.lingers:
            _shut_down(server, socket.SHUT_WR)
