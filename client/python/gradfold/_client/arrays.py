"""NumPy arrays as arguments and results of the C library."""

import itertools
import math
import numbers
import operator
from collections.abc import Iterable, Sequence
from decimal import Decimal
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._client import bulk, leaves
from gradfold._client.dtypes import DTYPES, NAME_OF_NUMPY, NUMPY, QUANTIZED
from gradfold._client.ffi import NO_TIMEOUT, Struct
from gradfold._client.guard import Owned
from gradfold._client.leaves import LeafType
from gradfold._client.quantization import Quantized, Wrapper

Key = int | str  # the id or the name of a node

Array = NDArray[Any] | Quantized


# -- Checks and conversions -----------------------------------------------------------------------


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


def dtype_of_leaf(array: Array, leaf_type: LeafType, what: str, may_be_bits: bool = False) -> str:
    """Like `dtype_name()`, for a result of `leaves.to_numpy()`."""
    if leaf_type.detail not in ("", "bfloat16"):
        raise TypeError(f"{what}: gradfold cannot add {leaf_type.detail}")
    return dtype_name(array.dtype, what, may_be_bits or bool(leaf_type.detail))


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


def unsigned(what: str, value: int, bits: int) -> int:
    """Checks a number, because the error of cffi would not name the argument."""
    if not 0 <= value < 1 << bits:
        raise ValueError(f"{what} is {value}, but must be 0 to 2**{bits} - 1")
    if value % 1:  # cffi refuses Python's floats, but would cut off those of NumPy and PyTorch
        raise TypeError(f"{what} is {value}, but must be a whole number")
    return value


def whole_weight(weight: Any) -> int:
    """Takes a whole number of any type. A number of tokens is often the sum of a mask of floats."""
    number: Any = weight.item() if hasattr(weight, "item") else weight
    is_real = isinstance(number, (int, float, Decimal, numbers.Real))
    if not is_real:
        return operator.index(number)
    if number % 1 != 0:
        raise TypeError(f"weight is {number}, but must be a whole number. Scale the loss instead")
    return int(number)


def milliseconds(seconds: float | None, default: int = 0) -> int:
    if seconds is None:
        return default
    if math.isinf(seconds):
        return NO_TIMEOUT
    return min(max(1, math.ceil(seconds * 1000)), NO_TIMEOUT - 1)


def empty(shape: tuple[int, ...], dtype: str) -> Array:
    return Quantized(shape, dtype=dtype) if dtype in QUANTIZED else np.empty(shape, NUMPY[dtype])


def nearest(number: float, dtype: str) -> Array:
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


def bytes_of(shape: tuple[int, ...], dtype: str) -> int:
    if dtype in QUANTIZED:
        return Quantized.bytes_of(shape, dtype)
    return math.prod(shape) * NUMPY[dtype].itemsize


def memory_kind(shape: tuple[int, ...], dtype: str) -> tuple[tuple[int, ...], np.dtype[Any]]:
    """Returns the shape and the dtype of the NumPy array that `memory_of()` gives."""
    if dtype in QUANTIZED:
        return (Quantized.bytes_of(shape, dtype),), np.dtype(np.uint8)
    return shape, NUMPY[dtype]


def memory_of(array: Array) -> NDArray[Any]:
    return array.memory if isinstance(array, Quantized) else array


def check_writeable(array: object, what: str) -> None:
    """The library writes to the memory of an array in place, so the memory must be in order."""
    if not isinstance(array, (np.ndarray, Quantized)):
        raise TypeError(f"{what}: expected a numpy.ndarray, not {type(array).__name__}")
    leaves.refuse_masked(array, what)
    if not array.flags.c_contiguous:
        raise ValueError(f"{what}: the array is not C-contiguous")
    if not array.flags.writeable:
        raise ValueError(f"{what}: the array is read-only")


# -- Arguments and results ------------------------------------------------------------------------


class JobAndPart(NamedTuple):
    """The arguments `job` and `part` of the library's functions."""

    job: bytes
    part: Struct | None


class Lent:
    """Memory of the library as an argument of numpy.asarray().

    The array and all its slices keep this object, and with it the owner of the memory.
    """

    __slots__ = "__array_interface__", "owner"


def are_lent(leaves: Sequence[Any]) -> bool:
    """Returns True if all leaves are arrays in memory of the library."""
    return _are_lent(leaves[:1]) and _are_lent(leaves)  # the first leaf usually decides


def _are_lent(leaves: Sequence[Any]) -> bool:
    owners = list(map(getattr, leaves, itertools.repeat("memory"), leaves))  # of a `Quantized`
    while any(map(isinstance, owners, itertools.repeat(np.ndarray))):
        owners = list(map(getattr, owners, itertools.repeat("base"), owners))
    return all(map(isinstance, owners, itertools.repeat(Lent)))


class Lender:
    """Makes arrays of some shapes and dtypes in memory of the library."""

    def __init__(self, kinds: Sequence[tuple[tuple[int, ...], str]]):
        self._wrapper = Wrapper(kinds)
        self._interfaces = [
            {"version": 3, "shape": shape, "typestr": dtype.str}
            for shape, dtype in itertools.starmap(memory_kind, kinds)
        ]

    def lend(self, owner: Owned, addresses: Iterable[int], readonly: bool) -> Sequence[Array]:
        repeat = itertools.repeat
        interfaces = list(map(dict.copy, self._interfaces))
        bulk.run(
            map(operator.setitem, interfaces, repeat("data"), zip(addresses, repeat(readonly)))
        )
        memories = list(map(object.__new__, repeat(Lent, len(interfaces))))
        bulk.run(map(setattr, memories, repeat("owner"), repeat(owner)))
        bulk.run(map(setattr, memories, repeat("__array_interface__"), interfaces))
        return self._wrapper.wrap(list(map(np.asarray, memories)))
