# Tests throttle.c.
"""What clients cost outside of all budgets: buffers, refused bodies, and turns of a loop."""

import contextlib
import ctypes
import re
import socket
import struct
import subprocess
import time
import unittest

import wire
from case import push_message, tensor
from server import Server, binary, has_sanitizer, wait_until
from test_half_closed import EndingTls
from test_tls import SecureConnection, SecureServer, any_server
from test_tokens import narrow
from wire import DEADLINE, F32, OK, PERMISSION_DENIED, RESOURCE_EXHAUSTED, new, node

MIB = 1 << 20
SO_ATTACH_FILTER = 26
BODY = [tensor(0, data=bytes(4 * MIB))]


def queued(address):
    """Returns the bytes in the send queues and receive queues of a server's address, as the kernel
    tells them. Sockets that the server has closed count, too."""
    port = f"0100007F:{address[1]:04X}"
    with open("/proc/net/tcp", encoding="ascii") as file:
        queues = {fields[2]: fields[4].split(":") for fields in map(str.split, file)
                  if fields[1] == port}
    return [sum(int(queue[i], 16) for queue in queues.values()) for i in (0, 1)]


class Sockets(unittest.TestCase):
    def setUp(self):
        self.server = SecureServer("--memory", "64MiB", "--idle-timeout", "1h")
        self.addCleanup(self.server.start().stop)

    def connect(self, job, *rules):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        token = narrow(self.server.token(), f"job={job}", *rules)
        self.assertEqual(conn.call("hello", protocol=1, token=token).code, OK)
        return conn

    def create(self, job, **fields):
        conn = self.connect(job)
        spec = new("JobSpec", name=job, nodes=[node(F32, [MIB])], retain_rounds=1, **fields)
        self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        return conn

    def make_sums(self, job):
        conn = self.create(job, world_size=1)
        self.assertEqual(conn.call("push", *push_message(job, BODY, final=True)).code, OK)
        self.assertEqual(conn.call("pull", job=job, round=0, wait_ms=int(DEADLINE * 1000)).code, OK)
        return conn

    def metric(self, name):
        return self.server.metric(f"gradfoldd_{name}")

    def test_both_buffers_are_in_the_account_until_the_connection_ends(self):
        conn = self.make_sums("job")
        pulls = wire.frame(wire.request_header("pull", 9, job="job", round=0)) * 1000
        conn.sock.setblocking(False)

        def is_accounted():
            with contextlib.suppress(OSError):  # the socket is full
                while True:
                    conn.sock.send(pulls)
            unsent, unread = queued(self.server.address)
            return unread > 32768 and self.metric("socket_buffer_bytes") >= unsent + unread

        wait_until(is_accounted, "unread requests in the account", pause=0.05)
        conn.reset()
        wait_until(lambda: self.metric("socket_buffer_bytes") == 0, "an empty account")

    def test_whoever_holds_most_in_socket_buffers_loses_connections(self):
        good = self.make_sums("good")
        self.make_sums("evil")
        unread = [good.send("pull", job="good", round=0) for _ in range(4)]
        for conn in [self.connect("evil") for _ in range(400)]:  # the kernel takes 256 KiB for each
            conn.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            conn.send("pull", job="evil", round=0)
        wait_until(lambda: self.metric("connections_timed_out_total") > 0 and
                   sum(queued(self.server.address)) <= 64 * MIB, "at most 64 MiB in the kernel",
                   pause=0.1)
        for id in unread:
            self.assertEqual(good.wait(id).code, OK)

    def buffers(self, field):
        """Returns a number of `ss --memory` for each socket of the server, by the client's port."""
        text = subprocess.run(["ss", "-tmnH", f"sport = :{self.server.address[1]}"], check=True,
                              capture_output=True, text=True).stdout
        found = re.findall(rf":(\d+)\s+skmem:\S*\b{field}(\d+)", text)
        return {int(port): int(size) for port, size in found}

    def test_the_send_buffers_of_a_token_share_a_limit(self):
        """A client that drops all packets acknowledges nothing, so the kernel keeps the sums."""
        self.make_sums("job")
        conns = [self.connect("job", "role=reader") for _ in range(500)]
        drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
        for conn in conns:
            conn.sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER,
                                 struct.pack("HP", 1, ctypes.addressof(drop_all)))
            conn.send("pull", job="job", round=0)

        def was_reset():
            self.assertLess(sum(self.buffers("w").values()), 96 * MIB + len(conns) * (96 << 10))
            return self.metric("connections_timed_out_total") > 0

        wait_until(was_reset, "the reset of stalled connections", pause=0.05)

    def test_idle_connections_leave_room_for_a_receive_buffer_in_use(self):
        conns = [self.create("job", world_size=2) for _ in range(256)]
        port = conns[0].sock.getsockname()[1]

        def is_large():
            conns[0].call("push", *push_message("job", BODY))
            return self.buffers("rb")[port] > 400 << 10

        wait_until(is_large, "more than an equal part")
        time.sleep(2.5)  # two measurements without traffic
        self.assertGreater(self.buffers("rb")[port], 400 << 10, "TCP has offered this room")

    def test_the_receive_buffers_of_a_token_share_a_limit(self):
        """The kernel enlarges the buffer of a fast connection, and a client can then fill it."""
        def sizes():
            return self.buffers("rb")

        conns = [self.create("job", world_size=2) for _ in range(256)]
        push = push_message("job", BODY)
        for conn in conns:
            self.assertEqual(conn.call("push", *push).code, OK)
        self.assertEqual(len(sizes()), len(conns))
        wait_until(lambda: max(sizes().values()) < 350 << 10, "small buffers", pause=0.1)
        fixed = {port for port, size in sizes().items() if size == 64 * MIB // 256}
        conns.sort(key=lambda conn: conn.sock.getsockname()[1] not in fixed)
        for conn in conns[1:]:
            conn.close()
        wait_until(lambda: not fixed or max(sizes().values()) > 400 << 10, "a larger buffer")
        self.assertEqual(conns[0].call("push", *push).code, OK)

    def begin_pushes(self, job, conns, small_tensors):
        """Each connection begins a push. Nearly all of them wait for staging."""
        spec = new("JobSpec", name=job, nodes=[node(F32, [MIB]), node(F32, [1])], world_size=1,
                   retain_rounds=1)
        self.assertEqual(self.connect(job).call("create_job", spec=spec).code, OK)
        message, body = push_message(job, BODY + [tensor(1, [1])] * small_tensors)
        header = wire.request_header("push", 99, message)
        for conn in conns:
            with contextlib.suppress(OSError):  # the server has reset the connection
                conn.send_raw(wire.PREFIX.pack(wire.MAGIC, len(header), len(body)) + header +
                              body[:48 << 10])

    def test_whoever_holds_most_in_buffers_of_the_server_loses_connections(self):
        def outside():
            accounts = ("memory_used_bytes", "jobs_used_bytes", "connection_buffer_bytes")
            return self.server.memory_bytes() - sum(map(self.metric, accounts))

        def staged():
            return self.metric("pushes_waiting") + self.metric("bodies_receiving")

        good = [self.connect("good") for _ in range(250)]
        evil = [self.connect("evil") for _ in range(650)]
        before = outside()
        self.begin_pushes("good", good, 1)
        wait_until(lambda: staged() == len(good), "all pushes of the good job", pause=0.1)
        self.assertEqual(self.metric("connections_timed_out_total"), 0)
        self.begin_pushes("evil", evil, 4000)  # 125 KiB of lists for each
        wait_until(lambda: staged() + self.metric("connections_timed_out_total") >= 900 and
                   self.metric("connections_timed_out_total") > 0 and
                   self.metric("connection_buffer_bytes") < 65 * MIB, "the limit", pause=0.1)
        if not has_sanitizer(binary()):
            self.assertLess(outside() - before, 16 * MIB)
        self.assertEqual(self.connect("good").call("delete_job", job="good").code, OK)
        self.assertEqual({conn.wait(99).code for conn in good}, {wire.NOT_FOUND})
        for conn in good + evil:
            conn.reset()
        wait_until(lambda: self.metric("connection_buffer_bytes") == 0, "an empty account")

    def fill_staging(self, job):
        conn = self.create(job, world_size=2, quorum=1)
        while (reply := conn.call("push", *push_message(job, BODY))).code == OK:
            pass
        self.assertEqual(reply.code, RESOURCE_EXHAUSTED)
        self.assertEqual(conn.call("list_jobs").code, OK)  # the body is read

    def expect_slow_bodies(self, conns, code):
        """A slow machine only raises the bound."""
        start_s, before = time.monotonic(), self.metric("received_bytes_total")
        for conn in conns:
            self.assertEqual(conn.call("push", *push_message("evil", BODY)).code, code)
        for conn in conns:
            self.assertEqual(conn.call("list_jobs").code, OK)
        read = self.metric("received_bytes_total") - before
        self.assertGreater(read, 32 * MIB)
        self.assertLess(read, 8 * MIB * (time.monotonic() - start_s + 2))

    def test_the_connections_of_a_token_share_one_rate_for_refused_bodies(self):
        self.fill_staging("evil")
        self.expect_slow_bodies([self.connect("evil") for _ in range(8)], RESOURCE_EXHAUSTED)

    def test_bodies_without_the_right_to_push_are_read_slowly(self):
        for rules in (["other"], ["*", "role=reader"]):
            self.expect_slow_bodies([self.connect(*rules) for _ in range(8)], PERMISSION_DENIED)

    def test_bodies_are_read_slowly_after_very_many_refusals_of_any_kind(self):
        conns = [self.connect("evil") for _ in range(8)]
        for conn in conns:
            for _ in range(256):
                self.assertEqual(conn.call("push", *push_message("evil")).code, wire.NOT_FOUND)
        self.expect_slow_bodies(conns, wire.NOT_FOUND)


class UnsentBytes(unittest.TestCase):
    def pull(self, elements, *options, unix=False):
        """Starts a server. Returns it and a connection that has asked for sums and not read."""
        server = Server(*options, unix=unix).start()
        self.addCleanup(server.stop)
        conn = wire.Connection(server.unix or server.address)
        self.addCleanup(conn.close)
        conn.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        spec = new("JobSpec", name="job", nodes=[node(F32, [elements])], world_size=1)
        self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        self.assertEqual(conn.call("push", *push_message("job", final=True)).code, OK)
        conn.send("pull", job="job", round=0, wait_ms=int(DEADLINE * 1000))
        return server, conn

    @staticmethod
    def metric(server, name):
        return float(re.search(rf"^gradfoldd_{name} (.*)$", server.http("/metrics"), re.M)[1])

    def test_unix_sockets_are_in_the_account(self):
        server, conn = self.pull(MIB, unix=True)
        wait_until(lambda: self.metric(server, "socket_buffer_bytes") > 65536, "unsent sums")
        conn.close()
        wait_until(lambda: self.metric(server, "socket_buffer_bytes") == 0, "an empty account")

    def test_they_stay_in_the_account_after_the_client_has_ended_its_side(self):
        """The kernel takes the whole reply at once."""
        server, conn = self.pull(56 << 10)
        conn.sock.shutdown(socket.SHUT_WR)
        wait_until(lambda: self.metric(server, "socket_buffer_bytes") >=
                   queued(server.address)[0] > 32768, "unsent sums", pause=0.05)
        self.assertEqual(len(conn.receive().body), 224 << 10)
        self.assertTrue(conn.ended())

    def test_a_connection_that_has_timed_out_leaves_none_in_the_kernel(self):
        server, _ = self.pull(MIB, "--idle-timeout", "1s")
        wait_until(lambda: self.metric(server, "connections_timed_out_total") == 1 and
                   queued(server.address)[0] == 0, "an empty queue", pause=0.05)


class Turns(unittest.TestCase):
    """One thread serves all clients. Requests arrive while it is paused, the costly one first."""

    def setUp(self):
        self.server = SecureServer("--io-threads", "1").start()
        self.addCleanup(self.server.stop)

    def send_both(self, address, costly, request, other, other_request):
        """Sends the first request with a TLS record for each byte."""
        with self.server.paused():
            for i in range(len(request)):
                costly.repeat(costly.tls.write, request[i:i + 1])
            records = costly.sent.read()
            costly.sock.sendall(records)
            wait_until(lambda: queued(address)[1] >= len(records), "the records")
            before = queued(address)[1]
            other.sendall(other_request)
            wait_until(lambda: queued(address)[1] > before, "the other request")

    def test_tiny_records_of_a_worker_let_others_go_first(self):
        costly, other = wire.Connection(self.server.address), self.server.connect()
        self.addCleanup(costly.close)
        self.addCleanup(other.close)
        costly.sock = EndingTls(costly.sock)
        self.assertEqual(costly.call("hello", protocol=1, token=self.server.token()).code, OK)
        spec = new("JobSpec", name="job", nodes=[node(F32, [1])] * 200, world_size=1)
        self.send_both(self.server.address, costly.sock,
                       wire.frame(wire.request_header("create_job", 7, spec=spec)),
                       other.sock, wire.frame(wire.request_header("list_jobs", 8)))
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
            while b"ok\n" not in answer[:sock.recv_into(answer)]:
                pass
        metrics = f"GET /metrics HTTP/1.0\r\nAuthorization: Bearer {self.server.token()}\r\n\r\n"
        self.send_both(self.server.admin, costly, health + b"X: " + b"x" * 2000 + b"\r\n\r\n",
                       other, metrics.encode())
        with other.makefile("rb") as file:
            self.assertIn(b"\ngradfoldd_http_requests_total 3\n", file.read())
        self.assertIn(b" 200 ", answer[:costly.recv_into(answer)])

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
