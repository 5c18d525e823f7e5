"""NumPy arrays and numbers as arguments and results of the C library."""

import math
import numbers
import operator
from decimal import Decimal
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leases
from gradfold._arrays.dtypes import NUMPY, QUANTIZED
from gradfold._client.ffi import NO_TIMEOUT, Struct
from gradfold._client.guard import Owned
from gradfold._client.quantization import Quantized

Key = int | str  # the id or the name of a node

Array = NDArray[Any] | Quantized


class JobAndPart(NamedTuple):
    """The arguments `job` and `part` of the library's functions."""

    job: bytes
    part: Struct | None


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


def milliseconds(seconds: float | None) -> int:
    if seconds is None:
        return 0
    if math.isinf(seconds):
        return NO_TIMEOUT
    return min(max(1, math.ceil(seconds * 1000)), NO_TIMEOUT - 1)


def empty(shape: tuple[int, ...], dtype: str) -> Array:
    return Quantized(shape, dtype=dtype) if dtype in QUANTIZED else np.empty(shape, NUMPY[dtype])


def bytes_of(shape: tuple[int, ...], dtype: str) -> int:
    if dtype in QUANTIZED:
        return Quantized.bytes_of(shape, dtype)
    return math.prod(shape) * NUMPY[dtype].itemsize


def memory_of(array: Array) -> NDArray[Any]:
    return array.memory if isinstance(array, Quantized) else array


def lent(owner: Owned, address: int, shape: tuple[int, ...], dtype: str, readonly: bool) -> Array:
    """Returns an array in memory of the library."""
    if dtype not in QUANTIZED:
        return leases.lent_array(owner, address, shape, NUMPY[dtype], readonly)
    size = bytes_of(shape, dtype)
    memory = leases.lent_array(owner, address, (size,), np.dtype(np.uint8), readonly)
    return Quantized(shape, memory, dtype)
