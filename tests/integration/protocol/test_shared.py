# Tests sharing.c, ticket.c.
"""The way to the Unix socket, buffers, and pushes from them."""

import itertools
import os
import resource
import unittest

import exact
import wire
from case import push_message
from server import Server, wait_until
from shared import SharedCase, lying
from wire import (
    DUPLICATE,
    F32,
    INVALID_ARGUMENT,
    MALFORMED,
    NON_FINITE,
    NOT_FOUND,
    OK,
    RESOURCE_EXHAUSTED,
)
from xxhash import xxh3_64_intdigest

LARGE = 2 << 20  # elements; the thread pool copies such a push


class Hello(SharedCase):
    def test_a_ticket_leads_to_the_same_server_once(self):
        over_tcp = self.expect(self.conn.call("hello", protocol=1), OK).result
        self.assertEqual(over_tcp.unix_path, self.server.unix)
        self.assertTrue(os.path.isabs(over_tcp.unix_path))
        self.assertEqual((len(over_tcp.ticket), len(over_tcp.proof)), (32, 32))
        proofs = [
            self.hello(ticket)
            for ticket in (
                None,
                "",
                "0" * 32,
                over_tcp.proof,
                over_tcp.ticket[:-1],
                over_tcp.ticket,
                over_tcp.ticket,
            )
        ]
        self.assertEqual(proofs, [None] * 5 + [over_tcp.proof, None])

    def hello(self, ticket):
        """Returns the proof of the Unix socket, or None."""
        result = self.expect(self.local.call("hello", protocol=1, ticket=ticket), OK).result
        self.assertFalse(result.has("ticket"))
        return result.proof if result.has("proof") else None

    def test_a_ticket_ends_with_its_connection(self):
        conn = self.server.connect()
        old = conn.call("hello", protocol=1).result.ticket
        new = conn.call("hello", protocol=1).result.ticket
        self.assertIsNone(self.hello(old))
        conn.close()
        self.until_metric("connections", 2)  # self.conn and self.local
        self.assertIsNone(self.hello(new))

    def test_a_server_without_a_socket_names_none(self):
        with Server() as other:
            conn = other.connect()
            self.addCleanup(conn.close)
            self.assertFalse(conn.call("hello", protocol=1).result.has("unix_path"))

    def test_by_default_the_socket_is_for_the_servers_own_user(self):
        with Server(environment={"GRADFOLDD_UNIX": None}) as other:
            conn = other.connect()
            self.addCleanup(conn.close)
            folder = os.path.dirname(conn.call("hello", protocol=1).result.unix_path)
            self.assertEqual(os.stat(folder).st_mode & 0o777, 0o700)
        self.assertFalse(os.path.exists(folder))


