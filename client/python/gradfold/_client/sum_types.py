"""Gives the sum of each node the type of the array that the client has last pushed to that node.

Before the first push, the array or the bfloat16 that `create_job()` got decides. Without either,
a sum is a NumPy array.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from gradfold._client import leaves
from gradfold._client.arrays import Array
from gradfold._client.dtypes import DTYPES
from gradfold._client.job import Node
from gradfold._client.leaves import LeafType
from gradfold._client.quantization import Quantized

Libraries = Mapping[int, str]  # the `LeafType.library` for the id of a node

_NUMPY_OR_PYTHON = ("numpy", "scalar", "number")


def decides_type(leaf_type: LeafType, node: Node) -> bool:
    """Returns False for a leaf whose library cannot hold the sum, such as a float for "bf16"."""
    if node.dtype == "bf16" and leaf_type.library in _NUMPY_OR_PYTHON:
        return leaf_type.detail == "bfloat16"
    return True


class SumTypes:
    """The types of the sums of one part of a job.

    Attributes:
        libraries: Has only the nodes whose sums need a conversion, so it is empty for a program
            with NumPy alone. It is replaced and never changed, so a pull can keep it.
    """

    def __init__(self) -> None:
        self.libraries: Libraries = {}
        self._latest: Libraries = {}

    def update(self, libraries: Libraries, nodes: Sequence[Node]) -> None:
        """Takes the libraries of a push or of `create_job()`, and all nodes of the part."""
        if libraries is self._latest:  # each round usually pushes the same types
            return
        known = {**self.libraries, **libraries}
        # A program must not take the bits of a bfloat16 that it has not pushed for integers.
        bfloat16_ids = [node_id for node_id, node in enumerate(nodes) if node.dtype == "bf16"]
        if with_type := [node_id for node_id in bfloat16_ids if node_id in known]:
            known = dict.fromkeys(bfloat16_ids, known[with_type[0]]) | known
        self.libraries = {
            node_id: library
            for node_id, library in known.items()
            if node_id < len(nodes) and (library != "numpy" or nodes[node_id].dtype == "bf16")
        }
        self._latest = libraries


def convert(array: Array, node: Node, library: str | None) -> Any:
    """Returns a sum as an array of the library, or unchanged if the library would lose bits."""
    if library is None or isinstance(array, Quantized):
        return array
    if library in ("scalar", "number") and node.shape:  # the server has refused that push
        return array
    if library in ("jax", "weak") and not leaves.jax_has(array.dtype):
        return array
    dtype = DTYPES[node.dtype]
    return leaves.from_numpy(array, LeafType(library, "" if dtype.is_in_numpy else dtype.long_name))
