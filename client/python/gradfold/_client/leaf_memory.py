"""Finds the memory of leaves that are like those of an earlier call, which has checked them.

For plain arrays of NumPy and plain tensors of PyTorch on the CPU, no Python code runs for each
leaf. This module refuses nothing: if a leaf is unusual, its caller checks all leaves again.
"""

import enum
import itertools
import operator
import sys
from collections.abc import Callable, Container, Sequence
from typing import Any, NamedTuple

import numpy as np

from gradfold._client import arrays, bulk

_shape_of = operator.attrgetter("shape")
_dtype_of = operator.attrgetter("dtype")
_is_on_cpu = operator.attrgetter("is_cpu")


class Use(enum.Enum):
    """What a call does with the memory of its leaves."""

    READ = enum.auto()
    WRITE = enum.auto()


class Memory(NamedTuple):
    """The address of each leaf as a C array, and the objects that keep these addresses valid."""

    addresses: memoryview
    owners: object


def of_arrays(contiguous: Sequence[arrays.Array]) -> Memory:
    """Returns the memory of C-contiguous arrays, which may be quantized."""
    owners = list(map(arrays.memory_of, contiguous))
    return Memory(bulk.addresses_of(owners), owners)


def _of_numpy(leaves: Sequence[Any], use: Use) -> Memory | None:
    try:
        return Memory(bulk.addresses_of(leaves, use is Use.WRITE), leaves)
    except ValueError:
        if use is Use.WRITE:
            return None
    leaves = list(map(np.ascontiguousarray, leaves))
    return Memory(bulk.addresses_of(leaves), leaves)


def _forbid_resizing(storages: list[Any]) -> None:
    """`resize_()` would free memory that a pull will write. PyTorch refuses it after `numpy()`."""
    torch = sys.modules["torch"]
    resizable = itertools.compress(storages, map(torch.UntypedStorage.resizable, storages))
    as_bytes = torch.empty(0, dtype=torch.uint8, device="cpu")
    bulk.run(map(torch.Tensor.numpy, map(as_bytes.set_, resizable)))


def _of_torch(leaves: Sequence[Any], use: Use) -> Memory | None:
    tensor = sys.modules["torch"].Tensor
    if not all(map(_is_on_cpu, leaves)) or any(map(tensor.is_neg, leaves)):
        return None
    if not all(map(tensor.is_contiguous, leaves)):
        if use is Use.WRITE:
            return None
        leaves = list(map(tensor.contiguous, map(tensor.detach, leaves)))
    addresses = list(map(tensor.data_ptr, leaves))
    if not all(addresses):
        without_memory = itertools.compress(leaves, map(operator.not_, addresses))
        if any(map(tensor.numel, without_memory)):
            return None
    # An assignment to `tensor.data` would free memory that only the tensor keeps.
    storages = list(map(tensor.untyped_storage, leaves))
    if use is Use.WRITE:
        _forbid_resizing(storages)
    return Memory(bulk.packed(addresses), storages)


_Finder = Callable[[Sequence[Any], Use], Memory | None]


def _finder_for(leaf_type: type) -> _Finder | None:
    """Returns None for subclasses, such as masked arrays, whose memory may not be their value."""
    if leaf_type is np.ndarray:
        return _of_numpy
    torch = sys.modules.get("torch")
    if torch is not None and leaf_type in (torch.Tensor, torch.nn.Parameter):
        return _of_torch
    return None


class KnownLeaves:
    """The types, dtypes and shapes of leaves that have passed all checks.

    Args:
        converted: The places of leaves whose values the caller may have to convert.
    """

    def __init__(self, leaves: list[Any], converted: Container[int] = ()):
        self._types = list(map(type, leaves))
        finders = {leaf_type: _finder_for(leaf_type) for leaf_type in set(self._types)}
        self._groups = bulk.Groups(
            None if place in converted else finders[leaf_type]
            for place, leaf_type in enumerate(self._types)
        )
        self._kinds = {
            finder: (list(map(_dtype_of, members)), list(map(_shape_of, members)))
            for finder, members in zip(self._groups.places, self._groups.split(leaves))
            if finder is not None
        }

    def find(
        self, leaves: list[Any], use: Use, find_others: Callable[[list[int]], Memory | None]
    ) -> Memory | None:
        """Returns None unless the leaves are like the known ones.

        Args:
            find_others: Checks and finds the leaves at some places, such as numbers, one by one.
        """
        if list(map(type, leaves)) != self._types:
            return None
        memories = []
        for (finder, places), members in zip(
            self._groups.places.items(), self._groups.split(leaves)
        ):
            memory = find_others(places) if finder is None else self._find(finder, members, use)
            if memory is None:
                return None
            memories.append(memory)
        if len(memories) == 1:
            return memories[0]
        addresses = self._groups.join([memory.addresses for memory in memories])
        return Memory(bulk.packed(addresses), memories)

    def _find(self, finder: _Finder, leaves: Sequence[Any], use: Use) -> Memory | None:
        """Keeps no shape for each leaf, because many would start the garbage collector."""
        dtypes, shapes = self._kinds[finder]
        try:
            if list(map(_dtype_of, leaves)) != dtypes:
                return None
            if not all(map(operator.eq, map(_shape_of, leaves), shapes)):
                return None
            return finder(leaves, use)
        except RuntimeError:  # a tensor has no plain memory, for example because it is sparse
            return None
