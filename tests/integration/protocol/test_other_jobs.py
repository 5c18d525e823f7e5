"""What one job does changes nothing for the others."""

import itertools
import os
import resource
import struct

import pytest
from case import ServerCase, push_message, tensor
from server import Server
from wire import DEADLINE, F32, F64, OK, RESOURCE_EXHAUSTED, new, node

MIB = 1 << 20
WORKERS = 4
PUSHES = 8  # of a worker in a round, as with a model in several buckets


class OtherJobs(ServerCase):
    OPTIONS = ("--memory", "512MiB")

    def setUp(self):
        super().setUp()
        self.addCleanup(lambda: self.conn.call("delete_job", job="evil"))

    def make_round(self, job, round):
        for worker, i in itertools.product(range(WORKERS), range(PUSHES)):
            self.accept(
                job,
                [tensor(0, [1] * 4)],
                worker=worker,
                sequence=i,
                round=round,
                final=i == PUSHES - 1,
            )
        self.pull_closed(job, round, [0])

    def test_parts_that_fill_the_memory(self):
        good = self.vector_job(4, WORKERS, round_bytes=WORKERS * PUSHES * 16)
        evil = self.connect()
        for round in range(3):
            self.make_round(good, round)
        names, made = map(str, itertools.count()), 0
        for workers, retain in ((65536, 8), (65536, 1), (4096, 1), (256, 1), (1, 1)):
            while (
                evil.call(
                    "create_job",
                    spec=new(
                        "JobSpec",
                        name="evil",
                        part=next(names),
                        world_size=workers,
                        retain_rounds=retain,
                    ),
                ).code
                == OK
            ):
                made += 1
        self.assertGreater(made, 1)
        for round in range(3, 10):
            self.make_round(good, round)

    def test_pushes_that_never_become_final(self):
        good, evil = self.create([node(F32, [MIB])], 1), self.connect()
        sizes = (4 * MIB, MIB // 2, 16384)
        spec = new(
            "JobSpec", name="evil", nodes=[node(F32, [n]) for n in sizes], world_size=2, quorum=1
        )
        self.assertEqual(evil.call("create_job", spec=spec).code, OK)
        for i, size in enumerate(sizes):
            tensors = [tensor(i, data=bytes(4 * size))]
            while (reply := evil.call("push", *push_message("evil", tensors))).code == OK:
                pass
            self.assertEqual(reply.code, RESOURCE_EXHAUSTED)
        self.accept(good, [tensor(0, data=bytes(4 * MIB))], final=True)
        self.pull_closed(good, 0, [0])

    def test_sums_that_are_reserved_after_the_staging_was_filled(self):
        good, data = self.vector_job(MIB), [tensor(0, data=bytes(4 * MIB))]
        self.accept(good, data, final=True)
        self.pull_closed(good, 0, [0])
        self.vector_job(MIB, name="evil", world_size=2, quorum=1)
        for _ in range(20):
            self.accept("evil", data)
        for part in map(str, itertools.count()):
            spec = self.spec([node(F32, [1]), node(F32, [MIB])], name="evil", part=part)
            if self.conn.call("create_job", spec=spec).code != OK:
                break
            self.conn.call("push", *push_message("evil", [tensor(0, [1])], part=part))
        self.accept(good, data, round=1, final=True)
        self.pull_closed(good, 1, [0])


class SlowFolds(ServerCase):
    OPTIONS = ("--memory", "512MiB", "--threads", "2")

    def test_slow_folds_of_several_jobs_give_the_right_sums(self):
        """The large values cancel each other, and make the folds slow."""
        count, jobs = MIB // 4, {}
        for value in range(1, 5):
            job = self.create([node(F64, [count])], 1)
            jobs[job] = struct.pack("<d", value) * count
            for data in (
                struct.pack("<d", 1e300) * count,
                jobs[job],
                struct.pack("<d", -1e300) * count,
            ):
                self.accept(job, [tensor(0, dtype=F64, data=data)])
        with self.server.paused():  # all rounds close at once
            finals = [self.conn.send("push", *push_message(job, final=True)) for job in jobs]
        for id, (job, data) in zip(finals, jobs.items()):
            self.expect(self.conn.wait(id), OK)
            reply = self.conn.call("pull", job=job, round=0, wait_ms=int(DEADLINE * 1000))
            self.assertTrue(reply.body == data, reply)

    def test_folds_with_slow_blocks_and_others_give_the_right_sums(self):
        jobs = {self.vector_job(1024): count for count in (2000, 1, 3000, 2, 4000)}
        for job, count in jobs.items():
            self.accept(job, [tensor(0, [1] * 1024)] * count)
        with self.server.paused():  # all rounds close at once
            finals = [self.conn.send("push", *push_message(job, final=True)) for job in jobs]
        for id, (job, count) in zip(finals, jobs.items()):
            self.expect(self.conn.wait(id), OK)
            self.assertEqual(self.pull_closed(job)[1], [[count] * 1024])


class Keys(ServerCase):
    OPTIONS = ("--memory", "16MiB")

    @pytest.mark.slow
    def test_the_keys_of_a_job_leave_the_room_of_another_one(self):
        good, parts = self.vector_job(), [str(i) for i in range(20)]
        for part in parts:
            self.create([], name="evil", part=part)
        for part in parts:
            while self.conn.call("push", *push_message("evil", part=part)).code == OK:
                pass
        for round in range(500):
            self.accept(good, [tensor(0, [1] * 4)], round=round, final=True)
            self.pull_closed(good, round)


class Descriptors(ServerCase):
    LIMIT = 256

    @classmethod
    def setUpClass(cls):
        cls.server = Server(
            unix=True,
            preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (cls.LIMIT, cls.LIMIT)),
        ).start()

    def test_sums_leave_descriptors_for_connections(self):
        for part in map(str, range(self.LIMIT)):
            self.create([node(F32, [1]), node(F32, [16384])], name="evil", part=part)
            self.accept("evil", [tensor(0, [1])], part=part, final=True)
            self.pull("evil", [0], part=part, wait_ms=int(DEADLINE * 1000))
        self.assertLess(len(os.listdir(f"/proc/{self.server.process.pid}/fd")), self.LIMIT / 2)
