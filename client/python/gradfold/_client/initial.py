"""Turns the argument `initial` of `create_job()` into tensors, which the library loads."""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._arrays import devices, leaves, trees
from gradfold._arrays.dtypes import DTYPES, NUMPY, dtype_of_leaf, with_dtype_of_node
from gradfold._arrays.trees import Tree
from gradfold._client import keys, rows, tied_weights
from gradfold._client.ffi import CODES, CData, ffi
from gradfold._client.job import Node

_NAMED_MAX = 20  # the number of entries that one message names


def _listed(names: Sequence[str]) -> str:
    listed = ", ".join(map(repr, names[:_NAMED_MAX]))
    if len(names) > _NAMED_MAX:
        listed += f" and {len(names) - _NAMED_MAX} more"
    return listed


def _refuse_integers(what: str, names: Sequence[str]) -> None:
    if not names:
        return
    raise errors.InvalidArgument(
        f"{what}: weights are float32 or float64, but these entries are integers: "
        f"{_listed(names)}. Convert those that are weights. Leave counters out of the nodes and of "
        "`initial`: "
        "{name: t for name, t in model.state_dict().items() if t.is_floating_point()}"
    )


def _are_numbers(leaf: Any) -> bool:
    """True for Python's numbers, which get the dtype of their node. Only `Rows` has lists."""
    return type(leaf) in (bool, int, float, list, tuple)


def _widened(array: NDArray[Any], dtype: str, node: Node) -> tuple[NDArray[Any], str]:
    """Converts a narrower float to the dtype of its node, which changes no value."""
    bits, node_bits = DTYPES[dtype].mantissa_bits, DTYPES[node.dtype].mantissa_bits
    if node.dtype not in ("f32", "f64") or not 0 < bits < node_bits:
        return array, dtype
    if dtype == "bf16":
        array = np.asarray(array.astype(np.uint32) << np.uint32(16)).view(np.float32)
    return array.astype(NUMPY[node.dtype], copy=False), node.dtype


class InitialWeights:
    """The arrays of `initial`.

    Attributes:
        libraries: After `tensors()`, the library in which a pull returns each node.
        devices: Likewise, for the nodes that do not come back on the host.

    Raises:
        InvalidArgument: Some arrays are not floats, or share their memory.
    """

    def __init__(self, job: str, tree: Tree):
        self._what = f"cannot create job {job!r}"
        self._leaves, structure = keys.flatten_tensors(trees.as_container(tree, "initial"))
        self._keys = keys.keys_of(structure)
        self._ids: dict[int, Any] = {}  # of each leaf that was `Rows`, by its place
        for place, leaf in enumerate(self._leaves):
            if isinstance(leaf, rows.Rows):
                self._ids[place], self._leaves[place] = leaf.ids, leaf.values
        for key, leaf in zip(self._keys, self._leaves):
            leaves.refuse_masked(leaf, self._what)
            leaves.refuse_freed(leaf, f"{self._what}: {key!r}")
        on_host = devices.to_host([leaves.dense(leaf) for leaf in self._leaves])
        self._arrays = [leaves.any_to_numpy(leaf) for leaf in on_host]
        integers = [
            str(key)
            for key, leaf, (array, leaf_type) in zip(self._keys, self._leaves, self._arrays)
            if array.dtype.kind in "iub" and not leaf_type.detail and not _are_numbers(leaf)
        ]
        _refuse_integers(self._what, integers)
        tied_weights.refuse(self._what, self._keys, self._leaves)
        self.libraries: dict[int, str] = {}
        self.devices: devices.Devices = {}
        self._required: list[int] = []  # the nodes for which `initial` must have values

    def check_arrays_of_nodes(self, nodes: Sequence[Node], given: Sequence[Any]) -> None:
        """For nodes that were given as a tree of arrays. Call it before `tensors()`."""
        tied_weights.refuse(self._what, [node.name for node in nodes], given)
        if self._keys:
            # A description such as jax.ShapeDtypeStruct has no library, and no values to lose.
            self._required = [
                i for i, node in enumerate(nodes) if node._library and 0 not in node.shape
            ]

    def _ids_and_values(self, place: int, node: Node) -> tuple[rows.Ids | None, NDArray[Any]]:
        what = f"{self._what}: {self._keys[place]!r}"
        leaf, (array, _) = self._leaves[place], self._arrays[place]
        if place in self._ids and node.capacity:
            [ids] = devices.to_host([self._ids[place]])
            values = leaf if _are_numbers(leaf) else array
            return rows.pushed(rows.Rows(ids, values), node, what)[:2]
        if place in self._ids:
            raise errors.ShapeMismatch(
                f"{what} has Rows, which are only for a table with raw ids. Give an array of the "
                f"shape {node.shape}"
            )
        if node.capacity:
            raise errors.ShapeMismatch(
                f"{what} is a table with raw ids, so give its rows as gradfold.Rows(ids, values)"
            )
        if type(leaf) in (int, float):
            array = with_dtype_of_node(leaf, node.dtype)
        return None, np.asarray(array)

    def tensors(self, nodes: Sequence[Node]) -> tuple[CData, list[object]]:
        """Returns a gf_tensor[], and the owners of its shapes and data, which must live as long."""
        _refuse_integers(self._what, [node.name for node in nodes if node.dtype in ("i32", "i64")])
        ids: dict[int | str, int] = {i: i for i in range(len(nodes))}
        ids |= {node.name: i for i, node in enumerate(nodes) if node.name}
        entries = []
        owners: list[object] = []
        for place, (key, (_, leaf_type)) in enumerate(zip(self._keys, self._arrays)):
            if key not in ids:
                raise errors.UnknownNode(f"{self._what}: `initial` has {key!r}, which is no node")
            node = nodes[ids[key]]
            row_ids, array = self._ids_and_values(place, node)
            dtype = dtype_of_leaf(array.dtype, leaf_type, f"{self._what}: {key!r}")
            array, dtype = _widened(array, dtype, node)
            shape = ffi.new("uint64_t[]", array.shape)  # its first dimension is that of the ids
            if row_ids is not None:
                owners.append(ffi.from_buffer(row_ids))
                entries.append((ids[key], CODES["i64"], shape, 1, owners[-1]))
            data = ffi.from_buffer(np.asarray(array, order="C"))
            entries.append((ids[key], CODES[dtype], shape, array.ndim, data))
            owners += shape, data
            self.libraries[ids[key]] = leaf_type.library
        if missing := [nodes[i].name for i in self._required if i not in self.libraries]:
            raise errors.InvalidArgument(
                f"{self._what}: `initial` lacks {_listed(missing)}, which would begin at zero, "
                "whatever the arrays of `nodes` contain. Add the values to `initial`, or zeros if "
                "you mean that. If a weight is tied to another one, leave it out of the nodes"
            )
        for place, device in devices.devices_of(self._leaves).items():
            self.devices[ids[self._keys[place]]] = device
        # The nodes that begin at zero come back like the first array of a framework.
        models = [i for i, name in self.libraries.items() if name in ("torch", "jax", "mlx")]
        for node_id in range(len(nodes)):
            if models and node_id not in self.libraries:
                self.libraries[node_id] = self.libraries[models[0]]
                if models[0] in self.devices:
                    self.devices[node_id] = self.devices[models[0]]
        return ffi.new("gf_tensor[]", entries), owners
