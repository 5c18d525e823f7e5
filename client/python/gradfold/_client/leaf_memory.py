"""Finds the memory of leaves that are like those of an earlier call, which has checked them.

For quantized arrays, and those of NumPy, PyTorch, JAX and MLX, no Python code runs for each leaf.
This module refuses nothing: if a leaf is unusual, its caller checks all leaves again.
"""

import abc
import enum
import functools
import inspect
import itertools
import operator
import sys
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client import arrays, bulk
from gradfold._client.leaves import library_of_bfloat16
from gradfold._client.quantization import Quantized

_JOINED_BYTES_MAX = 1024  # on average. A copy of such an array costs less than its address
_JOINED_COUNT_MIN = 16
_shape_of = operator.attrgetter("shape")
_dtype_of = operator.attrgetter("dtype")
_is_on_cpu = operator.attrgetter("is_cpu")
_memory_of_quantized = operator.attrgetter("memory")


class Use(enum.Enum):
    """What a call does with the memory of its leaves."""

    READ = enum.auto()
    WRITE = enum.auto()


@dataclass(slots=True)
class Memory:
    """The address of each leaf as a C array, and the objects that keep these addresses valid."""

    addresses: memoryview
    owners: object


def of_arrays(contiguous: Sequence[arrays.Array]) -> Memory:
    """Returns the memory of C-contiguous arrays, which may be quantized."""
    owners = list(map(arrays.memory_of, contiguous))
    return Memory(bulk.addresses_of(owners), owners)


def _joined_offsets(leaves: Sequence[Any]) -> NDArray[np.uintp] | None:
    """Returns the place of each array in a copy of all, or None if that copy would not pay."""
    sizes = [leaf.nbytes for leaf in leaves]
    if len(sizes) < _JOINED_COUNT_MIN or sum(sizes) > _JOINED_BYTES_MAX * len(sizes):
        return None
    return np.cumsum([0, *sizes[:-1]], dtype=np.uintp)


