"""A TCP proxy that harms connections, as filters and tunnels do.

cut:      it closes a connection after so many bytes of either side, when these have arrived
cut_after(): it cuts one connection, when so many further bytes have passed in all
stall_after(): it holds back the bytes of a client's connection after so many, until release()
forget(): connections that exist now go on to accept bytes, and deliver none
forgets:  it calls forget() once, after so many bytes
target:   where new connections go; it can change
is_deaf:  while True, it delivers no bytes of the server
delay_seconds: each read waits so long before it is delivered, as on a long path
recordings: if a list, it gets a bytearray for each connection, with what the client has sent"""

import collections
import math
import socket
import threading
import time


class _Stall:
    def __init__(self, n_bytes):
        self.left = collections.defaultdict(lambda: n_bytes)  # bytes that each socket may send
        self.is_reached = False
        self.released = threading.Event()


class Proxy:
    def __init__(
        self,
        target,
        cut=math.inf,
        forgets=math.inf,
        bytes_a_second=math.inf,
        delay_seconds=0,
        port=0,
    ):
        self.target, self._cut, self._forgets = target, cut, forgets
        self._listener = socket.create_server(("127.0.0.1", port))
        self.address = "{}:{}".format(*self._listener.getsockname())
        self.bytes = self.connections = 0
        self.is_deaf = False
        self._bytes_a_second = bytes_a_second  # of each connection and direction
        self._delay_seconds, self.recordings = delay_seconds, None
        self._cut_at = math.inf
        self._stall = None
        self._living, self._forgotten = set(), set()
        threading.Thread(target=self._accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self.cut_all()
        self.release()

    def cut_all(self):
        for pair in list(self._living):
            self._end(pair)

    def cut_after(self, n_bytes):
        self._cut_at = self.bytes + n_bytes

    def stall_after(self, n_bytes):
        self._stall = _Stall(n_bytes)

    def release(self):
        stall, self._stall = self._stall, None
        if stall:
            stall.released.set()

    def is_stalled(self):
        return self._stall is not None and self._stall.is_reached

    def forget(self):
        self._forgotten |= self._living

    def _accept(self):
        with self._listener:
            while True:
                try:
                    client, _ = self._listener.accept()
                except OSError:
                    return
                try:
                    pair = (client, socket.create_connection(self.target))
                except OSError:  # the server is restarting
                    client.close()
                    continue
                self.connections += 1
                self._living.add(pair)
                for source, to in (pair, pair[::-1]):
                    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._copy, args=(pair, source, to)).start()

    def _end(self, pair):
        self._living.discard(pair)
        for end in pair:
            try:
                end.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass

    def _deliver(self, pair, source, to, data):
        time.sleep(self._delay_seconds + len(data) / self._bytes_a_second)
        stall = self._stall
        if stall and source is pair[0]:
            left = stall.left[source]
            stall.left[source] -= len(data)
            if left < len(data):
                to.sendall(data[:left])
                data = data[left:]
                stall.is_reached = True
                stall.released.wait()
        to.sendall(data)

    def _copy(self, pair, source, to):
        sent, recording = 0, None
        if self.recordings is not None and source is pair[0]:
            self.recordings.append(recording := bytearray())
        with source:
            try:
                while data := source.recv(1 << 16):
                    if recording is not None:
                        recording += data
                    if self.bytes >= self._forgets:
                        self._forgets = math.inf
                        self.forget()
                    if (
                        pair in self._forgotten
                        or sent >= self._cut
                        or self.is_deaf
                        and source is pair[1]
                    ):
                        continue
                    if (left := self._cut_at - self.bytes) < len(data):
                        self._cut_at = math.inf
                        to.sendall(data[: max(left, 0)])
                        break
                    sent += len(data)
                    self.bytes += len(data)
                    self._deliver(pair, source, to, data)
                    if sent >= self._cut:  # the receiver reads all bytes, and then ends the pair
                        to.shutdown(socket.SHUT_WR)
            except OSError:
                pass
            if pair not in self._forgotten:
                self._end(pair)
