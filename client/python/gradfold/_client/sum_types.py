"""Gives the sum of each node the type and the device of the array that was last pushed to it.

Before the first push, the array or the bfloat16 that `create_job()` got decides. Without either,
a sum is a NumPy array.
"""

import functools
import itertools
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leaves
from gradfold._arrays.devices import Devices
from gradfold._arrays.dtypes import DTYPES, QUANTIZED
from gradfold._arrays.leaves import LeafType
from gradfold._client.job import Node

Libraries = Mapping[int, str]  # the `LeafType.library` for the id of a node

_NUMPY_OR_PYTHON = ("numpy", "scalar", "number")
_JAX = ("jax", "weak")
_JAX_BATCH_MIN = 16  # fewer sums do not repay a compilation
_JAX_BATCH_MAX = 512  # keeps the time of a compilation linear in the sums


def decides_type(leaf_type: LeafType, node: Node) -> bool:
    """Returns False for a leaf whose library cannot hold the sum, such as a float for "bf16"."""
    if node.dtype == "bf16" and leaf_type.library in _NUMPY_OR_PYTHON:
        return leaf_type.detail == "bfloat16"
    return True


class SumTypes:
    """The types of the sums of one part of a job."""

    def __init__(self) -> None:
        self._pushed: dict[int, str] = {}
        self._converted: dict[int, str] = {}  # is empty for a program with NumPy alone
        self._devices: Devices = {}  # is empty for a program without a device
        self._latest: Libraries = {}

    def update(self, libraries: Libraries, devices: Devices, nodes: Sequence[Node]) -> None:
        """Takes the libraries and devices of a push or of `create_job()`, and the part's nodes."""
        if devices or self._devices:
            for node_id in libraries:
                if node_id in devices and nodes[node_id].dtype not in QUANTIZED:
                    self._devices[node_id] = devices[node_id]
                else:
                    self._devices.pop(node_id, None)
        # Each round usually pushes the same types.
        if libraries is self._latest or libraries.items() <= self._pushed.items():
            self._latest = libraries
            return
        # A program must not take the bits of a bfloat16 that it has not pushed for integers.
        bfloat16_ids = [node_id for node_id in libraries if nodes[node_id].dtype == "bf16"]
        if any(node_id not in self._converted for node_id in bfloat16_ids):
            first_library = libraries[min(bfloat16_ids)]
            for node_id, node in enumerate(nodes):
                if node.dtype == "bf16":
                    self._converted.setdefault(node_id, first_library)
        for node_id, library in libraries.items():
            if library != "numpy" or nodes[node_id].dtype == "bf16":
                self._converted[node_id] = library
            else:
                self._converted.pop(node_id, None)
        self._pushed.update(libraries)
        self._latest = libraries

    def libraries_of(self, ids: Sequence[int]) -> list[str | None]:
        """Returns the library to which each sum is converted, or [] if no sum is converted."""
        return [self._converted.get(node_id) for node_id in ids] if self._converted else []

    def devices_of(self, ids: Sequence[int]) -> Devices:
        """Returns the devices of the sums that do not stay on the host, by their places."""
        if not self._devices:
            return {}
        devices = [self._devices.get(node_id) for node_id in ids]
        return {place: device for place, device in enumerate(devices) if device is not None}


class Converter:
    """Gives the sums of some nodes the types of their libraries."""

    def __init__(self, nodes: Sequence[Node], libraries: list[str | None]):
        self.libraries = libraries
        self._nodes = nodes
        self._places: dict[tuple[str, str], list[int]] = {}  # by library and dtype
        for place, (library, node) in enumerate(zip(libraries, nodes)):
            if library is not None and node.dtype not in QUANTIZED:
                self._places.setdefault((library, node.dtype), []).append(place)
        self._is_repeated = False

    def convert(self, sums: Sequence[Any]) -> list[Any]:
        converted = list(sums)
        for (library, dtype), places in self._places.items():
            alike = [sums[place] for place in places]
            if library == "torch":
                alike = [to_torch(array, dtype) for array in alike]
            elif library in _JAX and self._is_repeated and len(places) >= _JAX_BATCH_MIN:
                alike = _to_jax(alike, self._nodes[places[0]], library)
            else:
                alike = [_convert(sums[place], self._nodes[place], library) for place in places]
            for place, array in zip(places, alike):
                converted[place] = array
        self._is_repeated = True
        return converted


@functools.cache
def _jax_converter(library: str) -> Any:
    """One call of a compiled function is much faster than a call of JAX for each array."""
    leaf_type = LeafType(library)
    return sys.modules["jax"].jit(lambda sums: [leaves.from_numpy(s, leaf_type) for s in sums])


def _to_jax(sums: list[NDArray[Any]], node: Node, library: str) -> list[Any]:
    """Takes sums with the dtype of the node."""
    dtype = _convert(sums[0], node, "numpy").dtype
    if not leaves.jax_has(dtype):
        return sums
    converted = []
    for batch in itertools.batched(sums, _JAX_BATCH_MAX, strict=False):
        converted += _jax_converter(library)([array.view(dtype) for array in batch])
    return converted


def to_torch(array: NDArray[Any], dtype: str) -> Any:
    """The tensor shares the memory of the sum, unless that is read-only."""
    torch = sys.modules["torch"]
    if not array.flags.writeable:  # PyTorch has no read-only tensors
        array = array.copy()
    if dtype == "bf16":
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def _convert(array: NDArray[Any], node: Node, library: str) -> Any:
    """Returns a sum as an array of the library, or unchanged if the library would lose bits."""
    if library == "number" and node.shape:  # the server has refused that push
        return array
    if library in _JAX and not leaves.jax_has(array.dtype):
        return array
    dtype = DTYPES[node.dtype]
    return leaves.from_numpy(array, LeafType(library, "" if dtype.is_in_numpy else dtype.long_name))