class Pushes(SharedCase):
    def test_a_tensor_may_lie_anywhere_in_a_buffer(self):
        job = self.create([wire.node(F32, [4]), wire.node(F32, [2])])
        memory = self.buffer(4096)
        memory.write(3, [1, 2, 3, 4])
        memory.write(4096 - 8, [5, 6])
        tensors = [lying(1, 1, 4096 - 8, [2]), lying(0, 1, 3, [4])]
        self.push_shared(job, tensors, final=True)
        self.assertEqual(self.pull_closed(job)[1], [[1, 2, 3, 4], [5, 6]])

    def test_unix_connections_take_bodies_too(self):
        job = self.vector_job(3)
        message, body = push_message(
            job, [(lying(0, None, None, [3]), exact.pack(F32, [1, 2, 3]))], final=True
        )
        self.expect(self.local.call("push", message, body), OK)
        self.assertEqual(self.pull_closed(job)[1], [[1, 2, 3]])

    def test_the_memory_is_the_clients_again_with_the_answer(self):
        job = self.vector_job(LARGE, world_size=2)
        memory = self.buffer(4 * LARGE)
        memory.map[:] = exact.pack(F32, [1.5]) * LARGE
        self.push_shared(job, [lying(0, 1, 0, [LARGE])])
        memory.map[:] = exact.pack(F32, [7]) * LARGE
        self.close_round(job)
        self.assertEqual(set(self.pull_closed(job)[1][0]), {1.5})

    def test_final_pushes_of_all_workers_are_summed(self):
        job = self.vector_job(LARGE, world_size=3)
        self.push_from_all(job, LARGE, workers=3)
        self.assertEqual(set(self.pull_closed(job)[1][0]), {7})

    def test_ignored_tensors_lie_there_too(self):
        job = self.create([wire.node(F32, [2], requires_grad=False), wire.node(F32, [2])])
        memory = self.buffer(4096)
        memory.write(8, [1, 2])
        result = self.push_shared(
            job, [lying(0, 1, 4092, [1], F32), lying(1, 1, 8, [2])], final=True
        ).result
        self.assertEqual(result.ignored, 1)
        self.assertEqual(self.pull_closed(job, nodes=[1])[1], [[1, 2]])

    def test_a_repeated_key_may_take_another_way(self):
        job = self.vector_job(2, world_size=2)
        memory = self.buffer(64)
        memory.write(0, [1, 2])
        data = exact.pack(F32, [1, 2])
        check = xxh3_64_intdigest(data)
        self.push_shared(job, [lying(0, 1, 0, [2])], sequence=9, body_checksum=check)
        message, body = push_message(job, [(lying(0, None, None, [2]), data)], 9, checksum=check)
        self.assertEqual(
            self.expect(self.conn.call("push", message, body), OK).result.verdict, DUPLICATE
        )
        again = self.push_shared(job, [lying(0, 1, 0, [2])], sequence=9, body_checksum=check)
        self.assertEqual(again.result.verdict, DUPLICATE)
        self.push_shared(job, [lying(0, 1, 0, [2])], wire.CONFLICT, sequence=9)

    def test_checksum_and_non_finite_values_are_looked_at(self):
        for size in (2, LARGE):
            job = self.vector_job(size, world_size=2)
            memory = self.buffer(4 * size, size)
            self.push_shared(
                job, [lying(0, size, 0, [size])], wire.CHECKSUM_MISMATCH, body_checksum=1
            )
            memory.write(4 * size - 4, [float("nan")])
            reply = self.push_shared(job, [lying(0, size, 0, [size])], NON_FINITE)
            self.assertRegex(reply.message, r"node 0\b")
            self.close_round(job)
            self.assertEqual(set(self.pull_closed(job)[1][0]), {0})

    def test_tensors_must_lie_within_a_buffer_of_this_connection(self):
        job = self.vector_job(4, world_size=2)
        self.buffer(64)
        self.buffer(64, 2, conn=self.connect_local())
        top = (1 << 64) - 1
        for tensor, words in (
            (lying(0, 3, 0, [4]), r"no buffer 3"),
            (lying(0, 2, 0, [4]), r"no buffer 2"),
            (lying(0, 1, 49, [4]), r"beyond buffer 1\b.*\b64"),
            (lying(0, 1, 64, [4]), r"beyond buffer 1"),
            (lying(0, 1, top, [4]), r"beyond buffer 1"),
            (lying(0, 1, top - 14, [4]), r"beyond buffer 1"),
        ):
            reply = self.push_shared(job, [tensor], INVALID_ARGUMENT)
            self.assertRegex(reply.message, words)
            self.assertRegex(reply.message, r"node 0\b")
        self.push_shared("none", [lying(0, 3, 0, [4])], NOT_FOUND)
        self.push_shared(job, [lying(0, 3, 0, [5])], wire.SHAPE_MISMATCH)
        self.push_shared(job, [lying(0, 1, 48, [4])])

    def test_a_push_lies_in_buffers_or_in_its_body(self):
        job = self.vector_job(2, world_size=2)
        self.buffer(64)
        inline = lying(0, None, None, [2])
        for mixed in ([lying(0, 1, 0, [2]), inline], [inline, lying(0, 1, 0, [2])]):
            self.push_shared(job, mixed, INVALID_ARGUMENT)
            message, body = push_message(job, [(t, b"\0" * 8) for t in mixed])
            self.expect(self.local.call("push", message, body[:8]), INVALID_ARGUMENT)
        message, body = push_message(job, [(lying(0, 1, 0, [2]), b"\0" * 8)])
        self.expect(self.local.call("push", message, body), MALFORMED, "buffer")
        self.expect_alive(self.local)

    def test_a_dropped_buffer_is_gone_and_what_was_pushed_from_it_stays(self):
        job = self.vector_job(LARGE, world_size=2)
        memory = self.buffer(4 * LARGE)
        memory.map[:] = exact.pack(F32, [2]) * LARGE
        id = self.send_shared(job, [lying(0, 1, 0, [LARGE])])
        dropped = self.local.send("drop_buffer", buffer=1)
        self.expect(self.local.wait(id), OK)
        self.expect(self.local.wait(dropped), OK)
        self.push_shared(job, [lying(0, 1, 0, [LARGE])], INVALID_ARGUMENT)
        self.expect(self.local.call("drop_buffer", buffer=1), INVALID_ARGUMENT, r"\b1\b")
        self.close_round(job)
        self.assertEqual(set(self.pull_closed(job)[1][0]), {2})

    def test_on_tcp_memory_cannot_be_shared(self):
        job = self.vector_job(2, world_size=2)
        for op, fields in (
            ("add_buffer", {"buffer": 1, "bytes": 8}),
            ("drop_buffer", {"buffer": 1}),
            ("end_view", {"pull": 1}),
        ):
            self.expect(self.conn.call(op, **fields), INVALID_ARGUMENT, "Unix")
        self.push_shared(job, [lying(0, 1, 0, [2])], INVALID_ARGUMENT, conn=self.conn)
        self.expect_alive(self.conn)


