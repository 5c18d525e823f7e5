"""NumPy arrays as arguments and results of the C library."""

import ctypes
import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Union, cast

import numpy as np
from numpy.typing import NDArray

from gradfold._client.ffi import (
    CODES,
    NEWEST_ROUND,
    NO_TIMEOUT,
    OPEN_ROUND,
    gf_gradient,
    gf_part,
    gf_pull_args,
    gf_push_args,
    gf_scalar,
    gf_tensor,
    lib,
)
from gradfold._client.guard import Guard, Owned
from gradfold._client.quantization import FORMATS, Quantized

Key = Union[int, str]  # the id or the name of a node
Place = tuple[bytes, gf_part | None]  # the name of a job, and one of its parts
Array = Union[NDArray[Any], Quantized]
Tensors = Union[Mapping[Any, Array], Iterable[tuple[Key, Array]]]  # Any: names, ids, or both
Scalars = Mapping[str, float]
NO_SCALARS: Scalars = {}
WEIGHT_MAX = 2**24
Into = Union[None, Mapping[Any, Array], Iterable[Key]]

NAMES = {code: name for name, code in CODES.items()}
NUMPY: dict[str, Any] = {  # NumPy has no bfloat16: uint16 holds its bits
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


def dtype_name(dtype: Any) -> str:
    """Returns "f32" for "f32", numpy.float32 and numpy.dtype("float32"). Returns "bf16" for uint16
    and for the bfloat16 that other packages add to NumPy."""
    if isinstance(dtype, str) and dtype in CODES:
        return dtype
    found = np.dtype(dtype)
    name = _OF_NUMPY.get(found)  # this is faster than `found.name`
    if name is None and found.name == "bfloat16":
        name = "bf16"
    if name is None:
        raise TypeError(
            f"gradfold does not support dtype {found}; it supports "
            f"{', '.join(CODES)} (bf16 as uint16, blocks by gradfold.quantize())"
        )
    return name


def own_bfloat16(dtypes: Iterable[Any]) -> Any:
    """Returns the bfloat16 of another package if it is among the dtypes, else None."""
    others = (np.dtype(dtype) for dtype in set(dtypes) if not isinstance(dtype, str))
    return next((one for one in others if one not in _OF_NUMPY and one.name == "bfloat16"), None)


def with_bfloat16(array: Array, bfloat16: Any) -> Array:
    """Shows the bits in a uint16 array as numbers. bfloat16: a result of own_bfloat16()"""
    has_bits = bfloat16 is not None and isinstance(array, np.ndarray) and array.dtype == np.uint16
    return cast(Any, array).view(bfloat16) if has_bits else array


def unsigned(what: str, value: int, bits: int) -> int:
    """Checks a number, because ctypes would silently drop its upper bits."""
    if not 0 <= value < 2**bits:
        raise ValueError(f"{what} is {value}, but must be 0 to 2**{bits} - 1")
    return value


def milliseconds(seconds: float | None, default: int = 0) -> int:
    if seconds is None:
        return default
    if math.isinf(seconds):
        return NO_TIMEOUT
    return min(max(1, math.ceil(seconds * 1000)), NO_TIMEOUT - 1)


def shape_array(shape: tuple[int, ...]) -> Any:
    return (ctypes.c_uint64 * len(shape))(*shape)


def empty(shape: tuple[int, ...], dtype: str) -> Array:
    return Quantized(shape, dtype=dtype) if dtype in FORMATS else np.empty(shape, NUMPY[dtype])


@functools.lru_cache(maxsize=1 << 16)
def outline(shape: tuple[int, ...], dtype: str) -> Array:
    """A read-only array of zeros that needs no memory."""
    if dtype in FORMATS:
        zeros = np.broadcast_to(np.uint8(0), (Quantized.bytes_of(shape, dtype),))
        return Quantized(shape, zeros, dtype)
    return np.broadcast_to(np.zeros((), NUMPY[dtype]), shape)


def check(array: Any, what: str, writeable: bool = False) -> Array:
    """The library uses the memory of an array in place, so that the memory must be in order."""
    if not isinstance(array, (np.ndarray, Quantized)):
        raise TypeError(f"{what}: expected a numpy.ndarray, not {type(array).__name__}")
    if not array.flags.c_contiguous:
        raise ValueError(
            f"{what}: the array is not C-contiguous; "
            "numpy.ascontiguousarray(array) makes a copy that is"
        )
    if writeable and not array.flags.writeable:
        raise ValueError(f"{what}: the array is read-only")
    return array


# -- Arguments and results ------------------------------------------------------------------------
#
# The arguments borrow the memory of the arrays. `id_of` returns the id of a node from its key.


def _part_of(place: Place) -> Any:
    """A simple job has one part, which needs no gf_part. The server reads such pushes faster."""
    part = place[1]
    return ctypes.pointer(part) if part and (part.name or part.number) else None


def push_arguments(
    place: Place,
    id_of: Callable[[Key], int],
    round: int | None,
    worker: int,
    sequence: int,
    tensors: Tensors,
    final: bool,
    checksum: bool,
    timeout: float | None,
    scalars: Scalars,
    weight: int,
) -> gf_push_args:
    """The result must exist until the push is complete."""
    if not 1 <= weight <= WEIGHT_MAX:
        raise ValueError(f"weight is {weight}, but must be 1 to {WEIGHT_MAX}")
    numbers = (gf_scalar * len(scalars))(
        *(gf_scalar(name.encode(), float(value)) for name, value in scalars.items())
    )
    pairs = list(tensors.items() if isinstance(tensors, Mapping) else tensors)
    array_of: Any = gf_tensor * len(pairs)
    entries = array_of(
        *(
            (
                id_of(key),
                CODES[dtype_name(check(array, f"push: node {key!r}").dtype)],
                shape_array(array.shape),
                array.ndim,
                array.ctypes.data,
            )
            for key, array in pairs
        )
    )
    return gf_push_args(
        size=ctypes.sizeof(gf_push_args),
        job=place[0],
        part=_part_of(place),
        round=OPEN_ROUND if round is None else unsigned("round", round, 64),
        worker=unsigned("worker", worker, 32),
        sequence=unsigned("sequence", sequence, 64),
        final=final,
        checksum=checksum,
        tensors=entries,
        n_tensors=len(pairs),
        timeout_ms=milliseconds(timeout),
        scalars=numbers,
        n_scalars=len(numbers),
        weight=weight,
        keep=pairs,
    )


def pull_arguments(
    place: Place,
    id_of: Callable[[Key], int],
    round: int | None,
    arrays: dict[Key, Array],
    wait: bool,
    timeout: float | None,
    view: bool,
) -> gf_pull_args:
    """The result must exist until the pull is complete. It also has `arrays` and `entries`."""
    if not arrays:
        raise ValueError("pull: no node is given")
    array_of: Any = gf_gradient * len(arrays)
    entries = array_of(
        *(
            (
                id_of(key),
                CODES[dtype_name(array.dtype)],
                None if view else array.ctypes.data,
                array.nbytes,
            )
            for key, array in arrays.items()
        )
    )
    return gf_pull_args(
        size=ctypes.sizeof(gf_pull_args),
        job=place[0],
        part=_part_of(place),
        round=NEWEST_ROUND if round is None else unsigned("round", round, 64),
        gradients=entries,
        n_gradients=len(arrays),
        no_wait=not wait,
        timeout_ms=milliseconds(timeout),
        view=view,
        arrays=arrays,
        entries=entries,
    )


class Lent:
    """Memory of the library as an argument of numpy.asarray(). The array and all its slices keep
    this object, and with it the owner of the memory."""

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
    owner: Owned, address: int, shape: tuple[int, ...], dtype: str, readonly: bool, like: Any = None
) -> Array:
    """An array in memory of the library. like: a dtype of NumPy with the same bits as `dtype`"""
    if dtype in FORMATS:
        bytes_ = (Quantized.bytes_of(shape, dtype),)
        memory = np.asarray(Lent(owner, address, bytes_, "|u1", readonly))
        return Quantized(shape, memory, dtype)
    array = np.asarray(Lent(owner, address, shape, _TYPESTRS[dtype], readonly))
    return with_bfloat16(array, own_bfloat16([like])) if dtype == "bf16" else array


def view_arrays(
    guard: Guard, view: int, arrays: dict[Key, Array], entries: Any, readonly: bool
) -> dict[Key, Array]:
    """Arrays that show the memory of a gf_view, with the shapes of `arrays`. All sums without
    contributions share their zeros, which are always read-only.

    entries: the fields of each gf_gradient"""
    owner = Owned(guard, ctypes.c_void_p(view), lib.gf_view_free)
    return {
        key: lent_array(
            owner, data, array.shape, NAMES[dtype], readonly or contributions == 0, array.dtype
        )
        for (key, array), (_, dtype, data, _, contributions, _) in zip(arrays.items(), entries)
    }
