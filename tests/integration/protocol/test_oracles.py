"""The strict decoder and the exact arithmetic with which the other tests judge the server."""

import random
import struct
import unittest
from fractions import Fraction

import exact
import wire
from protobuf import DecodeError


class Codec(unittest.TestCase):
    def test_the_decoder_refuses_what_the_contract_does_not_list(self):
        for data in (b"\x58\x01", b"\x0a\x01x", b"\x08", b"\x12\x05a", b"\x08" + b"\xff" * 11):
            with self.assertRaises(DecodeError):
                wire.decode("Response", data)


class Rounding(unittest.TestCase):
    def test_f32_f16_f64_agree_with_the_machine(self):
        rng = random.Random(7)
        for dtype, letter in ((wire.F32, "f"), (wire.F16, "e"), (wire.F64, "d")):
            size = wire.ITEM_BYTES[dtype]
            for _ in range(2000):
                bits = rng.getrandbits(8 * size)
                value = struct.unpack("<" + letter, bits.to_bytes(size, "little"))[0]
                if value != value or value in (float("inf"), float("-inf")) or value == 0:
                    continue
                self.assertEqual(exact.round_bits(dtype, Fraction(value)), bits)
                middle = rng.uniform(0.5, 2) * 2.0 ** rng.randrange(-30, 15)
                want = int.from_bytes(struct.pack("<" + letter, middle), "little")
                self.assertEqual(exact.round_bits(dtype, Fraction(middle)), want)

    def test_overflow_is_the_infinity_and_underflow_is_plus_zero(self):
        self.assertEqual(exact.round_bits(wire.F32, Fraction(2) ** 128), 0x7F800000)
        self.assertEqual(exact.round_bits(wire.F32, -(Fraction(2) ** 128)), 0xFF800000)
        self.assertEqual(exact.round_bits(wire.F16, 65520), 0x7C00)
        self.assertEqual(exact.round_bits(wire.F16, 65519), 0x7BFF)
        self.assertEqual(exact.round_bits(wire.F32, -Fraction(1, 2**151)), 0)
        self.assertEqual(exact.round_bits(wire.BF16, Fraction(1) + Fraction(1, 256)), 0x3F80)

    def test_integers_divide_to_nearest_ties_to_even(self):
        columns = [[1, 2], [3, 4], [-1, 0], [2**31 - 1, 2**31 - 1]]
        means = exact.unpack(wire.I32, exact.expected_bytes(wire.I32, columns, wire.MEAN))
        self.assertEqual(means, [2, 4, 0, 2**31 - 1])


if __name__ == "__main__":
    unittest.main()