class Buffers(SharedCase):
    OPTIONS = ("--memory", "256MiB")

    def test_nobody_can_resize_a_buffer(self):
        memory = self.buffer(5000)
        for size in (4096, 5001):
            with self.assertRaises(PermissionError):
                os.ftruncate(memory.fd, size)
        self.assertEqual(os.fstat(memory.fd).st_size, 5000)

    def test_a_number_is_the_clients_and_used_once(self):
        self.add(4096, 7)
        self.add(4096, 7, INVALID_ARGUMENT)
        self.add(4096, 0, INVALID_ARGUMENT)
        self.add(0, 8, INVALID_ARGUMENT)
        self.add(4096, (1 << 64) - 1)
        self.expect(self.local.call("drop_buffer", buffer=7), OK)
        self.add(4096, 7)

    def test_many_may_be_added_without_waiting(self):
        ids = [
            self.local.send("add_buffer", buffer=i, bytes=1 << (10 + i % 11)) for i in range(1, 40)
        ]
        for id in ids:
            self.assertIsNotNone(self.expect(self.local.wait(id), OK).fd)

    def test_buffers_and_their_bytes_are_limited(self):
        self.add(96 << 20, 1)
        self.add(96 << 20, 2)
        reply = self.add(96 << 20, 3, RESOURCE_EXHAUSTED, conn=self.connect_local())
        self.assertRegex(reply.message, "GRADFOLDD_MEMORY")
        self.expect(self.local.call("drop_buffer", buffer=2), OK)
        self.add(96 << 20, 2)
        self.expect(self.local.call("drop_buffer", buffer=1), OK)
        for number in range(3, 258):
            self.add(1, number)
        self.add(1, 258, RESOURCE_EXHAUSTED)
        other = self.connect_local()
        self.local.close()  # the server then unmaps 96 MiB

        def added():
            return other.call("add_buffer", buffer=1, bytes=192 << 20).code == OK

        wait_until(added, "the budget is free again")

    def test_a_process_without_descriptors_says_so(self):
        pid = self.server.process.pid
        self.expect_alive(self.local)
        taken = set(map(int, os.listdir(f"/proc/{pid}/fd")))
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        lowest_free = next(fd for fd in itertools.count() if fd not in taken)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (lowest_free, limits[1]))
        try:
            self.add(4096, code=RESOURCE_EXHAUSTED)
        finally:
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        self.add(4096)


if __name__ == "__main__":
    unittest.main()
