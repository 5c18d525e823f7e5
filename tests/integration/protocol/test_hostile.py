"""Clients that send little, and want the server to keep much or to make others wait."""

import collections
import contextlib
import ctypes
import errno
import itertools
import os
import platform
import socket
import struct
import time
import unittest
from pathlib import Path

import pytest
import wire
from case import FOLDS_EARLY, ServerCase, long_pull, push_message, tensor
from fuse import StuckFile
from protobuf import bytes_field
from server import Server, wait_until
from shared import SharedCase
from test_tls import SecureServer, any_server
from wire import OK, PREFIX, RESOURCE_EXHAUSTED

MIB = 1 << 20
SO_PASSRIGHTS = 83
SETSOCKOPT = {"x86_64": 54, "aarch64": 208}
LONG = int(wire.DEADLINE * 1000)


def long_request(job, n=65_536, last="last"):
    """Returns a CreateJob with n nodes that have names."""
    names = [b"%x" % i for i in range(n - 1)] + [last.encode()]
    nodes = b"".join(bytes_field(2, bytes_field(1, name) + b"\x10\x01") for name in names)
    spec = bytes_field(1, job.encode()) + b"\x18\x01" + nodes
    return wire.frame(b"\x08\x63" + bytes_field(3, bytes_field(1, spec)))


class HostileTest(ServerCase):
    def growth(self, attack):
        """Returns how much memory the server has more after the attack."""
        before = self.server.memory_bytes()
        attack()
        return self.server.memory_bytes() - before

    def test_rounds_of_many_workers_take_little_memory(self):
        def attack():
            for _ in range(16):
                spec = self.spec([], world_size=65536, quorum=1, retain_rounds=32)
                if self.conn.call("create_job", spec=spec).code == RESOURCE_EXHAUSTED:
                    return
                for round in range(32):
                    self.expect(self.conn.call("close_round", job=spec.name, round=round), OK)

        self.expect_growth_below(self.growth(attack), 64 * MIB)


class SmallMemoryTest(ServerCase):
    OPTIONS = ("--memory", "64MiB")

    def test_a_job_with_long_lists_is_refused(self):
        spec = self.spec([], world_size=65536, retain_rounds=32)
        reply = self.conn.call("create_job", spec=spec)
        self.expect(reply, RESOURCE_EXHAUSTED, r"of 62914560 are free \(GRADFOLDD_MEMORY\)")
        self.expect_alive()


class StallTest(ServerCase):
    """Clients that send or read nearly nothing must not stop the other workers of a job."""

    OPTIONS = ("--idle-timeout", "1s", "--memory", "16MiB")
    ELEMENTS = 450000  # there is room for one push

    @pytest.mark.slow
    def test_senders_of_a_few_bytes_lose_their_connection(self):
        job = self.vector_job(self.ELEMENTS, round_bytes=FOLDS_EARLY)
        data = bytes(4 * self.ELEMENTS)
        senders = [self.half_push(job, [tensor(0, data=data)], cut=1)[0] for _ in range(3)]
        wait_until(lambda: self.metric("pushes_waiting") > 0, "a sender waits")
        conn = self.connect()
        message, body = push_message(job, [tensor(0, data=data)])
        id = conn.send("push", message, body)
        conn.sock.settimeout(0.1)
        end = time.monotonic() + wire.DEADLINE
        while time.monotonic() < end:
            for sender in senders:
                with contextlib.suppress(OSError):  # the server has closed it
                    sender.send_raw(b"\0")
            with contextlib.suppress(TimeoutError):
                self.expect(conn.wait(id), OK)
                return
        self.fail("the push waits for slow senders")


