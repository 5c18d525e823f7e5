"""Clients that make the server keep something for long: replies, waiting pulls, and rounds that do
not close. A training that they have no right to stop must go on."""

import contextlib
import os
import tempfile
import threading
import unittest

import wire
from case import long_pull, push_message, tensor
from server import wait_until
from test_tls import SecureConnection, SecureServer
from test_tokens import id_of, narrow
from wire import BF16, F32, OK, new, node

KIB = 1 << 10
MIB = 1 << 20
LONG = int(wire.DEADLINE * 500)
DAY = 24 * 60 * 60 * 1000
PATIENT = ("--idle-timeout", "1h")


class KeptCase(unittest.TestCase):
    def start(self, *options):
        self.server = SecureServer(*options)
        self.addCleanup(self.server.start().stop)

    def greet(self, *rules):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        return conn, conn.call("hello", protocol=1, token=narrow(self.server.token(), *rules))

    def connect(self, *rules):
        conn, reply = self.greet(*rules)
        self.ok(reply)
        return conn

    def ok(self, reply):
        self.assertEqual(reply.code, OK, reply)

    def create(self, conn, job, *nodes, **fields):
        """The job gets an empty last node."""
        return conn.call("create_job", spec=new("JobSpec", name=job, nodes=[*nodes, node(F32, [0])],
                                                world_size=1, **fields))

    def push(self, conn, job, size, **fields):
        return conn.call("push", *push_message(job, [tensor(0, data=bytes(size))], final=True,
                                               **fields))

    def until_closed(self, conn, job, round):
        self.ok(conn.call("pull", job=job, round=round, nodes=[1], wait_ms=LONG))

    def play(self, conn, job, size, round):
        self.ok(self.push(conn, job, size, round=round))
        self.until_closed(conn, job, round)

    def begin_pull(self, conn, job, count, round):
        """Asks for node 0 many times, and waits until the server has handled that."""
        conn.send_raw(long_pull(job, 99, count, round, 0))
        with contextlib.suppress(ConnectionError, EOFError):  # the server may end it already
            conn.read(wire.PREFIX.size)

    def read_for_ever(self, conn, job, round):
        """Reads a very long reply faster than --min-rate demands."""
        def read():
            with contextlib.suppress(OSError, EOFError):
                while not over.wait(0.05):
                    conn.read(256 * KIB)

        self.begin_pull(conn, job, 4000, round)
        over, thread = threading.Event(), threading.Thread(target=read)
        thread.start()
        self.addCleanup(thread.join)
        self.addCleanup(over.set)
        return thread

    def wait_until_refused(self, rules, job, sizes):
        """Lets pulls wait until the server takes none of any size."""
        for size in sizes:
            refused = False
            while not refused:
                conn = self.connect(*rules)
                for id in range(10, 25):
                    conn.send_raw(long_pull(job, id, size, 0, DAY))
                self.ok(conn.call("list_jobs"))
                refused = bool(conn.kept)


class Readers(KeptCase):
    READER, WORKER = ("job=a", "role=reader"), ("job=a", "role=worker")

    def test_a_worker_replaces_a_reader_of_its_job(self):
        self.start("--max-connections", "8")
        for _ in range(8):
            self.connect(*self.READER)
        self.connect(*self.WORKER)

    def test_no_round_waits_until_a_reader_has_read_old_sums(self):
        self.start("--memory", "64MiB")
        worker = self.connect(*self.WORKER)
        self.ok(self.create(worker, "a", node(F32, [MIB]), retain_rounds=1))
        for round in range(6):
            self.play(worker, "a", 4 * MIB, round)
            self.read_for_ever(self.connect(*self.READER), "a", round)

    def test_a_revoked_token_gets_no_more_sums(self):
        self.start()
        worker = self.connect(*self.WORKER)
        self.ok(self.create(worker, "a", node(F32, [16 * MIB], requires_grad=False)))
        thread = self.read_for_ever(self.connect(*self.READER), "a", 0)
        with open(os.path.join(self.server.identity, "revoked"), "w", encoding="ascii") as file:
            print(id_of(narrow(self.server.token(), *self.READER)), file=file)
        wait_until(lambda: not thread.is_alive(), "the end of the connection")

    def test_pulls_of_workers_can_wait_beside_those_of_readers(self):
        for memory, shape in (("1GiB", [1] * 16), ("64MiB", [])):  # many dimensions; many bytes
            with self.subTest(memory):
                self.start("--memory", memory)
                worker = self.connect(*self.WORKER)
                self.ok(self.create(worker, "a", node(F32, shape)))
                self.wait_until_refused(self.READER, "a", (16_000, 1000))
                reply = worker.call("pull", job="a", round=0, nodes=[0] * 5000, wait_ms=1)
                self.assertEqual(reply.code, wire.DEADLINE_EXCEEDED, reply)

    def test_a_pull_that_skips_many_zeros_does_not_stop_the_server(self):
        self.start()
        worker, reader = self.connect(*self.WORKER), self.connect(*self.READER)
        self.ok(self.create(worker, "a", node(F32, [MIB], requires_grad=False),
                            node(F32, [1 << 60], requires_grad=False)))
        origin = reader.call("pull", job="a", round=0, nodes=[0]).result.origin
        pull = new("Pull", job="a", round=0, nodes=[1, 0], origin=origin)
        skip = (4 << 60) + 4 * MIB - 8
        reader.send_raw(wire.frame(new("Request", id=99, pull=pull, skip=skip).encode()))
        _, _, body_bytes = wire.PREFIX.unpack(reader.read(wire.PREFIX.size))
        self.assertEqual(body_bytes, 8)


