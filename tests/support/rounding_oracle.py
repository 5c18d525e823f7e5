"""The section "Rounding" of docs/reference/protocol.md, with values where the product uses bits."""

import math
from fractions import Fraction

import numpy as np

EXTRA_BITS = {"coarse": 0, "fine": 2}
TINY, HUGE = 2.0**-119, 2.0**125


def _mix(x):
    x = x % 2**32
    x = (x ^ x >> 16) * 0x85EBCA6B % 2**32
    return (x ^ x >> 13) * 0xC2B2AE35 % 2**32


@np.errstate(all="ignore")
def round_gradient(rounding, gradient, weight, step, index, array):
    """Returns what a micro-batch adds to the exact sum, as a vector of float64."""
    x = (gradient.ravel() * np.float32(weight)).astype("f8")
    is_ordinary, exponents = (abs(x) >= TINY) & (abs(x) < HUGE), np.frexp(x)[1] - 1
    blocks = np.arange(x.size) // 128
    sums, counts = np.bincount(blocks, exponents * is_ordinary), np.bincount(blocks, is_ordinary)
    grids = np.floor(sums / np.maximum(counts, 1) + 0.5).astype(int) - EXTRA_BITS[rounding]
    units = np.ldexp(1.0, np.clip(grids[blocks], exponents - 7, exponents + 3))
    key = _mix(_mix(_mix(step + 1) + index) + array)
    random = _mix(np.arange(x.size, dtype="u8") + np.uint64(key)) / 2**32
    rounded = np.sign(x) * np.floor(abs(x) / units + random) * units + 0.0  # -0 becomes +0
    return np.where(is_ordinary, rounded, np.where(abs(x) < TINY, 0, x))


@np.errstate(all="ignore")
def round_mean(rounding, mean):
    units = np.ldexp(1.0, np.maximum(np.frexp(mean)[1] - 1, -126) - 2 - EXTRA_BITS[rounding])
    return np.where(abs(mean) < HUGE, np.rint(mean / units) * units, mean).astype("f4")


def _nearest_float32(values, divisor):
    if not all(map(math.isfinite, values)):
        return sum(values)
    mean = Fraction(sum(int(math.ldexp(value, 149)) for value in values), divisor << 149)
    unit = Fraction(2) ** max(math.frexp(mean)[1] - 24, -149)
    return math.copysign(round(mean / unit) * unit, mean)


def step_mean(rounding, gradients, weights, step, array):
    """Returns the mean of one array, as a vector. A micro-batch may give None."""
    rounded = [
        round_gradient(rounding, gradient, weight, step, index, array)
        for index, (gradient, weight) in enumerate(zip(gradients, weights))
        if gradient is not None and weight > 0
    ]
    means = [_nearest_float32(column, sum(weights)) for column in np.transpose(rounded).tolist()]
    return round_mean(rounding, np.array(means, "f4"))