class UnreadTest(ServerCase):
    OPTIONS = ("--memory", "112MiB")
    ELEMENTS = 3 << 20  # more than the kernel buffers

    def play_round(self, job, round=0):
        """A round of one worker."""
        data = b"\0\0\x80\x3f" * self.ELEMENTS
        self.accept(job, [tensor(0, data=data)], round=round, final=True)
        self.pull_closed(job, round)

    @pytest.mark.slow
    @pytest.mark.ci
    def test_unread_pulls_do_not_keep_memory_from_other_jobs(self):
        unread = self.vector_job(self.ELEMENTS, retain_rounds=1)
        victim = self.vector_job(self.ELEMENTS, retain_rounds=1)
        for round in range(5):
            self.play_round(unread, round)
            conn = self.connect()
            conn.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            conn.send("pull", job=unread, round=round)
            self.until_metric("pulls_waiting", 0)
        self.play_round(victim)


class StarvingTest(ServerCase):
    OPTIONS = ("--memory", "64MiB")

    def create_until_refused(self, *arguments, **fields):
        while True:
            spec = self.spec(*arguments, **fields)
            reply = self.conn.call("create_job", spec=spec)
            if reply.code == RESOURCE_EXHAUSTED:
                return
            self.expect(reply, OK)
            self.addCleanup(self.conn.call, "delete_job", job=spec.name)
            yield spec.name

    def test_empty_jobs_do_not_stop_a_training(self):
        job = self.vector_job(4, 4, round_bytes=4 * 8 * 16)
        for world_size in (4096, 256, 1):
            list(self.create_until_refused([], world_size))
        for round, worker, i in itertools.product(range(5), range(4), range(8)):
            self.accept(job, [tensor(0, [1, 2, 3, 4])], round=round, worker=worker, final=i == 7)

    def test_unfinished_pushes_do_not_stop_another_job(self):
        job, sizes = self.vector_job(MIB // 4), (MIB, MIB // 8, 4096)
        evil = self.create([wire.node(wire.F32, [size]) for size in sizes], 2, quorum=1)
        for id, size in enumerate(sizes):
            tensors = [tensor(id, data=bytes(4 * size))]
            while (reply := self.conn.call("push", *push_message(evil, tensors))).code == OK:
                pass
            self.expect(reply, RESOURCE_EXHAUSTED)
        self.accept(job, [tensor(0, data=bytes(MIB))], final=True)
        self.pull_closed(job)

    def test_the_alert_fires_when_small_jobs_are_refused(self):
        for job in self.create_until_refused([wire.node(wire.F32, [MIB // 8])], retain_rounds=3):
            self.accept(job, [tensor(0, data=bytes(MIB // 2))], final=True)
        self.assertGreater(
            self.metric("memory_used_bytes"), 0.8 * self.metric("memory_limit_bytes")
        )  # deploy/monitoring/alerts.yml


class HeaderTest(ServerCase):
    OPTIONS = ("--memory", "256MiB")

    def test_headers_that_never_end_have_a_budget(self):
        before = self.server.memory_bytes()
        conns = []
        for _ in range(40):
            conn = self.connect()
            with contextlib.suppress(OSError):  # the server may refuse it already
                conn.send_raw(PREFIX.pack(wire.MAGIC, 4 * MIB, 0) + bytes(4 * MIB - 1))
            conns.append(conn)
        self.expect_alive()
        self.expect_growth_below(self.server.memory_bytes() - before, 64 * MIB)


class LongHeaderTest(ServerCase):
    OPTIONS = ("--io-threads", "1")

    def cpu_time_of_threads(self, action):
        """Returns the nanoseconds that each of the server's threads has used during the action."""

        def so_far():
            files = Path(f"/proc/{self.server.process.pid}/task").glob("*/schedstat")
            return collections.Counter({file: int(file.read_text().split()[0]) for file in files})

        before = so_far()
        action()
        return so_far() - before

    def test_the_thread_of_small_pushes_does_not_read_long_headers(self):
        """Compares CPU times, because those do not depend on the machine's load."""
        job = self.vector_job()

        def push():
            for _ in range(200):
                self.accept(job, [tensor(0, [1] * 4)])

        def send(request, code):
            self.conn.send_raw(request)
            self.expect(self.conn.wait(99), code)

        [(serving, _)] = self.cpu_time_of_threads(push).most_common(1)
        for request, code in (
            (long_request("evil", last="0"), wire.INVALID_ARGUMENT),
            (long_request(self.name()), OK),
        ):
            used = self.cpu_time_of_threads(lambda: send(request, code))
            self.assertLess(used[serving], used.total() / 4)

    def test_many_short_requests_about_a_long_job_take_turns_with_others(self):
        job, rounds = self.name(), 200
        self.conn.send_raw(long_request(job))
        self.expect(self.conn.wait(99), OK)
        with contextlib.closing(self.connect()) as evil:
            self.expect_alive(evil)
            with self.server.paused():  # all requests arrive at once
                evil.send_raw(
                    b"".join(
                        wire.frame(wire.request_header("close_round", 10 + i, job=job, round=i))
                        for i in range(rounds)
                    )
                )
                id = self.conn.send("pull", job=job, round=rounds, nodes=[0])
            self.expect(self.conn.wait(id), wire.FUTURE_ROUND)
            for i in range(rounds):
                self.expect(evil.wait(10 + i), OK)

    def test_clients_that_leave_while_their_header_is_read(self):
        request = long_request("evil", last="0")
        for _ in range(3):
            conns = [self.connect() for _ in range(3)]
            for conn in conns:
                conn.send_raw(request)
            for conn in conns[:-1]:
                conn.reset()
            self.expect(conns[-1].wait(99), wire.INVALID_ARGUMENT)
        self.until_metric("connections", 4)  # self.conn, and the last one of each turn


class WaitingHeaderTest(ServerCase):
    OPTIONS = ("--io-threads", "1", "--idle-timeout", "400ms")

    @pytest.mark.slow
    def test_a_client_whose_long_header_waits_gets_heartbeats(self):
        """No header waits if this program sends more slowly than the server reads. Then it tries
        again. The server also closes a connection if this program stops inside of a header."""
        request = long_request("evil", last="0")

        def first_is_a_heartbeat():
            with contextlib.ExitStack() as stack, contextlib.suppress(ConnectionError, EOFError):
                conns = [
                    stack.enter_context(contextlib.closing(self.server.connect()))
                    for _ in range(50)
                ]
                conns[-1].call("hello", protocol=1, heartbeats=True)
                for conn in conns:
                    conn.send_raw(request)
                _, size, _ = PREFIX.unpack(conns[-1].read(PREFIX.size))
                return wire.decode("Response", bytes(conns[-1].read(size))).has("heartbeat")
            return False

        wait_until(first_is_a_heartbeat, "a heartbeat before the reply", 3 * wire.DEADLINE)


class StrangerTest(unittest.TestCase):
    """Silent connections from many addresses. A client that has just come is not replaced."""

    def setUp(self):
        self.server = SecureServer().start()
        self.addCleanup(self.server.stop)

    def connect(self, address, source):
        sock = socket.create_connection(address, wire.DEADLINE, source_address=(source, 0))
        self.addCleanup(sock.close)
        return sock

    def test_clients_of_the_admin_address(self):
        for i in range(8):
            self.connect(self.server.admin, f"127.0.1.{1 + i % 4}")
        client = self.connect(self.server.admin, "127.0.0.1")
        for i in range(200):
            self.connect(self.server.admin, f"127.0.1.{1 + i % 4}")
        client = any_server().wrap_socket(client)
        client.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        self.assertIn(b"200 OK", client.recv(4096))

    def test_clients_in_their_handshake(self):
        for i in range(300):
            self.connect(self.server.address, f"127.1.{i // 200}.{1 + i % 200}")
        clients = [self.connect(self.server.address, f"127.0.0.{1 + i}") for i in range(20)]
        for i in range(20):
            self.connect(self.server.address, f"127.2.0.{1 + i}")
        for client in clients:
            any_server().wrap_socket(client).close()

    def test_many_workers_of_one_machine(self):
        """Their address has most connections, because each stranger has an address of its own."""
        for i in range(300):
            self.connect(self.server.address, f"127.1.{i // 200}.{1 + i % 200}")
        workers = [self.connect(self.server.address, "127.0.0.1") for _ in range(8)]
        names = ["%s:%d" % worker.getsockname() for worker in workers]
        for i in range(20):
            self.connect(self.server.address, f"127.2.0.{1 + i}")
        self.server.connect().close()  # the server has accepted all earlier connections
        replaced = [line for line in self.server.log().splitlines() if "too many clients" in line]
        self.assertEqual([line for line in replaced if any(name in line for name in names)], [])

    def test_a_stranger_gets_one_refusal(self):
        conn = wire.Connection(self.server.address)
        self.addCleanup(conn.close)
        conn.send_raw(wire.frame(b"\xff") * 2)
        self.assertEqual(conn.receive().code, wire.MALFORMED)
        self.assertTrue(conn.ended())


class ZerosTest(ServerCase):
    def test_a_pull_that_skips_many_zeros_does_not_stop_the_server(self):
        job = self.create(
            [wire.node(wire.F32, [size], requires_grad=False) for size in (MIB, 1 << 60)]
        )
        origin = self.conn.call("pull", job=job, round=0, nodes=[0]).result.origin
        pull = wire.new("Pull", job=job, round=0, nodes=[1, 0], origin=origin)
        skip = (4 << 60) + 4 * MIB - 8
        conn = self.connect()
        conn.send_raw(wire.frame(wire.new("Request", id=99, pull=pull, skip=skip).encode()))
        _, _, body_bytes = PREFIX.unpack(conn.read(PREFIX.size))
        self.assertEqual(body_bytes, 8)


class ListTest(ServerCase):
    @pytest.mark.slow
    @pytest.mark.ci
    def test_the_core_goes_on_while_jobs_are_listed(self):
        """A job that is deleted meanwhile is not in the list any more."""
        jobs = [f"{i}".ljust(250, "x") for i in range(5)]
        for job, i in itertools.product(jobs, range(1000)):  # more text than the kernel buffers
            part = f"{i:03}".ljust(250, "x")
            self.conn.send("create_job", spec=self.spec([], name=job, part=part))
        for id in range(1, self.conn.next_id):
            self.expect(self.conn.wait(id), OK)
        with socket.socket() as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.connect(self.server.admin)
            sock.sendall(b"GET /v1/jobs?parts=1 HTTP/1.0\r\nHost: localhost\r\n\r\n")
            sock.recv(1, socket.MSG_PEEK)
            self.expect(self.conn.call("delete_job", job=jobs[-1]), OK)
            with sock.makefile("rb") as file:
                text = file.read().decode()
        self.assertEqual([job in text for job in jobs], [True, True, True, True, False])


class UnreadHeaderTest(ServerCase):
    OPTIONS = ("--memory", "1536MiB")

    @pytest.mark.slow
    def test_long_answers_that_nobody_reads_have_a_budget(self):
        """A pull of some bytes gets an answer of 0.6 MiB when its round closes."""
        job = self.name()
        nodes = bytes_field(2, b"\x10\x01") * 65_000  # f32 scalars
        spec = bytes_field(1, job.encode()) + b"\x18\x01" + nodes
        self.conn.send_raw(wire.frame(b"\x08\x63" + bytes_field(3, bytes_field(1, spec))))
        self.expect(self.conn.wait(99), OK)
        before = self.server.memory_bytes()
        for _ in range(6):
            conn = self.connect()
            for _ in range(60):
                conn.send("pull", job=job, round=0, wait_ms=LONG)
            self.expect_alive(conn)
        self.close_round(job)
        self.until_metric("pulls_waiting", 0)
        self.expect_growth_below(self.server.memory_bytes() - before, 128 * MIB)
        wait_until(
            lambda: self.conn.call("describe_job", job=job).code == OK,
            "a client that reads gets a long answer",
        )


class WaitingTest(ServerCase):
    OPTIONS = ("--memory", "256MiB")

    def test_the_answers_that_one_step_makes_are_limited(self):
        job = self.create([wire.node(wire.F32, [1] * 64)])
        for _ in range(2):  # pulls that have ended do not count
            conn = self.connect()
            for id in range(5, 13):
                conn.send_raw(long_pull(job, id, 65_000, 0, LONG))
            self.expect(conn.wait(12), RESOURCE_EXHAUSTED, "waiting pulls of the job")
            self.until_metric("pulls_waiting", 7)
            conn.reset()
            self.until_metric("pulls_waiting", 0)


class DescriptorTest(SharedCase):
    def test_the_kernel_refuses_descriptors_for_the_server(self):
        """The server would close the last descriptor of a socket, and wait for its SO_LINGER."""
        with socket.socket(socket.AF_UNIX) as other:
            try:
                other.getsockopt(socket.SOL_SOCKET, SO_PASSRIGHTS)
            except OSError:
                raise unittest.SkipTest("needs Linux 6.16") from None
            with self.assertRaises(PermissionError):
                socket.send_fds(self.local.sock, [b"G"], [other.fileno()])
        self.expect_alive(self.local)

    def test_a_descriptor_that_cannot_be_closed(self):
        """The server would wait in close(), and even SIGKILL would not end it."""
        try:
            file = StuckFile()
        except OSError as reason:
            raise unittest.SkipTest(f"needs the right to mount: {reason}") from None
        try:
            self.expect(self.local.call("list_jobs", fds=[file.fd]), OK)
            for _ in range(3):
                self.expect_alive()
        finally:
            file.end()


def as_before_linux_6_16():
    """Makes setsockopt(SO_PASSRIGHTS) fail in this process, with a seccomp filter."""
    load, equals, give, no_new_privileges, seccomp = 0x20, 0x15, 0x06, 38, 22
    rules = [
        (load, 0, 0, 0),
        (equals, 0, 3, SETSOCKOPT[platform.machine()]),
        (load, 0, 0, 32),
        (equals, 0, 1, SO_PASSRIGHTS),  # the third argument
        (give, 0, 0, 0x50000 | errno.ENOPROTOOPT),
        (give, 0, 0, 0x7FFF0000),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    prctl, number = ctypes.CDLL(None).prctl, ctypes.c_ulong
    assert prctl(no_new_privileges, number(1), number(0), number(0), number(0)) == 0
    assert prctl(seccomp, number(2), struct.pack("HP", len(rules), ctypes.addressof(code))) == 0


@unittest.skipUnless(platform.machine() in SETSOCKOPT, "needs the number of a system call")
class OldKernelTest(unittest.TestCase):
    """The server would have to close the descriptors of strangers, which can take long."""

    def test_with_tokens_only_the_own_user_can_connect_to_the_unix_socket(self):
        for rule, mode in (("token", 0o600), ("open", 0o660)):
            with Server("--local", rule, unix=True, preexec=as_before_linux_6_16) as server:
                self.assertEqual(os.stat(server.unix).st_mode & 0o777, mode)
                self.assertEqual("must connect over TCP" in server.log(), rule == "token")


class BufferTest(SharedCase):
    @pytest.mark.slow
    def test_tiny_buffers_leave_mappings_for_the_server(self):
        for _ in range(64):
            conn = self.connect_local()
            for number in range(1, 257):
                conn.send("add_buffer", buffer=number, bytes=1)
                self.assertTrue(conn.sock.recv(4096))  # drops the descriptor
        self.add(1, code=RESOURCE_EXHAUSTED)
        self.expect(conn.call("drop_buffer", buffer=1), OK)
        self.add(1)
        conn.close()
        wait_until(lambda: self.local.call("add_buffer", buffer=2, bytes=1).code == OK, "a buffer")
