# Tests throttle.c.
"""What clients cost outside of all budgets: buffers, and the bodies of refused pushes."""

import contextlib
import socket
import time
import unittest

import wire
from case import push_message, tensor
from server import binary, has_sanitizer, wait_until
from test_tls import SecureConnection, SecureServer
from test_tokens import narrow
from wire import DEADLINE, F32, OK, RESOURCE_EXHAUSTED, new, node

MIB = 1 << 20
BODY = [tensor(0, data=bytes(4 * MIB))]


class Sockets(unittest.TestCase):
    def setUp(self):
        self.server = SecureServer("--memory", "64MiB", "--idle-timeout", "1h")
        self.addCleanup(self.server.start().stop)

    def connect(self, job):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        token = narrow(self.server.token(), f"job={job}")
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

    def queued(self):
        """Returns the bytes in the server's send queues and receive queues, as the kernel tells
        them. Sockets that the server has closed count, too."""
        port = f"0100007F:{self.server.address[1]:04X}"
        with open("/proc/net/tcp", encoding="ascii") as file:
            queues = {fields[2]: fields[4].split(":") for fields in map(str.split, file)
                      if fields[1] == port}
        return [sum(int(queue[i], 16) for queue in queues.values()) for i in (0, 1)]

    def test_both_buffers_are_in_the_account_until_the_connection_ends(self):
        conn = self.make_sums("job")
        pulls = wire.frame(wire.request_header("pull", 9, job="job", round=0)) * 1000
        conn.sock.setblocking(False)

        def is_accounted():
            with contextlib.suppress(OSError):  # the socket is full
                while True:
                    conn.sock.send(pulls)
            unsent, unread = self.queued()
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
                   sum(self.queued()) <= 64 * MIB, "at most 64 MiB in the kernel", pause=0.1)
        for id in unread:
            self.assertEqual(good.wait(id).code, OK)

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

    def test_the_connections_of_a_token_share_one_rate_for_refused_bodies(self):
        """A slow machine only raises the bound."""
        self.fill_staging("evil")
        conns = [self.connect("evil") for _ in range(8)]
        start_s, before = time.monotonic(), self.metric("received_bytes_total")
        for conn in conns:
            self.assertEqual(conn.call("push", *push_message("evil", BODY)).code,
                             RESOURCE_EXHAUSTED)
        for conn in conns:
            self.assertEqual(conn.call("list_jobs").code, OK)
        read = self.metric("received_bytes_total") - before
        self.assertGreater(read, 32 * MIB)
        self.assertLess(read, 8 * MIB * (time.monotonic() - start_s + 2))
