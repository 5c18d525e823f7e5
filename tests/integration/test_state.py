"""A server with a state directory in a small file system."""

import contextlib
import os
import signal
import subprocess
import tempfile
import unittest

import wire
from case import ServerCase, push_message, tensor
from server import Server, wait_until
from test_tls import SecureConnection, SecureServer
from test_tokens import narrow
from wire import ACCEPTED, DUPLICATE, F32, OK, UNAVAILABLE

NODE = 8192  # elements: such bodies lie in the log
GRACE_MS = 3000
MIB = 1 << 20


class SmallMemory:
    """A tmpfs in a mount namespace of its own. It survives the servers that run there."""

    def __init__(self, size):
        """size: can be followed by further options of the mount."""
        self.folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.user = [] if os.geteuid() == 0 else ["--user"]
        mount = 'mount -t tmpfs -o "size=$1" none "$2" && mkdir "$2/state" && echo && exec cat'
        self.holder = subprocess.Popen(
            ["unshare", *self.user, *(["--map-root-user"] if self.user else []), "--mount",
             "sh", "-c", mount, "sh", size, self.folder.name],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if self.holder.stdout.readline() != b"\n":
            raise AssertionError("cannot mount a tmpfs in a namespace of its own")
        self.filler = f"/proc/{self.holder.pid}/root{self.folder.name}/filler"

    def state_dir(self):
        return os.path.join(self.folder.name, "state")

    def enter(self, command):
        """Returns a command that runs where the tmpfs is mounted."""
        user = ["--user", "--preserve-credentials"] if self.user else []
        return ["nsenter", "--target", str(self.holder.pid), *user, "--mount", *command]

    def fill(self):
        with open(self.filler, "wb", buffering=0) as file:
            for size in (1 << 20, 4096):
                try:
                    while file.write(bytes(size)) == size:
                        pass
                except OSError:
                    pass

    def used_bytes(self):
        system = os.statvfs(os.path.dirname(self.filler))
        return (system.f_blocks - system.f_bfree) * system.f_frsize

    def free(self):
        os.unlink(self.filler)

    def close(self):
        self.holder.stdin.close()
        self.holder.wait()
        self.holder.stdout.close()
        self.folder.cleanup()


class FullStateDirectory(ServerCase):
    """The file system is full for a while. Nothing that was acknowledged is lost."""

    @classmethod
    def setUpClass(cls):
        cls.memory = SmallMemory("24m")
        cls.addClassCleanup(cls.memory.close)
        cls.server = cls.make_server().start()

    @classmethod
    def make_server(cls):
        server = Server("--state-dir", cls.memory.state_dir())
        server.command = cls.memory.enter(server.command)
        return server

    def restart(self):
        """Kills the server. Returns what the next one says while the file system is full."""
        self.server.process.send_signal(signal.SIGKILL)
        self.server.process.wait()
        refused = self.make_server()
        with self.assertRaises(AssertionError) as ended:
            refused.start()
        self.memory.free()
        type(self).server = self.make_server().start()
        self.conn = self.connect()
        return str(ended.exception)

    def send(self, job, worker, sequence, **fields):
        """Returns the verdict, or the code of the refusal."""
        message, body = push_message(
            job, [tensor(0, [worker + sequence + 1] * NODE)], worker=worker, sequence=sequence,
            **fields)
        reply = self.conn.call("push", message, body)
        if reply.code == OK:
            return reply.result.verdict
        self.expect(reply, reply.code, "state directory")
        return reply.code

    def test_nothing_acknowledged_is_lost(self):
        self.assertEqual(self.conn.call("hello", protocol=1).result.survives, 2)  # the server
        self.assertIn("the server uses less memory", self.server.log())
        job = self.vector_job(NODE, world_size=2)
        graced = self.vector_job(NODE, world_size=2, quorum=1, grace_ms=GRACE_MS)
        self.assertEqual(self.send(graced, 0, 0, final=True), ACCEPTED)
        self.memory.fill()
        accepted = 0
        while self.send(job, 0, accepted) == ACCEPTED:
            accepted += 1
        self.assertGreater(accepted, 0)
        self.assertEqual(self.send(job, 0, accepted), UNAVAILABLE)
        self.expect(self.conn.call("create_job", spec=self.spec([wire.node(F32, [NODE])])),
                    UNAVAILABLE, "state directory")
        self.assertRegex(self.server.log(), "Z warn .*the state directory of the server is full")
        # The log has kept room for the end of a round.
        self.assertEqual(self.pull_closed(graced)[1][0][:3], [1, 1, 1])
        self.assertIn("the state directory of the server is full", self.restart())
        for sequence in range(accepted):
            self.assertEqual(self.send(job, 0, sequence), DUPLICATE)
        self.assertEqual(self.send(job, 0, accepted, final=True), ACCEPTED)
        self.assertEqual(self.send(job, 1, 0, final=True), ACCEPTED)
        total = sum(range(accepted + 2)) + 2
        self.assertEqual(self.pull_closed(job)[1][0], [total] * NODE)
        self.assertEqual(self.pull_closed(graced)[1][0][:3], [1, 1, 1])


class SmallLog(ServerCase):
    """The file system has the size of /dev/shm in Docker."""

    @classmethod
    def setUpClass(cls):
        cls.memory = SmallMemory("64m")
        cls.addClassCleanup(cls.memory.close)
        cls.server = Server("--state-dir", cls.memory.state_dir())
        cls.server.command = cls.memory.enter(cls.server.command)
        cls.server.start()

    def test_the_log_stays_in_the_eighth_that_tensors_leave(self):
        values = [tensor(0, data=bytes(4 * NODE))]
        kept = self.vector_job(NODE, world_size=2)
        for sequence in range(56):  # almost all that tokens may keep
            self.accept(kept, values, sequence=sequence)
        job = self.vector_job(NODE, retain_rounds=1)
        for number in range(300):
            self.accept(job, values, round=number, final=True)
            self.pull(job, round=number, wait_ms=int(wire.DEADLINE * 1000))
            self.assertLess(self.memory.used_bytes(), 8 * MIB)
        self.assertEqual(self.push(kept, values, sequence=0).result.verdict, DUPLICATE)


class SmallLogWithTokens(unittest.TestCase):
    def test_a_job_that_is_refused_leaves_no_room_taken(self):
        memory = SmallMemory("64m")
        self.addCleanup(memory.close)
        server = SecureServer("--state-dir", memory.state_dir())
        server.command = memory.enter(server.command)
        with server, contextlib.closing(SecureConnection(server, greets=False)) as conn:
            conn.call("hello", protocol=1, token=narrow(server.token(), "job=x"))
            nodes = [wire.node(name=f"{i:0240}") for i in range(16000)]
            spec = wire.new("JobSpec", name="x", nodes=nodes, world_size=1)
            self.assertIn("bytes of the log", conn.call("create_job", spec=spec).message)
            self.assertLess(memory.used_bytes(), 4 * MIB)


class HugePages(ServerCase):
    """The Debian package mounts such a file system."""

    @classmethod
    def setUpClass(cls):
        if not os.path.exists("/sys/kernel/mm/transparent_hugepage"):
            raise unittest.SkipTest("needs huge pages")
        cls.memory = SmallMemory("512m,huge=within_size")
        cls.addClassCleanup(cls.memory.close)
        cls.server = Server("--state-dir", cls.memory.state_dir())
        cls.server.command = cls.memory.enter(cls.server.command)
        cls.server.start()

    def test_pushes_take_no_more_than_their_size(self):
        job, before = self.vector_job(MIB // 2), self.memory.used_bytes()
        for _ in range(32):
            self.accept(job, [tensor(0, data=bytes(2 * MIB))])
        self.assertLess(self.memory.used_bytes() - before, 72 * MIB)


class LargeTensors(ServerCase):
    """Their pages are allocated and freed outside the steps, for which all clients wait."""

    @classmethod
    def setUpClass(cls):
        cls.memory = SmallMemory("256m")
        cls.addClassCleanup(cls.memory.close)
        cls.server = Server("--state-dir", cls.memory.state_dir(), unix=True)
        cls.server.command = cls.memory.enter(cls.server.command)
        cls.server.start()

    def expect_sum(self, job, data):
        reply = self.conn.call("pull", job=job, round=0, wait_ms=int(wire.DEADLINE * 1000))
        self.assertTrue(reply.body == data, reply)
        self.expect(self.conn.call("delete_job", job=job), OK)

    def test_a_body_whose_memory_another_program_has_taken_can_be_repeated(self):
        data = b"\0\0\x80\x3f" * (3 * MIB)
        job = self.vector_job(3 * MIB, retain_rounds=1)
        message, body = push_message(job, [tensor(0, data=data)], final=True)
        conn, before = self.connect(), self.memory.used_bytes()
        conn.send_raw(wire.frame(wire.request_header("push", 1, message), body)[:-len(body)])
        self.until_metric("bodies_receiving", 1)
        if tuple(map(int, os.uname().release.split(".")[:2])) < (5, 14):
            self.skipTest("needs MADV_POPULATE_WRITE")
        self.assertLess(self.memory.used_bytes() - before, len(body) // 2)
        self.memory.fill()
        with contextlib.suppress(ConnectionError):
            conn.send_raw(body)
            self.assertEqual(conn.sock.recv(1), b"")
        self.memory.free()
        self.assertEqual(self.conn.call("push", message, body).result.verdict, ACCEPTED)
        self.expect_sum(job, data)

    def test_large_jobs_follow_each_other_in_the_same_memory(self):
        for number, mib in enumerate((56, 40, 48, 32, 56, 28, 48), 1):
            data = bytes([number]) * (mib * MIB)
            job = self.vector_job(len(data) // 4, retain_rounds=1)
            self.accept(job, [tensor(0, data=data)], final=True)
            self.expect_sum(job, data)
        job = self.vector_job(20 * MIB, retain_rounds=1)  # its sums leave no room for kept bodies
        self.accept(job, [tensor(0, data=bytes(40 * MIB), shape=[20 * MIB], dtype=wire.F16)],
                    final=True)
        self.expect_sum(job, bytes(80 * MIB))
        wait_until(lambda: self.memory.used_bytes() < 80 * MIB, "the sums are freed")
