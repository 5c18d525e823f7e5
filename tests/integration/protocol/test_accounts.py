"""What clients make the server keep is in its accounts, which the metrics show."""

import socket

import pytest
import wire
from case import ServerCase, push_message, tensor
from wire import F32, INVALID_ARGUMENT, OK, PREFIX, node

MIB = 1 << 20
ACCOUNTS = (
    "staging_used_bytes",
    "results_used_bytes",
    "accumulators_used_bytes",
    "memory_kept_bytes",
)


class Accounts(ServerCase):
    OPTIONS = ("--memory", "256MiB")
    CLIENTS = 100

    def outside(self):
        """Returns the memory of the process that is in no account."""
        return self.server.memory_bytes() - sum(map(self.metric, ACCOUNTS))

    def expect_accounted(self, attack):
        before = self.outside()
        attack()
        self.expect_growth_below(self.outside() - before, 16 * MIB)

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
        port = f":{self.server.address[1]:04X}"
        with open("/proc/net/tcp", encoding="ascii") as file:
            unsent = [
                int(fields[4].split(":")[0], 16)
                for fields in map(str.split, file)
                if fields[1].endswith(port)
            ]
        self.assertLess(max(unsent), MIB / 2)  # in the kernel, for each connection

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

    @pytest.mark.slow
    def test_long_headers_that_were_read(self):
        names = ["x" * 200 + str(i) for i in range(15_000)] + ["twice", "twice"]
        spec = self.spec([node(F32, [1], name=name) for name in names])

        def attack():
            for _ in range(4):
                conn = self.connect()
                self.expect(conn.call("create_job", spec=spec), INVALID_ARGUMENT)

        attack()  # the allocator keeps some memory for the next header
        self.expect_accounted(attack)

    def test_lists_of_tensors_whose_body_does_not_come(self):
        job, n = self.vector_job(1), 8000
        self.addCleanup(self.conn.call, "delete_job", job=job)
        message, body = push_message(job, [tensor(0, [1])] * n)
        before, conn = self.metric("staging_used_bytes"), self.connect()
        header = wire.request_header("push", 1, message)
        conn.send_raw(PREFIX.pack(wire.MAGIC, len(header), len(body)) + header)
        self.until_metric("bodies_receiving", 1)
        self.assertGreater(self.metric("staging_used_bytes"), before + 16 * n)
        conn.close()
        self.until_metric("staging_used_bytes", before)
