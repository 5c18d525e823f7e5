"""Jobs, their nodes and their rounds."""

import ctypes
from dataclasses import dataclass, field
from typing import Iterable, Mapping, Optional, Tuple, Union

import numpy as np

from . import errors
from ._arrays import CODES, NAMES, dtype_name, shape_array
from ._library import ROUND_STATES, gf_node, gf_round, lib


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
    shape: Tuple[int, ...]
    dtype: str = "f32"
    requires_grad: bool = True
    expected: int = 0
    auxiliary: bool = field(default=False, compare=False)  # describe() does not return it

    def __post_init__(self):
        object.__setattr__(self, "shape", tuple(int(n) for n in self.shape))
        object.__setattr__(self, "dtype", dtype_name(self.dtype))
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
    final_workers: Tuple[int, ...]
    pushes: int
    bytes: int
    age: float


@dataclass(frozen=True)
class Job:
    """The state of a job at the time of the call. `Client.create_job()` explains the fields."""

    part: Part
    world_size: int
    nodes: Tuple[Node, ...]
    quorum: int
    grace: float
    reduction: str
    accumulation: str
    non_finite: str
    durability: str
    retain_rounds: int
    rounds: Tuple[Round, ...]
    carry: bool = False
    created: bool = False
    _ids: Mapping[str, int] = field(init=False, repr=False, compare=False, default=None)

    def __post_init__(self):
        ids = {node.name: i for i, node in enumerate(self.nodes) if node.name}
        object.__setattr__(self, "_ids", ids)

    @property
    def name(self) -> str:
        return self.part.job

    @property
    def open_round(self) -> int:
        """The round in which a worker that starts again continues."""
        return self.rounds[-1].round

    def id(self, key: Union[int, str]) -> int:
        """Returns the id of a node. key: its name or id."""
        if isinstance(key, str):
            if key not in self._ids:
                raise errors.UnknownNode(f"job {self.name} has no node named {key!r}")
            return self._ids[key]
        return int(key)

    def node(self, key: Union[int, str]) -> Node:
        """Returns a node. key: its name or id."""
        i = self.id(key)
        if not 0 <= i < len(self.nodes):
            raise errors.UnknownNode(f"job {self.name} has no node {i}")
        return self.nodes[i]


Nodes = Union[Iterable[Node], Mapping[str, np.ndarray]]


def nodes_of(nodes: Nodes) -> Tuple[Node, ...]:
    """Makes nodes from named arrays. Other nodes are returned unchanged."""
    if isinstance(nodes, Mapping):
        return tuple(Node(name, array.shape, array.dtype) for name, array in nodes.items())
    return tuple(nodes)


# The names of the policies, in the order of the C enums, which begin at 1.
_REDUCTIONS = ("sum", "mean")
_ACCUMULATIONS = ("exact", "in_order")
_NON_FINITES = ("reject", "propagate")
_DURABILITIES = ("server", "memory")


def _code(what: str, value: str, names: Tuple[str, str]) -> int:
    if value not in names:
        raise ValueError(f"{what} is {value!r}, but must be {names[0]!r} or {names[1]!r}")
    return names.index(value) + 1


def add_nodes(spec: int, nodes: Tuple[Node, ...]) -> None:
    for node in nodes:
        i = lib.gf_spec_add_node(spec, node.name.encode(), CODES[node.dtype],
                                 shape_array(node.shape), len(node.shape))
        if not node.requires_grad:
            lib.gf_spec_freeze_node(spec, i)
        if node.expected:
            lib.gf_spec_expect(spec, i, node.expected)
        if node.auxiliary:
            lib.gf_spec_mark_auxiliary(spec, i)


def set_rules(spec: int, quorum: int, grace: float, reduction: str, accumulation: str,
              non_finite: str, retain_rounds: int, durability: str, carry: bool) -> None:
    lib.gf_spec_set_quorum(spec, quorum, round(grace * 1000))
    lib.gf_spec_set_reduction(spec, _code("reduction", reduction, _REDUCTIONS))
    lib.gf_spec_set_accumulation(spec, _code("accumulation", accumulation, _ACCUMULATIONS))
    lib.gf_spec_set_non_finite(spec, _code("non_finite", non_finite, _NON_FINITES))
    lib.gf_spec_set_retain_rounds(spec, retain_rounds)
    lib.gf_spec_set_carry(spec, carry)
    lib.gf_spec_set_durability(spec, _code("durability", durability, _DURABILITIES))


def _nodes(handle: int):
    found = gf_node()
    for i in range(lib.gf_job_node_count(handle)):
        lib.gf_job_node(handle, i, ctypes.byref(found))
        shape = tuple(found.shape[:found.ndim]) if found.ndim else ()
        yield Node(found.name.decode(), shape, NAMES[found.dtype], found.requires_grad,
                   found.expected)


def _rounds(handle: int):
    found = gf_round()
    for i in range(lib.gf_job_round_count(handle)):
        lib.gf_job_round(handle, i, ctypes.byref(found))
        final = tuple(found.final_workers[:found.n_final_workers]) if found.n_final_workers else ()
        yield Round(found.round, ROUND_STATES[found.state], final, found.pushes, found.bytes,
                    found.age_ms / 1000)


def job_of(handle: int, number: int, nodes: Optional[Tuple[Node, ...]] = None,
           created: bool = False) -> Job:
    """Copies a gf_job. After gf_job_create(), the gf_job has no nodes: the caller passes them.

    number: of the part. A gf_job does not contain this number."""
    return Job(
        part=Part(lib.gf_job_name(handle).decode(), lib.gf_job_part(handle).decode(), number),
        world_size=lib.gf_job_world_size(handle),
        nodes=tuple(_nodes(handle)) if nodes is None else nodes,
        quorum=lib.gf_job_quorum(handle),
        grace=lib.gf_job_grace_ms(handle) / 1000,
        reduction=_REDUCTIONS[lib.gf_job_reduction(handle) - 1],
        accumulation=_ACCUMULATIONS[lib.gf_job_accumulation(handle) - 1],
        non_finite=_NON_FINITES[lib.gf_job_non_finite(handle) - 1],
        durability=_DURABILITIES[lib.gf_job_durability(handle) - 1],
        retain_rounds=lib.gf_job_retain_rounds(handle),
        rounds=tuple(_rounds(handle)),
        carry=lib.gf_job_carry(handle),
        created=created,
    )
