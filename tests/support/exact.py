"""Computes what a pull must return: exact sums and means, rounded once to nearest, ties to even.

Exact numbers are int or Fraction. Infinity and NaN are floats. Other functions pack values.
"""

import struct
from fractions import Fraction

from wire import BF16, BLOCKS, F16, F32, F64, I32, I64, MEAN, SUM

# dtype: (precision in bits, exponent of the smallest subnormal, largest finite exponent)
FORMATS = {
    F32: (24, -149, 127),
    F64: (53, -1074, 1023),
    F16: (11, -24, 15),
    BF16: (8, -133, 127),
}
# The bit pattern of infinity, and the sign bit.
INFINITY = {
    dtype: (highest * 2 + 1) << precision - 1 for dtype, (precision, _, highest) in FORMATS.items()
}
SIGN = {
    dtype: INFINITY[dtype] + (1 << precision - 1) for dtype, (precision, _, _) in FORMATS.items()
}
INTEGER_BITS = {I32: 32, I64: 64}
PATTERN = {F32: "I", F64: "Q", F16: "H", BF16: "H", I32: "i", I64: "q"}  # formats of struct.pack()
OUT = "out of range"
PYTHON = {F32: "f", F64: "d", F16: "e", I32: "i", I64: "q"}


def pack(dtype, values):
    """Packs values as little-endian bytes. A BF16 must represent each value exactly."""
    if dtype == BF16:
        return b"".join(struct.pack("<f", value)[2:] for value in values)
    return struct.pack(f"<{len(values)}{PYTHON[dtype]}", *values)


def unpack(dtype, data):
    if dtype == BF16:
        return [struct.unpack("<f", b"\0\0" + data[i : i + 2])[0] for i in range(0, len(data), 2)]
    size = struct.calcsize(PYTHON[dtype])
    return list(struct.unpack(f"<{len(data) // size}{PYTHON[dtype]}", bytes(data)))


def nearest(value):
    """Returns the integer nearest to a rational number, ties to even."""
    return round(value)


def round_bits(dtype, value):
    """Returns the bits of the nearest float. Zero becomes +0, overflow becomes infinity."""
    precision, lowest, _ = FORMATS[dtype]
    value = Fraction(value)
    if value == 0:
        return 0
    size = abs(value)
    exponent = size.numerator.bit_length() - size.denominator.bit_length()
    if Fraction(2) ** exponent > size:
        exponent -= 1
    unit = max(exponent - precision + 1, lowest)
    mantissa = nearest(size / Fraction(2) ** unit)
    if mantissa == 0:
        return 0
    # The bits count units of the smallest subnormal. So a carry into the exponent is right.
    bits = mantissa + (unit - lowest << precision - 1)
    return min(bits, INFINITY[dtype]) | (SIGN[dtype] if value < 0 else 0)


def finite(x):
    return not isinstance(x, float)


def pattern(dtype, x):
    """Returns the bits of the float that is nearest to x. NaN is the canonical NaN."""
    if finite(x):
        return round_bits(dtype, x)
    if x != x:
        return INFINITY[dtype] | 1 << FORMATS[dtype][0] - 2
    return INFINITY[dtype] | (SIGN[dtype] if x < 0 else 0)


def in_range(dtype, x):
    return -(1 << INTEGER_BITS[dtype] - 1) <= x < 1 << INTEGER_BITS[dtype] - 1


def read_out(dtype, total, count, reduction):
    """Returns the bits of an element with the sum `total` of `count` contributions, or OUT."""
    if reduction == MEAN and count > 0 and finite(total):
        total = Fraction(total) / count
    if dtype in FORMATS:
        return pattern(dtype, total)
    total = nearest(total)
    return total if in_range(dtype, total) else OUT


def pack_patterns(dtype, patterns):
    return struct.pack(f"<{len(patterns)}{PATTERN[dtype]}", *patterns)


# -- Block dtypes: scales, then codes -------------------------------------------------------------


def blocks(dtype, size):
    return -(-size // BLOCKS[dtype][0])


def largest_code(dtype):
    return 2 ** (BLOCKS[dtype][1] - 1) - 1


def pack_blocks(dtype, scales, codes):
    if BLOCKS[dtype][1] == 4:
        codes = [low % 16 + 16 * high for low, high in zip(codes[::2], [*codes[1::2], 0])]
    return struct.pack(f"<{len(scales)}f{len(codes)}b", *scales, *codes)


def draw_blocks(dtype, rng, size, spread):
    """Returns the bytes of random scales and codes. The exponents of the scales span `spread`."""
    scales = [
        rng.choice((1, -1)) * rng.randrange(1 << 23, 1 << 24) * 2.0 ** -rng.randrange(spread)
        for _ in range(blocks(dtype, size))
    ]
    codes = rng.randbytes(-(-size * BLOCKS[dtype][1] // 8))
    return struct.pack(f"<{len(scales)}f", *scales) + codes


def decoded(dtype, size, data):
    """Returns the exact elements of a tensor of a block dtype."""
    block, bits = BLOCKS[dtype]
    scales = blocks(dtype, size)
    values = [Fraction(x) for x in struct.unpack_from(f"<{scales}f", data)]
    codes = struct.unpack_from(f"<{len(data) - 4 * scales}b", data, 4 * scales)
    if bits == 4:
        codes = [code for byte in codes for code in ((byte + 8) % 16 - 8, byte // 16)][:size]
    return [code * values[i // block] for i, code in enumerate(codes)]


def float32(x):
    """Rounds an exact number to float32."""
    return Fraction(struct.unpack("<f", struct.pack("<I", round_bits(F32, x)))[0])


def encoded(dtype, sums):
    """Returns exact sums, which must be finite, as a tensor of a block dtype."""
    block, most = BLOCKS[dtype][0], largest_code(dtype)
    sums = [float32(x) for x in sums]
    scales, codes = [], []
    for first in range(0, len(sums), block):
        part = sums[first : first + block]
        scales.append(float32(max(map(abs, part)) / most))
        codes += [
            max(-most, min(most, nearest(float32(x / scales[-1])))) if scales[-1] else 0
            for x in part
        ]
    return pack_blocks(dtype, scales, codes)


def expected_bytes(dtype, columns, reduction=SUM, weights=None):
    """Returns the expected body of a pull. columns[i]: all contributions to element i. weights: of
    the contributions."""
    count = sum(weights) if weights else max(map(len, columns), default=0)
    sums = [
        sum(Fraction(x) * w for x, w in zip(column, weights or [1] * count)) for column in columns
    ]
    if dtype in BLOCKS:
        return encoded(dtype, [x / count for x in sums] if reduction == MEAN and count else sums)
    return pack_patterns(dtype, [read_out(dtype, x, count, reduction) for x in sums])
