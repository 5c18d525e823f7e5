"""The memory of the new arrays that a pull returns.

The kernel must clear each page of fresh memory, which costs more than copying a sum into it. So the
memory of a large sum is used again when the program has dropped the sum. The array, and each view
or tensor of it, keeps a *lease* alive, and only the end of the lease frees the memory for a pull.

For thousands of tiny sums, the Python objects cost most. So tiny sums of one shape are the rows of
one small array. A program that keeps one of them keeps at most _BLOCK_BYTES_MAX.
"""

import collections
import ctypes
import functools
import itertools
import math
import operator
import weakref
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client import bulk
from gradfold._client.dtypes import NUMPY
from gradfold._client.job import Node, Part

_BLOCK_BYTES_MAX = 8192  # a sum of more bytes gets a lease
_PARTS_MAX = 8  # that have spare memory
_SPARE = "spare"  # the only key of a node's spare place
_NO_MEMORY = np.empty(0, np.uint8)
_ARRAY_TYPE: Any = type(ctypes.Array)
_NEW_ARRAY: Any = np.ndarray


class _Memory(weakref.ref[Any]):
    """The memory for the sum of one node, as a weak reference to its last lease.

    The end of that lease puts this object into the node's spare place. That runs no code in
    Python, which could swallow a KeyboardInterrupt.
    """

    __slots__ = ("owner",)
    owner: NDArray[np.uint8]


class Spares(collections.defaultdict[int, dict[str, _Memory]]):
    """For each node id of a job's part, a place for the memory of one dropped sum.

    A pull pops the memory, and a lease stores it. Both are atomic, so threads need no lock.
    """

    def __init__(self) -> None:
        super().__init__(dict)


def _leases(
    places: list[dict[str, _Memory]], sizes: list[int], bytes_types: list[Any]
) -> list[Any]:
    """Returns a buffer for each place, which NumPy keeps alive for an array and all its views."""
    repeat = itertools.repeat
    spares = map(dict.pop, places, repeat(_SPARE), repeat(None))
    owners = list(map(getattr, spares, repeat("owner"), repeat(_NO_MEMORY)))
    # A job that was deleted and created again can have other nodes.
    is_new = list(map(operator.ne, map(len, owners), sizes))
    bulk.replace(owners, is_new, map(np.empty, itertools.compress(sizes, is_new), repeat(np.uint8)))
    leases = list(map(_ARRAY_TYPE.from_buffer, bytes_types, owners))
    stores = map(functools.partial, repeat(operator.setitem), places, repeat(_SPARE))
    memories = list(map(_Memory, leases, stores))
    bulk.run(map(setattr, memories, repeat("owner"), owners))
    bulk.run(map(setattr, leases, repeat("memory"), memories))
    return leases


class SparesOfClient:
    """Keeps spare memory for the parts that a client has pulled most recently."""

    def __init__(self) -> None:
        self._of_part: dict[Part, Spares] = {}

    def get(self, part: Part) -> Spares:
        spares = self._of_part.pop(part, None)
        if spares is None:
            spares = Spares()
            for old_part in list(self._of_part)[: 1 - _PARTS_MAX]:
                self._of_part.pop(old_part, None)
        self._of_part[part] = spares
        return spares

    def forget(self, job: str | None = None) -> None:
        """Frees the spare memory of a job, or of all jobs."""
        for part in list(self._of_part):
            if job in (None, part.job):
                self._of_part.pop(part, None)


_Sums = tuple[Sequence[NDArray[Any]], Sequence[int]]  # arrays, and their addresses


class _Singles:
    """Makes small sums that have an array of their own."""

    def __init__(self, nodes: Sequence[Node]):
        self._shapes = [node.shape for node in nodes]
        self._dtypes = [NUMPY[node.dtype] for node in nodes]

    def make(self, spares: Spares) -> _Sums:
        sums = list(map(np.empty, self._shapes, self._dtypes))
        return sums, bulk.addresses_of(sums).tolist()


class _Leased:
    """Makes large sums."""

    def __init__(self, nodes: Sequence[Node], ids: Sequence[int]):
        self._ids = ids
        self._shapes = [node.shape for node in nodes]
        self._dtypes = [NUMPY[node.dtype] for node in nodes]
        self._sizes = list(map(_bytes_of, nodes))
        self._bytes_types = [ctypes.c_ubyte * size for size in self._sizes]

    def make(self, spares: Spares) -> _Sums:
        leases = _leases(list(map(spares.__getitem__, self._ids)), self._sizes, self._bytes_types)
        sums = list(map(_NEW_ARRAY, self._shapes, self._dtypes, leases))
        return sums, list(map(ctypes.addressof, leases))


class _Rows:
    """Makes tiny sums as the rows of blocks. Nodes of one shape and dtype must be neighbors."""

    def __init__(self, nodes: Sequence[Node]):
        self._shapes: list[tuple[int, ...]] = []
        self._dtypes: list[Any] = []
        self._row_bytes: list[int] = []
        self._block_bytes: list[int] = []
        for (shape, dtype), group in itertools.groupby(nodes, _kind_of):
            alike = list(group)
            row_bytes = _bytes_of(alike[0])
            rows_max = _BLOCK_BYTES_MAX // row_bytes
            for first in range(0, len(alike), rows_max):
                rows = min(rows_max, len(alike) - first)
                self._shapes.append((rows, *shape))
                self._dtypes.append(NUMPY[dtype])
                self._row_bytes.append(row_bytes)
                self._block_bytes.append(rows * row_bytes)

    def make(self, spares: Spares) -> _Sums:
        blocks = list(map(np.empty, self._shapes, self._dtypes))
        firsts = bulk.addresses_of(blocks)
        ends = map(operator.add, firsts, self._block_bytes)
        addresses = itertools.chain.from_iterable(map(range, firsts, ends, self._row_bytes))
        return list(itertools.chain.from_iterable(blocks)), list(addresses)


def _kind_of(node: Node) -> tuple[tuple[int, ...], str]:
    return node.shape, node.dtype


def _bytes_of(node: Node) -> int:
    return math.prod(node.shape) * NUMPY[node.dtype].itemsize


class SumMaker:
    """Makes an uninitialized array for each of some nodes, none of which may be quantized."""

    def __init__(self, ids: Sequence[int], nodes: Sequence[Node]):
        large, single, rows = [], [], []
        for (shape, _), places in bulk.Groups(map(_kind_of, nodes)).places.items():
            sum_bytes = _bytes_of(nodes[places[0]])
            if sum_bytes > _BLOCK_BYTES_MAX:
                large += places
            elif len(places) == 1 or not shape or sum_bytes == 0:  # a row would be no array
                single += places
            else:
                rows += places
        self._makers: list[_Leased | _Singles | _Rows] = []
        if large:
            self._makers.append(_Leased([nodes[i] for i in large], [ids[i] for i in large]))
        if single:
            self._makers.append(_Singles([nodes[i] for i in single]))
        if rows:
            self._makers.append(_Rows([nodes[i] for i in rows]))
        made_order = large + single + rows
        self._in_order = None
        if made_order != sorted(made_order):
            indices = sorted(range(len(made_order)), key=made_order.__getitem__)
            self._in_order = operator.itemgetter(*indices)

    def make(self, spares: Spares) -> _Sums:
        """Returns the arrays in the order of the nodes, and their addresses."""
        sums: list[NDArray[Any]] = []
        addresses: list[int] = []
        for maker in self._makers:
            new_sums, new_addresses = maker.make(spares)
            sums += new_sums
            addresses += new_addresses
        if self._in_order is None:
            return sums, addresses
        return self._in_order(sums), self._in_order(addresses)
