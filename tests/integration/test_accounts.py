# Tests malloc.c.
"""What clients make the server keep is in its accounts, which the metrics show."""

import contextlib
import os
import socket

import wire
from case import ServerCase, long_pull, push_message, tensor
from server import binary, has_sanitizer
from test_kept import KeptCase
from wire import F32, INVALID_ARGUMENT, OK, PREFIX, RESOURCE_EXHAUSTED, new, node

KIB = 1 << 10
MIB = 1 << 20
ACCOUNTS = ("memory_used_bytes", "staging_kept_bytes", "jobs_used_bytes")


def unsent_bytes(server):
    """Returns the bytes that the kernel keeps for each TCP socket of the server."""
    port = f":{server.address[1]:04X}"
    with open("/proc/net/tcp", encoding="ascii") as file:
        return [int(fields[4].split(":")[0], 16) for fields in map(str.split, file)
                if fields[1].endswith(port)]


class Readers(KeptCase):
    def test_pulls_that_nobody_reads_need_little_memory_with_tls(self):
        self.start("--memory", "128MiB")
        worker, count = self.connect("job=a"), 100
        self.ok(self.create(worker, "a", node(F32, [MIB])))
        self.play(worker, "a", 4 * MIB, 0)
        before = self.server.memory_bytes()
        for _ in range(count):
            conn = self.connect("job=a", "role=reader")
            conn.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            with contextlib.suppress(OSError, EOFError):  # the server may end the connection
                conn.send_raw(wire.frame(wire.request_header("pull", 9, job="a", round=0)) * 70)
                conn.read(1)  # the server has begun to answer
        own = 0 if has_sanitizer(binary()) else self.server.memory_bytes() - before
        self.assertLess((own + sum(unsent_bytes(self.server))) / count, MIB / 2)
        self.assertEqual(len(worker.call("pull", job="a", round=0).body), 4 * MIB)


