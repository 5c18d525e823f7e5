"""Lays pieces of any length on the nodes of a part, whose shapes are fixed.

A part has 16 large nodes, and some nodes of each smaller power of two. A piece takes large nodes,
and then one node for each binary digit of the rest. So nothing is padded, and a worker can pull one
piece without the others. What does not fit into one round goes into the next.

The server reserves memory for all nodes of a part. So each dtype has parts of its own, which are
created when they are first needed, and small collectives have small parts.
"""

import collections
import functools
from typing import Dict, List, NamedTuple, Tuple

from .._arrays import NUMPY
from .._job import Node

BLOCKS = 16  # the number of nodes of the largest size
SMALL_BLOCK_BYTES = 4 << 10
BLOCK_BYTES = 256 << 10


class Kind(NamedTuple):
    """What a part is for. name: unique among the kinds; reduction: as for create_job(), or "move"
    if only one worker pushes to each node"""

    name: str
    dtype: str
    reduction: str
    block_bytes: int


class Cut(NamedTuple):
    """The bytes `begin` to `end` of a piece lie on a node."""

    piece: int
    begin: int
    end: int
    node: int


def kind_for(name: str, dtype: str, reduction: str, nbytes: int) -> Kind:
    """Chooses the part for a collective of so many bytes."""
    if nbytes <= BLOCKS * SMALL_BLOCK_BYTES:
        return Kind(f"{name}.{reduction}.small", dtype, reduction, SMALL_BLOCK_BYTES)
    return Kind(f"{name}.{reduction}", dtype, reduction, BLOCK_BYTES)


def node_bytes(kind: Kind, lanes: int) -> List[int]:
    """The size of each node, the smallest first. lanes: how many short pieces fit into a round"""
    sizes, size = [], NUMPY[kind.dtype].itemsize
    while size < kind.block_bytes:
        sizes += [size] * min(lanes, 2 * kind.block_bytes // size)
        size *= 2
    return sizes + [kind.block_bytes] * BLOCKS


def nodes_of(kind: Kind, lanes: int) -> List[Node]:
    itemsize = NUMPY[kind.dtype].itemsize
    return [Node("", (size // itemsize,), kind.dtype, auxiliary=True)
            for size in node_bytes(kind, lanes)]


@functools.lru_cache(maxsize=256)
def rounds_of(kind: Kind, lanes: int, lengths: Tuple[int, ...]) -> List[List[Cut]]:
    """Cuts pieces of so many bytes. The pieces take turns, so that all their senders are busy. A
    cut can end behind its piece, if the length is no multiple of the size of an element."""
    itemsize, sizes = NUMPY[kind.dtype].itemsize, node_bytes(kind, lanes)
    waiting: Dict[int, collections.deque[Tuple[int, int]]] = {
        size: collections.deque() for size in reversed(sizes)}  # (piece, begin) for each size

    def queue(piece: int, begin: int) -> None:
        rest = -(-lengths[piece] // itemsize) * itemsize - begin
        if rest:
            waiting[min(1 << rest.bit_length() - 1, kind.block_bytes)].append((piece, begin))

    for piece in range(len(lengths)):
        queue(piece, 0)
    rounds = []
    while any(waiting.values()):
        cuts = []
        for node, size in reversed(list(enumerate(sizes))):
            if waiting[size]:
                piece, begin = waiting[size].popleft()
                cuts.append(Cut(piece, begin, begin + size, node))
                queue(piece, begin + size)
        rounds.append(cuts)
    return rounds
