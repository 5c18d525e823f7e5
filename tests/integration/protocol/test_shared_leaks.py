"""Whatever a client on the Unix socket does, the server frees everything and serves others."""

import os
import resource
import select
import shutil
import signal
import socket
import unittest

import exact
import pytest
import wire
from case import push_message, tensor
from server import Server
from shared import SharedCase, lying
from wire import F32, INVALID_ARGUMENT, OK, RESOURCE_EXHAUSTED, Connection

LARGE = 4 << 20  # elements; a push has 16 MiB


class Leaks(SharedCase):
    """Each test repeats an action. The server must not have more descriptors and mappings
    afterwards."""

    def rudely(self, deed, times=4):
        """Runs the action until caches are full, then again. It runs more often than the number of
        admin connections that may be open by chance."""
        for _ in range(3):  # retained rounds and one more
            deed()
        self.settle()
        held = self.server.held()
        for _ in range(times):
            deed()
        self.until_held(held)
        self.expect_alive(self.local)

    def settle(self):
        self.until_calm()
        self.until_metric("connections", 2)  # self.conn and self.local

    def test_descriptors_that_nobody_asked_for(self):
        memory = self.buffer(4096)

        def deed():
            for count in (1, 2, 100, 253):
                self.expect(self.local.call("list_jobs", fds=[memory.fd] * count), OK)
            conn = Connection(self.server.unix)
            conn.send_raw(wire.PREFIX.pack(wire.MAGIC, 1000, 0))
            for _ in range(20):  # a descriptor with each byte of a header that never ends
                wire.send_fds(conn.sock, b"x", [memory.fd])
            conn.close()

        self.rudely(deed)

    def test_a_connection_that_the_server_would_keep_open_by_its_own_socket(self):
        """The client sends the server a descriptor of their own connection, and ends."""
        body = b"x" * 1000

        def deed():
            conn = Connection(self.server.unix)
            self.expect(conn.call("list_jobs", fds=[conn.sock.fileno()]), OK)
            conn.close()
            conn = Connection(self.server.unix)
            header = wire.request_header("push", conn.take_id(), wire.new("Push", job="none"))
            conn.send_raw(wire.PREFIX.pack(wire.MAGIC, len(header), len(body)) + header)
            wire.send_fds(conn.sock, body, [conn.sock.fileno()])
            conn.close()

        self.rudely(deed)

    def test_descriptors_within_a_body(self):
        job = self.vector_job(LARGE, world_size=2)
        memory = self.buffer(4096)

        def deed():
            conn = Connection(self.server.unix)
            contribution = lying(0, None, None, [LARGE])
            message, _ = push_message(job, [(contribution, b"")])
            header = wire.request_header("push", conn.take_id(), message)
            conn.send_raw(wire.PREFIX.pack(wire.MAGIC, len(header), 4 * LARGE) + header)
            piece = bytes(4 * LARGE // 64)
            for _ in range(64):
                sent = wire.send_fds(conn.sock, piece, [memory.fd])
                conn.send_raw(piece[sent:])
            self.expect(conn.wait(1), OK)
            conn.close()

        self.rudely(deed)

    def test_refused_buffers(self):
        def deed():
            for number in range(1, 10):
                self.add(4096, number)
                self.add(4096, number, INVALID_ARGUMENT)
                self.add(1 << 49, number + 100, RESOURCE_EXHAUSTED)
            for number in range(1, 10):
                self.expect(self.local.call("drop_buffer", buffer=number), OK)

        self.rudely(deed)

    def test_a_connection_that_ends_while_its_memory_is_mapped_or_copied(self):
        job = self.vector_job(LARGE, world_size=2)

        def deed():
            for steps in range(3):
                conn = Connection(self.server.unix)
                conn.send("add_buffer", buffer=1, bytes=4 * LARGE)
                if steps > 0:
                    for _ in range(4):
                        self.send_shared(job, [lying(0, 1, 0, [LARGE])], conn, round=None)
                if steps > 1:
                    conn.wait(1)
                conn.close()
                self.expect_alive(self.local)
            self.settle()
            self.close_round(job, max(self.rounds(job)))

        self.rudely(deed)

    def test_a_job_that_is_deleted_while_it_is_copied_to(self):
        memory = self.buffer(4 * LARGE)

        def deed():
            job = self.vector_job(LARGE, world_size=2)
            ids = [self.send_shared(job, [lying(0, 1, 0, [LARGE])]) for _ in range(3)]
            self.expect(self.conn.call("delete_job", job=job), OK)
            codes = [self.local.wait(id).code for id in ids]
            self.assertEqual(codes, sorted(codes), "refused, and then accepted")
            self.assertLessEqual(set(codes), {OK, wire.NOT_FOUND})

        self.rudely(deed, 6)
        self.assertEqual(memory.map[:4], bytes(4))

    def test_a_client_that_is_killed(self):
        job = self.vector_job(LARGE, world_size=2)
        self.accept(job, [(lying(0, None, None, [LARGE]), exact.pack(F32, [1]) * LARGE)])
        self.close_round(job)

        def deed():
            reader, writer = os.pipe()
            child = os.fork()
            if child == 0:
                self.be_busy(job, writer)
            os.close(writer)
            self.assertEqual(os.read(reader, 1), b"!")
            os.close(reader)
            os.kill(child, signal.SIGKILL)
            os.waitpid(child, 0)
            self.settle()

        self.rudely(deed)

    def be_busy(self, job, writer):
        """Runs `writer` in a process that is killed after it has reported its progress."""
        try:
            conn = Connection(self.server.unix)
            fd = conn.call("add_buffer", buffer=1, bytes=4 * LARGE).fd
            conn.call("pull", job=job, round=0, view=True)
            conn.send("pull", job=job, round=1, view=True, wait_ms=60000)
            for _ in range(8):
                self.send_shared(job, [lying(0, 1, 0, [LARGE])], conn, round=1)
            wire.send_fds(conn.sock, b"GFD1", [fd])
            os.write(writer, b"!")
            signal.pause()
        finally:
            os._exit(1)

    def test_views_that_never_end(self):
        job = self.vector_job(LARGE)
        data = exact.pack(F32, [1]) * LARGE
        self.accept(job, [(lying(0, None, None, [LARGE]), data)], final=True)
        self.pull_closed(job)

        def deed():
            conn = self.connect_local()
            for _ in range(10):
                self.view(job, conn=conn)
            conn.close()

        self.rudely(deed)


class Neighbours(SharedCase):
    OPTIONS = ("--threads", "1")

    @pytest.mark.slow
    def test_a_large_copy_keeps_nobody_waiting(self):
        """While one thread copies, the I/O loop answers other requests."""
        large = 64 << 20  # elements; 256 MiB
        self.buffer(4 * large)
        for _ in range(5):  # a copy can be over before this process runs again
            job = self.vector_job(large, world_size=2)
            id = self.send_shared(job, [lying(0, 1, 0, [large])])
            answers = 0
            while self.metric("bodies_receiving") > 0:
                answers += 1
            self.expect(self.local.wait(id), OK)
            if answers > 0:
                return
            self.expect(self.conn.call("delete_job", job=job), OK)
        self.fail("each copy was over before anybody else was answered")

    def test_memory_that_nobody_touched_is_not_filled(self):
        """The memory was never written. Reading it must not allocate pages."""
        before = self.server.memory_bytes()
        self.buffer(1 << 30)
        self.expect_growth_below(self.server.memory_bytes() - before, 1 << 28)


def poor(limit=256):
    """Becomes a user for whom the system counts descriptors."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    if os.geteuid() == 0:
        os.setgroups([])
        os.setgid(65534)
        os.setuid(65534)


def allow_any_user(server):
    """Runs a copy of the program, because the build may be in a private directory such as /root."""
    os.chmod(server.folder.name, 0o777)
    server.command[0] = shutil.copy(server.command[0], server.folder.name)


class Unreceived(unittest.TestCase):
    def test_clients_that_receive_no_descriptors_keep_none_from_others(self):
        server = Server(unix=True, preexec=poor)
        allow_any_user(server)
        with server:

            def connect():
                conn = Connection(server.unix)
                self.addCleanup(conn.close)
                return conn

            silent = [connect() for _ in range(8)]
            for conn in silent:
                for number in range(1, 61):
                    conn.send("add_buffer", buffer=number, bytes=4096)
            for _ in range(20):
                conn = connect()
                self.assertEqual(conn.call("add_buffer", buffer=1, bytes=4096).code, OK)
                conn.close()
            for _ in range(60):  # and they still get theirs
                self.assertIsNotNone(silent[0].receive().fd)

    def test_descriptors_in_the_sockets_of_ended_connections_stop_no_client(self):
        server = Server("--io-threads", "1", unix=True, preexec=lambda: poor(64))
        allow_any_user(server)
        with server:

            def connect():
                conn = Connection(server.unix)
                self.addCleanup(conn.close)
                return conn

            for _ in range(70):
                conn = connect()
                conn.send("add_buffer", buffer=1, bytes=4096)
                conn.sock.shutdown(socket.SHUT_WR)
                ended = select.poll()
                ended.register(conn.sock, select.POLLHUP)
                self.assertTrue(ended.poll(wire.DEADLINE * 1000))
            conn, data = connect(), bytes([1]) * 65536
            self.assertEqual(conn.call("add_buffer", buffer=1, bytes=4096).code, RESOURCE_EXHAUSTED)
            spec = wire.new("JobSpec", name="a", nodes=[wire.node(F32, [16384])], world_size=1)
            conn.call("create_job", spec=spec)
            conn.call("push", *push_message("a", [tensor(0, data=data)], final=True))
            pulled = conn.call("pull", job="a", round=0, wait_ms=3600000, view=True)
            self.assertTrue(pulled.body == data, pulled)


if __name__ == "__main__":
    unittest.main()
