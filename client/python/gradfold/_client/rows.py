"""Rows of tables, as a push and a pull name them."""

import math
import sys
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._arrays import devices, leaves, trees
from gradfold._arrays.dtypes import NUMPY
from gradfold._arrays.leaves import LeafType
from gradfold._arrays.trees import Path, Tree
from gradfold._client.job import Job, Node

Ids = NDArray[np.int64]

_INT64 = np.dtype(np.int64)
_OF_NUMPY = LeafType("numpy")


@dataclass(frozen=True, eq=False)
class Rows:
    """Some rows of a table. In a push, it stands where the table's array would.

    For a table with raw ids, it does so in `initial` and in the result of a whole pull, too.

    Attributes:
        ids: Indices of the table's first dimension, as an array or a list of integers with any
            shape. The values of a repeated id are all added. A push has at most 16,777,215 ids for
            each table. A raw id is any int64. An id from 2**63 to 2**64 - 1, such as a hash, stands
            for the int64 with the same bits.
        values: An array with a row for each id. For ids of the shape (4, 8) and a table of the
            shape (1000, 32), it has the shape (4, 8, 32).
    """

    ids: Any
    values: Any


def _as_array(given: Any, what: str) -> tuple[NDArray[Any], LeafType]:
    if type(given) is np.ndarray and given.dtype.isbuiltin == 1:  # the usual case
        return given, _OF_NUMPY
    leaves.refuse_masked(given, what)
    try:
        return leaves.any_to_numpy(given)
    except TypeError as error:
        raise TypeError(f"{what}: {error}") from None


def _bits_of_integers(given: Any, what: str) -> Ids:
    """For Python's integers, of which NumPy makes floats or objects if some exceed int64."""
    objects = np.asarray(given, object)
    bits = []
    for number in objects.flat:
        if not isinstance(number, (int, np.integer)):
            raise TypeError(f"{what}: ids must be integers, not {type(number).__name__}")
        if not -(2**63) <= int(number) < 2**64:
            raise ValueError(f"{what}: the id {number} has more than 64 bits")
        bits.append(int(number) % 2**64)
    return np.array(bits, np.uint64).view(_INT64).reshape(objects.shape)


def _checked_ids(given: Any, what: str) -> Ids:
    """Returns ids in their shape, as the library needs them."""
    ids, leaf_type = _as_array(given, what)
    if ids.dtype is _INT64:
        return np.asarray(ids, order="C")
    if ids.dtype.kind == "O" or (ids.dtype.kind == "f" and isinstance(given, (list, tuple))):
        return _bits_of_integers(given, what)
    if ids.size > 0 and (ids.dtype.kind not in "iu" or leaf_type.detail):
        raise TypeError(f"{what}: ids must be integers, not {leaf_type.detail or ids.dtype}")
    return np.asarray(ids, _INT64, order="C")


# -- Pushes ---------------------------------------------------------------------------------------


def _of_sparse(tensor: Any, table: Node, what: str) -> Rows:
    """Does not coalesce, because that would round the sum of a repeated row."""
    length = tensor.shape[:1] if table.capacity else table.shape[:1]
    if tensor.shape != (*length, *table.shape[1:]):
        raise errors.ShapeMismatch(f"{what}: shape {tuple(tensor.shape)}, expected {table.shape}")
    leaves.refuse_freed(tensor, what)
    tensor = tensor.detach()
    if tensor.layout != sys.modules["torch"].sparse_coo:
        tensor = tensor.to_sparse_coo()
    indices, values = tensor._indices(), tensor._values()
    if len(indices) == 1:
        return Rows(indices[0], values)
    whole_rows = values.new_zeros((len(values), *table.shape[1:]))  # each has one of the values
    places = sys.modules["torch"].arange(len(values), device=values.device)
    whole_rows[(places, *indices[1:])] = values
    return Rows(indices[0], whole_rows)


