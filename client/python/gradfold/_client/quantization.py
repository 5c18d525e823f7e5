"""Arrays of the dtypes "i8_block" and "i4_block", with about 8 and 4 bits for an element."""

import math
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

from gradfold._arrays.dtypes import DTYPES, QUANTIZED
from gradfold._arrays.leaves import refuse_masked
from gradfold._client.ffi import CODES, ffi, lib


class Quantized:
    """An array with a code for each element, and a float32 scale for each block of elements.

    The value of an element is its code times its scale. The dtype "i8_block" has codes of 8 bits
    and blocks of 2,048 elements. The dtype "i4_block" has codes of 4 bits and blocks of 128.

    `quantize()` makes such an array and `dequantize()` reads it. Push and pull take it like any
    other array.

    Args:
        shape: The shape of the values.
        memory: The scales, then the codes, as a 1-D uint8 array. By default, zeros.
        dtype: "i8_block" or "i4_block".
    """

    def __init__(
        self,
        shape: tuple[int, ...],
        memory: NDArray[np.uint8] | None = None,
        dtype: str = "i8_block",
    ):
        if dtype not in QUANTIZED:
            raise ValueError(f"dtype must be one of {', '.join(QUANTIZED)}, not {dtype!r}")
        self.dtype = dtype
        self.shape = tuple(shape)
        self.size = math.prod(self.shape)
        self.ndim = len(self.shape)
        self.nbytes = self.bytes_of(self.shape, dtype)
        self.memory = np.zeros(self.nbytes, np.uint8) if memory is None else memory
        if self.memory.shape != (self.nbytes,) or self.memory.dtype != np.uint8:
            raise ValueError(f"the shape {self.shape} needs {self.nbytes} elements of uint8")

    @staticmethod
    def bytes_of(shape: tuple[int, ...], dtype: str = "i8_block") -> int:
        size = math.prod(shape)
        block, bits = DTYPES[dtype].block, DTYPES[dtype].bits
        return 4 * -(-size // block) + -(-size * bits // 8)

    @property
    def flags(self) -> Any:
        return self.memory.flags

    def __array__(self, dtype: DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        return dequantize(self).astype(dtype or np.float32, copy=False)

    def __repr__(self) -> str:
        return f"<gradfold.Quantized, {self.dtype}, shape {self.shape}>"


def quantize(array: ArrayLike, out: Quantized | None = None, dtype: str | None = None) -> Quantized:
    """Rounds an array by the rule that the server uses for sums.

    The error of an element is at most 1/254 ("i8_block") or 1/14 ("i4_block") of the largest
    magnitude in its block.

    Args:
        array: An array of any shape.
        out: Where the result is stored, for example an array of `Client.buffer()`.
        dtype: "i8_block" or "i4_block"; by default that of `out`, or else "i8_block".

    Returns:
        `out`, or a new `Quantized` with the shape of the array.

    Raises:
        ValueError: `out` has a different shape or dtype, or is read-only.
    """
    refuse_masked(array, "cannot quantize")
    array = np.asarray(array, np.float32)
    out = Quantized(array.shape, dtype=dtype or "i8_block") if out is None else out
    if out.shape != array.shape:
        raise ValueError(f"cannot quantize: out has the shape {out.shape}, the array {array.shape}")
    if dtype not in (None, out.dtype):
        raise ValueError(f"cannot quantize: out has the dtype {out.dtype}, not {dtype}")
    values, memory = np.ascontiguousarray(array), _memory_of(out)
    if not memory.flags.writeable:
        raise ValueError("cannot quantize: out is read-only")
    lib.gf_quantize(
        CODES[out.dtype],
        ffi.from_buffer("float[]", values),
        out.size,
        ffi.NULL,
        ffi.from_buffer(memory),
    )
    return out


def dequantize(array: Quantized) -> NDArray[np.float32]:
    """Returns the values of a quantized array as float32."""
    values = np.empty(array.shape, np.float32)
    lib.gf_dequantize(
        CODES[array.dtype],
        ffi.from_buffer(_memory_of(array)),
        array.size,
        ffi.from_buffer("float[]", values),
    )
    return values


def _memory_of(array: Quantized) -> NDArray[np.uint8]:
    if not array.memory.flags.c_contiguous:
        raise ValueError("the memory of the quantized array is not contiguous")
    return array.memory
