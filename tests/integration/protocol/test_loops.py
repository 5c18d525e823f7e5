"""Several I/O loops: a request on one loop can answer clients of another loop."""

import contextlib
import re
import unittest
from pathlib import Path

import exact
from case import push_message
from server import wait_until
from shared import SharedCase, lying
from test_views import LARGE, Segments
from wire import F32, OK

WORKERS = 4
ROUNDS = 10
MODEL = 1 << 19  # elements: a view of 2 MiB makes a connection busy


class Loops(SharedCase):
    OPTIONS = ("--io-threads", "3")

    def send_final(self, conn, job, worker, round, value):
        """Sends a final push and does not wait for the verdict."""
        tensor = (lying(0, None, None, [LARGE]), exact.pack(F32, [value]) * LARGE)
        message, body = push_message(job, [tensor], worker=worker, round=round, final=True)
        return conn.send("push", message, body)

    def push_over(self, conns, job, round, value):
        for worker, conn in enumerate(conns):
            self.expect(conn.wait(self.send_final(conn, job, worker, round, value)), OK)

    def wait_for_view(self, conn, job, round):
        self.until_metric("pulls_waiting", 0)
        id = conn.send("pull", job=job, round=round, wait_ms=20000, view=True)
        self.until_metric("pulls_waiting", 1)
        return id

    def test_rounds_that_others_close_are_shown(self):
        job = self.vector_job(LARGE, world_size=WORKERS)
        conns = [self.connect() for _ in range(WORKERS)]
        segments = Segments(self, self.local)
        for round in range(ROUNDS):
            id = self.wait_for_view(self.local, job, round)
            self.push_over(conns, job, round, 1 + round)
            reply = self.local.wait(id)
            self.expect(reply, OK)
            segments.learn(reply)
            self.assertEqual(set(segments.values(reply.result)[0]), {WORKERS * (1 + round)})
            self.end_view(reply)
            conns = conns[1:] + conns[:1]  # in the next round, another loop gets the last push
        segments.close()

    def test_who_leaves_before_it_is_shown_leaves_nothing_behind(self):
        job = self.vector_job(LARGE, world_size=WORKERS)
        conns = [self.connect() for _ in range(WORKERS)]
        for round in range(ROUNDS):
            gone = self.connect_local()
            self.wait_for_view(gone, job, round)
            self.push_over(conns[:-1], job, round, 1)
            id = self.send_final(conns[-1], job, WORKERS - 1, round, 1)
            gone.close()  # the connection is lost while the round closes
            self.expect(conns[-1].wait(id), OK)


class LocalClients(SharedCase):
    """Two connections of the Unix socket begin in one loop, and move apart when they are busy."""

    OPTIONS = ("--io-threads", "2")

    def polled(self):
        """Returns the inodes of the files that each epoll instance of the server polls."""
        inodes = []
        for path in Path(f"/proc/{self.server.process.pid}/fdinfo").iterdir():
            with contextlib.suppress(FileNotFoundError):
                inodes.append(set(re.findall(r"^tfd:.* ino:(\w+)", path.read_text(), re.M)))
        return inodes

    def open_files(self):
        inodes = set()
        for path in Path(f"/proc/{self.server.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                inodes.add(f"{path.stat().st_ino:x}")
        return inodes

    def expect_spreading(self, make_round):
        job = self.vector_job(MODEL, world_size=2)
        self.local.call("list_jobs")  # the server has accepted this connection
        older = self.open_files()  # a loop that starts late does not poll its own files yet
        conns = [self.connect_local(), self.connect_local()]
        for worker, conn in enumerate(conns):
            self.buffer(4 * MODEL, conn=conn).map[:] = exact.pack(F32, [1 + worker]) * MODEL

        def loops_in_use():
            return sum(bool(inodes - older) for inodes in self.polled())

        wait_until(lambda: loops_in_use() == 1, "both connections in one loop")
        for round in range(ROUNDS):
            make_round(job, round, conns)
        wait_until(lambda: loops_in_use() == 2, "a loop for each connection")
        self.assertEqual(set(self.values(self.view(job, ROUNDS - 1, self.conn))[0]), {3})

    def push_from_buffers(self, job, round, conns, final):
        tensors = [lying(0, 1, 0, [MODEL])]
        ids = [
            self.send_shared(job, tensors, conn, round=round, worker=worker, final=final)
            for worker, conn in enumerate(conns)
        ]
        for conn, id in zip(conns, ids):
            self.expect(conn.wait(id), OK)

    def test_connections_with_large_views_move_apart(self):
        def make_round(job, round, conns):
            self.push_from_buffers(job, round, conns, final=True)
            for conn in conns:
                self.end_view(self.view(job, round, conn), conn=conn)

        self.expect_spreading(make_round)

    def test_connections_whose_pushes_are_copied_move_apart(self):
        def make_round(job, round, conns):
            self.push_from_buffers(job, round, conns, final=False)
            self.expect(self.conn.call("close_round", job=job, round=round), OK)

        self.expect_spreading(make_round)


if __name__ == "__main__":
    unittest.main()
