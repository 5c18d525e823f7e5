"""A flood of connections from the address of a worker that is in its handshake."""

import contextlib
import resource
import select
import socket
import ssl
import unittest

import wire
from server import wait_until
from test_tls import SecureConnection, SecureServer, any_server
from wire import OK

PLACES = 64  # of one address
FLOOD = PLACES + 16


class Handshake:
    """A TLS client in memory. `first` is its ClientHello."""

    def __init__(self):
        context = any_server()
        context.set_ecdh_curve("prime256v1")  # the server accepts it without a second ClientHello
        self.received, self.unsent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.received, self.unsent)
        with contextlib.suppress(ssl.SSLWantReadError):
            self.tls.do_handshake()
        self.first = self.unsent.read()


class Floods(unittest.TestCase):
    def start(self, *options, **others):
        self.server = SecureServer(*options, **others).start()
        self.addCleanup(self.server.stop)

    def connect(self, first=b""):
        sock = socket.create_connection(self.server.address, wire.DEADLINE)
        self.addCleanup(sock.close)
        sock.sendall(first)
        return sock

    def answered(self, count):
        """Returns strangers that have got the answer to a ClientHello."""
        first, socks = Handshake().first, []
        while len(socks) < count:
            group = [self.connect(first) for _ in range(min(PLACES // 2, count - len(socks)))]
            socks += [sock for sock in group if sock.recv(1 << 16)]
        return socks

    def flood(self):
        for _ in range(FLOOD):
            self.connect()
        self.answered(FLOOD)

    def expect_replaced(self, socks, count):
        poll = select.poll()
        for sock in socks:
            poll.register(sock, select.POLLRDHUP)
        wait_until(lambda: len(poll.poll(0)) >= count, "the replaced connections")
        self.assertIn("too many clients", self.server.log())
        self.assertNotIn("no Hello in time", self.server.log())

    def test_newcomers_do_not_replace_a_client_that_has_an_answer(self):
        """Neither few descriptors nor the connections of a token take places from handshakes."""
        self.start("--max-connections", "1040",
                   preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096)))
        for _ in range(100):
            self.addCleanup(self.server.connect().close)
        worker = Handshake()
        sock = self.connect(worker.first)
        worker.received.write(sock.recv(1 << 16))
        self.flood()
        hello = wire.request_header("hello", 1, protocol=1, token=self.server.token())
        worker.tls.write(wire.frame(hello))
        sock.sendall(worker.unsent.read())
        worker.received.write(sock.recv(1 << 16))
        self.assertEqual(worker.tls.read(4), b"GFD1")

    def test_newcomers_do_not_replace_a_client_that_has_finished_tls(self):
        self.start()
        worker = SecureConnection(self.server, greets=False)
        self.addCleanup(worker.close)
        self.flood()
        self.assertEqual(worker.call("hello", protocol=1, token=self.server.token()).code, OK)

    def test_few_clients_of_one_address_can_have_work_for_the_server(self):
        self.start()
        strangers = self.answered(FLOOD)
        for sock in strangers:
            sock.sendall(b"\x17")
        self.expect_replaced(strangers, FLOOD - PLACES)

    def test_clients_with_an_answer_have_limited_places(self):
        self.start("--max-connections", "1000")
        self.expect_replaced(self.answered(516), 4)

    def test_a_user_of_the_unix_socket_counts_as_one_with_any_addresses(self):
        self.start(unix=True)
        strangers = [socket.socket(socket.AF_UNIX) for _ in range(FLOOD)]
        for sock in strangers:
            self.addCleanup(sock.close)
            sock.bind("")  # the kernel chooses a new address
            sock.connect(self.server.unix)
        self.expect_replaced(strangers, FLOOD - PLACES)
