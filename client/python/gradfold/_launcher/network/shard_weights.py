"""Decides which share of the gradients each server sums, from the rates of the links.

With n machines, the link of a machine with the share w carries 1 + (n - 2) w tensors in each
direction. The link of a dedicated server carries n w tensors. The shares minimize the time that the
busiest link needs. With equal rates, they are those of BytePS (Jiang et al., OSDI 2020).

Rates are in bit/s. In all lists, the machines come first and the dedicated servers follow.
"""

import math
import statistics
from collections.abc import Sequence

NOISE = 1.5  # rates that differ by a smaller factor count as equal
MIN_RATE = 1e6  # below this rate, too few replies arrive during a measurement
MAX_RATE = 2e9  # above, a measurement shows the speed of the CPU


def without_noise(measured: Sequence[float], machines: int) -> list[float]:
    """Returns the rates, with the median of the machines in place of each rate near that median.

    No machine counts as faster than the median. A few machines may have a fast network only between
    themselves, and a measurement cannot tell that from fast links.
    """
    rates = [min(max(rate, MIN_RATE), MAX_RATE) for rate in measured]
    median = statistics.median_high(rates[:machines])
    rates[:machines] = [min(rate, median) for rate in rates[:machines]]
    return [median if median / NOISE < rate < median * NOISE else rate for rate in rates]


def choose(rates: Sequence[float], machines: int) -> list[int]:
    """Returns a share for each rate. Only their ratios matter. A server with 0 sums nothing."""
    if machines == 2:
        fractions = _fractions_for_two(rates[:machines], rates[machines:])
    else:
        fractions = _fractions_for_many(rates[:machines], rates[machines:])
    largest = 200 * (machines - 1)  # a multiple of 2 (n - 1), so that equal rates need no rounding
    shares = [round(largest * fraction / max(fractions)) for fraction in fractions]
    divisor = math.gcd(*shares)
    return [share // divisor for share in shares]


def _fractions_for_two(machines: Sequence[float], dedicated: Sequence[float]) -> list[float]:
    """Each machine's link carries one tensor. Dedicated servers sum what they can in that time."""
    fractions = [rate / max(2 * min(machines), sum(dedicated)) for rate in dedicated]
    return [(1 - sum(fractions)) / 2] * 2 + fractions


def _fractions_for_many(machines: Sequence[float], dedicated: Sequence[float]) -> list[float]:
    """Water-filling: the links of all servers that sum need the same time for a tensor of 1 bit."""
    n = len(machines)
    seconds = n / sum(dedicated) if dedicated else math.inf
    total_rate = sum(dedicated) * (n - 2) / n
    for count, rate in enumerate(sorted(machines, reverse=True), 1):
        if seconds * rate <= 1:  # this machine needs the whole time for its own tensor
            break
        total_rate += rate
        seconds = (n - 2 + count) / total_rate
    of_machines = [max(0, seconds * rate - 1) / (n - 2) for rate in machines]
    return of_machines + [seconds * rate / n for rate in dedicated]
