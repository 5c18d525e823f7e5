"""Jobs, their nodes and their rounds."""

import dataclasses
import functools
import json
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from gradfold import errors, optim
from gradfold._arrays import devices, leaves, trees
from gradfold._arrays.dtypes import dtype_name, dtype_of_leaf
from gradfold._arrays.trees import Structure, Tree
from gradfold._client import optimizers
from gradfold._client.arrays import JobAndPart, unsigned
from gradfold._client.ffi import CODES, NAMES, ROUND_STATES, CData, ffi, lib, to_str
from gradfold._client.optimizers import Uniform
from gradfold._client.quantization import Quantized

# The defaults of a table with raw ids
_CAPACITY = 2**31  # the most rows that a server stores in one table
_RESERVED_ROWS = 1024


@dataclass(frozen=True)
class Part:
    """A part of a job, with nodes, rules and rounds of its own.

    Most jobs have one part. Their programs need no `Part`: they use the name of the job.

    Attributes:
        job: Name of the job.
        name: The name of the part, which is unique in the job.
        number: With several servers, parts with different numbers are on different ones.
    """

    job: str
    name: str = ""
    number: int = 0


@dataclass(frozen=True)
class Node:
    """A tensor of a job. Its id is its index in the job.

    Attributes:
        name: May contain A-Z, a-z, 0-9 and ._-; unique in the job, or empty.
        shape: Dimensions as in NumPy; () is a scalar. With None as the first dimension, the node
            is a table with raw ids: any int64 is an id, and a row is stored when a push first
            names it.
        dtype: "f32", "f64", "f16", "bf16", "i32", "i64", "i8_block", "i4_block", a dtype of NumPy,
            or the bfloat16 of another library. A node of "bf16" also takes its bits as uint16.
        requires_grad: False: the server ignores arrays for this node, and its sum is 0.
        expected: Number of arrays after which the sum can be pulled; 0: when the round is closed.
        auxiliary: True for numbers that are not gradients: the dashboard does not show their norm.
        rows: Above 0, the node is a table of held weights: it takes `Rows`, and a pull can read
            some of its rows. The server reserves memory for so many rows in each push and pull.
            More rows work if it has free memory. With raw ids, the default is 1,024.
        capacity: The most rows that a table with raw ids may store; by default 2**31. Only stored
            rows take memory.
        init: The first values of the rows that `initial` lacks. None: zeros.
        optimizer: One of `gradfold.optim`. None: the optimizer of the job.
    """

    name: str
    shape: tuple[Any, ...]
    dtype: Any = "f32"
    requires_grad: bool = True
    expected: int = 0
    auxiliary: bool = field(default=False, compare=False)  # always False after describe()
    rows: int = 0
    capacity: int | None = None
    init: Uniform | None = None
    optimizer: optim.Optimizer | None = None
    # The `LeafType.library` of the array or the bfloat16 that the node was made from
    _library: str | None = field(default=None, init=False, compare=False, repr=False)
    _device: Any = field(default=None, init=False, compare=False, repr=False)  # None: the host
    # What the user calls the node, if `name` cannot express that
    _given_name: str | None = field(default=None, init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        shape = tuple(None if n is None else int(n) for n in self.shape)
        object.__setattr__(self, "shape", shape)
        given = self.dtype
        object.__setattr__(self, "dtype", dtype_name(given, f"node {self.name!r}"))
        if self.dtype == "bf16":
            object.__setattr__(self, "_library", leaves.library_of_bfloat16(given))
        if any(n is not None and n < 0 for n in shape):
            raise ValueError(f"node {self.name!r}: the shape {shape} has a negative dimension")
        if None in shape[1:]:
            raise ValueError(f"node {self.name!r}: only the first dimension of {shape} may be None")
        if None in shape:
            self._set_defaults_of_raw_ids()
        elif self.capacity is not None:
            raise ValueError(
                f"node {self.name!r}: only a table with raw ids has a capacity. Its shape begins "
                f"with None, such as {(None, *shape[1:])}"
            )

    def _set_defaults_of_raw_ids(self) -> None:
        capacity = _CAPACITY if self.capacity is None else self.capacity
        if capacity < 1:
            raise ValueError(f"node {self.name!r}: capacity is {capacity}, but must be at least 1")
        capacity = int(unsigned(f"node {self.name!r}: capacity", capacity, 63))
        object.__setattr__(self, "capacity", capacity)
        object.__setattr__(self, "rows", self.rows or _RESERVED_ROWS)


@dataclass(frozen=True)
class Round:
    """The state of a round at the time of the call.

    Attributes:
        final_workers: Workers that have sent their final push.
        age: Seconds since the round was opened.
        pushes: Number of accepted pushes.
        bytes: Size of the accepted pushes.
    """

    round: int
    state: str
    final_workers: tuple[int, ...]
    pushes: int
    bytes: int
    age: float


@dataclass(frozen=True)
class Job:
    """The state of a job at the time of the call. `Client.create_job()` explains the fields.

    Attributes:
        job_id: A random number. If the job is deleted and re-created, it has a different id. Pushes
            and pulls with this `Job` then raise NotFound.
        reduction: None if the creator has named none, and a node has an optimizer other than `Add`.
        holds_weights: The job was created with `initial`.
        version: The version of the held weights, which is the newest round that they contain. None
            if the job holds no weights, or if its creator is still sending them.
        n_servers: The servers of a spread job, or of an elastic job's gradients.
        optimizer: That of the nodes without one of their own. None if the job holds no weights.
        stored_rows: From `describe()`: the rows in use, by the name of each table with raw ids.
    """

    part: Part
    world_size: int
    nodes: tuple[Node, ...]
    quorum: int
    grace: float
    reduction: str | None
    accumulation: str
    non_finite: str
    durability: str
    retain_rounds: int
    rounds: tuple[Round, ...]
    error_feedback: bool = False
    created: bool = False
    round_bytes: int = 0
    job_id: int = 0
    holds_weights: bool = False
    version: int | None = None
    spread: bool = False
    n_servers: int = 1
    optimizer: optim.Optimizer | None = None
    stored_rows: dict[str | int, int] = field(default_factory=dict, hash=False)
    # The structure of the tree that create_job() got
    _tree: Structure | None = field(default=None, compare=False, repr=False)

    @functools.cached_property
    def _structure(self) -> Structure:
        """The structure of the sums of all nodes."""
        keys = tuple(node.name or i for i, node in enumerate(self.nodes))
        return self._tree or Structure(keys)

    @functools.cached_property
    def _ids(self) -> dict[str, int]:
        return {node.name: i for i, node in enumerate(self.nodes) if node.name}

    @property
    def name(self) -> str:
        return self.part.job

    @property
    def open_round(self) -> int:
        """The round that takes pushes now.

        A worker that starts again cannot simply resume at this round. It must first pull and apply
        the sums of all rounds that its weights lack, or its weights stay different from the other
        workers'. The server keeps the sums of the last `retain_rounds` rounds.
        """
        return self.rounds[-1].round

    def id(self, key: int | str) -> int:
        """Returns the id of a node, given its name or id. Raises UnknownNode."""
        if isinstance(key, str):
            if key not in self._ids:
                raise errors.UnknownNode(f"job {self.name} has no node named {key!r}")
            return self._ids[key]
        return int(key)

    def node(self, key: int | str) -> Node:
        """Returns a node, given its name or id. Raises UnknownNode."""
        i = self.id(key)
        if not 0 <= i < len(self.nodes):
            raise errors.UnknownNode(f"job {self.name} has no node {i}")
        return self.nodes[i]


_POLICIES: dict[str, dict[str, int]] = {
    "reduction": {"sum": lib.GF_SUM, "mean": lib.GF_MEAN},
    "accumulation": {"exact": lib.GF_EXACT, "in_order": lib.GF_IN_ORDER},
    "non_finite": {"reject": lib.GF_REJECT, "propagate": lib.GF_PROPAGATE},
    "durability": {"server": lib.GF_DURABLE, "memory": lib.GF_IN_MEMORY},
}


def nodes_of(nodes: Tree) -> tuple[tuple[Node, ...], Structure | None]:
    """Returns a node for each leaf of a tree, and its structure. A list of nodes stays as it is."""
    nodes = trees.as_container(nodes, "nodes")
    if isinstance(nodes, (list, tuple)) and all(isinstance(node, Node) for node in nodes):
        return tuple(nodes), None
    arrays, structure = trees.flatten(nodes)
    assert structure is not None
    paths = trees.paths(structure)
    for index, path in enumerate(paths):
        if trees.is_node_id(structure, path) and path[0] != index:
            raise ValueError(
                f"cannot use the key {path[0]} for node {index}: in a push, a number is the id of "
                "a node. Use strings as keys"
            )
    names = trees.node_names(paths)
    return tuple(map(_node_like, names, arrays)), structure


def given_names(nodes: tuple[Node, ...], structure: Structure | None) -> CData:
    """Returns gf_job_args.given_names for a result of `nodes_of()`."""
    if structure is None:
        given = [node._given_name or node.name for node in nodes]
    else:
        given = [".".join(map(str, path)) for path in trees.paths(structure)]
    names = {node.name: name for node, name in zip(nodes, given) if name != node.name}
    if not names:
        return ffi.NULL
    return ffi.new("char[]", json.dumps(names, ensure_ascii=False, separators=(",", ":")).encode())


def with_float_numbers(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Gives float64 to each node that was made from a Python number, so its mean is not rounded."""
    return tuple(map(_with_float_number, nodes))


def _with_float_number(node: Node) -> Node:
    if node._library != "number":
        return node
    float_node = dataclasses.replace(node, dtype="f64")
    object.__setattr__(float_node, "_library", node._library)
    return float_node


def _node_like(name: str, leaf: Any) -> Node:
    if isinstance(leaf, Node):
        raise TypeError(
            f"cannot use the Node {leaf.name!r} in a tree of arrays. Give a list that has a "
            "Node(name, shape) for each tensor"
        )
    has_numpy_dtype = isinstance(getattr(leaf, "dtype", None), np.dtype)
    is_description = has_numpy_dtype and not hasattr(leaf, "__array__")  # jax.ShapeDtypeStruct
    if isinstance(leaf, Quantized) or is_description:
        return Node(name, leaf.shape, leaf.dtype)
    leaves.refuse_sparse(leaf, f"node {name!r}")
    array, leaf_type = leaves.any_to_numpy(devices.readable_like(leaf))
    node = Node(name, array.shape, dtype_of_leaf(array.dtype, leaf_type, f"node {name!r}"))
    object.__setattr__(node, "_library", leaf_type.library)
    object.__setattr__(node, "_device", devices.devices_of([leaf]).get(0))
    return node


def node_array(nodes: tuple[Node, ...]) -> tuple[CData, list[dict[str, Any]]]:
    """Returns a gf_node[], and the owner of what it points to, which must live as long."""
    rows = [
        {
            "name": ffi.new("char[]", node.name.encode()),
            "shape": ffi.new("uint64_t[]", [n or 0 for n in node.shape]),
            "ndim": len(node.shape),
            "dtype": CODES[node.dtype],
            "expected": unsigned(f"node {node.name!r}: expected", node.expected, 32),
            "frozen": not node.requires_grad,
            "auxiliary": bool(node.auxiliary),
            "rows": unsigned(f"node {node.name!r}: rows", node.rows, 32),
            "capacity": node.capacity or 0,
            "optimizer": optimizers.optimizer_to_c(node.optimizer, f"node {node.name!r}"),
            "init": optimizers.uniform_to_c(node.init, f"node {node.name!r}"),
        }
        for node in nodes
    ]
    return ffi.new("gf_node[]", rows), rows


def policy_code(name: str, value: str) -> int:
    """Returns the library's constant for a policy, such as GF_MEAN for the reduction "mean"."""
    values = _POLICIES[name]
    if value not in values:
        raise ValueError(f"{name} is {value!r}, but must be {' or '.join(map(repr, values))}")
    return values[value]


def _node_of(node: CData) -> Node:
    shape = tuple(node.shape[0 : node.ndim])
    return Node(
        to_str(node.name),
        (None, *shape[1:]) if node.capacity else shape,
        NAMES[node.dtype],
        not node.frozen,
        node.expected,
        rows=node.rows,
        capacity=node.capacity or None,
        init=optimizers.uniform_of(node.init),
        optimizer=optimizers.optimizer_of(node.optimizer),
    )


def _round_of(info: CData) -> Round:
    final = tuple(info.final_workers[0 : info.n_final_workers])
    state = ROUND_STATES[info.state]
    return Round(info.round, state, final, info.pushes, info.bytes, info.age_ms / 1000)


def job_of(handle: CData, place: JobAndPart, nodes: tuple[Node, ...] | None) -> Job:
    """Copies a gf_job. After gf_job_create(), the gf_job has no nodes: the caller passes them.

    Args:
        place: The job and part that the request named. The answer must not direct later requests
            to a different job.
    """
    job, part = place
    rules = {
        name: getattr(handle, name)
        for name in (
            "world_size",
            "quorum",
            "retain_rounds",
            "error_feedback",
            "round_bytes",
            "spread",
            "n_servers",
            *_POLICIES,
        )
    }
    for policy, values in _POLICIES.items():
        names = {code: name for name, code in values.items()}
        rules[policy] = names[rules[policy]]
    stored_rows: dict[str | int, int] = {}
    if nodes is None:
        nodes = tuple(_node_of(handle.nodes[i]) for i in range(handle.n_nodes))
        for i, node in enumerate(nodes):
            if node.capacity:
                stored_rows[node.name or i] = handle.stored_rows[i]
    optimizer = None
    if handle.holds_weights:
        optimizer = optimizers.optimizer_of(handle.optimizer) or optim.Add()
        all_add = all(isinstance(node.optimizer or optimizer, optim.Add) for node in nodes)
        if handle.sums_by_default and not all_add:
            rules["reduction"] = None
    return Job(
        Part(job.decode(), to_str(handle.part), part.pointer.number if part else 0),
        nodes=nodes,
        grace=handle.grace_ms / 1000,
        rounds=tuple(_round_of(handle.rounds[i]) for i in range(handle.n_rounds)),
        created=handle.created,
        job_id=handle.id,
        holds_weights=handle.holds_weights,
        version=handle.version if handle.holds_weights and not handle.is_loading else None,
        optimizer=optimizer,
        stored_rows=stored_rows,
        **rules,
    )
