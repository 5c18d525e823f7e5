"""The full checks of an array that is pushed to a node, or that receives its sum."""

from typing import Any

import numpy as np

from gradfold import errors
from gradfold._arrays import dtypes, leaves
from gradfold._arrays.leaves import LeafType
from gradfold._client.arrays import Array
from gradfold._client.job import Node
from gradfold._client.quantization import Quantized
from gradfold._client.rows import Rows


def contribution(leaf: Any, node: Node) -> tuple[Array, LeafType]:
    """Returns a leaf as a C-contiguous array."""
    if isinstance(leaf, Quantized):
        return leaf, LeafType("numpy")
    what = f"cannot push to node {node.name!r}"
    if isinstance(leaf, Rows):
        raise TypeError(
            f"{what}: only a table takes Rows. Create the job with `initial` and "
            "Node(name, shape, rows=...)"
        )
    leaves.refuse_masked(leaf, what)
    leaves.refuse_sparse(leaf, what)
    leaves.refuse_freed(leaf, what)
    array, leaf_type = leaves.any_to_numpy(dtypes.with_dtype_of_node(leaf, node.dtype))
    if type(leaf) in (int, float):
        leaf_type = LeafType("number")
    is_float_number = node._library == "number" and node.dtype == "f64"
    if is_float_number and array.dtype.kind == "i" and not isinstance(leaf, np.ndarray):
        return array.astype(np.float64), leaf_type  # a count, such as `(labels == guesses).sum()`
    return np.asarray(array, order="C"), leaf_type


def target(leaf: Any, node: Node, shape: tuple[int, ...], what: str) -> Array:
    """Returns the memory of a leaf of `into`, to which the library writes in place.

    Args:
        shape: That of the node, or of the rows that are pulled.
    """
    leaves.refuse_masked(leaf, what)
    leaves.refuse_freed(leaf, what)
    array = leaf
    if leaves.is_instance(leaf, "torch", "Tensor"):
        if leaf.is_neg():
            raise ValueError(f"{what}: the tensor is a negated view. Use tensor.resolve_neg()")
        if leaf.is_cpu:
            array, _ = leaves.any_to_numpy(leaf)  # PyTorch then refuses to resize the storage
    if not isinstance(array, (np.ndarray, Quantized)):
        raise TypeError(f"{what}: expected a numpy.ndarray, not {type(array).__name__}")
    if not array.flags.c_contiguous:
        raise ValueError(f"{what}: the array is not C-contiguous")
    if not array.flags.writeable:
        raise ValueError(f"{what}: the array is read-only")
    dtype = dtypes.dtype_name(array.dtype, what, may_be_bits=True)
    if dtype != node.dtype or array.shape != shape:
        pulled = "the node is" if shape == node.shape else "the rows are"
        raise errors.BufferMismatch(
            f"{what}: {pulled} {node.dtype} of the shape {shape}, "
            f"and the array is {dtype} of the shape {array.shape}"
        )
    return array