class OtherJobs(KeptCase):
    def test_long_pulls_can_wait_beside_those_of_another_token(self):
        self.start("--memory", "64MiB")
        good = self.connect("job=good")
        self.ok(self.create(good, "good", node()))
        for job in ("x0", "x1", "x2", "x3", "x4", "x5", "x6", "x7"):
            self.ok(self.create(self.connect("job=x*"), job, node()))
            self.wait_until_refused(["job=x*"], job, (16_000, 1000))
        reply = good.call("pull", job="good", round=0, nodes=[0] * 5000, wait_ms=1)
        self.assertEqual(reply.code, wire.DEADLINE_EXCEEDED, reply)

    def test_long_replies_that_nobody_reads_leave_memory_to_others(self):
        self.start("--memory", "64MiB")
        good, evil = self.connect("job=good"), self.connect("job=x")
        self.ok(self.create(good, "good", node(requires_grad=False)))
        self.ok(self.create(evil, "x", node(F32, [MIB], requires_grad=False)))
        for _ in range(30):
            self.begin_pull(self.connect("job=x"), "x", 16_000, 0)
        self.ok(good.call("pull", job="good", round=0, nodes=[0] * 16_000))

    def test_pulls_of_deleted_jobs_leave_memory_to_others(self):
        self.start("--memory", "64MiB", *PATIENT)
        evil, jobs = self.connect("job=x*"), ("x0", "x1", "x2", "x3")
        for job in jobs:
            self.ok(self.create(evil, job, node(F32, [2 * MIB])))
        for job in jobs:
            for _ in range(3):
                conn = self.connect("job=x*")
                for first in range(10, 1010, 100):
                    conn.send_raw(b"".join(long_pull(job, id, 1, 0, DAY)
                                           for id in range(first, first + 100)))
                    self.ok(conn.call("list_jobs"))
            self.ok(evil.call("push", *push_message(job, final=True)))
            self.until_closed(evil, job, 0)
            self.ok(evil.call("delete_job", job=job))
        self.ok(self.create(self.connect("job=good"), "good", node()))

    def begin_push(self, job, tensors):
        """Sends all but the last byte, and waits until the server has granted or refused it."""
        def count():
            return (self.server.metric("gradfoldd_bodies_receiving") +
                    self.server.metric('gradfoldd_replies_total{code="RESOURCE_EXHAUSTED"}'))

        before = count()
        message, body = push_message(job, tensors)
        frame = wire.frame(wire.request_header("push", 99, message), body)
        self.connect("job=x*").send_raw(frame[:-1])
        wait_until(lambda: count() > before, "the offer")

    def test_long_lists_of_arriving_pushes_leave_memory_to_others(self):
        self.start("--memory", "32MiB", *PATIENT)
        evil, counts = self.connect("job=x*"), (28_000, 15_000, 7500, 4500, 4200)
        for count in counts:
            self.ok(self.create(evil, f"x{count}", node(F32, [1])))
        for count in counts:
            self.begin_push(f"x{count}", [tensor(0, [0]), *[tensor(1)] * count])
        self.ok(self.create(self.connect("job=good"), "good", node(), retain_rounds=50))

    def test_a_slow_push_does_not_keep_an_expendable_part(self):
        self.start("--memory", "64MiB", *PATIENT)
        evil, good = self.connect("job=x*"), self.connect("job=good")
        self.ok(self.create(evil, "x0", node(F32, [MIB]), retain_rounds=5, expendable=True))
        self.play(evil, "x0", 4 * MIB, 0)
        self.ok(self.create(evil, "x1", node(requires_grad=False)))
        self.begin_push("x1", [tensor(0, data=bytes(20 * MIB))])
        self.ok(self.create(good, "good", node(F32, [MIB]), retain_rounds=1))
        self.play(good, "good", 4 * MIB, 0)

    def test_replies_do_not_keep_the_memory_of_a_job_that_has_ended(self):
        self.take_memory_back(expendable=False)

    def test_a_job_that_has_ended_stays_until_its_workers_have_left(self):
        self.start("--memory", "64MiB")
        first, last, evil = map(self.connect, ("job=good", "job=good", "job=x"))
        self.ok(self.create(first, "good", node(F32, [MIB]), retain_rounds=5))
        self.play(last, "good", 4 * MIB, 0)
        self.ok(first.call("delete_job", job="good", when_needed=True))
        first.close()
        large = (evil, "x", node(F32, [MIB]))
        self.assertEqual(self.create(*large, retain_rounds=5).code, wire.RESOURCE_EXHAUSTED)
        self.until_closed(last, "good", 0)
        last.close()
        wait_until(lambda: self.create(*large, retain_rounds=5).code == OK, "room")

    def test_with_a_token_share_each_token_gets_its_part(self):
        self.start("--memory", "64MiB", "--token-share", "25")
        for job in "xy":  # each token may have 10.5 MiB of sums
            conn = self.connect(f"job={job}")
            refused = self.create(conn, job, node(F32, [3 * MIB // 4]), retain_rounds=3)
            self.assertIn("--token-share", refused.message)
            self.ok(self.create(conn, job, node(F32, [3 * MIB // 4]), retain_rounds=1))
            self.play(conn, job, 3 * MIB, 0)

    def test_replies_do_not_keep_the_memory_of_an_expendable_part(self):
        self.take_memory_back(expendable=True)

    def take_memory_back(self, expendable):
        self.start("--memory", "64MiB")
        evil, root = self.connect("job=x*"), self.connect()
        good = root if expendable else self.connect("job=good")  # a token gets no parts of others
        self.ok(self.create(evil, "x", node(F32, [MIB]), retain_rounds=5, expendable=expendable))
        for round in range(5):
            self.play(evil, "x", 4 * MIB, round)
        if not expendable:
            self.ok(evil.call("delete_job", job="x", when_needed=True))
            self.ok(self.create(evil, "x2"))  # so the job has no user, and ends
        for round in range(5):
            self.read_for_ever(self.connect("job=x*"), "x", round)
        self.ok(self.create(good, "good", node(F32, [MIB // 2]), retain_rounds=11))
        self.ok(self.create(root, "large", node(F32, [MIB // 2]), retain_rounds=3))
        for round in range(13):
            self.play(good, "good", 2 * MIB, round)
        for round in range(8):
            wait_until(lambda: self.push(root, "large", 2 * MIB, round=round).code == OK, "room")
            self.until_closed(root, "large", round)


class Restarts(KeptCase):
    def count_accepted(self, conn, job, round):
        """Pushes up to 28 MiB, and returns how many the server has accepted."""
        for n in range(28):
            message = push_message(job, [tensor(0, data=bytes(MIB))], round=round)
            if conn.call("push", *message).code != OK:
                return n
        return 28

    def test_another_token_cannot_take_the_memory_for_the_rounds_of_a_training(self):
        folder = tempfile.TemporaryDirectory(dir="/dev/shm")
        self.addCleanup(folder.cleanup)
        self.start("--memory", "64MiB", "--state-dir", folder.name)
        good = self.connect("job=good")
        self.ok(self.create(good, "good", node(F32, [MIB // 4]), retain_rounds=1))
        self.assertEqual(self.count_accepted(good, "good", 0), 28)
        self.play(good, "good", MIB, 0)
        self.server.process.kill()
        self.server.process.wait()
        os.unlink(self.server.port_file)
        self.server.start()
        other = self.connect("job=x")
        self.ok(self.create(other, "x", node(F32, [MIB // 4]), retain_rounds=1))
        self.assertLess(self.count_accepted(other, "x", 0), 15)
        self.assertEqual(self.count_accepted(self.connect("job=good"), "good", 1), 28)


class ClosingRounds(KeptCase):
    def test_a_helper_that_carries_closes_a_round_without_contributions(self):
        self.start()
        conn = self.connect("job=x")
        self.ok(self.create(conn, "x", node(BF16, [1000]), helper=True, carry=True))
        self.ok(conn.call("push", *push_message("x", [tensor(0, dtype=BF16, data=bytes(2000))],
                                                final=True)))
        self.ok(conn.call("push", *push_message("x", round=1, final=True)))
        self.until_closed(conn, "x", 1)

    def test_a_push_to_a_helper_can_count_in_a_later_round(self):
        self.start()
        conn, late = self.connect("job=x"), self.connect("job=x")
        self.ok(self.create(conn, "x", node(F32, [1000]), helper=True))
        message, body = push_message("x", [tensor(0, data=bytes(4000))], round=None, final=True,
                                     any_round=True)
        frame = wire.frame(wire.request_header("push", 99, message), body)
        late.send_raw(frame[:-1])
        wait_until(lambda: self.server.metric("gradfoldd_bodies_receiving") == 1, "the offer")
        self.play(conn, "x", 4000, 0)
        late.send_raw(frame[-1:])
        self.ok(late.wait(99))
        self.until_closed(conn, "x", 1)
