# Tests writers.c.
"""A server whose state directory is on a disk, which is full for a while."""

import json
import os
import re
import resource
import shutil
import struct
import subprocess
import tempfile
import urllib.error
from pathlib import Path

import pytest
import wire
from case import ServerCase, push_message, tensor
from ports import reserve_port
from server import Server, binary, has_sanitizer, wait_until
from shared import SharedCase
from wire import ACCEPTED, DUPLICATE, OK, UNAVAILABLE

SMALL = 64  # elements: the body lies in the log
LARGE = 64 * 1024  # the body has a place of its own


class Disk:
    """A server with a state directory on a disk."""

    @classmethod
    def setUpClass(cls):
        # /tmp can be in memory, /var/tmp cannot.
        cls.folder = tempfile.TemporaryDirectory(prefix="gradfold-", dir="/var/tmp")
        cls.addClassCleanup(cls.folder.cleanup)
        cls.server = cls.make_server()

    @classmethod
    def make_server(cls):
        path = os.path.join(cls.folder.name, "state")
        return Server("--state-dir", path, unix=cls.UNIX).start()

    def restart(self):
        self.server.kill()
        type(self).server = self.make_server()
        self.conn = self.connect()


def hanging_disk():
    """Returns the variables that load tests/fault_injection/delays/hanging_disk.c."""
    library = Path(binary()).parent / "tests/libhanging_disk.so"
    assert library.exists(), "build the target hanging_disk: LD_PRELOAD ignores a missing library"
    return {
        "LD_PRELOAD": str(library),
        "ASAN_OPTIONS": os.environ.get("ASAN_OPTIONS", "") + ":verify_asan_link_order=0",
    }


def readiness(server):
    try:
        return 200, server.http("/readyz")
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


@pytest.mark.slow
class Hanging(Disk, ServerCase):
    @classmethod
    def make_server(cls):
        cls.switch = Path(cls.folder.name, "hangs")
        environment = {**hanging_disk(), "GRADFOLD_TEST_DISK_HANGS": str(cls.switch)}
        path = os.path.join(cls.folder.name, "state")
        return Server("--state-dir", path, environment=environment).start()

    def test_the_server_is_not_ready_while_a_sync_hangs(self):
        self.switch.touch()
        try:
            waiting = self.conn.send("create_job", spec=wire.new("JobSpec", name="a", world_size=1))
            wait_until(
                lambda: readiness(self.server) == (503, "the disk does not respond\n"), "a 503"
            )
            self.assertEqual(self.server.http("/healthz"), "ok\n")
        finally:
            self.switch.unlink()
        self.expect(self.conn.wait(waiting), OK)
        wait_until(lambda: readiness(self.server) == (200, "ready\n"), "a ready server")


class HangingWithoutSyncs(ServerCase):
    """Without syncs, an I/O loop writes to the state directory itself, and so can hang."""

    @classmethod
    def setUpClass(cls):
        pass  # each test has its own server, because a slow write changes who writes

    @classmethod
    def tearDownClass(cls):
        pass

    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.addCleanup(folder.cleanup)
        self.switch = Path(folder.name, "hangs")
        # The server has no state with port 0, and none if a stranger has its port for a moment.
        listen = [f"127.0.0.1:{reserve_port()}"]
        environment = {**hanging_disk(), "GRADFOLD_TEST_WRITES_HANG": str(self.switch)}
        options = "--io-threads", "2", "--no-sync"
        self.server = Server(*options, listen=listen, environment=environment).start()
        self.addCleanup(self.server.kill)
        self.conn = self.connect()

    def begin_write(self):
        """Returns the id of a request whose record cannot be written."""
        self.switch.touch()
        spec = wire.new("JobSpec", name="job", world_size=1)
        waiting = self.conn.send("create_job", spec=spec)
        wait_until(lambda: self.switch.stat().st_size > 0, "a write that hangs")
        return waiting

    @pytest.mark.slow
    def test_the_server_says_that_it_is_not_ready_and_serves_new_connections(self):
        waiting = self.begin_write()
        wait_until(lambda: readiness(self.server) == (503, "the disk does not respond\n"), "a 503")
        self.expect(self.connect().call("health_check", job="a"), OK)
        self.switch.unlink()
        self.expect(self.conn.wait(waiting), OK)

    def test_a_health_check_waits_for_no_write(self):
        worker = self.connect()
        self.expect(worker.call("health_check", job="a"), OK)
        self.begin_write()
        self.expect(worker.call("health_check", job="a"), OK)


