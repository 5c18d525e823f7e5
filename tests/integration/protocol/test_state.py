"""A server with a state directory in a small file system."""

import signal

import pytest
import wire
from case import ServerCase, push_message, tensor
from server import Server, wait_until
from small_disk import SmallDisk
from wire import ACCEPTED, DUPLICATE, F32, OK, UNAVAILABLE

NODE = 8192  # elements: such bodies lie in the log
RESTARTS = 40  # a push after each would use up the room that the log has kept
GRACE_MS = 3000


class SmallStateDirectory(ServerCase):
    """The file system is in memory, and much smaller than a log that is due to be renewed."""

    KIND, SURVIVES = "tmpfs", 2  # the server

    @classmethod
    def setUpClass(cls):
        cls.disk = SmallDisk(cls.KIND, "24M")
        cls.addClassCleanup(cls.disk.close)
        cls.server = cls.make_server().start()

    @classmethod
    def make_server(cls):
        return cls.disk.enter(Server("--state-dir", cls.disk.state_dir))

    def restart(self, number=signal.SIGKILL):
        self.server.process.send_signal(number)
        self.server.process.wait()
        type(self).server = self.make_server().start()
        self.conn = self.connect()

    def send(self, job, worker, sequence, **fields):
        """Returns the verdict, or the code of the refusal."""
        message, body = push_message(
            job,
            [tensor(0, [worker + sequence + 1] * NODE)],
            worker=worker,
            sequence=sequence,
            **fields,
        )
        reply = self.conn.call("push", message, body)
        if reply.code == OK:
            return reply.result.verdict
        self.expect(reply, reply.code, "state directory")
        return reply.code

    def test_the_server_says_what_its_jobs_survive(self):
        self.assertEqual(self.conn.call("hello", protocol=1).result.survives, self.SURVIVES)
        self.assertEqual("in addition to --memory" in self.server.log(), self.KIND == "tmpfs")

    @pytest.mark.slow
    @pytest.mark.ci
    def test_the_log_does_not_fill_the_file_system(self):
        job = self.vector_job(NODE, retain_rounds=1)
        for number in range(1000):  # 32 MiB
            self.accept(job, [tensor(0, data=bytes(4 * NODE))], round=number, final=True)
        self.expect(self.conn.call("delete_job", job=job), OK)

    @pytest.mark.slow
    @pytest.mark.ci
    def test_nothing_acknowledged_is_lost_while_the_file_system_is_full(self):
        job = self.vector_job(NODE, world_size=2)
        graced = self.vector_job(NODE, world_size=2, quorum=1, grace_ms=GRACE_MS)
        self.assertEqual(self.send(graced, 0, 0, final=True), ACCEPTED)
        self.disk.fill()
        accepted = 0
        while self.send(job, 0, accepted) == ACCEPTED:
            accepted += 1
        self.assertGreater(accepted, 0)
        self.assertEqual(self.send(job, 0, accepted), UNAVAILABLE)
        self.expect(
            self.conn.call("create_job", spec=self.spec([wire.node(F32, [NODE])])),
            UNAVAILABLE,
            "state directory",
        )
        self.assertRegex(self.server.log(), "Z warn .*the state directory is full")
        # The log has kept room for the end of a round.
        self.assertEqual(self.pull_closed(graced)[1][0][:3], [1, 1, 1])
        self.restart()
        self.assertEqual(self.pull_closed(graced)[1][0][:3], [1, 1, 1])
        for sequence in range(accepted):
            self.assertEqual(self.send(job, 0, sequence), DUPLICATE)
        self.disk.free()
        wait_until(lambda: self.send(job, 0, accepted, final=True) == ACCEPTED, "free space")
        self.assertEqual(self.send(job, 1, 0, final=True), ACCEPTED)
        total = sum(range(accepted + 2)) + 2
        self.assertEqual(self.pull_closed(job)[1][0], [total] * NODE)
        self.assertEqual(self.pull_closed(graced)[1][0][:3], [1, 1, 1])

    def test_a_job_that_has_filled_the_file_system_can_be_deleted_after_a_restart(self):
        body = [tensor(0, data=bytes(4 << 18))]
        for number in (signal.SIGTERM, signal.SIGKILL):
            self.expect(self.conn.call("delete_job", job=self.vector_job(NODE)), OK)
            small = self.vector_job(NODE, world_size=2)
            large = self.vector_job(1 << 18, world_size=64)
            self.assertEqual(self.send(small, 0, 0, final=True), ACCEPTED)
            for worker in range(64):
                if self.conn.call("push", *push_message(large, body, worker=worker)).code != OK:
                    break
            self.disk.fill()
            self.restart(number)
            self.expect(self.conn.call("delete_job", job=large), OK)
            wait_until(lambda job=small: self.send(job, 1, 0, final=True) == ACCEPTED, "free space")
            later = self.vector_job(NODE)
            self.restart()
            jobs = self.conn.call("list_jobs").result.jobs
            self.assertEqual([job in jobs for job in (small, large, later)], [True, False, True])
            self.assertEqual(self.pull_closed(small)[1][0], [3] * NODE)
            self.disk.free()

    @pytest.mark.slow
    @pytest.mark.ci
    def test_restarts_on_a_full_file_system_keep_room_to_delete_a_job(self):
        job = self.vector_job(NODE)
        self.disk.fill()
        self.addCleanup(self.restart)
        self.addCleanup(self.disk.free)
        accepted = 0
        for _ in range(RESTARTS):
            self.restart()
            accepted += self.send(job, 0, accepted) == ACCEPTED
        self.assertLess(accepted, RESTARTS)
        self.expect(self.conn.call("delete_job", job=job), OK)


class SmallStateDirectoryOnDisk(SmallStateDirectory):
    KIND, SURVIVES = "ext4", 3  # the machine
