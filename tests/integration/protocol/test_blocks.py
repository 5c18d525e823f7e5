"""Nodes and contributions of block dtypes: a code for each element, a scale for each block."""

import math
import random

import exact
import pytest
import wire
from case import tensor
from shared import SharedCase, lying
from wire import (
    BF16,
    DTYPE_MISMATCH,
    EXACT,
    F32,
    F64,
    IN_ORDER,
    INVALID_ARGUMENT,
    MALFORMED,
    MEAN,
    NON_FINITE,
    OK,
    SUM,
    node,
)

LARGE = 6 << 20  # elements; the server folds such final pushes in place


class I8Block(SharedCase):
    dtype, block, most = wire.I8_BLOCK, 2048, 127

    def packed(self, scales, codes):
        return exact.pack_blocks(self.dtype, scales, codes)

    def pull_sums(self, job):
        """Waits for the sums of the round, and returns their bytes."""
        return self.pull(job, wait_ms=int(wire.DEADLINE * 1000)).body

    def expect_sums(self, job, columns, reduction=SUM):
        """Compares the nodes F32, F64 and self.dtype of a job with the exact sums."""
        want = b"".join(
            (
                exact.expected_bytes(F32, columns, reduction),
                exact.expected_bytes(F64, columns, reduction),
                exact.expected_bytes(self.dtype, columns, reduction),
            )
        )
        self.assertEqual(self.pull_sums(job), want)

    @pytest.mark.slow
    @pytest.mark.ci
    def test_sums_are_exact_in_every_order(self):
        rng = random.Random(7)
        for size, spread in ((1, 1), (33, 9), (self.block, 30), (4101, 60), (self.block + 1, 100)):
            data = [exact.draw_blocks(self.dtype, rng, size, spread) for _ in range(5)]
            columns = list(zip(*(exact.decoded(self.dtype, size, one) for one in data)))
            for reduction in (wire.SUM, MEAN):
                rng.shuffle(data)
                job = self.create(
                    [node(t, [size]) for t in (F32, F64, self.dtype)], reduction=reduction
                )
                for number, one in enumerate(data):
                    self.accept(
                        job,
                        [
                            tensor(id, shape=[size], dtype=self.dtype, data=one)
                            for id in rng.sample(range(3), 3)
                        ],
                        final=number == 4,
                    )
                self.expect_sums(job, columns, reduction)

    def test_it_can_be_mixed_with_floats_and_averaged(self):
        job = self.create([node(F32, [3])], reduction=MEAN)
        data = self.packed([0.5], [1, -self.most - 1, self.most])
        self.accept(job, [tensor(0, dtype=self.dtype, shape=[3], data=data)])
        self.accept(job, [tensor(0, [1, 2, 3], BF16), tensor(0, [3, 3, 3])], final=True)
        columns = [(0.5, 1, 3), ((-self.most - 1) / 2, 2, 3), (self.most / 2, 3, 3)]
        self.assertEqual(self.pull_sums(job), exact.expected_bytes(F32, columns, MEAN))

    def test_sums_without_contributions_and_empty_tensors(self):
        job = self.create([node(self.dtype, [2, 3]), node(self.dtype, [0]), node(self.dtype)])
        self.accept(
            job,
            [
                tensor(1, dtype=self.dtype, shape=[0], data=b""),
                tensor(2, dtype=self.dtype, shape=[], data=self.packed([2], [5])),
            ],
            final=True,
        )
        self.assertEqual(
            self.pull_sums(job),
            self.packed([0], [0] * 6) + self.packed([10 / self.most], [self.most]),
        )

    def test_a_scale_that_is_not_finite_is_refused(self):
        size = 5 * self.block
        job = self.create([node(F32, [3]), node(self.dtype, [size])])
        for scale, bad in enumerate((math.nan, math.inf, -math.inf, math.nan, math.inf)):
            scales = [1.0] * 5
            scales[scale] = bad
            data = self.packed(scales, [-1] * size)
            reply = self.push(
                job,
                [tensor(0, [1, 2, 3]), tensor(1, dtype=self.dtype, shape=[size], data=data)],
                NON_FINITE,
            )
            self.assertRegex(reply.message, rf"node 1\b.*\b{scale * self.block}\b")

    def test_what_does_not_fit_is_refused(self):
        spec = self.spec([node(F32), node(self.dtype, [4])], accumulation=IN_ORDER)
        self.expect(self.conn.call("create_job", spec=spec), INVALID_ARGUMENT, "node 1", "EXACT")
        job = self.create([node(self.dtype, [4]), node(wire.I32, [4])], accumulation=EXACT)
        self.push(job, [tensor(0, [1, 2, 3, 4])], DTYPE_MISMATCH)
        codes = tensor(1, dtype=self.dtype, shape=[4], data=self.packed([0], [0] * 4))
        self.push(job, [codes], DTYPE_MISMATCH)
        for length in (4, 5, 7, 9, 16):
            self.push(job, [tensor(0, dtype=self.dtype, shape=[4], data=bytes(length))], MALFORMED)

    def test_sums_that_are_not_finite_have_the_scale_nan(self):
        job = self.create([node(self.dtype, [self.block + 1])], non_finite=wire.PROPAGATE)
        data = self.packed([math.inf, 1], [1] * (self.block + 1))
        self.accept(
            job, [tensor(0, dtype=self.dtype, shape=[self.block + 1], data=data)], final=True
        )
        self.assertEqual(
            self.pull_sums(job),
            self.packed([math.nan, 1 / self.most], [0] * self.block + [self.most]),
        )

    def test_final_pushes_in_shared_memory_give_the_same_bytes(self):
        """They are folded in place if they arrive within 20 ms."""
        rng = random.Random(8)
        blocks = exact.blocks(self.dtype, LARGE)
        data = [exact.draw_blocks(self.dtype, rng, self.block, 40) for _ in range(3)]
        values = [exact.decoded(self.dtype, self.block, one) for one in data]
        sums = exact.encoded(self.dtype, map(sum, zip(*values)))
        job = self.create([node(self.dtype, [LARGE])], world_size=3)
        conns = [self.connect_local() for _ in range(3)]
        memories = [self.buffer(len(sums) * blocks, conn=conn) for conn in conns]
        for memory, one in zip(memories, data):
            memory.map[:] = one[:4] * blocks + one[4:] * blocks
        for round in range(2):
            ids = [
                self.send_shared(
                    job,
                    [lying(0, 1, 0, [LARGE], self.dtype)],
                    conn,
                    worker=worker,
                    final=True,
                    round=round,
                )
                for worker, conn in enumerate(conns)
            ]
            bad = round == 1
            for worker, (conn, id) in enumerate(zip(conns, ids)):
                self.expect(conn.wait(id), NON_FINITE if bad and worker == 1 else OK)
            memories[1].write(4 * (blocks - 1), [math.inf])
        body = self.pull_sums(job)
        self.assertEqual(body, sums[:4] * blocks + sums[4:] * blocks)
        self.assertEqual(self.view(job).result.gradients[0].offset % 4, 0)


class I4Block(I8Block):
    dtype, block, most = wire.I4_BLOCK, 128, 7
