"""Gives the sum of each node the type of the array that the client has last pushed to that node.

Before the first push, the array or the bfloat16 that `create_job()` got decides. Without either,
a sum is a NumPy array.
"""

import functools
import itertools
import operator
import sys
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client import bulk, leaves
from gradfold._client.arrays import Array
from gradfold._client.dtypes import DTYPES, QUANTIZED
from gradfold._client.job import Node
from gradfold._client.leaves import LeafType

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
        self._latest: Libraries = {}

    def update(self, libraries: Libraries, nodes: Sequence[Node]) -> None:
        """Takes the libraries of a push or of `create_job()`, and all nodes of the part."""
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
        return list(map(self._converted.get, ids)) if self._converted else []


class Converter:
    """Gives the sums of some nodes the types of their libraries."""

    def __init__(self, nodes: Sequence[Node], libraries: list[str | None]):
        self.libraries = libraries
        self._groups = bulk.Groups(zip(libraries, (node.dtype for node in nodes)))
        self._nodes = self._groups.split(nodes)
        self._is_repeated = False

    def convert(self, sums: Sequence[Array]) -> Sequence[Any]:
        """Takes sums that are either all writable or all read-only."""
        groups = zip(self._groups.places, self._groups.split(sums), self._nodes)
        converted = [
            _convert_alike(alike, nodes, *kind, self._is_repeated) for kind, alike, nodes in groups
        ]
        self._is_repeated = True
        return self._groups.join(converted)


@functools.cache
def _jax_converter(library: str) -> Any:
    """Only a compiled function takes many arrays without Python code for each."""
    leaf_type = LeafType(library)
    return sys.modules["jax"].jit(lambda sums: [leaves.from_numpy(s, leaf_type) for s in sums])


def _to_jax(sums: Sequence[NDArray[Any]], library: str) -> list[Any]:
    batches = map(list, itertools.batched(sums, _JAX_BATCH_MAX, strict=False))
    return list(itertools.chain.from_iterable(map(_jax_converter(library), batches)))


def _to_torch(sums: Sequence[NDArray[Any]], dtype: str) -> list[Any]:
    if not sums[0].flags.writeable:  # PyTorch has no read-only tensors
        sums = list(map(np.ndarray.copy, sums))
    torch = sys.modules["torch"]
    if dtype != "bf16":
        return list(map(torch.from_numpy, sums))
    bits = map(torch.from_numpy, map(np.ndarray.view, sums, itertools.repeat(np.dtype("i2"))))
    return list(map(torch.Tensor.view, bits, itertools.repeat(torch.bfloat16)))


def _to_mlx(sums: Sequence[NDArray[Any]], dtype: str) -> list[Any]:
    mlx = sys.modules["mlx.core"]
    stored_as = getattr(mlx, DTYPES[dtype].stored_as)  # MLX 0.32 would make float32 of float64
    arrays = map(mlx.array, sums, itertools.repeat(stored_as))
    if dtype != "bf16":
        return list(arrays)
    return list(map(mlx.array.view, arrays, itertools.repeat(mlx.bfloat16)))


def _convert_alike(
    sums: Sequence[Any], nodes: Sequence[Node], library: str | None, dtype: str, is_repeated: bool
) -> Sequence[Any]:
    """Runs Python code for each sum only for numbers, and for JAX until a compilation pays."""
    if library is None or dtype in QUANTIZED:
        return sums
    if library == "torch":
        return _to_torch(sums, dtype)
    if library == "mlx":
        return _to_mlx(sums, dtype)
    is_jax, is_worth_compiling = library in _JAX, is_repeated and len(sums) >= _JAX_BATCH_MIN
    if library == "number" or (is_jax and not is_worth_compiling):
        return list(map(_convert, sums, nodes, itertools.repeat(library)))
    numpy_dtype = _convert(sums[0], nodes[0], "numpy").dtype
    sums = list(map(np.ndarray.view, sums, itertools.repeat(numpy_dtype)))
    if library == "scalar":  # an array with dimensions stays an array
        return list(map(operator.getitem, sums, itertools.repeat(())))
    return _to_jax(sums, library) if is_jax and leaves.jax_has(numpy_dtype) else sums


def _convert(array: NDArray[Any], node: Node, library: str) -> Any:
    """Returns a sum as an array of the library, or unchanged if the library would lose bits."""
    if library == "number" and node.shape:  # the server has refused that push
        return array
    if library in _JAX and not leaves.jax_has(array.dtype):
        return array
    dtype = DTYPES[node.dtype]
    return leaves.from_numpy(array, LeafType(library, "" if dtype.is_in_numpy else dtype.long_name))