def as_rows(leaf: Any, table: Node) -> Rows:
    """Takes the leaf that a push has for a table."""
    if isinstance(leaf, Rows):
        return leaf
    what = f"cannot push to the table {table.name!r}"
    if not leaves.is_sparse(leaf):
        raise errors.ShapeMismatch(
            f"{what}: a table takes gradfold.Rows(ids, values), or a sparse tensor such as the "
            "gradient of nn.Embedding(..., sparse=True)"
        )
    return _of_sparse(leaf, table, what)


def pushed(leaf: Rows, table: Node, what: str) -> tuple[Ids, NDArray[Any], LeafType | None]:
    """Returns n ids, their n rows, and the type of the rows unless they were Python's numbers."""
    ids = _checked_ids(leaf.ids, what)
    leaf_type = None
    if type(leaf.values) in (list, tuple, int, float):
        values = np.asarray(leaf.values, NUMPY[table.dtype])
    else:
        values, leaf_type = _as_array(leaf.values, what)
    flat_shape = (ids.size,) + table.shape[1:]
    if ids.ndim == 1 and values.shape == flat_shape:
        return ids, np.asarray(values, order="C"), leaf_type
    shape = ids.shape + table.shape[1:]
    if values.shape not in (shape, flat_shape) and not values.size == math.prod(shape) == 0:
        raise errors.ShapeMismatch(
            f"{what}: ids of the shape {ids.shape} need values of the shape {shape}, "
            f"not {values.shape}"
        )
    return ids.reshape(-1), np.asarray(values, order="C").reshape(flat_shape), leaf_type


# -- Pulls ----------------------------------------------------------------------------------------


def _named_nodes(job: Job, tree: Tree, path: Path) -> list[tuple[int, Any]]:
    """A list can be a container, or ids. So a subtree is ids if its path is the name of a node."""
    container = trees.open_container(tree)
    if container is None:
        raise errors.UnknownNode(f"job {job.name} has no node named {trees.node_name(path)!r}")
    named, node_ids = [], job._ids
    for key, child in container.children.items():
        if child is None:
            continue
        if not path and key in node_ids:
            named.append((node_ids[key], child))
        elif not path and container.kind == "dict" and isinstance(key, (int, np.integer)):
            job.node(int(key))  # raises UnknownNode
            named.append((int(key), child))
        elif (name := trees.node_name((*path, key))) in node_ids:
            named.append((node_ids[name], child))
        else:
            named += _named_nodes(job, child, (*path, key))
    return named


def asked(job: Job, rows: Tree) -> dict[int, Ids]:
    """Returns the ids for each node in the argument `rows` of a pull."""
    if trees.open_container(rows) is None:
        raise TypeError(f"rows must be a dict such as {{'table': ids}}, not {type(rows).__name__}")
    ids_of_node = {}
    named = _named_nodes(job, rows, ())
    given = [ids for _, ids in named]
    if devices.devices_of(given):
        given = devices.to_host(given)
    for (node_id, _), ids in zip(named, given):
        node = job.nodes[node_id]
        what = f"cannot pull rows of node {node.name or node_id!r}"
        if not node.rows:
            raise errors.InvalidArgument(
                f"{what}: it is not a table. Create it as Node(name, shape, rows=...), in a job "
                "with `initial`"
            )
        if node_id in ids_of_node:
            raise ValueError(f"{what} twice: give either its name or its id")
        ids_of_node[node_id] = _checked_ids(ids, what)
    return ids_of_node


def check_range(job: Job, ids_of_node: dict[int, Ids]) -> None:
    """For the pull of a push_pull(), which the server would refuse after counting the push."""
    for node_id, ids in ids_of_node.items():
        table = job.nodes[node_id]
        if table.capacity is None and ids.size > 0 and ids.view(np.uint64).max() >= table.shape[0]:
            wrong = ids[(ids < 0) | (ids >= table.shape[0])][0]
            raise errors.InvalidArgument(
                f"cannot pull row {wrong} of {table.name or node_id!r}: the table has "
                f"{table.shape[0]} rows. Nothing was pushed"
            )
