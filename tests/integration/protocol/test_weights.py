"""Pushes with weights: sums and means of all dtypes, compared with exact arithmetic."""

import random
import unittest

import exact
import wire
from case import ServerCase, tensor
from wire import CONFLICT, F32, IN_ORDER, INVALID_ARGUMENT, MEAN, OK, RESOURCE_EXHAUSTED, SUM, node

DTYPES = (wire.F32, wire.F64, wire.F16, wire.BF16, wire.I32, wire.I64, *wire.BLOCKS)
SIZE = 37
MOST = 1 << 24


def draw(rng, dtype):
    """Returns the bytes of a tensor, and its values."""
    if dtype in wire.BLOCKS:
        data = exact.draw_blocks(dtype, rng, SIZE, 20)
        return data, exact.decoded(dtype, SIZE, data)
    data = exact.pack(dtype, [rng.randrange(-63, 64) for _ in range(SIZE)])
    return data, exact.unpack(dtype, data)


class Weights(ServerCase):
    def play(self, rng, reduction, weights):
        nodes = [node(dtype, [SIZE]) for dtype in DTYPES]
        job = self.create(nodes, reduction=reduction, non_finite=wire.PROPAGATE)  # f16 overflows
        values = [[] for _ in DTYPES]
        for number, weight in enumerate(weights):
            tensors = []
            for id, dtype in enumerate(DTYPES):
                data, numbers = draw(rng, dtype)
                values[id].append(numbers)
                tensors.append(tensor(id, shape=[SIZE], dtype=dtype, data=data))
            self.accept(job, tensors, weight=weight, final=number + 1 == len(weights))
        reply = self.pull(job, wait_ms=int(wire.DEADLINE * 1000))
        self.assertEqual(
            [(g.contributions, g.weight) for g in reply.result.gradients],
            [(len(weights), sum(weights))] * len(DTYPES),
        )
        want = b"".join(
            exact.expected_bytes(dtype, list(zip(*values[id])), reduction, weights)
            for id, dtype in enumerate(DTYPES)
        )
        self.assertEqual(bytes(reply.body), want)

    def test_sums_and_means_are_exact(self):
        rng = random.Random(5)
        for weights in ([3, 1], [7] * 4, [MOST, 1, MOST - 1], [500, 501, 17] * 4):
            for reduction in (MEAN, SUM) if max(weights) < 1000 else (MEAN,):
                self.play(rng, reduction, weights)

    def test_weights_out_of_range_are_refused(self):
        job = self.create([node(F32, [1])])
        for weight in (0, MOST + 1):
            self.push(job, [tensor(0, [1])], INVALID_ARGUMENT, weight=weight)
        for _ in range(255):
            self.accept(job, [tensor(0, [1])], weight=MOST)
        self.push(job, [tensor(0, [1])], RESOURCE_EXHAUSTED, weight=MOST)
        job = self.create([node(F32, [1])], accumulation=IN_ORDER)
        self.push(job, [tensor(0, [1])], INVALID_ARGUMENT, weight=2)
        self.push(job, [tensor(0, [1])], OK, weight=1)

    def test_a_repeated_push_needs_the_same_weight(self):
        job = self.create([node(F32, [1])])
        self.accept(job, [tensor(0, [1])], sequence=1, weight=2)
        self.duplicate(job, [tensor(0, [1])], sequence=1, weight=2)
        self.push(job, [tensor(0, [1])], CONFLICT, sequence=1)


if __name__ == "__main__":
    unittest.main()
