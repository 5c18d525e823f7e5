# Tests shares.c.
"""Whatever the jobs of a token keep, the job of another token can begin and go on."""

import itertools
import os
import tempfile
import unittest

from case import push_message, tensor
from test_state import SmallMemory
from test_tls import SecureConnection, SecureServer
from test_tokens import narrow
from wire import DEADLINE, F32, OK, RESOURCE_EXHAUSTED, new, node

KIB = 1 << 10
MIB = 1 << 20


class Shares(unittest.TestCase):
    def start(self, *options, enter=list):
        self.server = SecureServer("--memory", "64MiB", *options)
        self.server.command = enter(self.server.command)
        self.addCleanup(self.server.start().stop)
        self.names = (f"x{i}" for i in itertools.count())

    def connect(self, *rules):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        token = narrow(self.server.token(), *rules)
        self.assertEqual(conn.call("hello", protocol=1, token=token).code, OK)
        return conn

    def create(self, conn, name, sizes, world_size=1, **fields):
        """sizes: the bytes of each node"""
        nodes = [node(F32, [size // 4]) for size in sizes]
        return conn.call("create_job", spec=new("JobSpec", name=name, nodes=nodes,
                                                world_size=world_size, **fields))

    def push(self, conn, job, size, id=0, **fields):
        return conn.call("push", *push_message(job, [tensor(id, data=bytes(size))], **fields))

    def until_refused(self, request, word):
        while (reply := request()).code == OK:
            pass
        self.assertEqual(reply.code, RESOURCE_EXHAUSTED, reply)
        self.assertRegex(reply.message, word)

    def expect_a_new_training(self, size):
        good = self.connect("job=good")
        self.assertEqual((reply := self.create(good, "good", [size], retain_rounds=1)).code, OK,
                         reply)
        for round in range(4):
            reply = self.push(good, "good", size, round=round, final=True)
            self.assertEqual(reply.code, OK, reply)
            reply = good.call("pull", job="good", round=round, wait_ms=int(DEADLINE * 1000))
            self.assertEqual(reply.code, OK, reply)

    def take_sums(self):
        """Each job has a narrower token of its own."""
        def take(size):
            name = next(self.names)
            conn = self.connect("job=x*", f"job={name}")
            reply = self.create(conn, name, [4, size], retain_rounds=1)
            return self.push(conn, name, 4) if reply.code == OK else reply

        for size in (4 * MIB, MIB // 2, 32 * KIB):
            self.until_refused(lambda: take(size), r"--memory")

    def take_staging(self):
        """Pushes of a worker that is not final cannot be added."""
        evil, name, sizes = self.connect("job=x*"), next(self.names), (256 * KIB, 4 * KIB)
        self.assertEqual(self.create(evil, name, sizes, 2, quorum=1, retain_rounds=1).code, OK)
        self.assertEqual(self.push(evil, name, sizes[0]).code, OK)
        yield
        for id, size in enumerate(sizes):
            self.until_refused(lambda: self.push(evil, name, size, id), r"--memory")
        yield

    def test_sums_and_then_pushes(self):
        self.start()
        staging = self.take_staging()
        next(staging)
        self.take_sums()
        next(staging)
        self.expect_a_new_training(MIB)

    def test_pushes_and_then_sums(self):
        self.start()
        list(self.take_staging())
        self.take_sums()
        self.expect_a_new_training(MIB)

    def test_the_refusal_names_the_numbers_and_the_root_token_has_no_share(self):
        self.start()
        reply = self.create(self.connect("job=x"), "x", [16 * MIB], retain_rounds=1)
        self.assertRegex(reply.message, r"need 33\d{6} bytes of --memory for sums, and their share "
                                        r"is 29360128: .* Delete a job")
        self.assertEqual(self.create(self.connect(), "x", [16 * MIB], retain_rounds=1).code, OK)

    def test_empty_jobs_and_their_keys(self):
        self.start("--memory", "16MiB")
        evil = self.connect("job=x*")
        for workers in (512, 1):
            self.until_refused(lambda: self.create(evil, next(self.names), [], workers), "--memory")
        for job in evil.call("list_jobs").result.jobs[:8]:
            self.until_refused(lambda: evil.call("push", *push_message(job)), "--memory")
        self.expect_a_new_training(KIB)

    def test_empty_jobs_of_many_workers_do_not_stop_a_running_training(self):
        self.start("--memory", "1GiB")
        good, evil = self.connect("job=good"), self.connect("job=x*")
        self.assertEqual(self.create(good, "good", [16], 4).code, OK)

        def play(rounds):
            for round, worker, i in itertools.product(rounds, range(4), range(8)):
                reply = self.push(good, "good", 16, round=round, worker=worker, final=i == 7)
                self.assertEqual(reply.code, OK, reply)
                if (worker, i) == (3, 7):
                    reply = good.call("pull", job="good", round=round, wait_ms=int(DEADLINE * 1000))
                    self.assertEqual(reply.code, OK, reply)

        play(range(5))
        for workers, rounds in ((65536, 4), (65536, 1), (4096, 1), (256, 1), (1, 1)):
            self.until_refused(lambda: self.create(evil, next(self.names), [], workers,
                                                   retain_rounds=rounds), "--memory")
        play(range(5, 10))

    def test_a_running_job_gets_keys_when_the_root_token_has_made_all_other_jobs(self):
        self.start("--memory", "16MiB")
        good, root = self.connect("job=good"), self.connect()
        self.assertEqual(self.create(good, "good", []).code, OK)
        for workers in (512, 1):
            self.until_refused(lambda: self.create(root, next(self.names), [], workers), "--memory")
        for _ in range(200):
            self.assertEqual(good.call("push", *push_message("good")).code, OK)

    def test_a_model_with_375_million_parameters_fits_the_share_of_6_gib(self):
        """All sizes are divided by 128."""
        self.start("--memory", str(6 * 1024 * MIB * 9 // 10 // 128 * 13 // 12))  # 13/16 for tensors
        good, size = self.connect("job=good"), 750_000_000 // 512 * 4
        self.create(good, "good", [size], part="first", helper=True, retain_rounds=1)
        self.assertEqual(self.push(good, "good", size, part="first", final=True).code, OK)
        self.expect_a_new_training(size)

    def fill_the_log(self):
        evil, size = self.connect("job=x"), 32 * KIB
        self.assertEqual(self.create(evil, "x", [size], 2).code, OK)
        self.until_refused(lambda: self.push(evil, "x", size), "log in --state-dir")

    def test_a_state_directory_in_memory(self):
        memory = SmallMemory("48m")
        self.addCleanup(memory.close)
        self.start("--state-dir", memory.state_dir(), enter=memory.enter)
        self.fill_the_log()
        self.expect_a_new_training(4 * KIB)

    def test_a_restart_gives_no_second_share(self):
        folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.addCleanup(folder.cleanup)
        options = ("--state-dir", os.path.join(folder.name, "state"))
        self.start(*options)
        self.fill_the_log()
        self.server.stop()
        self.start(*options)
        self.assertEqual(self.push(self.connect("job=x"), "x", 32 * KIB).code, RESOURCE_EXHAUSTED)
        self.expect_a_new_training(4 * KIB)
