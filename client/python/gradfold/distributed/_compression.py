"""Gradient compression with error feedback: the option --compression.

A worker quantizes its gradient, and the server quantizes the exact mean of these. Each keeps its
quantization error as a residual, and adds it in the next step. So a small element beside a large
one arrives later, but is not lost. See Seide et al., "1-bit stochastic gradient descent" (2014),
and for both directions Tang et al., "DoubleSqueeze" (arXiv 1905.05957).

A script skips or clips the gradient of a bad batch. But its residuals would reach the next steps,
and could be far larger than their gradients. So all residuals are dropped after a spike.
"""

import os
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._client import env
from gradfold._client.arrays import Array, outline
from gradfold._client.ffi import CODES, CData, ffi, lib
from gradfold._client.quantization import FORMATS, Quantized

DTYPES = {"bf16": "bf16", "int8": "i8_block", "int4": "i4_block"}  # of the nodes
_SPIKE = 16  # times the usual magnitude. Below this, residuals are no larger than a gradient
_FADING = 0.9  # of the usual magnitude, in each step


def chosen_compression(default: str = "none") -> str:
    """Returns the value of $GRADFOLD_COMPRESSION. Raises ValueError for unknown ones."""
    compression = os.environ.get(env.COMPRESSION) or default
    if compression != "none" and compression not in DTYPES:
        raise ValueError(
            f"cannot use the compression {compression!r}: choose none, {', '.join(DTYPES)}"
        )
    return compression


def saves_bytes(compression: str, itemsize: int) -> bool:
    """False if elements of so many bytes travel as they are."""
    return compression != "none" and (compression != "bf16" or itemsize > 2)


class SpikeDetector:
    """Follows the largest magnitude of the means. Equal means give equal answers on all workers."""

    def __init__(self) -> None:
        self._usual = 0.0

    def update(self, means: Iterable[NDArray[np.float32]]) -> bool:
        """Returns True if the means of this step have a spike."""
        largest = max(map(_largest_finite, means), default=0.0)
        is_spike = largest > _SPIKE * self._usual > 0
        self._usual = 2 * self._usual if is_spike else max(largest, _FADING * self._usual)
        return is_spike


def _largest_finite(values: NDArray[np.float32]) -> float:
    """What is not finite leaves no residual."""
    ends = np.array([values.min(initial=0), values.max(initial=0)])
    finite = ends if np.isfinite(ends).all() else values[np.isfinite(values)]
    return float(np.abs(finite).max(initial=0))


class _Chunk(NamedTuple):
    start: int  # the first element in the gradient
    length: int  # elements
    word: int  # the offset in the compressed memory, in units of 4 bytes


class Compressor:
    """Quantizes one flat gradient in chunks, with error feedback.

    Args:
        lengths: The elements of each chunk.
        dtype: One of the values of DTYPES.

    Attributes:
        sent: An array for each chunk, which encode() fills.
        received: An array for each chunk, which decode() reads.
    """

    def __init__(self, lengths: Sequence[int], dtype: str):
        self._dtype = dtype
        self._residuals = np.zeros(sum(lengths), np.float32)
        self._chunks: list[_Chunk] = []
        start = word = 0
        for length in lengths:
            self._chunks.append(_Chunk(start, length, word))
            start += length
            word += (outline((length,), dtype).nbytes + 3) // 4
        self._pushed, self._pulled = np.zeros(word, np.int32), np.zeros(word, np.int32)
        self.sent = [self._view(self._pushed, chunk) for chunk in self._chunks]
        self.received = [self._view(self._pulled, chunk) for chunk in self._chunks]

    def _view(self, words: NDArray[np.int32], chunk: _Chunk) -> Array:
        shape = (chunk.length,)
        memory = words[chunk.word :].view(np.uint8)[: outline(shape, self._dtype).nbytes]
        if self._dtype in FORMATS:
            return Quantized(shape, memory, self._dtype)
        return memory.view(np.uint16)

    def encode(self, gradient: NDArray[np.float32]) -> None:
        """Quantizes the gradient plus the residuals into `sent`, and updates the residuals."""
        values, residuals = self._floats(gradient), self._floats(self._residuals)
        words = ffi.from_buffer("int32_t[]", self._pushed)
        for start, length, word in self._chunks:
            lib.gf_quantize(
                CODES[self._dtype], values + start, length, residuals + start, words + word
            )

    def decode(self, mean: NDArray[np.float32]) -> None:
        """Writes the values of `received` to `mean`."""
        values, words = self._floats(mean), ffi.from_buffer("int32_t[]", self._pulled)
        for start, length, word in self._chunks:
            lib.gf_dequantize(CODES[self._dtype], words + word, length, values + start)

    def _floats(self, array: NDArray[np.float32]) -> CData:
        assert array.dtype == np.float32 and array.size == self._residuals.size
        return ffi.from_buffer("float[]", array)
