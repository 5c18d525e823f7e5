"""The dtypes that the server can add. A new dtype needs a row in `DTYPES`."""

import math
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leaves
from gradfold._arrays.leaves import LeafType


class Dtype(NamedTuple):
    """A row of the table.

    Attributes:
        bits: The size of one element.
        long_name: The name in NumPy, PyTorch, JAX and MLX. Empty for a quantized dtype.
        stored_as: The NumPy dtype that holds the elements. Empty for a quantized dtype.
        mantissa_bits: The stored bits of a float's mantissa. 0 for integers and quantized dtypes.
        block: The number of elements that share a scale. 0 unless the dtype is quantized.
    """

    bits: int
    long_name: str = ""
    stored_as: str = ""
    mantissa_bits: int = 0
    block: int = 0

    @property
    def is_in_numpy(self) -> bool:
        """False for quantized dtypes, and for bfloat16, whose bits NumPy holds as integers."""
        return bool(self.long_name) and self.long_name == self.stored_as


# Each key is the name of a gf_dtype, without "GF_" and in lower case.
DTYPES = {
    "f32": Dtype(32, "float32", "float32", mantissa_bits=23),
    "f64": Dtype(64, "float64", "float64", mantissa_bits=52),
    "f16": Dtype(16, "float16", "float16", mantissa_bits=10),
    "bf16": Dtype(16, "bfloat16", "uint16", mantissa_bits=7),
    "i32": Dtype(32, "int32", "int32"),
    "i64": Dtype(64, "int64", "int64"),
    "i8_block": Dtype(8, block=2048),
    "i4_block": Dtype(4, block=128),
}

QUANTIZED = tuple(name for name, row in DTYPES.items() if row.block)
NUMPY: dict[str, np.dtype[Any]] = {
    name: np.dtype(row.stored_as) for name, row in DTYPES.items() if row.stored_as
}
NAME_OF_NUMPY: dict[np.dtype[Any], str] = {dtype: name for name, dtype in NUMPY.items()}


def dtype_name(dtype: Any, what: str, may_be_bits: bool = False) -> str:
    """Returns "f32" for "f32", numpy.float32 and numpy.dtype("float32").

    Args:
        dtype: Also the bfloat16 of another library.
        what: The beginning of an error's message.
        may_be_bits: True if uint16 is known to hold the bits of bfloat16.

    Raises:
        TypeError: The server cannot add this dtype.
    """
    if isinstance(dtype, str) and dtype in DTYPES:
        return dtype
    if leaves.library_of_bfloat16(dtype):
        return "bf16"
    numpy_dtype = np.dtype(dtype)
    name = NAME_OF_NUMPY.get(numpy_dtype)
    if name == "bf16" and not may_be_bits:
        raise TypeError(
            f"{what}: gradfold cannot add uint16. Convert integers to int32. "
            'For the bits of bfloat16, use a real bfloat16 array, or a Node with the dtype "bf16"'
        )
    if name is None:
        raise TypeError(
            f"{what}: gradfold does not support dtype {numpy_dtype}; it supports "
            f"{', '.join(DTYPES)} (blocks by gradfold.quantize())"
        )
    return name


def dtype_of_leaf(dtype: Any, leaf_type: LeafType, what: str, may_be_bits: bool = False) -> str:
    """Like `dtype_name()`, for the dtype and the type of a result of `leaves.to_numpy()`."""
    if leaf_type.detail not in ("", "bfloat16"):
        raise TypeError(f"{what}: gradfold cannot add {leaf_type.detail}")
    return dtype_name(dtype, what, may_be_bits or bool(leaf_type.detail))


def with_dtype_of_node(leaf: Any, dtype: str) -> Any:
    """Gives a Python number the dtype of its node, if it fits. Returns other leaves as they are."""
    if type(leaf) not in (int, float) or not DTYPES[dtype].is_in_numpy:
        return leaf
    if DTYPES[dtype].mantissa_bits:
        return nearest(leaf, dtype)
    limit = 1 << (DTYPES[dtype].bits - 1)
    if type(leaf) is int and -limit <= leaf < limit:
        return np.asarray(leaf, NUMPY[dtype])
    return leaf


def nearest(number: float, dtype: str) -> NDArray[Any]:
    """Rounds to a float of NumPy. Unlike a cast, it ignores the floating-point mode."""
    kind = NUMPY[dtype]
    if number == 0 or not math.isfinite(number):
        return np.asarray(number, kind)
    stored_bits = DTYPES[dtype].mantissa_bits
    exponent_bits = DTYPES[dtype].bits - 1 - stored_bits
    smallest = 2 - (1 << (exponent_bits - 1)) - stored_bits  # the smallest float is 2**smallest
    size = abs(Fraction(number))  # its denominator is a power of two
    exponent = size.numerator.bit_length() - size.denominator.bit_length()
    last_place = max(exponent - stored_bits, smallest)
    bits = ((last_place - smallest) << stored_bits) + round(size / Fraction(2) ** last_place)
    sign = 1 << (8 * kind.itemsize - 1)
    infinity = sign - (1 << stored_bits)
    return np.asarray(min(bits, infinity) + sign * (number < 0), f"u{kind.itemsize}").view(kind)
