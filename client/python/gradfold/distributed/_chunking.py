"""Lays chunks of any length on the nodes of a part, whose shapes are fixed.

A part has some large nodes, and some nodes of each smaller power of two. A chunk takes large nodes,
and then one node for each binary digit of the rest. So nothing is padded, and a worker can pull one
chunk without the others. What does not fit into one round goes into the next.

The server reserves memory for all nodes of a part. So each dtype has parts of its own, which are
created when they are first needed, and small collectives have small parts.
"""

import collections
import functools
from typing import NamedTuple

from gradfold._client.arrays import NUMPY
from gradfold._client.job import Node
from gradfold.distributed._pipeline import CHUNK_BYTES

SMALL_BYTES = 64 << 10  # of a small collective
ROUND_BYTES = 4 << 20  # of the large nodes on one server
NEAR_ROUND_BYTES = 32 << 20  # in shared memory, where each round costs more than its bytes
_BLOCKS = 16  # the number of large nodes, unless they are spread over several servers


class Kind(NamedTuple):
    """What a part is for. name: unique among the kinds; reduction: as for create_job(), or "move"
    if only one worker pushes to each node"""

    name: str
    dtype: str
    reduction: str
    is_small: bool


class Layout(NamedTuple):
    """lanes:   how many short chunks fit into a round
    servers: for collectives that are not small
    is_colocated: all workers share memory with the server"""

    lanes: int
    servers: int
    is_colocated: bool


class Cut(NamedTuple):
    """The bytes `begin` to `end` of a chunk lie on a node."""

    chunk: int
    begin: int
    end: int
    node: int


def kind_for(name: str, dtype: str, reduction: str, nbytes: int) -> Kind:
    """Chooses the part for a collective of so many bytes."""
    is_small = nbytes <= SMALL_BYTES
    return Kind(f"{name}.{reduction}{'.small' * is_small}", dtype, reduction, is_small)


def node_bytes(kind: Kind, layout: Layout) -> list[int]:
    """The size of each node, the smallest first."""
    total = (
        SMALL_BYTES
        if kind.is_small
        else NEAR_ROUND_BYTES
        if layout.is_colocated
        else ROUND_BYTES * layout.servers
    )
    large = total // _BLOCKS if kind.is_small or layout.servers == 1 else CHUNK_BYTES
    sizes, size = [], NUMPY[kind.dtype].itemsize
    while size < large:
        sizes += [size] * min(layout.lanes, 2 * large // size)
        size *= 2
    return sizes + [large] * (total // large)


def nodes_of(kind: Kind, layout: Layout, expected: int) -> list[Node]:
    itemsize = NUMPY[kind.dtype].itemsize
    return [
        Node("", (size // itemsize,), kind.dtype, expected=expected, auxiliary=True)
        for size in node_bytes(kind, layout)
    ]


@functools.lru_cache(maxsize=256)
def rounds_of(kind: Kind, layout: Layout, lengths: tuple[int, ...]) -> list[list[Cut]]:
    """Cuts chunks of so many bytes. The chunks take turns, so that all their senders are busy. A
    cut can end behind its chunk, if the length is no multiple of the size of an element. The cuts
    of a round begin with the last node."""
    itemsize, sizes = NUMPY[kind.dtype].itemsize, node_bytes(kind, layout)
    waiting: dict[int, collections.deque[tuple[int, int]]] = {
        size: collections.deque() for size in reversed(sizes)
    }  # (chunk, begin) for each size

    def queue(chunk: int, begin: int) -> None:
        rest = -(-lengths[chunk] // itemsize) * itemsize - begin
        if rest:
            waiting[min(1 << rest.bit_length() - 1, sizes[-1])].append((chunk, begin))

    for chunk in range(len(lengths)):
        queue(chunk, 0)
    rounds = []
    while any(waiting.values()):
        cuts = []
        for node, size in reversed(list(enumerate(sizes))):
            if waiting[size]:
                chunk, begin = waiting[size].popleft()
                cuts.append(Cut(chunk, begin, begin + size, node))
                queue(chunk, begin + size)
        rounds.append(cuts)
    return rounds
