"""Compares the formula for memory in docs/reference/commands.md with what a server asks for."""

import re

from case import ServerCase
from wire import BF16, F32, RESOURCE_EXHAUSTED, node

MIB = 1 << 20
ELEMENTS = 124_000_000
SIZE = 4 * ELEMENTS


class Size(ServerCase):
    OPTIONS = ("--memory", "64MiB")

    def expect_need(self, formula, world_size, dtype=F32, **fields):
        """The lists of a job may add half a percent."""
        spec = self.spec([node(dtype, [ELEMENTS])], world_size, **{"retain_rounds": 1, **fields})
        reply = self.conn.call("create_job", spec=spec)
        self.expect(reply, RESOURCE_EXHAUSTED)
        needed = int(re.search(r"needs (\d+) bytes", reply.message)[1])
        self.assertTrue(formula <= needed <= 1.005 * formula, (formula, needed))

    def test_the_example(self):
        self.expect_need(1892 * MIB, 2)
        self.expect_need(3311 * MIB, 5)
        self.expect_need(3311 * MIB, 100)

    def test_each_retained_round_has_its_sums(self):
        self.expect_need(9 * SIZE, 1, retain_rounds=7)

    def test_round_bytes_replace_the_pushes_of_all_workers(self):
        self.expect_need(5 * SIZE, 100, round_bytes=3 * SIZE)

    def test_a_quorum_adds_room_for_one_stalled_push(self):
        self.expect_need(2 * SIZE + (2 * SIZE + 16 * ELEMENTS), 100, quorum=2)

    def test_a_quorum_with_round_bytes_needs_all_of_them(self):
        self.expect_need(102 * SIZE, 100, quorum=2, round_bytes=100 * SIZE)

    def test_error_feedback_adds_8_bytes_for_each_element(self):
        self.expect_need((3 * 2 + 8) * ELEMENTS, 1, BF16, error_feedback=True)