class SmallTensors(KeptCase):
    """Their memory comes from malloc()."""

    def stage(self, conn, job, size, count):
        """Pushes to a new job, whose second worker never comes."""
        spec = new("JobSpec", name=job, nodes=[node(F32, [size // 4])], world_size=2)
        self.ok(conn.call("create_job", spec=spec))
        for _ in range(count):
            self.ok(conn.call("push", *push_message(job, [tensor(0, data=bytes(size))])))

    def test_large_pushes_get_the_memory_of_small_ones(self):
        self.start("--memory", "512MiB")
        conn, before = self.connect("job=a*"), self.server.memory_bytes()
        sizes = (32 * KIB, 40 * KIB, 48 * KIB, 56 * KIB)  # the pool keeps each size separately
        for size in sizes:
            self.stage(conn, f"a{size}", size, 40 * MIB // size)
        self.stage(conn, "a-last", 28 * KIB, 10)
        for size in sizes:
            self.ok(conn.call("delete_job", job=f"a{size}"))
        self.stage(conn, "a-large", 4 * MIB, 40)
        if not has_sanitizer(binary()):
            self.assertLess((self.server.memory_bytes() - before) / MIB, 160 + 64)

    def test_the_small_pushes_of_one_token_leave_room_for_those_of_another(self):
        self.start("--memory", "512MiB")
        for job in "ab":
            self.stage(self.connect(f"job={job}"), job, 32 * KIB, 900)
        self.assertGreater(self.server.metric("gradfoldd_staging_used_bytes"), 56 * MIB)

    def test_a_small_accumulator_counts_as_two_pages(self):
        self.start("--memory", "512MiB")
        conn, nodes = self.connect("job=a"), 1000
        self.ok(self.create(conn, "a", *[node(F32, [8])] * nodes))
        message, body = push_message("a", [tensor(i, [1] * 8) for i in range(nodes)] * 16)
        for message.sequence in range(36):  # more tensors than a job can stage
            self.ok(conn.call("push", message, body))
        used = self.server.metric("gradfoldd_accumulators_used_bytes")
        self.assertGreaterEqual(used, nodes * 8 * KIB)

    def test_small_sums_count_as_lists(self):
        self.start("--memory", "128MiB")
        conn = self.connect("job=a")
        reply = self.create(conn, "a", node(F32, [14 * KIB]), retain_rounds=128)
        self.assertEqual(reply.code, RESOURCE_EXHAUSTED)
        self.assertIn("for nodes and", str(reply))
        self.ok(self.create(conn, "a", node(F32, [16 * KIB]), retain_rounds=128))

    def test_a_small_push_counts_as_a_page(self):
        """A client can place each one between blocks that it frees later."""
        self.start("--memory", "512MiB")
        self.stage(self.connect("job=a"), "a", 16, 9000)  # 32 MiB are 8192 pages
        self.assertLess(self.server.metric("gradfoldd_staging_used_bytes"), MIB)

    def test_a_waiting_pull_counts_as_a_page(self):
        self.start("--memory", "1GiB")
        self.ok(self.create(self.connect("job=a"), "a", node(F32, [1])))
        for role in ("worker", "reader"):
            conn = self.connect("job=a", f"role={role}")
            before = self.server.metric("gradfoldd_jobs_used_bytes")
            conn.send_raw(b"".join(long_pull("a", 100 + i, 1, 0, 3_600_000) for i in range(104)))
            self.ok(conn.call("list_jobs"))
            self.assertEqual(self.server.metric("gradfoldd_jobs_used_bytes") - before, 400 * KIB)

    def test_a_retained_round_counts_as_a_page(self):
        self.start("--memory", "128MiB")
        conn = self.connect("job=a*")
        replies = [self.create(conn, f"a{i}", node(F32, [1]), retain_rounds=128) for i in range(8)]
        self.ok(replies[0])
        self.assertEqual(replies[-1].code, RESOURCE_EXHAUSTED)


class Accounts(ServerCase):
    OPTIONS = ("--memory", "256MiB")
    CLIENTS = 100

    def outside(self):
        """Returns the memory of the process that is in no account."""
        return self.server.memory_bytes() - sum(map(self.metric, ACCOUNTS))

    def expect_accounted(self, attack, most_mib=16):
        before = self.outside()
        attack()
        self.assertLess((self.outside() - before) / MIB, most_mib)

    def test_pulls_that_nobody_reads(self):
        job = self.vector_job(MIB)
        self.accept(job, [tensor(0, data=bytes(4 * MIB))], final=True)
        self.pull_closed(job)

        def attack():
            for _ in range(self.CLIENTS):
                conn = self.connect()
                conn.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                for _ in range(70):
                    conn.send("pull", job=job, round=0)
            self.expect_alive()

        self.expect_accounted(attack)
        self.assertLess(max(unsent_bytes(self.server)), MIB / 2)  # for each connection

    def test_nodes_that_require_no_gradient(self):
        """Their tensors are dropped, however large they are."""
        nodes = [node(F32, [MIB], requires_grad=False)] * 64 + [node(F32, [4])]

        def attack():
            job = self.create(nodes, world_size=2)
            for i in range(64):
                message, body = push_message(job, [tensor(i, data=bytes(4 * MIB))])
                self.expect(self.conn.call("push", message, body), OK)
            self.assertEqual(self.metric("staging_used_bytes"), 0)
            self.accept(job, [tensor(0, data=bytes(4 * MIB)), tensor(64, [1] * 4)])

        self.expect_accounted(attack)

    def test_long_headers_that_were_read(self):
        names = ["x" * 200 + str(i) for i in range(15_000)] + ["twice", "twice"]
        spec = self.spec([node(F32, [1], name=name) for name in names])

        def attack():
            for _ in range(4):
                conn = self.connect()
                self.expect(conn.call("create_job", spec=spec), INVALID_ARGUMENT)

        attack()  # the allocator keeps some memory for the next header
        self.expect_accounted(attack)

    def test_gaps_between_waiting_pulls(self):
        """Each pull lies behind a header that is freed. The next header does not fit that gap."""
        job, size, gap = self.vector_job(1), 4 * MIB - 64 * KIB, 13_000
        loops = min(len(os.sched_getaffinity(0)), 4)  # the C library has a heap for each loop
        first, second, third, puller = [self.connect() for _ in range(4 * loops)][::loops]

        def begin(conn, length):
            before = self.metric("received_bytes_total")
            conn.send_raw(wire.frame(bytes(length))[:-1])
            self.until_metric("received_bytes_total", before + PREFIX.size + length - 1)

        def end(conn):
            conn.send_raw(b"\0")
            conn.receive()

        def attack():
            for i in range(30):
                begin(first, size + 16 * i + gap)
                begin(second, size + 16 * i + gap)
                end(first)
                begin(third, size + 16 * i)
                puller.send_raw(long_pull(job, 100 + i, 3000, 0, 3_600_000))
                self.expect(puller.call("list_jobs"), OK)
                end(third)
                end(second)

        begin(first, 4 * MIB - KIB)  # after this, the C library takes such sizes from its heap
        end(first)
        self.expect_accounted(attack, 64)
        self.expect(self.conn.call("delete_job", job=job), OK)
        puller.close()
        self.until_calm()

    def test_lists_of_tensors_whose_body_does_not_come(self):
        """A repeated push has no staging, like one that waits."""
        job, n = self.vector_job(1), 8000
        self.addCleanup(self.conn.call, "delete_job", job=job)
        message, body = push_message(job, [tensor(0, [1])] * n)
        self.expect(self.conn.call("push", message, body), OK)
        before, conn = self.metric("jobs_used_bytes"), self.connect()
        header = wire.request_header("push", 1, message)
        conn.send_raw(PREFIX.pack(wire.MAGIC, len(header), len(body)) + header)
        self.until_metric("bodies_receiving", 1)
        self.assertGreater(self.metric("jobs_used_bytes"), before + 16 * n)
        conn.close()
        self.until_metric("jobs_used_bytes", before)
