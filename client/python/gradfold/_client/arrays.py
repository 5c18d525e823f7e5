"""NumPy arrays as arguments and results of the C library."""

import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import DTypeLike, NDArray

from gradfold._client.ffi import CODES, NO_TIMEOUT, CData, Struct, address_of, ffi, lib
from gradfold._client.guard import Guard, Owned
from gradfold._client.quantization import FORMATS, Quantized

Key = int | str  # the id or the name of a node

Array = NDArray[Any] | Quantized
DType = np.dtype[np.generic]
Tensors = Mapping[Any, Array] | Iterable[tuple[Key, Array]]  # Any: names, ids, or both
Scalars = Mapping[str, float]
NO_SCALARS: Scalars = {}
WEIGHT_MAX = 2**24
Into = Mapping[Any, Array] | Iterable[Key] | None

NAMES = {code: name for name, code in CODES.items()}
NUMPY: dict[str, DType] = {  # NumPy has no bfloat16: uint16 holds its bits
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


def dtype_name(dtype: DTypeLike) -> str:
    """Returns "f32" for "f32", numpy.float32 and numpy.dtype("float32").

    Returns "bf16" for uint16 and for the bfloat16 that other packages add to NumPy.
    """
    if isinstance(dtype, str) and dtype in CODES:
        return dtype
    numpy_dtype = np.dtype(dtype)
    name = _OF_NUMPY.get(numpy_dtype)  # this is faster than `.name`
    if name is None and numpy_dtype.name == "bfloat16":
        name = "bf16"
    if name is None:
        raise TypeError(
            f"gradfold does not support dtype {numpy_dtype}; it supports "
            f"{', '.join(CODES)} (bf16 as uint16, blocks by gradfold.quantize())"
        )
    return name


def own_bfloat16(dtypes: Iterable[DTypeLike | None]) -> DType | None:
    """Returns the bfloat16 of another package if it is among the dtypes, else None."""
    others = (np.dtype(dtype) for dtype in set(dtypes) if not isinstance(dtype, str))
    return next(
        (dtype for dtype in others if dtype not in _OF_NUMPY and dtype.name == "bfloat16"), None
    )


def with_bfloat16(array: Array, bfloat16: DType | None) -> Array:
    """Views the bits in a uint16 array as the dtype that own_bfloat16() has returned."""
    if bfloat16 is not None and isinstance(array, np.ndarray) and array.dtype == np.uint16:
        return array.view(bfloat16)
    return array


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


@functools.lru_cache(maxsize=1 << 16)
def outline(shape: tuple[int, ...], dtype: str) -> Array:
    """A read-only array of zeros that needs no memory."""
    if dtype in FORMATS:
        zeros = np.broadcast_to(np.uint8(0), (Quantized.bytes_of(shape, dtype),))
        return Quantized(shape, zeros, dtype)
    return np.broadcast_to(np.zeros((), NUMPY[dtype]), shape)


def check(array: object, what: str, writeable: bool = False) -> Array:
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


class JobAndPart(NamedTuple):
    """The arguments `job` and `part` of the library's functions."""

    job: bytes
    part: Struct | None


def _part_of(place: JobAndPart) -> Struct | None:
    """A simple job has one part, which needs no gf_part. The server reads such pushes faster."""
    if place.part and (ffi.string(place.part.pointer.name) or place.part.pointer.number):
        return place.part
    return None


def _data_of(array: Array) -> CData:
    return ffi.from_buffer(array.memory if isinstance(array, Quantized) else array)


def push_arguments(
    place: JobAndPart,
    id_of: Callable[[Key], int],
    round: int | None,
    worker: int,
    sequence: int,
    pairs: list[tuple[Key, Array]],
    final: bool,
    checksum: bool,
    timeout: float | None,
    scalars: Scalars,
    weight: int,
) -> Struct:
    """The result must exist until the push is complete."""
    if not 1 <= weight <= WEIGHT_MAX:
        raise ValueError(f"weight is {weight}, but must be 1 to {WEIGHT_MAX}")
    names = [ffi.new("char[]", name.encode()) for name in scalars]
    numbers = ffi.new("gf_scalar[]", list(zip(names, map(float, scalars.values()))))
    entries = ffi.new("gf_tensor[]", len(pairs))
    shapes = []
    for entry, (key, array) in zip(entries, pairs):
        entry.node = id_of(key)
        check(array, f"push: node {key!r}")
        shapes.append(ffi.new("uint64_t[]", array.shape))
        entry.dtype = CODES[dtype_name(array.dtype)]
        entry.shape = shapes[-1]
        entry.ndim = array.ndim
        entry.data = _data_of(array)
    return Struct(
        "gf_push_args",
        size=ffi.sizeof("gf_push_args"),
        job=place.job,
        part=_part_of(place),
        round=lib.GF_OPEN_ROUND if round is None else unsigned("round", round, 64),
        worker=unsigned("worker", worker, 32),
        sequence=unsigned("sequence", sequence, 64),
        final=bool(final),
        checksum=bool(checksum),
        tensors=entries,
        n_tensors=len(pairs),
        timeout_ms=milliseconds(timeout),
        scalars=numbers,
        n_scalars=len(numbers),
        weight=weight,
        keep_alive=(pairs, shapes, names),
    )


def pull_arguments(
    place: JobAndPart,
    id_of: Callable[[Key], int],
    round: int | None,
    arrays: dict[Key, Array],
    wait: bool,
    timeout: float | None,
    view: bool,
) -> Struct:
    """The result must exist until the pull is complete."""
    if not arrays:
        raise ValueError("pull: no node is given")
    entries = ffi.new("gf_gradient[]", len(arrays))
    for entry, (key, array) in zip(entries, arrays.items()):
        entry.node = id_of(key)
        entry.dtype = CODES[dtype_name(array.dtype)]
        entry.data = ffi.NULL if view else _data_of(array)
        entry.bytes = array.nbytes
    return Struct(
        "gf_pull_args",
        size=ffi.sizeof("gf_pull_args"),
        job=place.job,
        part=_part_of(place),
        round=lib.GF_NEWEST_ROUND if round is None else unsigned("round", round, 64),
        gradients=entries,
        n_gradients=len(arrays),
        no_wait=not wait,
        timeout_ms=milliseconds(timeout),
        view=bool(view),
        keep_alive=arrays,
    )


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
    owner: Owned,
    address: int,
    shape: tuple[int, ...],
    dtype: str,
    readonly: bool,
    like: DTypeLike | None = None,
) -> Array:
    """An array in memory of the library.

    `like` is a dtype of NumPy with the same bits as `dtype`
    """
    if dtype in FORMATS:
        bytes_ = (Quantized.bytes_of(shape, dtype),)
        memory = np.asarray(Lent(owner, address, bytes_, "|u1", readonly))
        return Quantized(shape, memory, dtype)
    array = np.asarray(Lent(owner, address, shape, _TYPESTRS[dtype], readonly))
    return with_bfloat16(array, own_bfloat16([like])) if dtype == "bf16" else array


def view_arrays(
    guard: Guard, view: CData, arrays: dict[Key, Array], entries: list[CData], readonly: bool
) -> dict[Key, Array]:
    """Arrays that show the memory of a gf_view, with the shapes of `arrays`.

    All sums without contributions share their zeros, which are always read-only.

    Args:
        entries: The gf_gradient of each array.
    """
    owner = Owned(guard, ffi.new("gf_view **", view), lib.gf_view_free)
    return {
        key: lent_array(
            owner,
            address_of(entry.data),
            array.shape,
            NAMES[entry.dtype],
            readonly or entry.contributions == 0,
            array.dtype,
        )
        for (key, array), entry in zip(arrays.items(), entries)
    }
