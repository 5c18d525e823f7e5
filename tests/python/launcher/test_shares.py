"""The shares of the servers that sum gradients, against a search through all shares."""

import itertools
import random

import pytest

from gradfold._launcher.network import shard_weights


def seconds(parts, rates, machines):
    """Counts what each link sends, and returns the time of the slowest one for a tensor of 1."""
    times = []
    for server, (part, rate) in enumerate(zip(parts, rates)):
        is_machine = server < machines
        pushes = sum(parts) - part if is_machine else 0
        sums = part * (machines - is_machine)
        times.append((pushes + sums) / sum(parts) / rate)
    return max(times)


def all_splits(total, servers):
    for cuts in itertools.combinations_with_replacement(range(total + 1), servers - 1):
        yield [end - start for start, end in zip((0, *cuts), (*cuts, total))]


@pytest.mark.parametrize("machines, dedicated", [(2, 1), (2, 3), (3, 0), (3, 2), (4, 1), (5, 0)])
def test_no_other_shares_are_faster(machines, dedicated):
    draw = random.Random(10 * machines + dedicated)
    splits = list(all_splits(12 if machines + dedicated > 3 else 60, machines + dedicated))
    for _ in range(15):
        spread = draw.choice([1.3, 2, 10])
        rates = [spread ** draw.uniform(-1, 1) for _ in range(machines + dedicated)]
        chosen = shard_weights.choose(rates, machines)
        assert all(isinstance(share, int) and share >= 0 for share in chosen), rates
        best = min(seconds(split, rates, machines) for split in splits)
        assert seconds(chosen, rates, machines) <= 1.02 * best, rates  # the shares are rounded


@pytest.mark.parametrize("machines", [*range(2, 9), 64])
def test_equal_rates_give_exactly_the_shares_of_byteps(machines):
    for dedicated in range(machines + 2):
        chosen = shard_weights.choose([2e8] * (machines + dedicated), machines)
        expected = [max(0, machines - dedicated)] * machines + [2 * (machines - 1)] * dedicated
        assert [share * max(expected) for share in chosen] == [
            share * max(chosen) for share in expected
        ]


@pytest.mark.parametrize(
    "measured, machines, expected",
    [
        ([190, 150, 200, 230], 4, [200, 200, 200, 200]),  # noise
        ([190, 50, 200, 210], 4, [200, 50, 200, 200]),
        ([50, 50, 200, 210], 4, [50, 50, 200, 200]),
        ([100, 100, 100, 900, 900], 5, [100] * 5),  # two machines in one room
        ([2500, 9000, 20000], 3, [2000] * 3),
        ([0, 0, 0.5], 3, [1] * 3),
        ([200, 200, 180, 20, 1000], 2, [200, 200, 200, 20, 1000]),
    ],
)
def test_only_clear_differences_count(measured, machines, expected):
    rates = shard_weights.without_noise([1e6 * mbit for mbit in measured], machines)
    assert rates == [1e6 * mbit for mbit in expected]