class Restart(Disk, ServerCase):
    @classmethod
    def make_server(cls):
        path = os.path.join(cls.folder.name, "state")
        return Server("--state-dir", path, "--memory", "32MiB").start()

    @pytest.mark.slow
    def test_a_restart_does_not_keep_all_stored_pushes_in_memory(self):
        if has_sanitizer(binary()):
            self.skipTest("a sanitizer keeps freed memory")
        job = self.vector_job(LARGE)
        for _ in range(512):  # 128 MiB
            self.accept(job, [tensor(0, data=bytes(4 * LARGE))])
        self.accept(job, [], final=True)
        self.expect_small_restart(job, 0)

    def test_a_restart_does_not_keep_the_pushes_of_closed_rounds_in_memory(self):
        if has_sanitizer(binary()):
            self.skipTest("a sanitizer keeps freed memory")
        job = self.vector_job(2 * LARGE, retain_rounds=24)
        for round in range(24):  # 192 MiB
            for i in range(8):
                self.accept(job, [tensor(0, data=bytes(8 * LARGE))] * 2, round=round, final=i == 7)
        self.expect(self.conn.call("pull", job=job, round=23, wait_ms=10_000), OK)
        self.expect_small_restart(job, 23)

    def fill(self, job, rounds):
        """Each round gets 24 MiB, so some of its pushes are folded early."""
        for round in range(rounds):
            for i in range(96):
                values = struct.pack("<f", round + i) * LARGE
                self.accept(job, [tensor(0, data=values)], round=round, sequence=i, final=i == 95)
        self.pull_closed(job, rounds - 1)

    def test_rounds_that_are_folded_again_have_the_same_sums(self):
        job = self.vector_job(LARGE, retain_rounds=3)
        self.fill(job, 3)
        self.accept(job, [tensor(0, [1] * LARGE)], round=3)
        for _ in range(2):
            self.restart()
            for round in range(3):
                self.assertEqual(set(self.pull_closed(job, round)[1][0]), {96 * round + 4560})
        self.accept(job, [tensor(0, [2] * LARGE)], round=3, final=True)
        self.assertEqual(set(self.pull_closed(job, 3)[1][0]), {3})
        self.expect(self.conn.call("delete_job", job=job), OK)

    def test_a_damaged_push_in_the_file_costs_only_its_job(self):
        kept, damaged = self.vector_job(LARGE), self.vector_job(LARGE)
        spec = self.spec([wire.node(wire.F32, [SMALL])], name=damaged, part="other")
        self.expect(self.conn.call("create_job", spec=spec), OK)
        self.fill(kept, 1)
        mark = struct.pack("<f", 12345.5) * LARGE
        self.accept(damaged, [tensor(0, data=mark)])
        with open(os.path.join(self.folder.name, "state", "tensors"), "r+b") as file:
            file.seek(file.read().index(mark))
            file.write(bytes(4))
            file.flush()
            os.fsync(file.fileno())
        self.restart()
        self.assertEqual(self.conn.call("list_jobs").result.jobs, [kept])
        self.assertRegex(self.server.log(), f"Z error .*is damaged.* lost=.*{damaged}")
        self.assertEqual(set(self.pull_closed(kept)[1][0]), {4560})
        self.expect(self.conn.call("delete_job", job=kept), OK)

    def expect_small_restart(self, job, round):
        self.restart()
        self.pull_closed(job, round)
        with open(f"/proc/{self.server.process.pid}/status", encoding="ascii") as file:
            self.assertLess(int(re.search(r"VmHWM:\s*(\d+)", file.read())[1]), 96 << 10)
        for job in self.conn.call("list_jobs").result.jobs:
            self.expect(self.conn.call("delete_job", job=job), OK)


class MicroBatches(Disk, ServerCase):
    """Two workers push 32 micro-batches each in a round."""

    ELEMENTS = 1 << 20
    MODEL_BYTES = 4 * ELEMENTS

    def peak_models(self):
        with open(f"/proc/{self.server.process.pid}/status", encoding="ascii") as file:
            return (int(re.search(r"VmHWM:\s*(\d+)", file.read())[1]) << 10) / self.MODEL_BYTES

    def stored_models(self):
        with os.scandir(os.path.join(self.folder.name, "state")) as files:
            return sum(file.stat().st_blocks * 512 for file in files) / self.MODEL_BYTES

    def push_batches(self, job, round, batches):
        ones = tensor(0, data=struct.pack("<f", 1) * self.ELEMENTS)
        for batch in batches:
            for worker in range(2):
                self.accept(
                    job, [ones], round=round, worker=worker, sequence=batch, final=batch == 31
                )

    @pytest.mark.slow
    def test_pushes_pile_up_neither_in_memory_nor_on_the_disk(self):
        if has_sanitizer(binary()):
            self.skipTest("a sanitizer keeps freed memory")
        idle_models = self.peak_models()
        job = self.vector_job(self.ELEMENTS, world_size=2)
        self.push_batches(job, 0, range(32))
        self.pull_closed(job, 0)
        self.push_batches(job, 1, range(31))
        self.assertLessEqual(self.peak_models() - idle_models, 16)
        self.assertLessEqual(self.stored_models(), 80)

        self.restart()
        self.push_batches(job, 1, [31])
        for round in range(2):
            self.assertEqual(set(self.pull_closed(job, round)[1][0]), {64})
        self.assertLessEqual(self.peak_models() - idle_models, 16)

        # The server still knows a push whose body the sums have replaced.
        ones = tensor(0, data=struct.pack("<f", 1) * self.ELEMENTS)
        self.duplicate(job, [ones], round=0, sequence=5)


