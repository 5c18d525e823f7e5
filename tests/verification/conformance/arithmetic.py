"""Adds contributions: exactly, or in order, where each step is rounded.

Numbers have the format of tests/support/exact.py. If an integer sum overflows, it is OUT from
then on.
"""

from fractions import Fraction

import exact
from exact import OUT, finite, in_range
from wire import EXACT, IN_ORDER

INF, NAN = float("inf"), float("nan")


def number(x):
    """Converts a float to an exact number."""
    if x != x:
        return NAN
    if x in (INF, -INF):
        return x
    return int(x) if x.is_integer() else Fraction(x)


def elements(dtype, data):
    """Returns the elements of a tensor as numbers."""
    values = exact.unpack(dtype, data)
    return tuple(values if dtype in exact.INTEGER_BITS else map(number, values))


def exact_add(a, b):
    """Adds exactly. Two different infinities give NaN."""
    if finite(a) and finite(b):
        return a + b
    return number((0.0 if finite(a) else a) + (0.0 if finite(b) else b))


def rounded(dtype, x):
    """Rounds x to the dtype."""
    return elements(dtype, exact.pack_patterns(dtype, [exact.pattern(dtype, x)]))[0]


def in_order(dtype):
    """Returns the addition of the dtype, which rounds each sum."""

    def add(a, b):
        if OUT in (a, b):
            return OUT
        total = exact_add(a, b)
        if dtype in exact.FORMATS:
            return rounded(dtype, total)
        return total if in_range(dtype, total) else OUT

    return add


def exactly(dtype):
    return exact_add


ADDITION = {EXACT: exactly, IN_ORDER: in_order}


def read_out(slot, reduction):
    """Returns the bytes of a slot, rounded once. OUT: an integer sum does not fit."""
    patterns = [
        x if x is OUT else exact.read_out(slot.dtype, x, slot.contributions, reduction)
        for x in slot.elements
    ]
    return OUT if OUT in patterns else exact.pack_patterns(slot.dtype, patterns)
