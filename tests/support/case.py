"""The base class of the tests: a server for each class, jobs with new names, tensors and checks."""

import itertools
import re
import unittest

import exact
import wire
from protobuf import bytes_field, varint
from server import Server, binary, has_sanitizer, wait_until
from wire import F32, OK, new
from xxhash import xxh3_64_intdigest

numbers = itertools.count(1000)  # tests choose smaller sequences themselves
pushes = itertools.count()

# A job of some MiB with this round_bytes folds early. It reserves 8 times its sums: 3 for rounds,
# 1 for a push and 4 for accumulators. With less memory than 9 times, a second push has to wait.
FOLDS_EARLY = 128 << 20


def tensor(node, values=(), dtype=F32, shape=None, data=None):
    """Returns (contribution, bytes). Without `shape`, the tensor is a vector."""
    if data is None:
        data = exact.pack(dtype, list(values))
    if shape is None:
        shape = [len(data) // wire.ITEM_BYTES.get(dtype, 1)]
    return new("Contribution", node=node, dtype=dtype, shape=list(shape)), data


def tensor_list(contributions):
    """Returns the same tensors as a TensorList, the form that the C library sends."""
    return new(
        "TensorList",
        nodes=[each.node for each in contributions],
        dtypes=[each.dtype for each in contributions],
        ndims=[len(each.shape) for each in contributions],
        dimensions=[size for each in contributions for size in each.shape],
    )


def push_message(job, tensors=(), sequence=None, round=0, checksum=None, **fields):
    """Returns (message, body). checksum: True computes it, a number is sent unchanged.

    The pushes of a test take turns between the two forms of the protocol, `contributions` and
    `tensors`. So a repeated push usually has the form that the first one had not.
    """
    body = b"".join(data for _, data in tensors)
    if checksum is True:
        checksum = xxh3_64_intdigest(body)
    sequence = next(numbers) if sequence is None else sequence
    contributions = [contribution for contribution, _ in tensors]
    if next(pushes) % 2 == 0 and not any(each.has("buffer") for each in contributions):
        fields.setdefault("tensors", tensor_list(contributions))
    else:
        fields.setdefault("contributions", contributions)
    message = new("Push", job=job, round=round, sequence=sequence, body_checksum=checksum, **fields)
    return message, body


def long_pull(job, id, count, round, wait_ms):
    """Returns an encoded pull that names node 0 `count` times."""
    pull = bytes_field(1, job.encode()) + b"\x10" + varint(round) + bytes_field(3, bytes(count))
    header = b"\x08" + varint(id) + bytes_field(8, pull + b"\x20" + varint(wait_ms))
    return wire.frame(header)


class ServerCase(unittest.TestCase):
    """Tests that share one server. The server must stop with exit status 0."""

    OPTIONS = ()
    LISTEN = ("127.0.0.1:0",)
    UNIX = False  # True: the server also has a Unix socket

    @classmethod
    def setUpClass(cls):
        cls.server = Server(*cls.OPTIONS, listen=cls.LISTEN, unix=cls.UNIX).start()

    @classmethod
    def tearDownClass(cls):
        """Checks that the server has freed all requests and jobs, and that it stops normally."""
        try:
            cls.expect_nothing_held()
        finally:
            cls.server.stop()

    @classmethod
    def expect_nothing_held(cls):
        conn = cls.server.connect()
        try:
            for job in conn.call("list_jobs").result.jobs:
                conn.call("delete_job", job=job)
        finally:
            conn.close()
        for name in (
            "jobs",
            "connections",
            "bodies_receiving",
            "pushes_waiting",
            "pulls_waiting",
            "folds_running",
            "memory_used_bytes",
            "memory_borrowed_bytes",
            "staging_used_bytes",
            "results_used_bytes",
            "accumulators_used_bytes",
        ):
            cls.until_metric(name, 0)

    def setUp(self):
        if self.server.process.poll() is not None:
            self.fail(f"the server has died:\n{self.server.log()[-6000:]}")
        self.conn = self.connect()

    def connect(self):
        conn = self.server.connect()
        self.addCleanup(conn.close)
        return conn

    # -- Metrics of the server: conditions to wait for, instead of sleeping ----------------------

    @classmethod
    def metric(cls, name):
        found = re.search(rf"^gradfoldd_{name} (\S+)$", cls.server.http("/metrics"), re.MULTILINE)
        return float(found[1])

    @classmethod
    def until_metric(cls, name, value):
        wait_until(lambda: cls.metric(name) == value, f"{name} = {value}, not {cls.metric(name)}")

    def until_calm(self):
        """Waits until the server has finished all work for earlier connections."""
        for name in ("bodies_receiving", "pushes_waiting", "pulls_waiting"):
            self.until_metric(name, 0)

    # -- Checks ---------------------------------------------------------------------------------

    def expect(self, reply, code, *words):
        """Checks the code of a reply. words: regular expressions that its message must match."""
        self.assertEqual(wire.CODES[reply.code], wire.CODES[code], reply)
        for word in words:
            self.assertRegex(reply.message.replace(", ", ","), word)
        return reply

    def expect_growth_below(self, growth_bytes, limit_bytes):
        """Checks by how much the server's process has grown. With a sanitizer, that size depends on
        which freed blocks the sanitizer happens to keep, so only the release build is judged."""
        if not has_sanitizer(binary()):
            self.assertLess(growth_bytes, limit_bytes)

    def expect_shapes(self, reply, code, node, *shapes):
        """Checks an error that names a node and the shapes."""
        self.expect(reply, code, rf"\bnode {node}\b")
        listed = [
            re.sub(r"[\sx×,]+", ",", text.strip("[]()"))
            for text in re.findall(r"[\[(][\d\sx×,]*[\])]", reply.message)
        ]
        for shape in shapes:
            self.assertIn(",".join(map(str, shape)), listed, reply.message)

    def expect_alive(self, conn=None):
        """Checks that the server still answers: on this connection, or on a new one."""
        own = conn or self.connect()
        self.expect(own.call("list_jobs"), OK)
        if conn is None:
            own.close()

    def expect_broken(self, conn, code):
        """Checks that one reply with id 0 comes, and then the end of the connection."""
        reply = conn.receive()
        self.assertEqual(reply.id, 0, reply)
        self.expect(reply, code)
        self.assertTrue(conn.ended(), "the connection stays open")

    # -- jobs -----------------------------------------------------------------------------------

    def name(self):
        return f"{type(self).__name__}.{self._testMethodName}.{next(numbers)}"[-255:]

    def spec(self, nodes, world_size=1, **fields):
        fields.setdefault("name", self.name())
        return new("JobSpec", nodes=list(nodes), world_size=world_size, **fields)

    def create(self, nodes, world_size=1, **fields):
        """Creates a job with a new name and returns the name."""
        spec = self.spec(nodes, world_size, **fields)
        reply = self.expect(self.conn.call("create_job", spec=spec), OK)
        self.assertTrue(reply.result.created)
        return spec.name

    def vector_job(self, size=4, world_size=1, **fields):
        """Creates a job with one f32 vector."""
        return self.create([wire.node(F32, [size])], world_size, **fields)

    def push(self, job, tensors=(), code=OK, conn=None, **fields):
        message, body = push_message(job, tensors, **fields)
        return self.expect((conn or self.conn).call("push", message, body), code)

    def accept(self, job, tensors=(), **fields):
        reply = self.push(job, tensors, **fields)
        self.assertEqual(reply.result.verdict, wire.ACCEPTED)
        return reply.result

    def duplicate(self, job, tensors=(), **fields):
        reply = self.push(job, tensors, **fields)
        self.assertEqual(reply.result.verdict, wire.DUPLICATE)
        return reply.result

    def pull(self, job, nodes=(), code=OK, conn=None, round=0, wait_ms=0, **fields):
        return self.expect(
            (conn or self.conn).call(
                "pull", job=job, round=round, nodes=list(nodes), wait_ms=wait_ms, **fields
            ),
            code,
        )

    def pull_closed(self, job, round=0, nodes=()):
        """Pulls a round that closes soon. Returns the gradients and the values of each."""
        reply = self.pull(job, nodes, round=round, wait_ms=int(wire.DEADLINE * 1000))
        self.assertEqual((reply.result.round, reply.result.state), (round, wire.CLOSED))
        return reply.result.gradients, self.values(reply)

    def values(self, reply):
        """Returns the tensors of a pull as lists, in their order."""
        values, at = [], 0
        for gradient in reply.result.gradients:
            size = wire.ITEM_BYTES[gradient.dtype] * wire.elements(gradient.shape)
            values.append(exact.unpack(gradient.dtype, reply.body[at : at + size]))
            at += size
        return values

    def close_round(self, job, round=0):
        return self.expect(self.conn.call("close_round", job=job, round=round), OK).result.round

    def close_and_pull(self, job, round=0, nodes=()):
        """Closes a round by request and returns the values of its nodes."""
        self.close_round(job, round)
        return self.pull_closed(job, round, nodes)[1]

    def rounds(self, job):
        """Returns {number: RoundStatus} of a job."""
        status = self.expect(self.conn.call("describe_job", job=job), OK).result.job
        return {status.round: status for status in status.rounds}

    # -- Pushes in parts ------------------------------------------------------------------------

    def half_push(self, job, tensors, conn=None, cut=None, **fields):
        """Sends a push without the last bytes of its body. Returns (connection, id, missing
        bytes)."""
        conn = conn or self.connect()
        message, body = push_message(job, tensors, **fields)
        id, cut = conn.take_id(), max(1, len(body) // 2) if cut is None else cut
        header = wire.request_header("push", id, message)
        conn.send_raw(wire.PREFIX.pack(wire.MAGIC, len(header), len(body)) + header)
        conn.send_raw(body[:cut])
        return conn, id, body[cut:]