class _Finder(abc.ABC):
    """Finds the memory of leaves of one library, which have the types of the given ones."""

    dtype_of: Callable[[Any], object] = _dtype_of
    shape_of: Callable[[Any], object] = _shape_of

    def __init__(self, leaves: Sequence[Any]):
        self._dtypes = list(map(self.dtype_of, leaves))
        self._shapes = list(map(self.shape_of, leaves))

    def find(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        """Keeps no shape for each leaf, because many would start the garbage collector."""
        try:
            if list(map(self.dtype_of, leaves)) != self._dtypes:
                return None
            if not all(map(operator.eq, map(self.shape_of, leaves), self._shapes)):
                return None
            return self._memory_of(leaves, use)
        except RuntimeError:  # a tensor has no plain memory, for example because it is sparse
            return None

    @abc.abstractmethod
    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        """Takes leaves of the known dtypes and shapes."""


class _OfNumpy(_Finder):
    def __init__(self, leaves: Sequence[Any]):
        super().__init__(leaves)
        self._offsets = _joined_offsets(leaves)

    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        is_written = use is Use.WRITE
        try:
            if self._offsets is None or is_written or arrays.are_lent(leaves):
                return Memory(bulk.addresses_of(leaves, is_written), leaves)
            joined = b"".join(leaves)
        except ValueError, TypeError:  # an array is strided or read-only
            return None if is_written else of_arrays(list(map(np.ascontiguousarray, leaves)))
        return Memory(bulk.packed(self._offsets + bulk.addresses_of([joined])[0]), joined)


class _OfQuantized(_Finder):
    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        memories = list(map(_memory_of_quantized, leaves))
        try:
            return Memory(bulk.addresses_of(memories, use is Use.WRITE), memories)
        except ValueError:  # the memory is strided or read-only
            return None


class _OfBuffers(_OfNumpy):
    """For leaves that NumPy converts without Python code, such as its own scalars."""

    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        return super()._memory_of(list(map(np.asarray, leaves)), use)


class _OfMlxBfloat16(_OfBuffers):
    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        mlx = sys.modules["mlx.core"]
        bits = list(map(mlx.array.view, leaves, itertools.repeat(mlx.uint16)))
        mlx.eval(bits)
        return super()._memory_of(bits, use)


class _OfJax(_OfBuffers):
    """JAX's own `dtype` and `shape` are written in Python."""

    dtype_of = operator.attrgetter("aval.dtype", "aval.weak_type")
    shape_of = operator.attrgetter("aval.shape")


class _OfJaxBfloat16(_Finder):
    """Asks JAX for the addresses, because it converts bfloat16 for NumPy in Python.

    An address says nothing about the order of the elements. Their layout is compared under its
    private name, because the public `format` is written in Python.
    """

    dtype_of = operator.attrgetter("aval.dtype", "aval.weak_type", "_pjrt_layout")
    shape_of = _OfJax.shape_of

    @staticmethod
    def takes(leaf: Any) -> bool:
        """Returns True if the array has one buffer on the CPU, in the order of C."""
        if leaf.dtype.name != "bfloat16" or not hasattr(leaf, "_pjrt_layout"):
            return False
        if [device.platform for device in leaf.devices()] != ["cpu"]:
            return False
        return bool(leaf.format.layout.major_to_minor == tuple(range(leaf.ndim)))

    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        array = type(leaves[0])
        if set(map(array.platform, leaves)) != {"cpu"}:
            return None
        bulk.run(map(array.block_until_ready, leaves))
        return Memory(bulk.packed(list(map(array.unsafe_buffer_pointer, leaves))), leaves)


def _forbid_resizing(storages: list[Any]) -> None:
    """`resize_()` would free memory that a pull will write. PyTorch refuses it after `numpy()`."""
    torch = sys.modules["torch"]
    resizable = itertools.compress(storages, map(torch.UntypedStorage.resizable, storages))
    as_bytes = torch.empty(0, dtype=torch.uint8, device="cpu")
    bulk.run(map(torch.Tensor.numpy, map(as_bytes.set_, resizable)))


class _OfTorch(_Finder):
    def __init__(self, leaves: Sequence[Any]):
        super().__init__(leaves)
        self._item_bytes = [leaf.itemsize for leaf in leaves]
        self._bytes = [leaf.nbytes for leaf in leaves]

    def _memory_of(self, leaves: Sequence[Any], use: Use) -> Memory | None:
        tensor = sys.modules["torch"].Tensor
        if any(map(tensor.is_neg, leaves)):
            return None
        if not all(map(_is_on_cpu, leaves)) or not all(map(tensor.is_contiguous, leaves)):
            if use is Use.WRITE:
                return None
            # Unlike the copies, as_strided() raises a RuntimeError if a storage is too small.
            strides = map(tensor.stride, leaves)
            views = map(tensor.as_strided, map(tensor.detach, leaves), self._shapes, strides)
            leaves = list(map(tensor.contiguous, map(tensor.cpu, views)))
        addresses = list(map(tensor.data_ptr, leaves))
        if not all(addresses):
            without_memory = itertools.compress(leaves, map(operator.not_, addresses))
            if any(map(tensor.numel, without_memory)):
                return None
        # An assignment to `tensor.data` would free memory that only the tensor keeps.
        storages = list(map(tensor.untyped_storage, leaves))
        offsets = map(operator.mul, map(tensor.storage_offset, leaves), self._item_bytes)
        ends = map(operator.add, offsets, self._bytes)
        if any(map(operator.gt, ends, map(sys.modules["torch"].UntypedStorage.nbytes, storages))):
            return None  # a storage was freed or shrunk
        if use is Use.WRITE:
            _forbid_resizing(storages)
        return Memory(bulk.packed(addresses), storages)


# A subclass that replaces one of these may have a value that is not its memory.
_OF_NDARRAY = "shape dtype nbytes base __buffer__".split()
_OF_TENSOR = "shape dtype is_cpu detach cpu numpy __torch_function__ __torch_dispatch__".split()


def _inherits(leaf_type: type, base: type, names: Sequence[str]) -> bool:
    return issubclass(leaf_type, base) and all(
        inspect.getattr_static(leaf_type, name, None) is inspect.getattr_static(base, name, None)
        for name in names
    )


@functools.lru_cache(maxsize=64)
def _finder_for_type(leaf_type: type) -> type[_Finder] | None:
    torch, jax, mlx, masked = map(sys.modules.get, ("torch", "jax", "mlx.core", "numpy.ma"))
    if masked is not None and issubclass(leaf_type, masked.MaskedArray):
        return None
    if _inherits(leaf_type, np.ndarray, _OF_NDARRAY):
        return _OfNumpy
    if leaf_type is Quantized:
        return _OfQuantized
    if issubclass(leaf_type, np.generic) or (mlx is not None and leaf_type is mlx.array):
        return _OfBuffers
    if jax is not None and issubclass(leaf_type, jax.Array):
        return _OfJax
    if torch is None:
        return None
    base = torch.nn.Parameter if issubclass(leaf_type, torch.nn.Parameter) else torch.Tensor
    return _OfTorch if _inherits(leaf_type, base, _OF_TENSOR) else None


def _finder_for(leaf: Any) -> type[_Finder] | None:
    leaf_type: type = type(leaf)
    finder = _finder_for_type(leaf_type)
    if finder is _OfJax and _OfJaxBfloat16.takes(leaf):
        return _OfJaxBfloat16
    if finder is _OfBuffers and library_of_bfloat16(leaf.dtype) == "mlx":
        return _OfMlxBfloat16
    return finder


class KnownLeaves:
    """The types, dtypes and shapes of leaves that have passed all checks.

    Args:
        converted: The places of leaves whose values the caller may have to convert.
    """

    def __init__(self, leaves: list[Any], converted: Container[int] = ()):
        self._types = list(map(type, leaves))
        self._groups = bulk.Groups(
            None if place in converted else _finder_for(leaf) for place, leaf in enumerate(leaves)
        )
        self._finders = [
            None if finder is None else finder(members)
            for finder, members in zip(self._groups.places, self._groups.split(leaves))
        ]
        self._only_finder = self._finders[0] if len(self._finders) == 1 else None

    def find(
        self, leaves: list[Any], use: Use, find_others: Callable[[list[int]], Memory | None]
    ) -> Memory | None:
        """Returns None unless the leaves are like the known ones.

        Args:
            find_others: Checks and finds the leaves at some places, such as numbers, one by one.
        """
        if list(map(type, leaves)) != self._types:
            return None
        if self._only_finder is not None:
            return self._only_finder.find(leaves, use)
        memories = []
        for finder, places, members in zip(
            self._finders, self._groups.places.values(), self._groups.split(leaves)
        ):
            memory = find_others(places) if finder is None else finder.find(members, use)
            if memory is None:
                return None
            memories.append(memory)
        if len(memories) == 1:
            return memories[0]
        addresses = self._groups.join([memory.addresses for memory in memories])
        return Memory(bulk.packed(addresses), memories)
