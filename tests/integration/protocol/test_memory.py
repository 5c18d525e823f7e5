# Tests admission.c, reclaim.c, memory.c.
"""One rule for memory: a job reserves what it needs when it is admitted, or is refused at once."""

import concurrent.futures
import contextlib
import itertools
import os
import re
import struct
import subprocess
import tempfile
import unittest

import pytest
import wire
from case import long_pull, push_message, tensor
from server import BIN, Server, binary, has_sanitizer, wait_until
from test_tls import SecureConnection, SecureServer
from test_tokens import narrow
from wire import F32, OK, RESOURCE_EXHAUSTED, new, node

KIB = 1 << 10
MIB = 1 << 20
LONG = int(wire.DEADLINE * 1000)


def filled(value, size):
    return struct.pack("<f", value) * (size // 4)


class MemoryCase(unittest.TestCase):
    """Each test starts a server of its own. All sizes are bytes."""

    def start(self, memory, *options, tokens=False):
        self.server = (SecureServer if tokens else Server)("--memory", str(memory), *options)
        self.addCleanup(self.server.start().stop)
        self.tokens = tokens

    def state_dir(self):
        folder = tempfile.TemporaryDirectory(prefix="gradfold-", dir="/var/tmp")
        self.addCleanup(folder.cleanup)
        return "--state-dir", folder.name

    def connect(self, *rules):
        """rules: of the token, if the server asks for one."""
        conn = SecureConnection(self.server, greets=False) if self.tokens else self.server.connect()
        self.addCleanup(conn.close)
        if self.tokens:
            self.ok(conn.call("hello", protocol=1, token=narrow(self.server.token(), *rules)))
        return conn

    def metric(self, name):
        if self.tokens:
            return int(self.server.metric(f"gradfoldd_{name}"))
        return int(re.search(rf"^gradfoldd_{name} (\d+)$", self.server.http("/metrics"), re.M)[1])

    def held_by(self, job):
        return self.metric(f'job_memory_bytes{{job="{job}"}}')

    def free_bytes(self):
        return self.metric("memory_limit_bytes") - self.metric("memory_used_bytes")

    def ok(self, reply):
        self.assertEqual(reply.code, OK, reply)
        return reply

    def refused(self, reply):
        """Returns the bytes that the job needs, and those that are free."""
        self.assertEqual(reply.code, RESOURCE_EXHAUSTED, reply)
        found = re.search(r"needs (?:another )?(\d+) bytes .* and (\d+) of", reply.message)
        self.assertTrue(found, reply)
        return int(found[1]), int(found[2])

    def create(self, conn, job, size, world_size=1, **fields):
        spec = new(
            "JobSpec", name=job, nodes=[node(F32, [size // 4])], world_size=world_size, **fields
        )
        return conn.call("create_job", spec=spec)

    def push(self, conn, job, size, **fields):
        return conn.call("push", *push_message(job, [tensor(0, data=filled(1, size))], **fields))

    def expect_sum(self, conn, job, size, value, **fields):
        reply = self.ok(conn.call("pull", job=job, wait_ms=LONG, **fields))
        self.assertTrue(reply.body == filled(value, size), "the sum is wrong")

    def play(self, conn, job, size, round, workers=1, each=1, **fields):
        """A round in which each worker pushes `each` times."""
        for i, worker in itertools.product(range(each), range(workers)):
            self.ok(
                self.push(
                    conn, job, size, round=round, worker=worker, final=i == each - 1, **fields
                )
            )
        self.expect_sum(conn, job, size, workers * each, round=round, **fields)


class Admitted(MemoryCase):
    """An admitted job finishes its rounds, whatever comes later."""

    # One job folds early, one cannot, and one has grown: each worker pushes twice.
    JOBS = {
        "good.early": (MIB, {"world_size": 8}, 1),
        "good.quorum": (MIB, {"world_size": 8, "quorum": 7, "grace_ms": LONG}, 1),
        "good.grown": (MIB, {"world_size": 2}, 2),
    }

    def admit(self):
        conn = self.connect("job=good*")
        for job, (size, fields, _) in self.JOBS.items():
            self.ok(self.create(conn, job, size, **fields))
        self.play(conn, "good.grown", MIB, 0, 2, each=2)

    def take_all(self):
        """A second job reserves all free memory, and pushes until it is refused."""
        conn, parts = self.connect("job=second"), {}
        names = map(str, itertools.count())
        for size in (2 * MIB, 128 * KIB, 4 * KIB):
            while (
                reply := self.create(conn, "second", size, 2, quorum=1, part=(part := next(names)))
            ).code == OK:
                parts[part] = size
            self.refused(reply)
        for part, size in parts.items():
            while (reply := self.push(conn, "second", size, part=part)).code == OK:
                pass
            self.refused(reply)
        self.assertLess(self.free_bytes(), 64 * KIB)

    def finish_rounds(self):
        conn = self.connect("job=good*")
        for job, (size, fields, each) in self.JOBS.items():
            for round in range(each - 1, 5):
                self.play(conn, job, size, round, fields["world_size"], each)
        self.assertGreater(self.metric("folds_early_total"), 0)

    def beside_a_second_job(self, tokens):
        self.start(48 * MIB, tokens=tokens)
        self.admit()
        self.take_all()
        self.finish_rounds()

    def test_without_tokens(self):
        self.beside_a_second_job(tokens=False)

    def test_with_a_token_for_each_job(self):
        self.beside_a_second_job(tokens=True)

    def test_after_the_server_was_killed(self):
        self.start(48 * MIB, *self.state_dir())
        self.admit()
        before = [self.held_by(job) for job in self.JOBS]
        self.server.kill()
        os.unlink(self.server.port_file)
        self.server.start()
        self.assertEqual([self.held_by(job) for job in self.JOBS], before)
        self.take_all()
        self.finish_rounds()

    @pytest.mark.slow
    @pytest.mark.ci
    def test_eight_workers_finish_or_are_refused_at_once(self):
        size, workers = 10 * MIB, 8

        def work(worker, conn):
            for round in range(3):
                self.ok(self.push(conn, "j", size, round=round, worker=worker, final=True))
                self.expect_sum(conn, "j", size, workers, round=round)

        for memory, fits in (
            (32, False),
            (64, False),
            (85, False),
            (86, True),
            (100, True),
            (138, True),
        ):
            with self.subTest(memory=memory):
                self.start(memory * MIB)
                conns = [self.connect() for _ in range(workers)]
                replies = [self.create(conn, "j", size, workers) for conn in conns]
                self.assertEqual([reply.code == OK for reply in replies], [fits] * workers)
                needs = self.held_by("j") if fits else self.refused(replies[0])[0]
                self.assertAlmostEqual(needs / size, 3 + 1 + 4, delta=0.05)  # the formula
                if fits:
                    with concurrent.futures.ThreadPoolExecutor(workers) as pool:
                        list(pool.map(work, range(workers), conns))
                self.doCleanups()

    def test_a_client_that_does_not_read_old_sums_loses_its_connection(self):
        self.start(16 * MIB, "--idle-timeout", "1h")
        worker = self.connect()
        self.ok(self.create(worker, "j", 4 * MIB, retain_rounds=1))
        for round in range(3):
            self.play(worker, "j", 4 * MIB, round)
            reader = self.connect()
            reader.send_raw(long_pull("j", 99, 100, round, 0))  # more than the kernel buffers
            reader.read(wire.PREFIX.size)
        self.assertGreater(self.metric("connections_timed_out_total"), 0)

    @pytest.mark.slow
    def test_a_client_that_reads_old_sums_without_end_loses_its_connection(self):
        self.start(16 * MIB, "--idle-timeout", f"{2 * wire.SCALE:.0f}s", "--min-rate", "0")
        worker, reader = self.connect(), self.connect()
        self.ok(self.create(worker, "j", 4 * MIB, retain_rounds=1))
        self.play(worker, "j", 4 * MIB, 0)
        reader.send_raw(long_pull("j", 99, 60000, 0, 0))
        reader.read(wire.PREFIX.size)
        self.play(worker, "j", 4 * MIB, 1)
        self.ok(self.push(worker, "j", 4 * MIB, round=2, final=True))

        def has_closed():
            with contextlib.suppress(OSError):
                reader.sock.recv(MIB)
            return worker.call("pull", job="j", round=2).code == OK

        wait_until(has_closed, "the round")


class InternalParts(MemoryCase):
    """An internal part begins with the sums of one round. Each way into the second must grow."""

    def setUp(self):
        self.start(16 * MIB)
        self.conn = self.connect()

    def test_an_internal_part_with_error_feedback_closes_a_round_without_contributions(self):
        spec = new(
            "JobSpec",
            name="j",
            nodes=[node(wire.BF16, [1000])],
            world_size=1,
            internal=True,
            error_feedback=True,
        )
        self.ok(self.conn.call("create_job", spec=spec))
        for round, tensors in enumerate(([tensor(0, dtype=wire.BF16, data=bytes(2000))], [])):
            self.ok(self.conn.call("push", *push_message("j", tensors, round=round, final=True)))
        self.ok(self.conn.call("pull", job="j", round=1, wait_ms=LONG))

    def test_a_push_to_an_internal_part_can_count_in_a_later_round(self):
        late = self.connect()
        self.ok(self.create(self.conn, "j", 4000, internal=True))
        message, body = push_message(
            "j", [tensor(0, data=filled(1, 4000))], round=None, final=True, any_round=True
        )
        frame = wire.frame(wire.request_header("push", 99, message), body)
        late.send_raw(frame[:-1])
        wait_until(lambda: self.metric("bodies_receiving") == 1, "the offer")
        self.play(self.conn, "j", 4000, 0)
        late.send_raw(frame[-1:])
        self.ok(late.wait(99))
        self.expect_sum(self.conn, "j", 4000, 1, round=1)


class Refusals(MemoryCase):
    def largest_model(self, conn):
        fits, too_large = 0, 6 << 30
        while too_large - fits > 4:
            size = (fits + too_large) // 8 * 4
            if self.create(conn, "j", size, 2, retain_rounds=1).code == OK:
                self.ok(conn.call("delete_job", job="j"))
                fits = size
            else:
                too_large = size
        return fits

    def test_a_token_does_not_make_the_largest_model_smaller(self):
        self.start(6 << 30)
        without = self.largest_model(self.connect())
        self.assertGreater(without, 0.999 * self.metric("memory_limit_bytes") / (2 + 2))
        self.start(6 << 30, tokens=True)
        self.assertEqual(self.largest_model(self.connect("job=j")), without)

    def test_a_refusal_has_the_numbers_of_metrics_and_status(self):
        self.start(64 * MIB)
        gone = self.connect()
        self.ok(self.create(gone, "small", 2 * MIB))
        gone.close()
        self.ok(self.create(self.connect(), "large", 8 * MIB))
        wait_until(lambda: self.metric("connections") == 1, "the end of the connection")
        conn = self.connect()
        reply = self.create(conn, "new", 6 * MIB)
        needs, free = self.refused(reply)
        large, small = self.held_by("large"), self.held_by("small")
        self.assertIn(
            f"{free} of {60 * MIB} are free (GRADFOLDD_MEMORY); job 'large' holds {large}; "
            f"job 'small' holds {small}. Export what you need, then delete jobs without "
            "workers with "
            "'gradfoldctl delete small', or use a server with more",
            reply.message,
        )
        self.assertEqual((free, free), (self.free_bytes(), 60 * MIB - large - small))
        self.assertEqual(self.metric("memory_refusals_total"), 1)
        status = subprocess.run(
            [os.path.join(BIN[0], "gradfoldctl"), "status"],
            check=True,
            capture_output=True,
            text=True,
            timeout=wire.DEADLINE,
            env={
                "GRADFOLD_SERVER": "%s:%d" % self.server.address,
            },
        ).stdout
        self.assertRegex(status, rf"(?m)^large +1 +8\.0 MiB +{large / MIB:.1f} MiB ")
        self.assertRegex(status, rf"(?m)^small +1 +2\.0 MiB +{small / MIB:.1f} MiB ")
        self.ok(conn.call("delete_job", job="small"))
        self.ok(self.create(conn, "new", 6 * MIB))
        self.assertEqual(self.held_by("new"), needs)

    def test_a_refusal_names_only_the_jobs_that_the_token_may_see(self):
        self.start(64 * MIB, tokens=True)
        self.ok(self.create(self.connect(), "secret", 8 * MIB))
        self.ok(self.create(self.connect(), "mine.1", 2 * MIB))
        reply = self.create(self.connect("job=mine*"), "mine.2", 6 * MIB)
        self.refused(reply)
        self.assertNotIn("secret", reply.message)
        self.assertIn(
            f"; job 'mine.1' holds {self.held_by('mine.1')}; "
            f"other jobs hold {self.held_by('secret')}",
            reply.message,
        )

    def test_a_quota_limits_all_jobs_of_a_token_and_their_growth(self):
        self.start(256 * MIB, tokens=True)
        self.ok(self.create(self.connect(), "other", 8 * MIB))
        first, second = (
            self.connect("job=a*", f"memory={20 * MIB}", f"job={job}") for job in ("a1", "a2")
        )
        self.ok(self.create(first, "a1", 3 * MIB))
        reply = self.create(second, "a2", 3 * MIB)
        self.assertEqual(self.refused(reply)[1], 20 * MIB - self.held_by("a1"))
        self.assertIn(f"of the token's {20 * MIB} are free", reply.message)
        self.ok(self.create(second, "a2", MIB, 2, quorum=1))
        replies = [self.push(second, "a2", MIB) for _ in range(8)]
        self.ok(replies[2])  # the job has grown
        self.refused(replies[-1])
        self.assertLessEqual(self.held_by("a1") + self.held_by("a2"), 20 * MIB)


class Gone(MemoryCase):
    def test_a_job_that_has_ended_stays_until_its_workers_have_left(self):
        self.start(64 * MIB)
        first, last, other = (self.connect() for _ in range(3))
        self.ok(self.create(first, "old", 8 * MIB))
        self.play(last, "old", 8 * MIB, 0)
        self.ok(first.call("delete_job", job="old", when_needed=True))
        first.close()
        self.refused(self.create(other, "new", 14 * MIB))
        self.expect_sum(last, "old", 8 * MIB, 1, round=0)
        last.close()
        wait_until(lambda: self.create(other, "new", 14 * MIB).code == OK, "room")
        self.play(other, "new", 14 * MIB, 0)
        self.assertEqual(other.call("list_jobs").result.jobs, ["new"])

    def test_what_hurts_least_is_taken_first_and_unfinished_work_never(self):
        size = 4 * MIB
        self.start(64 * MIB, "--job-timeout", "100ms", *self.state_dir())
        order = [("silent", "sums"), ("ended", "sums")]
        conns = {job: self.connect() for job in ("silent", "ended", "running")}
        self.ok(self.create(conns["running"], "running", 4, part="sums"))
        running = self.held_by("running")
        for job, part, fields in (
            ("silent", "state", {"internal": True}),
            ("ended", "sums", {}),
            ("silent", "sums", {"durability": wire.IN_MEMORY}),
        ):
            self.ok(self.create(conns[job], job, size, part=part, **fields))
            self.play(conns[job], job, size, 0, part=part)
        self.ok(conns["ended"].call("delete_job", job="ended", when_needed=True))
        conns["ended"].close()
        conns["silent"].close()
        wait_until(lambda: self.metric("memory_used_bytes") < running + size + MIB, "the timeout")

        conn, lost_at = self.connect(), {}
        for mib in range(1, 56):
            self.ok(self.create(conn, "new", mib * MIB // 3, retain_rounds=1))
            self.ok(conn.call("delete_job", job="new"))
            for job, part in order:
                if conn.call("describe_job", job=job, part=part).code == wire.NOT_FOUND:
                    lost_at.setdefault((job, part), mib)
        self.assertEqual(list(lost_at), order)
        # Rooms without tensors went before any part.
        self.assertEqual(list(lost_at.values()), [48, 52])
        reply = self.create(conn, "new", 56 * MIB // 3, retain_rounds=1)
        self.refused(reply)
        self.assertIn("'gradfoldctl delete silent'", reply.message)
        self.ok(conn.call("pull", job="silent", part="state", round=0))
        self.play(conns["running"], "running", 4, 0, part="sums")

        def logged():
            return re.findall(
                r"deleted a part of a job.* job=(\w+) part=(\w+)",
                self.server.log(),
            )

        wait_until(lambda: len(logged()) >= len(order), "the lines of the log")
        self.assertEqual(logged(), order)


class BorrowedMemory(MemoryCase):
    def peak_bytes(self):
        with open(f"/proc/{self.server.process.pid}/status", encoding="ascii") as file:
            return int(re.search(r"VmHWM:\s*(\d+) kB", file.read())[1]) * KIB

    def test_a_new_job_gets_memory_that_was_lent_and_the_process_stays_within_its_limit(self):
        memory, pushes = 128 * MIB, 8
        self.start(memory)
        before = self.peak_bytes()
        borrower, conn = self.connect(), self.connect()
        self.ok(self.create(borrower, "borrower", 4 * MIB, round_bytes=100 * MIB))
        for _ in range(pushes):
            self.ok(self.push(borrower, "borrower", 4 * MIB))
        self.assertGreater(self.metric("memory_borrowed_bytes"), 20 * MIB)
        self.assertEqual(self.metric("folds_early_total"), 0)
        self.ok(self.create(conn, "new", 10 * MIB, 5))
        for round in range(4):
            self.play(conn, "new", 10 * MIB, round, 5)
        self.assertGreater(self.metric("folds_early_total"), 0)
        self.ok(self.push(borrower, "borrower", 4 * MIB, final=True))
        self.expect_sum(borrower, "borrower", 4 * MIB, pushes + 1, round=0)
        if not has_sanitizer(binary()):
            self.assertLess(self.peak_bytes() - before, memory)

    @pytest.mark.slow
    def test_large_pushes_get_the_memory_of_small_ones(self):
        memory, small = 128 * MIB, 48 * KIB
        self.start(memory)
        before, conn = self.peak_bytes(), self.connect()
        self.ok(self.create(conn, "small", small, round_bytes=100 * MIB, durability=2))
        for _ in range(2000):
            self.ok(self.push(conn, "small", small))
        self.ok(self.create(conn, "later", 4))  # its lists lie behind the bodies in the heap
        self.ok(conn.call("delete_job", job="small"))
        self.ok(self.create(conn, "large", 19 * MIB, 3))
        for round in range(4):
            self.play(conn, "large", 19 * MIB, round, 3)
        if not has_sanitizer(binary()):
            self.assertLess(self.peak_bytes() - before, memory)


if __name__ == "__main__":
    unittest.main()
