"""Gradients with few bits: the option `wire`.

A worker rounds its gradient, and the server rounds the exact mean of these. Each keeps what it has
rounded away, and adds it in the next step. So a small element beside a large one arrives later, but
is not lost. This is error feedback: Seide et al., "1-bit stochastic gradient descent" (2014), and
for both ways Tang et al., "DoubleSqueeze" (arXiv 1905.05957).

A program skips or clips the gradient of a bad batch. But its rests would reach the next steps, and
could be far larger than their gradients. So all rests are dropped after a spike.
"""

import os
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client.arrays import Array, outline
from gradfold._client.ffi import CODES, lib
from gradfold._client.quantization import FORMATS, Quantized

DTYPES = {"bf16": "bf16", "int8": "i8_block", "int4": "i4_block"}  # of the nodes, for each wire
_SPIKE = 16  # times the usual magnitude. The rests of a smaller one are no larger than a gradient
_FADING = 0.9  # of the usual magnitude, in each step


def chosen_compression(default: str = "none") -> str:
    """Returns the wire of $GRADFOLD_COMPRESSION. Raises ValueError for unknown ones."""
    wire = os.environ.get("GRADFOLD_COMPRESSION") or default
    if wire != "none" and wire not in DTYPES:
        raise ValueError(f"cannot use the wire {wire!r}: choose none, {', '.join(DTYPES)}")
    return wire


def saves_bytes(wire: str, itemsize: int) -> bool:
    """False if elements of so many bytes travel as they are."""
    return wire != "none" and (wire != "bf16" or itemsize > 2)


class Spikes:
    """Follows the largest magnitude of the means. Equal means give equal answers on all workers."""

    def __init__(self) -> None:
        self._usual = 0.0

    def see(self, means: Iterable[NDArray[np.float32]]) -> bool:
        """Returns True if the means of this step have a spike."""
        largest = max(map(_largest_finite, means), default=0.0)
        is_spike = largest > _SPIKE * self._usual > 0
        self._usual = 2 * self._usual if is_spike else max(largest, _FADING * self._usual)
        return is_spike


def _largest_finite(values: NDArray[np.float32]) -> float:
    """What is not finite leaves no rest."""
    ends = np.array([values.min(initial=0), values.max(initial=0)])
    finite = ends if np.isfinite(ends).all() else values[np.isfinite(values)]
    return float(np.abs(finite).max(initial=0))


class Compressor:
    """One flat gradient, as pieces with so many elements. dtype: one of DTYPES

    sent, received: an array for each piece; result: the memory of all received ones, as int32"""

    def __init__(self, lengths: Sequence[int], dtype: str):
        self._dtype = dtype
        self._rest = np.zeros(sum(lengths), np.float32)
        self._pieces = []  # the first element, the number of elements, and the first word
        first = word = 0
        for length in lengths:
            self._pieces.append((first, length, word))
            first, word = first + length, word + -(-outline((length,), dtype).nbytes // 4)
        self._pushed, self.result = np.zeros(word, np.int32), np.zeros(word, np.int32)
        self.sent, self.received = self._arrays(self._pushed), self._arrays(self.result)

    def _arrays(self, words: NDArray[Any]) -> list[Array]:
        parts = [
            (n, words[word:].view(np.uint8)[: outline((n,), self._dtype).nbytes])
            for _, n, word in self._pieces
        ]
        return [
            Quantized((n,), part, self._dtype) if self._dtype in FORMATS else part.view(np.uint16)
            for n, part in parts
        ]

    def encode(self, gradient: NDArray[np.float32]) -> None:
        """Rounds the gradient into `sent`."""
        values, rest, pushed = self._address(gradient), self._rest.ctypes.data, self._pushed.ctypes
        for first, n, word in self._pieces:
            lib.gf_quantize(
                CODES[self._dtype], values + 4 * first, n, rest + 4 * first, pushed.data + 4 * word
            )

    def decode(self, mean: NDArray[np.float32]) -> None:
        """Writes the values of `received`."""
        values, result = self._address(mean), self.result.ctypes.data
        for first, n, word in self._pieces:
            lib.gf_dequantize(CODES[self._dtype], result + 4 * word, n, values + 4 * first)

    def _address(self, array: NDArray[np.float32]) -> int:
        assert array.dtype == np.float32 and array.size == self._rest.size
        assert array.flags.c_contiguous
        return array.ctypes.data
