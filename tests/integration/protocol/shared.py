"""Shared memory for the tests: buffers and segments."""

import mmap

import exact
import wire
from case import ServerCase
from server import wait_until
from wire import F32, OK, Connection, new


class Memory:
    """A buffer: memory of the server that this process writes."""

    def __init__(self, fd, size):
        self.fd, self.size = fd, size
        self.map = mmap.mmap(fd, size)

    def write(self, offset, values, dtype=F32):
        data = exact.pack(dtype, list(values))
        self.map[offset : offset + len(data)] = data


def lying(node, buffer, offset, shape, dtype=F32):
    """Returns a contribution whose tensor lies in a buffer."""
    return new(
        "Contribution", node=node, dtype=dtype, shape=list(shape), buffer=buffer, offset=offset
    )


class SharedCase(ServerCase):
    """Tests on a Unix socket. `self.local` is a connection to it."""

    UNIX = True

    def setUp(self):
        super().setUp()
        self.local = self.connect_local()

    def connect_local(self):
        conn = Connection(self.server.unix)
        self.addCleanup(conn.close)
        return conn

    def add(self, size, number=1, code=OK, conn=None):
        reply = (conn or self.local).call("add_buffer", buffer=number, bytes=size)
        return self.expect(reply, code)

    def buffer(self, size, number=1, conn=None):
        """Returns the memory of a new buffer."""
        memory = Memory(self.add(size, number, conn=conn).fd, size)
        self.addCleanup(memory.map.close)
        return memory

    def send_shared(self, job, contributions, conn=None, sequence=None, round=0, **fields):
        conn = conn or self.local
        sequence = conn.next_id if sequence is None else sequence
        message = new(
            "Push",
            job=job,
            round=round,
            sequence=sequence,
            contributions=list(contributions),
            **fields,
        )
        return conn.send("push", message)

    def push_shared(self, job, contributions, code=OK, conn=None, **fields):
        conn = conn or self.local
        return self.expect(conn.wait(self.send_shared(job, contributions, conn, **fields)), code)

    def push_from_all(self, job, size, workers):
        """Pushes a final vector from the memory of each worker. Worker n pushes 2 ** n."""
        conns = [self.connect_local() for _ in range(workers)]
        ids = []
        for worker, conn in enumerate(conns):
            memory = self.buffer(4 * size, conn=conn)
            memory.map[:] = exact.pack(F32, [1 << worker]) * size
            ids.append(
                self.send_shared(job, [lying(0, 1, 0, [size])], conn, worker=worker, final=True)
            )
        for conn, id in zip(conns, ids):
            self.expect(conn.wait(id), OK)

    def view(self, job, round=0, conn=None, code=OK):
        """Pulls a round that closes soon as a view, and returns the reply."""
        wait_ms = int(wire.DEADLINE * 1000)
        conn = conn or self.local
        reply = conn.call("pull", job=job, round=round, wait_ms=wait_ms, view=True)
        return self.expect(reply, code)

    def end_view(self, reply, code=OK, conn=None):
        return self.expect((conn or self.local).call("end_view", pull=reply.id), code)

    def until_held(self, held):
        """Waits until the server has no more descriptors and mappings than `held`."""

        def no_more():
            return all(now <= then for now, then in zip(self.server.held(), held))

        wait_until(no_more, f"{held}, not {self.server.held()}")
