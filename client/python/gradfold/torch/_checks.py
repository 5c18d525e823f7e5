"""Finds workers that do not train like the others, and workers that train on equal data.

In each step, every worker sends a row of hashes with its last gradients. All workers read the same
table, so that all reach the same conclusion. A row has these columns:

0  the step, the learning rates and the other options of the optimizer
1  a part of the weights, frozen ones included: another part in each step, and all in 256 steps
2  a part of the worker's own gradients; 0: they are zero
3  the objects in stateful: see _stateful.py
4  numbers that the optimizer adds
"""

import zlib
from collections import Counter
from typing import Any, List, Mapping, Sequence, Tuple

import numpy as np
import torch
from numpy.typing import NDArray

from .._job import Node
from .._log import warn
from ._questions import Question
from ._shards import is_opaque
from ._state import integers
from ._stateful import Stateful
from ._training import Training

_HASHES = 4
_PARTS = 256
_PART_MIN = 1 << 14  # the least number of elements that one step compares
_EQUAL_STEPS = 4  # so many steps with equal gradients are no coincidence

Piece = Tuple[str, int, int]  # the name of a parameter, and the range of its elements
Table = List[List[int]]


def _divide(parameters: Mapping[str, torch.Tensor]) -> List[List[Piece]]:
    """Divides all elements of the parameters into parts of similar size."""
    size = max(_PART_MIN, -(-sum(p.numel() for p in parameters.values()) // _PARTS))
    parts: List[List[Piece]] = [[]]
    room = size
    for name, parameter in parameters.items():
        begin, end = 0, parameter.numel()
        while begin < end:
            if room == 0:
                parts.append([])
                room = size
            taken = min(room, end - begin)
            parts[-1].append((name, begin, begin + taken))
            begin, room = begin + taken, room - taken
    return parts


def table_node(rows: int, more: int) -> Node:
    """The node of the table. more: columns after the hashes"""
    return Node("", (rows, 1 + _HASHES + more), "f64", auxiliary=True)


def write_row(place: Node, row: int, values: Sequence[int]) -> NDArray[Any]:
    """The table of a process that knows one row."""
    table = np.zeros(place.shape)
    table[row] = (1, *values)
    return table


def read_table(mean: NDArray[Any]) -> Table:
    """The rows of all processes, but of those that a round was closed without. In the mean, each
    row is multiplied by a factor that its first column shows. Numbers below 2**32 are exact after
    rounding."""
    return [[round(value / factor) for value in row] for factor, *row in mean.tolist() if factor]


def _most_common(values: List[Any]) -> Tuple[Any, int]:
    """The most common value and its count. Of equally common ones, the first."""
    different = len(set(values))
    if different in (1, len(values)):  # the usual cases, for which a Counter is too slow
        return values[0], len(values) // different
    return Counter(values).most_common(1)[0]


class Checks:
    """Makes the row of this worker, and compares the rows of all."""

    def __init__(self, training: Training, who: str):
        """who: what a row belongs to, "worker" or "micro-batch" """
        self._training, self._who = training, who
        self._trained = {slot.name: slot.tensor for slot in training.model.slots}
        self._parts = _divide(self._trained)
        self._frozen: List[List[Piece]] = [[]]
        self._frozen_count = 0  # the number of parameters in `_frozen`; the program may add some
        # A micro-batch may be computed twice, and must then have the same row.
        self._stateful = Stateful(training.stateful if who == "worker" else None)
        self._equal_steps = 0
        self._is_new = True  # this process has not been compared yet
        self._warned = False

    def _part(self) -> List[Piece]:
        return self._parts[self._training.round % len(self._parts)]

    def _frozen_part(self) -> List[Piece]:
        frozen = self._training.model.frozen
        if self._frozen_count != len(frozen):
            self._frozen_count = len(frozen)
            self._frozen = _divide({name: parameter for name, parameter in frozen.items()
                                    if not is_opaque(parameter)})
        return self._frozen[self._training.round % len(self._frozen)]

    def row(self) -> Question[List[int]]:
        """The row of this worker, before its gradients are replaced by means."""
        settings, trained = self._training.settings(), self._part()
        frozen: Mapping[str, torch.Tensor] = self._training.model.frozen
        sums = [integers(tensors[name])[begin:end].sum()
                for tensors, part in ((self._trained, trained), (frozen, self._frozen_part()))
                for name, begin, end in part]
        name, begin, end = trained[0]
        gradient = self._trained[name].grad
        samples = self._stateful.samples(self._training.round)
        values = yield [*sums, 0 if gradient is None else integers(gradient)[begin:end].sum(),
                        *samples]
        *weights, total = map(int, values[:len(sums) + 1])
        return [settings, zlib.crc32(repr(weights).encode()),
                zlib.crc32(repr(total).encode()) if total else 0,
                self._stateful.hash(values[len(sums) + 1:])]

    def compare(self, table: Table, row: List[int], job: str) -> None:
        """Raises an error if this worker differs from most others. So all workers that go on have
        the same weights."""
        alike = [tuple(other[:2]) for other in table]
        right, count = _most_common(alike)
        if right != tuple(row[:2]):
            raise RuntimeError(f"this process does not train like the others of job '{job}': "
                               f"{self._difference(right[0] == row[0])}")
        if count < len(alike) and not self._warned:
            self._warned = True
            warn(f"a process of job '{job}' has other weights or options; it stops")
        self._is_new = False
        self._compare_gradients([other[2] for other in table], job)
        self._stateful.compare([other[3] for other in table], job)

    def _difference(self, same_settings: bool) -> str:
        buffers = self._training.buffers.names_set
        if not same_settings and buffers:
            return (f"its program has changed the buffer {buffers[0]} after the last step. Call "
                    "eval() before an evaluation, or change buffers alike in all processes")
        if not same_settings:
            return ("its step, its learning rate, another option of its optimizer, its loss scale, "
                    "a buffer that the program sets, as in an evaluation without eval(), or what "
                    "is frozen differs. Pass schedulers as stateful=[scheduler], give them the "
                    "same numbers everywhere, and load checkpoints before. Unfreeze layers with "
                    "`if step >= 10`, not `step == 10`: a restarted process begins later. An "
                    "optimizer must keep its whole state on each worker, and not divide it, as "
                    "ZeRO and some versions of Muon do")
        names = " or ".join(dict.fromkeys(
            name for name, _, _ in (*self._part()[:8], *self._frozen_part()[:8])))
        advice = ("Load or initialize weights before you create the gradfold optimizer. If a layer "
                  "sets them from its first batch, as ActNorm does, call the model once before "
                  "that. " if self._is_new else "")
        if hasattr(self._training.optimizer, "eval"):
            advice += ("Call eval() and train() of the optimizer on all workers: they round "
                       "weights. ")
        return (f"its weights differ in {names}. {advice}All need equal processors, library "
                "versions and thread counts. A program that changes weights or gradients, also in "
                "a hook or with random numbers, must do so alike on all. The state_dict() of an "
                "optimizer must contain all that it remembers. The forward pass must not change "
                "weights, as in Embedding(max_norm=…): make a codebook a buffer. With FSDP2, "
                "clip_grad_norm_() needs equally many processes on all machines")

    def _compare_gradients(self, hashes: List[int], job: str) -> None:
        value, count = _most_common(hashes)
        if value == 0:
            return
        self._equal_steps = self._equal_steps + 1 if count > 1 else 0
        if self._equal_steps == _EQUAL_STEPS:
            who = ", ".join(str(i) for i, found in enumerate(hashes) if found == value)
            warn(f"the gradients of {self._who}s {who} of job '{job}' were equal in {_EQUAL_STEPS} "
                 f"steps: they seem to come from the same data. Each {self._who} should have its "
                 "own part of the data")
