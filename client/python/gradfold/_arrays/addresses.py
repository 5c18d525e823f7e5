"""Finds the addresses of leaves, for the C library.

A program passes the same types, dtypes and shapes in each round. So the full checks run once, and
`KnownLeaves` then only compares. This module refuses nothing: it leaves what is unusual to those
checks.
"""

import enum
from collections.abc import Container, Iterable, Sequence
from typing import Any

import _cffi_backend  # type: ignore[import-untyped]
import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leases
from gradfold._arrays.leaves import plain_library

Addresses = NDArray[np.uintp]

_JOINED_BYTES_MAX = 1024  # on average. A copy of such an array costs less than its address
_JOINED_COUNT_MIN = 16

_ffi: Any = _cffi_backend.FFI()  # finds an address several times as fast as `array.ctypes.data`
_BYTES = _ffi.typeof("char[]")
_POINTERS = _ffi.typeof("void *[]")
_ADDRESS = _ffi.typeof("uintptr_t")


class Use(enum.Enum):
    """What a call does with the memory of its leaves."""

    READ = enum.auto()
    WRITE = enum.auto()


def address_of(buffer: Any) -> int:
    """Takes a C-contiguous array of NumPy, or bytes."""
    return int(_ffi.cast(_ADDRESS, _ffi.from_buffer(_BYTES, buffer)))


def address_of_tensor(tensor: Any) -> int:
    """Takes a plain tensor. Returns 0 unless the host has its values in the order of C."""
    if not tensor.is_cpu or tensor.is_neg() or not tensor.is_contiguous():
        return 0
    address: int = tensor.data_ptr()  # 0 for an empty tensor, and for a ZeroTensor
    return address


class Memory:
    """The memory of the leaves of one call.

    Attributes:
        addresses: One for each leaf.
        owners: The objects that keep the addresses valid.
        unchecked: The places of the leaves that the caller must check and add.
    """

    def __init__(self, count: int, unchecked: Iterable[int]):
        self.addresses: Addresses = np.empty(count, np.uintp)
        self.owners: list[object] = []
        self.unchecked = list(unchecked)

    def add(self, places: Iterable[int], arrays: Sequence[NDArray[Any]], use: Use) -> None:
        """Raises ValueError if an array is strided, or is read-only and is to be written."""
        pointers = _ffi.from_buffer(_POINTERS, self.addresses)
        is_written = use is Use.WRITE
        for place, array in zip(places, arrays):
            pointers[place] = _ffi.from_buffer(_BYTES, array, is_written)
        self.owners.append(arrays)


class KnownLeaves:
    """The types, dtypes and shapes of leaves that have passed all checks.

    Args:
        converted: The places of leaves whose values the caller may have to convert.
    """

    def __init__(self, leaves: list[Any], converted: Container[int] = ()):
        self._arrays: list[Any] = []  # the place, type, dtype and shape of each array of NumPy
        self._tensors: list[Any] = []  # the same for PyTorch, and the bytes of an item and of all
        self._others = []  # their places
        for place, leaf in enumerate(leaves):
            leaf_type: type = type(leaf)
            library = None if place in converted else plain_library(leaf_type)
            if library == "numpy":
                self._arrays.append((place, leaf_type, leaf.dtype, leaf.shape))
            elif library == "torch":
                sizes = leaf.itemsize, leaf.nbytes
                self._tensors.append((place, leaf_type, leaf.dtype, leaf.shape, *sizes))
            else:
                self._others.append(place)
        self._array_places = [place for place, *_ in self._arrays]
        self._joined = _joined_layout(leaves, self._array_places)

    def find(self, leaves: list[Any], use: Use) -> Memory | None:
        """Takes as many leaves as are known. Returns None if they are not like the known ones."""
        memory = Memory(len(leaves), self._others)
        if self._arrays and not self._add_arrays(memory, leaves, use):
            return None
        try:
            if self._tensors and not self._add_tensors(memory, leaves, use):
                return None
        except RuntimeError:  # a tensor has no plain memory, for example because it is sparse
            return None
        return memory

    def _add_arrays(self, memory: Memory, leaves: list[Any], use: Use) -> bool:
        arrays = []
        for place, leaf_type, dtype, shape in self._arrays:
            array = leaves[place]
            if type(array) is not leaf_type or array.dtype != dtype or array.shape != shape:
                return False
            arrays.append(array)
        try:
            if self._joined is None or use is Use.WRITE or leases.are_lent(arrays):
                memory.add(self._array_places, arrays, use)
            else:
                places, offsets = self._joined
                copy = b"".join(arrays)
                memory.addresses[places] = offsets + address_of(copy)
                memory.owners.append(copy)
        except ValueError, TypeError:  # an array is strided or read-only
            if use is Use.WRITE:
                return False
            memory.add(self._array_places, [np.ascontiguousarray(array) for array in arrays], use)
        return True

    def _add_tensors(self, memory: Memory, leaves: list[Any], use: Use) -> bool:
        is_written = use is Use.WRITE
        addresses, owners = memory.addresses.data, memory.owners
        for place, leaf_type, dtype, shape, item_bytes, size_bytes in self._tensors:
            tensor = leaves[place]
            if type(tensor) is not leaf_type or tensor.dtype is not dtype or tensor.shape != shape:
                return False
            address = address_of_tensor(tensor)
            # Keep the storage and not the tensor, which an assignment to `tensor.data` can change.
            storage = tensor.untyped_storage()
            is_shrunk = tensor.storage_offset() * item_bytes + size_bytes > storage.nbytes()
            # resize_() would free memory that a pull will write. The full checks forbid that.
            if not address or is_shrunk or (is_written and storage.resizable()):
                memory.unchecked.append(place)
            else:
                addresses[place] = address
                owners.append(storage)
        return True


def _joined_layout(leaves: list[Any], places: list[int]) -> tuple[Any, Addresses] | None:
    """Returns the places, and the offset of each array in a copy of all, if that copy pays."""
    sizes = [leaves[place].nbytes for place in places]
    if len(sizes) < _JOINED_COUNT_MIN or sum(sizes) > _JOINED_BYTES_MAX * len(sizes):
        return None
    return np.array(places), np.cumsum([0, *sizes[:-1]], dtype=np.uintp)
