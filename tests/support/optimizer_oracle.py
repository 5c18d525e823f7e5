"""Held weights in NumPy, bit for bit: exact fractions for a round, and then each formula.

The order of the operations is part of the stored format, because a restart replays pushes.
"""

import collections
from fractions import Fraction

import exact
import numpy as np

from gradfold import optim


def _rounded(fractions, dtype):
    to_float = exact.float32 if dtype == np.float32 else float
    return np.array([float(to_float(x)) for x in fractions], dtype)


def _fractions(array):
    return np.array([Fraction(x) for x in array.tolist()], object)


def _power(base, exponent):
    result = 1.0
    for bit in reversed(f"{exponent:b}"):
        if bit == "1":
            result *= base
        base *= base
    return result


def _sgd(rule, lr, _step, real, w, g, state):
    g = g + real(rule.weight_decay) * w
    if rule.momentum:
        state[0] = real(rule.momentum) * state[0] + g
        g = g + real(rule.momentum) * state[0] if rule.nesterov else state[0]
    return w - real(lr) * g


def _adagrad(rule, lr, _step, real, w, g, state):
    g = g + real(rule.weight_decay) * w
    squares = g * g
    if rule.rowwise:  # eight lanes, each of which adds from left to right
        lanes = [sum(squares[lane::8], real(0)) for lane in range(8)]
        squares = sum(lanes, real(0)) / real(len(g))
    state[0] = state[0] + squares
    root = np.sqrt(state[0] + real(rule.initial_accumulator_value))
    return w - real(lr) * (g / (root + real(rule.eps)))


def _adam(rule, lr, step, real, w, g, state):
    if isinstance(rule, optim.AdamW):
        w = real(1 - lr * rule.weight_decay) * w
    else:
        g = g + real(rule.weight_decay) * w
    beta1, beta2 = rule.betas
    state[0] = state[0] + real(1 - beta1) * (g - state[0])
    state[1] = real(beta2) * state[1] + real(1 - beta2) * g * g
    divisor = np.sqrt(state[1]) / real(np.sqrt(1 - _power(beta2, step))) + real(rule.eps)
    return w - real(lr / (1 - _power(beta1, step))) * (state[0] / divisor)


_FORMULAS = {optim.SGD: _sgd, optim.Adagrad: _adagrad, optim.Adam: _adam, optim.AdamW: _adam}

Contribution = collections.namedtuple("Contribution", "ids values weight lr")


class Table:
    """One node. A dense node is a table with one row.

    Args:
        rows: The first values of each row that a push may name, by its id.
    """

    def __init__(self, optimizer, reduction, rows):
        self.optimizer, self.reduction, self.rows = optimizer, reduction, dict(rows)
        self.named = set()
        self._states = {key: [0 * row, 0 * row] for key, row in self.rows.items()}
        self._step = 0

    def apply(self, contributions, weight_of_round):
        """weight_of_round: that of all pushes with a tensor, also for other nodes."""
        if not contributions:
            return
        self._step += 1
        sums, weights = collections.defaultdict(int), collections.Counter()
        for contribution in contributions:
            for key, values in zip(contribution.ids, contribution.values):
                sums[key] += _fractions(values) * contribution.weight
                weights[key] += contribution.weight
        self.named |= sums.keys()
        rule = self.optimizer
        for key, total in sums.items():
            row = self.rows[key]
            if isinstance(rule, optim.Replace):
                self.rows[key] = _rounded(total / weights[key], row.dtype)
            elif isinstance(rule, optim.Add):
                divisor = sum(c.weight for c in contributions) if self.reduction == "mean" else 1
                self.rows[key] = _rounded(_fractions(row) + total / divisor, row.dtype)
            else:
                divisor = 1 if self.reduction == "sum" else weight_of_round
                gradient = _rounded(total / divisor, row.dtype)
                rates = [Fraction(rule.lr if c.lr is None else c.lr) for c in contributions]
                lr = float(sum(rates) / len(rates))
                self.rows[key] = _FORMULAS[type(rule)](
                    rule, lr, self._step, row.dtype.type, row, gradient, self._states[key]
                )
