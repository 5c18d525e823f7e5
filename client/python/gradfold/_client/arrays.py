"""NumPy arrays as arguments and results of the C library."""

import math
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._client.ffi import CODES, NO_TIMEOUT, Struct
from gradfold._client.guard import Owned
from gradfold._client.quantization import FORMATS, Quantized
from gradfold._client.trees import Bfloat16, bfloat16_of

Key = int | str  # the id or the name of a node

Array = NDArray[Any] | Quantized

NAMES = {code: name for name, code in CODES.items()}
# NumPy 1.21 cannot evaluate the subscript of np.dtype.
NUMPY: dict[str, "np.dtype[np.generic]"] = {  # NumPy has no bfloat16: uint16 holds its bits
    "f32": np.dtype(np.float32),
    "f64": np.dtype(np.float64),
    "f16": np.dtype(np.float16),
    "bf16": np.dtype(np.uint16),
    "i32": np.dtype(np.int32),
    "i64": np.dtype(np.int64),
}
_OF_NUMPY = {dtype: name for name, dtype in NUMPY.items()}
_TYPESTRS = {name: dtype.str for name, dtype in NUMPY.items()}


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
    if isinstance(dtype, str) and dtype in CODES:
        return dtype
    if own_bfloat16(dtype) is not None:
        return "bf16"
    numpy_dtype = np.dtype(dtype)
    name = _OF_NUMPY.get(numpy_dtype)
    if name == "bf16" and not may_be_bits:
        raise TypeError(
            f"{what}: gradfold cannot add uint16. Convert integers to int32. "
            'For the bits of bfloat16, use a real bfloat16 array, or a Node with the dtype "bf16"'
        )
    if name is None:
        raise TypeError(
            f"{what}: gradfold does not support dtype {numpy_dtype}; it supports "
            f"{', '.join(CODES)} (blocks by gradfold.quantize())"
        )
    return name


def own_bfloat16(dtype: Any) -> Bfloat16 | None:
    """Like `bfloat16_of()`, and also takes a scalar type, such as `jax.numpy.bfloat16`."""
    return bfloat16_of(np.dtype(dtype) if isinstance(dtype, type) else dtype)


def unsigned(what: str, value: int, bits: int) -> int:
    """Checks a number, because the error of cffi would not name the argument."""
    if not 0 <= value < 2**bits:
        raise ValueError(f"{what} is {value}, but must be 0 to 2**{bits} - 1")
    return value


def milliseconds(seconds: float | None, default: int = 0) -> int:
    if seconds is None:
        return default
    if math.isinf(seconds):
        return NO_TIMEOUT
    return min(max(1, math.ceil(seconds * 1000)), NO_TIMEOUT - 1)


def empty(shape: tuple[int, ...], dtype: str) -> Array:
    return Quantized(shape, dtype=dtype) if dtype in FORMATS else np.empty(shape, NUMPY[dtype])


def nearest(number: float, dtype: str) -> Array:
    """Rounds to "f16", "f32" or "f64". Unlike a cast, it ignores the floating-point mode."""
    kind = np.dtype(NUMPY[dtype])
    if number == 0 or not math.isfinite(number):
        return np.asarray(number, kind)
    stored_bits, smallest = {"f16": (10, -24), "f32": (23, -149), "f64": (52, -1074)}[dtype]
    size = abs(Fraction(number))  # its denominator is a power of two
    exponent = size.numerator.bit_length() - size.denominator.bit_length()
    last_place = max(exponent - stored_bits, smallest)
    bits = ((last_place - smallest) << stored_bits) + round(size / Fraction(2) ** last_place)
    sign = 1 << (8 * kind.itemsize - 1)
    infinity = sign - (1 << stored_bits)
    return np.asarray(min(bits, infinity) + sign * (number < 0), f"u{kind.itemsize}").view(kind)


def bytes_of(shape: tuple[int, ...], dtype: str) -> int:
    if dtype in FORMATS:
        return Quantized.bytes_of(shape, dtype)
    return math.prod(shape) * NUMPY[dtype].itemsize


def memory_of(array: Array) -> NDArray[Any]:
    return array.memory if isinstance(array, Quantized) else array


def check_writeable(array: object, what: str) -> None:
    """The library writes to the memory of an array in place, so the memory must be in order."""
    if not isinstance(array, (np.ndarray, Quantized)):
        raise TypeError(f"{what}: expected a numpy.ndarray, not {type(array).__name__}")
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

    def __init__(
        self, owner: Owned, address: int, shape: tuple[int, ...], typestr: str, readonly: bool
    ):
        self.owner = owner
        self.__array_interface__ = {
            "version": 3,
            "data": (address, readonly),
            "shape": shape,
            "typestr": typestr,
        }


def lent_array(
    owner: Owned, address: int, shape: tuple[int, ...], dtype: str, readonly: bool
) -> Array:
    """An array in memory of the library."""
    if dtype in FORMATS:
        bytes_ = (Quantized.bytes_of(shape, dtype),)
        memory = np.asarray(Lent(owner, address, bytes_, "|u1", readonly))
        return Quantized(shape, memory, dtype)
    return np.asarray(Lent(owner, address, shape, _TYPESTRS[dtype], readonly))