class FullDisk(Disk, ServerCase):
    """A limit of file sizes stands for a full disk."""

    def set_full(self, full):
        _, most = resource.getrlimit(resource.RLIMIT_FSIZE)
        limits = 0 if full else most, most
        resource.prlimit(self.server.process.pid, resource.RLIMIT_FSIZE, limits)

    def message(self, job, size, sequence):
        return push_message(job, [tensor(0, [sequence + 1] * size)], sequence=sequence)

    def test_a_full_disk_does_not_keep_the_server_from_stopping(self):
        server = Server("--state-dir", os.path.join(self.folder.name, "other")).start()
        conn = server.connect()
        conn.call("create_job", spec=self.spec([wire.node(wire.F32, [SMALL])]))
        resource.prlimit(server.process.pid, resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
        conn.send("delete_job", job=self.name())
        server.stop()

    def refused_start(self, folder):
        """Returns what a server says that cannot use the folder."""
        server = subprocess.run(
            [binary(), "--listen", "127.0.0.1:0", "--admin", "off", "--state-dir", folder],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        self.assertEqual(server.returncode, 2, server.stderr)
        return server.stderr + server.stdout

    def test_a_refused_directory_ends_the_start_with_status_2(self):
        with tempfile.TemporaryDirectory(dir=self.folder.name) as folder:
            with open(os.path.join(folder, "diary"), "w", encoding="ascii"):
                pass
            self.assertIn("diary", self.refused_start(folder))

    def test_a_log_of_a_newer_version_is_refused_with_its_directory(self):
        with tempfile.TemporaryDirectory(dir=self.folder.name) as folder:
            Server("--state-dir", folder).start().stop()
            with open(os.path.join(folder, "log"), "r+b") as log:
                log.seek(8)
                log.write(b"\xff")
            self.assertRegex(
                self.refused_start(folder),
                f"cannot restore the state directory '{folder}': its format is 255, .*"
                "Upgrade gradfold on this machine",
            )

    def test_a_damaged_state_is_put_aside(self):
        with tempfile.TemporaryDirectory(dir=self.folder.name) as folder:
            with Server("--state-dir", folder) as server:
                self.assertEqual(
                    server.connect()
                    .call("create_job", spec=self.spec([wire.node(wire.F32, [LARGE])]))
                    .code,
                    OK,
                )
            with open(os.path.join(folder, "log"), "r+b") as log:
                log.write(b"PK")
            with Server("--state-dir", folder) as server:
                self.assertRegex(server.log(), "cannot read the state: .* reason=")
                self.assertEqual(server.connect().call("list_jobs").result.jobs, [])
            with open(os.path.join(folder, "log.damaged"), "rb") as log:
                self.assertEqual(log.read(2), b"PK")
            with Server("--state-dir", folder) as server:
                self.assertNotIn("cannot read", server.log())

    def test_a_job_without_its_tensors_is_deleted(self):
        """Somebody has deleted the largest file. Its pushes must not come back as zeros."""
        with tempfile.TemporaryDirectory(dir=self.folder.name) as folder:
            server = Server("--state-dir", folder).start()
            self.addCleanup(server.kill)
            conn = server.connect()
            self.addCleanup(conn.close)
            spec = self.spec([wire.node(wire.F32, [16 * LARGE])], name="job")
            self.expect(conn.call("create_job", spec=spec), OK)
            self.expect(conn.call("push", *self.message("job", 16 * LARGE, 0)), OK)
            os.unlink(os.path.join(folder, "tensors"))
            wait_until(lambda: "directory is deleted" in server.log(), "a line in the log")
            server.kill()
            with Server("--state-dir", folder) as server:
                self.assertIn("lost=\"job 'job'\"", server.log())
                self.assertEqual(server.connect().call("list_jobs").result.jobs, [])

    def test_a_deleted_directory_is_noticed(self):
        folder = tempfile.mkdtemp(dir=self.folder.name)
        with Server("--state-dir", folder) as server:
            shutil.rmtree(folder)
            wait_until(
                lambda: "the state directory is deleted" in server.log(), "a line in the log"
            )
            self.assertEqual(server.connect().call("hello", protocol=1).result.survives, 1)
            self.assertIn("\ngradfoldd_state_deleted 1\n", server.http("/metrics"))

    def test_an_ended_job_stays_ended_until_it_goes_on(self):
        folder = tempfile.mkdtemp(dir=self.folder.name)
        self.addCleanup(shutil.rmtree, folder)
        for goes_on, state in ((False, "finished"), (True, "no workers"), (False, "finished")):
            server = Server("--state-dir", folder).start()
            conn = server.connect()
            spec = self.spec([wire.node(wire.F32, [SMALL])], name="job")
            self.expect(conn.call("create_job", spec=spec), OK)
            self.expect(conn.call("delete_job", job="job", when_needed=True), OK)
            if goes_on:
                self.expect(conn.call("push", *self.message("job", SMALL, 0)), OK)
            conn.close()
            server.kill()
            with Server("--state-dir", folder) as server:
                self.assertEqual(json.loads(server.http("/v1/jobs/job"))["state"], state)

    def test_a_job_that_ends_again_and_again_does_not_fill_the_log(self):
        spec = self.spec([wire.node(wire.F32, [SMALL])], name="job")
        folder, sizes = tempfile.mkdtemp(dir=self.folder.name), []
        self.addCleanup(shutil.rmtree, folder)
        for ends in (1, 5, 1):  # a server that stops copies its log
            with Server("--state-dir", folder) as server:
                sizes += re.findall(r"log_bytes=(\d+)", server.log())
                conn = server.connect()
                for _ in range(ends):
                    self.expect(conn.call("create_job", spec=spec), OK)
                    self.expect(conn.call("delete_job", job="job", when_needed=True), OK)
                conn.close()
        self.assertEqual(sizes, [sizes[0]] * 2)

    def test_a_job_in_memory_needs_no_disk_and_ends_with_the_server(self):
        job = self.vector_job(LARGE, durability=wire.IN_MEMORY)
        durable = self.vector_job(SMALL)
        self.set_full(True)
        self.connect().send("push", *self.message(durable, SMALL, 0))
        self.until_metric("pushes_accepted_total", 1)
        for sequence in range(2):
            self.expect(self.conn.call("push", *self.message(job, LARGE, sequence)), OK)
        self.close_round(job)
        self.assertEqual(len(self.pull_closed(job)[1][0]), LARGE)
        self.set_full(False)
        self.restart()
        self.assertEqual(self.conn.call("list_jobs").result.jobs, [durable])

    def test_sums_with_error_feedback_wait_for_space(self):
        job = self.create([wire.node(wire.BF16, [LARGE])], error_feedback=True)
        self.accept(job, [tensor(0, [3] * LARGE, wire.BF16)])
        folds = self.metric("folds_total")
        self.set_full(True)
        closing = self.conn.send("close_round", job=job, round=0)
        pull = self.connect()
        request = pull.send("pull", job=job, round=0, wait_ms=int(wire.DEADLINE * 1000))
        wait_until(lambda: self.metric("folds_total") > folds + 1, "the second fold of the round")
        self.assertTrue(pull.quiet(0.1))
        self.set_full(False)
        self.expect(self.conn.wait(closing), OK)
        sums = bytes(self.expect(pull.wait(request), OK).body)
        self.assertEqual(sums, tensor(0, [3] * LARGE, wire.BF16)[1])
        self.restart()
        self.assertEqual(bytes(self.pull(job, wait_ms=int(wire.DEADLINE * 1000)).body), sums)

    def test_nothing_acknowledged_is_lost(self):
        small, large = self.vector_job(SMALL), self.vector_job(LARGE)
        message, body = self.message(small, SMALL, 0)
        other = self.connect()
        self.set_full(True)
        self.expect(
            other.call("push", *self.message(large, LARGE, 0)), UNAVAILABLE, "state directory"
        )
        request = self.conn.send("push", message, body)
        self.until_metric("pushes_accepted_total", 1)
        self.assertTrue(self.conn.quiet(0.2))
        self.set_full(False)
        self.assertEqual(self.conn.wait(request).result.verdict, ACCEPTED)
        reply = other.call("push", *self.message(large, LARGE, 0))
        self.assertEqual((reply.code, reply.result.verdict), (OK, ACCEPTED))
        self.restart()
        for job, size in ((small, SMALL), (large, LARGE)):
            reply = self.conn.call("push", *self.message(job, size, 0))
            self.assertEqual(reply.result.verdict, DUPLICATE)


class SharedMemory(Disk, SharedCase):
    """Rounds that are folded in the memory of the workers: only their sums are on the disk."""

    def test_sums_are_there_after_a_restart(self):
        for size in (LARGE, LARGE + 1):  # the second one does not end with a block
            job = self.vector_job(size, world_size=2)
            self.push_from_all(job, size, workers=2)
            self.restart()
            sums = self.pull_closed(job)[1][0]
            self.assertEqual((len(sums), set(sums)), (size, {3}))
