"""Jobs with error feedback, also over `kill -9`."""

import os
import random
import struct
import tempfile
import unittest

import exact
import wire
from case import ServerCase, push_message, tensor
from server import Server
from wire import BF16, F32, I4_BLOCK, I8_BLOCK, IN_ORDER, INVALID_ARGUMENT, OK, node

SIZE = 3 * 2048 + 5  # with its residuals, a node of this size has a place of its own on a disk
ROUNDS = 9


class ErrorFeedback(ServerCase):
    def ask(self, conn, *arguments, **fields):
        return self.expect(conn.call(*arguments, **fields), OK)

    def spec_of_all(self, **fields):
        nodes = [
            node(I4_BLOCK, [4 * SIZE]),
            node(I8_BLOCK, [SIZE]),
            node(BF16, [7]),
            node(F32, [7]),
        ]
        return self.spec(nodes, 2, retain_rounds=3, error_feedback=True, **fields)

    def message(self, job, round, worker):
        rng = random.Random(2 * round + worker)
        tensors = [
            tensor(1, dtype=I8_BLOCK, shape=[SIZE], data=exact.draw_blocks(I8_BLOCK, rng, SIZE, 9)),
            tensor(3, [rng.random() for _ in range(7)]),
        ]
        if round % 3 != 1:  # without contributions, the residuals stay
            tensors += [
                tensor(
                    0,
                    dtype=I4_BLOCK,
                    shape=[4 * SIZE],
                    data=exact.draw_blocks(I4_BLOCK, rng, 4 * SIZE, 9),
                ),
                tensor(
                    2,
                    dtype=BF16,
                    shape=[7],
                    data=exact.pack_patterns(BF16, [0x3F00 + rng.randrange(256) for _ in range(7)]),
                ),
            ]
        return push_message(job, tensors, sequence=round, round=round, worker=worker, final=True)

    def play(self):
        """Returns the sums of all rounds from a server that is killed in each round."""
        sums = []
        with tempfile.TemporaryDirectory(prefix="gradfold-", dir="/var/tmp") as folder:
            spec = self.spec_of_all()
            server = Server("--state-dir", folder).start()
            self.ask(server.connect(), "create_job", spec=spec)
            for round in range(ROUNDS):
                self.ask(server.connect(), "push", *self.message(spec.name, round, 0))
                server.kill()
                server = Server("--state-dir", folder).start()
                conn = server.connect()
                self.ask(conn, "push", *self.message(spec.name, round, 1))
                if round % 2 == 0:
                    server.kill()
                    server = Server("--state-dir", folder).start()
                    conn = server.connect()
                reply = self.ask(
                    conn, "pull", job=spec.name, round=round, wait_ms=int(wire.DEADLINE * 1000)
                )
                sums.append(bytes(reply.body))
            server.stop()
        return sums

    def test_a_killed_server_gives_the_same_bits(self):
        spec = self.spec_of_all()
        self.ask(self.conn, "create_job", spec=spec)
        want = []
        for round in range(ROUNDS):
            for worker in range(2):
                self.ask(self.conn, "push", *self.message(spec.name, round, worker))
            reply = self.pull(spec.name, round=round, wait_ms=int(wire.DEADLINE * 1000))
            want.append(bytes(reply.body))
        for round, (is_, should) in enumerate(zip(self.play(), want)):
            self.assertTrue(is_ == should, f"round {round}")

    def test_small_values_are_not_lost(self):
        for error_feedback, least, most in ((False, 0, 0), (True, 36, 44)):
            job = self.create([node(I8_BLOCK, [2])], error_feedback=error_feedback)
            total = 0
            for round in range(40):  # 1 / 127 is the smallest step beside 1000
                data = struct.pack("<f2b", 1000 / 127, 127, 0)
                small = struct.pack("<f2b", 1 / 127, 0, 127)
                self.accept(
                    job,
                    [
                        tensor(0, dtype=I8_BLOCK, shape=[2], data=data),
                        tensor(0, dtype=I8_BLOCK, shape=[2], data=small),
                    ],
                    round=round,
                    final=True,
                )
                reply = self.pull(job, round=round, wait_ms=int(wire.DEADLINE * 1000))
                total += exact.decoded(I8_BLOCK, 2, bytes(reply.body))[1]
            self.assertTrue(least <= total <= most, total)

    def test_retained_rounds_cost_only_their_sums(self):
        size, rounds = 1 << 17, 65  # the residuals of all rounds would be 34 MB, their sums are 4.5
        data = exact.draw_blocks(I4_BLOCK, random.Random(1), size, 9)
        tensors = [tensor(0, dtype=I4_BLOCK, shape=[size], data=data)]
        with tempfile.TemporaryDirectory(prefix="gradfold-", dir="/var/tmp") as folder:
            options = "--memory", "32MiB", "--state-dir", folder
            spec = self.spec([node(I4_BLOCK, [size])], 1, retain_rounds=rounds, error_feedback=True)
            sums = []
            with Server(*options) as server:
                conn = server.connect()
                self.ask(conn, "create_job", spec=spec)
                for round in range(rounds + 2):
                    self.ask(
                        conn,
                        "push",
                        *push_message(spec.name, tensors, sequence=round, round=round, final=True),
                    )
                    sums.append(
                        bytes(
                            self.ask(
                                conn,
                                "pull",
                                job=spec.name,
                                round=round,
                                wait_ms=int(wire.DEADLINE * 1000),
                            ).body
                        )
                    )
            self.assertLess(sum(f.stat().st_blocks * 512 for f in os.scandir(folder)), 30e6)
            with Server(*options) as server:
                reply = self.ask(server.connect(), "pull", job=spec.name, round=2)
                self.assertTrue(bytes(reply.body) == sums[2])

    def test_many_workers_retain_fewer_rounds(self):
        for world_size, most in ((1, 128), (65536, 32)):
            spec = self.spec([], world_size, retain_rounds=most + 1)
            self.expect(
                self.conn.call("create_job", spec=spec), wire.RESOURCE_EXHAUSTED, f"at most {most}"
            )

    def test_it_needs_exact_sums(self):
        spec = self.spec([node(BF16, [1])], error_feedback=True, accumulation=IN_ORDER)
        self.expect(self.conn.call("create_job", spec=spec), INVALID_ARGUMENT, "EXACT")


if __name__ == "__main__":
    unittest.main()
