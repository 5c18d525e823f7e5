"""Jobs, their nodes and their rounds."""

import functools
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from gradfold import errors
from gradfold._client import leaves, trees
from gradfold._client.arrays import JobAndPart, dtype_name, dtype_of_leaf, unsigned
from gradfold._client.ffi import CODES, NAMES, ROUND_STATES, CData, ffi, lib, to_str
from gradfold._client.quantization import Quantized
from gradfold._client.trees import Structure, Tree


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
        shape: Dimensions as in NumPy; () is a scalar.
        dtype: "f32", "f64", "f16", "bf16", "i32", "i64", "i8_block", "i4_block", a dtype of NumPy,
            or the bfloat16 of another library. A node of "bf16" also takes its bits as uint16.
        requires_grad: False: the server ignores arrays for this node, and its sum is 0.
        expected: Number of arrays after which the sum can be pulled; 0: when the round is closed.
        auxiliary: True for numbers that are not gradients: the dashboard does not show their norm.
    """

    name: str
    shape: tuple[int, ...]
    dtype: Any = "f32"
    requires_grad: bool = True
    expected: int = 0
    auxiliary: bool = field(default=False, compare=False)  # always False after describe()
    # The `LeafType.library` of the array or the bfloat16 that the node was made from
    _library: str | None = field(default=None, init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", tuple(int(n) for n in self.shape))
        given = self.dtype
        object.__setattr__(self, "dtype", dtype_name(given, f"node {self.name!r}"))
        if self.dtype == "bf16":
            object.__setattr__(self, "_library", leaves.library_of_bfloat16(given))
        if any(n < 0 for n in self.shape):
            raise ValueError(f"node {self.name!r}: the shape {self.shape} has a negative dimension")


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
    """

    part: Part
    world_size: int
    nodes: tuple[Node, ...]
    quorum: int
    grace: float
    reduction: str
    accumulation: str
    non_finite: str
    durability: str
    retain_rounds: int
    rounds: tuple[Round, ...]
    error_feedback: bool = False
    created: bool = False
    round_bytes: int = 0
    job_id: int = 0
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


_POLICIES = {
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


def _node_like(name: str, leaf: Any) -> Node:
    has_numpy_dtype = isinstance(getattr(leaf, "dtype", None), np.dtype)
    is_description = has_numpy_dtype and not hasattr(leaf, "__array__")  # jax.ShapeDtypeStruct
    if isinstance(leaf, Quantized) or is_description:
        return Node(name, leaf.shape, leaf.dtype)
    array, leaf_type = leaves.any_to_numpy(leaf)
    node = Node(name, array.shape, dtype_of_leaf(array, leaf_type, f"node {name!r}"))
    object.__setattr__(node, "_library", leaf_type.library)
    return node


def add_nodes(spec: CData, nodes: tuple[Node, ...]) -> None:
    for node in nodes:
        i = lib.gf_spec_add_node(
            spec, node.name.encode(), CODES[node.dtype], node.shape, len(node.shape)
        )
        if not node.requires_grad:
            lib.gf_spec_freeze_node(spec, i)
        if unsigned(f"node {node.name!r}: expected", node.expected, 32):
            lib.gf_spec_expect(spec, i, node.expected)
        if node.auxiliary:
            lib.gf_spec_mark_auxiliary(spec, i)


def set_policies(spec: CData, **policies: str) -> None:
    for name, value in policies.items():
        values = _POLICIES[name]
        if value not in values:
            raise ValueError(f"{name} is {value!r}, but must be {' or '.join(map(repr, values))}")
        getattr(lib, f"gf_spec_set_{name}")(spec, values[value])


def _nodes(handle: CData) -> Iterator[Node]:
    node = ffi.new("gf_node *")
    for i in range(lib.gf_job_node_count(handle)):
        lib.gf_job_node(handle, i, node)
        yield Node(
            to_str(node.name),
            tuple(node.shape[0 : node.ndim]),
            NAMES[node.dtype],
            node.requires_grad,
            node.expected,
        )


def _rounds(handle: CData) -> Iterator[Round]:
    info = ffi.new("gf_round *")
    for i in range(lib.gf_job_round_count(handle)):
        lib.gf_job_round(handle, i, info)
        final = tuple(info.final_workers[0 : info.n_final_workers])
        yield Round(
            info.round,
            ROUND_STATES[info.state],
            final,
            info.pushes,
            info.bytes,
            info.age_ms / 1000,
        )


def job_of(handle: CData, place: JobAndPart, nodes: tuple[Node, ...] | None, created: bool) -> Job:
    """Copies a gf_job. After gf_job_create(), the gf_job has no nodes: the caller passes them.

    Args:
        place: The job and part that the request named. The answer must not direct later requests
            to a different job.
    """
    job, part = place
    rules = {
        name: getattr(lib, f"gf_job_{name}")(handle)
        for name in (
            "world_size",
            "quorum",
            "retain_rounds",
            "error_feedback",
            "round_bytes",
            *_POLICIES,
        )
    }
    for policy, values in _POLICIES.items():
        names = {code: name for name, code in values.items()}
        rules[policy] = names[rules[policy]]
    return Job(
        Part(job.decode(), to_str(lib.gf_job_part(handle)), part.pointer.number if part else 0),
        nodes=tuple(_nodes(handle)) if nodes is None else nodes,
        grace=lib.gf_job_grace_ms(handle) / 1000,
        rounds=tuple(_rounds(handle)),
        created=created,
        job_id=lib.gf_job_id(handle),
        **rules,
    )
