"""Jobs, their nodes and their rounds."""

import functools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Union

from gradfold import errors
from gradfold._client.arrays import (
    NAMES,
    Array,
    Place,
    dtype_name,
    own_bfloat16,
    shape_array,
    unsigned,
)
from gradfold._client.ffi import CODES, ROUND_STATES, gf_node, gf_round, lib


@dataclass(frozen=True)
class Part:
    """A part of a job, with nodes, rules and rounds of its own. Most jobs have one part. Their
    programs need no `Part`: they use the name of the job.

    job:    name of the job
    name:   unique in the job
    number: with several servers, parts with different numbers are on different ones
    """

    job: str
    name: str = ""
    number: int = 0


@dataclass(frozen=True)
class Node:
    """A tensor of a job. Its id is its index in the job.

    name:          may contain A-Z, a-z, 0-9 and ._-; unique in the job, or empty
    shape:         dimensions as in NumPy; () is a scalar
    dtype:         "f32", "f64", "f16", "bf16", "i32", "i64", "i8_block", "i4_block", or a dtype
                   of NumPy
    requires_grad: False: the server ignores arrays for this node, and its sum is 0
    expected:      number of arrays after which the sum can be pulled; 0: when the round is closed
    auxiliary:     True for other numbers than gradients: the web page does not show their norm
    """

    name: str
    shape: tuple[int, ...]
    dtype: Any = "f32"
    requires_grad: bool = True
    expected: int = 0
    auxiliary: bool = field(default=False, compare=False)  # always False after describe()
    _bfloat16: Any = field(default=None, init=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", tuple(int(n) for n in self.shape))
        given = self.dtype
        object.__setattr__(self, "dtype", dtype_name(given))
        if self.dtype == "bf16":
            object.__setattr__(self, "_bfloat16", own_bfloat16([given]))
        if any(n < 0 for n in self.shape):
            raise ValueError(f"node {self.name!r}: the shape {self.shape} has a negative dimension")


@dataclass(frozen=True)
class Round:
    """The state of a round at the time of the call.

    final_workers: workers that have sent their final push
    pushes, bytes: number and size of the accepted pushes
    age:           seconds since the round was opened
    """

    round: int
    state: str
    final_workers: tuple[int, ...]
    pushes: int
    bytes: int
    age: float


@dataclass(frozen=True)
class Job:
    """The state of a job at the time of the call. `Client.create_job()` explains the fields."""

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
    carry: bool = False
    created: bool = False
    round_bytes: int = 0

    @functools.cached_property
    def _ids(self) -> dict[str, int]:
        return {node.name: i for i, node in enumerate(self.nodes) if node.name}

    @property
    def name(self) -> str:
        return self.part.job

    @property
    def open_round(self) -> int:
        """The round in which a worker that starts again continues."""
        return self.rounds[-1].round

    def id(self, key: int | str) -> int:
        """Returns the id of a node. key: its name or id."""
        if isinstance(key, str):
            if key not in self._ids:
                raise errors.UnknownNode(f"job {self.name} has no node named {key!r}")
            return self._ids[key]
        return int(key)

    def node(self, key: int | str) -> Node:
        """Returns a node. key: its name or id."""
        i = self.id(key)
        if not 0 <= i < len(self.nodes):
            raise errors.UnknownNode(f"job {self.name} has no node {i}")
        return self.nodes[i]


Nodes = Union[Iterable[Node], Mapping[str, Array]]

# The values of each policy, in the order of its C enum, which begins at 1.
_POLICIES = {
    "reduction": ("sum", "mean"),
    "accumulation": ("exact", "in_order"),
    "non_finite": ("reject", "propagate"),
    "durability": ("server", "memory"),
}


def nodes_of(nodes: Nodes) -> tuple[Node, ...]:
    """Makes nodes from named arrays. Other nodes are returned unchanged."""
    if isinstance(nodes, Mapping):
        return tuple(Node(name, array.shape, array.dtype) for name, array in nodes.items())
    return tuple(nodes)


def add_nodes(spec: int, nodes: tuple[Node, ...]) -> None:
    for node in nodes:
        i = lib.gf_spec_add_node(
            spec, node.name.encode(), CODES[node.dtype], shape_array(node.shape), len(node.shape)
        )
        if not node.requires_grad:
            lib.gf_spec_freeze_node(spec, i)
        if unsigned(f"node {node.name!r}: expected", node.expected, 32):
            lib.gf_spec_expect(spec, i, node.expected)
        if node.auxiliary:
            lib.gf_spec_mark_auxiliary(spec, i)


def set_policies(spec: int, **policies: str) -> None:
    for name, value in policies.items():
        one, other = values = _POLICIES[name]
        if value not in values:
            raise ValueError(f"{name} is {value!r}, but must be {one!r} or {other!r}")
        getattr(lib, f"gf_spec_set_{name}")(spec, values.index(value) + 1)


def _nodes(handle: Any) -> Iterator[Node]:
    found = gf_node()
    for i in range(lib.gf_job_node_count(handle)):
        lib.gf_job_node(handle, i, found)
        yield Node(
            found.name.decode(),
            found.shape[: found.ndim],
            NAMES[found.dtype],
            found.requires_grad,
            found.expected,
        )


def _rounds(handle: Any) -> Iterator[Round]:
    found = gf_round()
    for i in range(lib.gf_job_round_count(handle)):
        lib.gf_job_round(handle, i, found)
        final = tuple(found.final_workers[: found.n_final_workers])
        yield Round(
            found.round,
            ROUND_STATES[found.state],
            final,
            found.pushes,
            found.bytes,
            found.age_ms / 1000,
        )


def job_of(handle: Any, place: Place, nodes: tuple[Node, ...] | None, created: bool) -> Job:
    """Copies a gf_job. After gf_job_create(), the gf_job has no nodes: the caller passes them.

    place: of the request. The answer must not direct later requests to another job."""
    job, part = place
    rules = {
        name: getattr(lib, f"gf_job_{name}")(handle)
        for name in ("world_size", "quorum", "retain_rounds", "carry", "round_bytes", *_POLICIES)
    }
    rules.update((name, values[rules[name] - 1]) for name, values in _POLICIES.items())
    return Job(
        Part(job.decode(), lib.gf_job_part(handle).decode(), part.number if part else 0),
        nodes=tuple(_nodes(handle)) if nodes is None else nodes,
        grace=lib.gf_job_grace_ms(handle) / 1000,
        rounds=tuple(_rounds(handle)),
        created=created,
        **rules,
    )
