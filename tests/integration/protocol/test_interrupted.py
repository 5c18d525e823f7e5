"""A client that follows the reference continues a push, and only with its own bytes."""

import os
import random
import re

import wire
import xxhash
from case import ServerCase, push_message, tensor
from harness import ROOT
from wire import ACCEPTED, CONFLICT, DUPLICATE, I32, OK, node

ELEMENTS = 300_001  # more than 1 MiB, and no whole number of pieces


def documented_hash(data):
    with open(os.path.join(ROOT, "docs/reference/protocol.md"), encoding="utf-8") as file:
        code = re.search(r"^```python\n(def hash_of.*?)^```$", file.read(), re.S | re.M)
    names = {"xxhash": xxhash}
    exec(code.group(1), names)
    return names["hash_of"](data)


class Interrupted(ServerCase):
    def setUp(self):
        super().setUp()
        self.job = self.create([node(I32, [ELEMENTS])])
        self.data = random.Random(1).randbytes(4 * ELEMENTS)
        self.other = self.data[:70_000] + bytes([self.data[70_000] ^ 1]) + self.data[70_001:]

    def offer(self, data, skip):
        message, _ = push_message(self.job, [tensor(0, dtype=I32, data=data)], 7, final=True)
        id = self.conn.take_id()
        request = wire.new(
            "Request", id=id, push=message, skip=skip, skip_hash=documented_hash(data[:skip])
        )
        self.conn.send_raw(wire.frame(request.encode(), data[skip:]))
        return self.conn.wait(id)

    def interrupt(self):
        """Leaves the first bytes of `data` on the server. Returns their number."""
        tensors = [tensor(0, dtype=I32, data=self.data)]
        conn, _, _ = self.half_push(self.job, tensors, cut=500_001, sequence=7, final=True)
        self.until_metric("bodies_receiving", 1)
        conn.close()
        self.until_metric("bodies_receiving", 0)
        return self.expect(self.offer(self.data, len(self.data)), OK).result.received

    def test_the_same_bytes_continue_it_and_their_hash_shows_a_duplicate(self):
        self.assertEqual(self.interrupt(), 500_001)
        self.assertEqual(self.offer(self.data, 500_001).result.verdict, ACCEPTED)
        self.assertEqual(self.offer(self.data, len(self.data)).result.verdict, DUPLICATE)
        self.expect(self.offer(self.other, len(self.data)), CONFLICT)
        self.assertEqual(self.pull(self.job, wait_ms=60_000).body, self.data)

    def test_one_other_bit_replaces_it(self):
        received = self.interrupt()
        self.assertEqual(self.expect(self.offer(self.other, received), OK).result.received, 0)
        self.assertEqual(self.offer(self.other, 0).result.verdict, ACCEPTED)
        self.assertEqual(self.pull(self.job, wait_ms=60_000).body, self.other)
