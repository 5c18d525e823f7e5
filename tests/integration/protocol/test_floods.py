"""Floods of connections and of tiny TLS records, beside clients that must get through."""

import contextlib
import resource
import select
import socket
import ssl
import time
import unittest

import pytest
import wire
from server import wait_until
from test_half_closed import EndingTls
from test_tls import SecureConnection, SecureServer, any_server
from wire import DEADLINE, F32, OK, new, node

PLACES = 64  # of one address
FLOOD = PLACES + 16


def unread_bytes(address):
    """Returns the bytes in the receive queues of a server's address, as the kernel tells them."""
    port = f"0100007F:{address[1]:04X}"
    with open("/proc/net/tcp", encoding="ascii") as file:
        queues = {fields[2]: fields[4] for fields in map(str.split, file) if fields[1] == port}
    return sum(int(queue.split(":")[1], 16) for queue in queues.values())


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
        wait_until(lambda: "too many clients" in self.server.log(), "the warning, which follows")
        self.assertNotIn("no Hello in time", self.server.log())

    def test_newcomers_do_not_replace_a_client_that_has_an_answer(self):
        """Neither few descriptors nor the connections of a token take places from handshakes."""
        self.start(
            "--max-connections",
            "1040",
            preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096)),
        )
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
        """With few descriptors, the server has 512 such places."""
        # On a busy machine, the first clients can time out before the last ones have connected.
        # The places are then never full, so such an attempt shows nothing.
        for _ in range(5):
            self.start(preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096)))
            strangers = self.answered(516)
            if "no Hello in time" not in self.server.log():
                break
            self.doCleanups()
        else:
            self.fail("this machine is too busy: clients timed out before all 516 had connected")
        self.expect_replaced(strangers, 4)

    def test_a_user_of_the_unix_socket_counts_as_one_with_any_addresses(self):
        self.start(unix=True)
        strangers = [socket.socket(socket.AF_UNIX) for _ in range(FLOOD)]
        for sock in strangers:
            self.addCleanup(sock.close)
            sock.bind("")  # the kernel chooses a new address
            sock.connect(self.server.unix)
        self.expect_replaced(strangers, FLOOD - PLACES)


class Turns(unittest.TestCase):
    """One thread serves all clients. Requests arrive while it is paused, the costly one first."""

    def setUp(self):
        self.server = SecureServer("--io-threads", "1").start()
        self.addCleanup(self.server.stop)

    def send_both(self, address, costly, request, other, other_request):
        """Sends the first request with a TLS record for each byte."""
        with self.server.paused():
            for i in range(len(request)):
                costly.repeat(costly.tls.write, request[i : i + 1])
            records = costly.sent.read()
            costly.sock.sendall(records)
            wait_until(lambda: unread_bytes(address) >= len(records), "the records")
            before = unread_bytes(address)
            other.sendall(other_request)
            wait_until(lambda: unread_bytes(address) > before, "the other request")

    def test_tiny_records_of_a_worker_let_others_go_first(self):
        costly, other = wire.Connection(self.server.address), self.server.connect()
        self.addCleanup(costly.close)
        self.addCleanup(other.close)
        costly.sock = EndingTls(costly.sock)
        self.assertEqual(costly.call("hello", protocol=1, token=self.server.token()).code, OK)
        spec = new("JobSpec", name="job", nodes=[node(F32, [1])] * 200, world_size=1)
        self.send_both(
            self.server.address,
            costly.sock,
            wire.frame(wire.request_header("create_job", 7, spec=spec)),
            other.sock,
            wire.frame(wire.request_header("list_jobs", 8)),
        )
        self.assertEqual(other.wait(8).result.jobs, [])
        self.assertEqual(costly.wait(7).code, OK)

    def test_tiny_records_of_a_stranger_let_others_go_first_on_the_admin_port(self):
        costly = EndingTls(socket.create_connection(self.server.admin, DEADLINE))
        other = any_server().wrap_socket(socket.create_connection(self.server.admin, DEADLINE))
        self.addCleanup(costly.close)
        self.addCleanup(other.close)
        health, answer = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n", bytearray(4096)
        for sock in (costly, other):  # then the server has completed both handshakes
            sock.sendall(health + b"\r\n")
            while b"ok\n" not in answer[: sock.recv_into(answer)]:
                pass
        metrics = f"GET /metrics HTTP/1.0\r\nAuthorization: Bearer {self.server.token()}\r\n\r\n"
        self.send_both(
            self.server.admin,
            costly,
            health + b"X: " + b"x" * 2000 + b"\r\n\r\n",
            other,
            metrics.encode(),
        )
        with other.makefile("rb") as file:
            self.assertIn(b"\ngradfoldd_http_requests_total 3\n", file.read())
        self.assertIn(b" 200 ", answer[: costly.recv_into(answer)])

    @pytest.mark.slow
    def test_many_descriptors_are_counted_only_once_a_second(self):
        """A slow machine only raises the bound."""
        for _ in range(300):
            self.addCleanup(self.server.connect().close)
        start_s, counts = time.monotonic(), set()
        for _ in range(10):
            self.addCleanup(self.server.connect().close)
            counts.add(self.server.metric("process_open_fds"))
        self.assertGreater(min(counts), 300)
        self.assertLess(len(counts), time.monotonic() - start_s + 2)
