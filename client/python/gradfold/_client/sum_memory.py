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
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client import arrays, bulk
from gradfold._client.dtypes import NUMPY, QUANTIZED
from gradfold._client.job import Node, Part
from gradfold._client.quantization import Wrapper

_BLOCK_BYTES_MAX = 8192  # a sum of more bytes gets a lease
_PARTS_MAX = 8  # that have spare memory
_SPARE = "spare"  # the only key of a node's spare place
_NO_MEMORY = np.empty(0, np.uint8)
_ARRAY_TYPE: Any = type(ctypes.Array)
_arguments_of = operator.attrgetter("args")
_NEW_ARRAY: Any = np.ndarray


class _Memory(weakref.ref[Any]):
    """The memory for the sum of one node, as a weak reference to its last lease.

    The end of that lease puts this object into the node's spare place. That runs no code in
    Python, which could swallow a KeyboardInterrupt.
    """

    __slots__ = ("owner",)
    owner: NDArray[np.uint8]


def _new_store() -> functools.partial[None]:
    return functools.partial(operator.setitem, {}, _SPARE)


class Spares(collections.defaultdict[int, "functools.partial[None]"]):
    """For each node id of a job's part, a function that stores the memory of one dropped sum.

    Rows of a table have the key `~id`.
    The first argument of the function is the node's spare place. A pull pops the memory from it,
    and a lease stores it. Both are atomic, so threads need no lock.
    """

    def __init__(self) -> None:
        super().__init__(_new_store)


@functools.lru_cache(maxsize=1024)
def _lease_type(size: int) -> Any:
    """A lease has no dict, because many containers would start the garbage collector."""
    fields = {"_type_": ctypes.c_ubyte, "_length_": size, "__slots__": ("memory", "__weakref__")}
    return _ARRAY_TYPE("Lease", (ctypes.Array,), fields)


def _leases(
    stores: list[Any], sizes: list[int], lease_types: list[Any]
) -> tuple[list[Any], memoryview]:
    """Returns buffers, which NumPy keeps alive for an array and its views, and their addresses."""
    repeat = itertools.repeat
    places = map(operator.itemgetter(0), map(_arguments_of, stores))
    spares = map(dict.pop, places, repeat(_SPARE), repeat(None))
    owners = list(map(getattr, spares, repeat("owner"), repeat(_NO_MEMORY)))
    if list(map(len, owners)) != sizes:  # a job that was created again can have other nodes
        is_new = list(map(operator.ne, map(len, owners), sizes))
        new_owners = map(np.empty, itertools.compress(sizes, is_new), repeat(np.uint8))
        bulk.replace(owners, is_new, new_owners)
    addresses = bulk.addresses_of(owners)
    leases = list(map(_ARRAY_TYPE.from_address, lease_types, addresses))
    memories = list(map(_Memory, leases, stores))
    bulk.run(map(setattr, memories, repeat("owner"), owners))
    bulk.run(map(setattr, leases, repeat("memory"), memories))
    return leases, addresses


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


SparesGetter = Callable[[], Spares]  # is called only for large sums
_Kind = tuple[tuple[int, ...], np.dtype[Any]]  # the shape and the dtype of a sum's memory
_Sums = tuple[Sequence[NDArray[Any]], memoryview]  # arrays, and their addresses as a C array


def new_rows(
    node: Node, node_id: int, shape: tuple[int, ...], spares: SparesGetter
) -> NDArray[Any]:
    """Makes an uninitialized array for some rows of a table.

    Their number varies between pulls, so the memory has one of four sizes for each power of two.
    """
    dtype = NUMPY[node.dtype]
    needed = _bytes_of(shape, dtype)
    if needed <= _BLOCK_BYTES_MAX:
        return np.empty(shape, dtype)
    unit = 1 << (needed.bit_length() - 3)
    size = -(-needed // unit) * unit
    (lease,), _ = _leases([spares()[~node_id]], [size], [_lease_type(size)])
    return np.ndarray(shape, dtype, lease)


class _Singles:
    """Makes small sums that have an array of their own."""

    def __init__(self, kinds: Sequence[_Kind]):
        self._shapes, self._dtypes = zip(*kinds)

    def make(self, spares: SparesGetter) -> _Sums:
        sums = list(map(np.empty, self._shapes, self._dtypes))
        return sums, bulk.addresses_of(sums)


class _Leased:
    """Makes large sums."""

    def __init__(self, kinds: Sequence[_Kind], ids: Sequence[int]):
        self._ids = ids
        self._shapes, self._dtypes = zip(*kinds)
        self._sizes = list(itertools.starmap(_bytes_of, kinds))
        self._lease_types = list(map(_lease_type, self._sizes))

    def make(self, spares: SparesGetter) -> _Sums:
        stores = list(map(spares().__getitem__, self._ids))
        leases, addresses = _leases(stores, self._sizes, self._lease_types)
        return list(map(_NEW_ARRAY, self._shapes, self._dtypes, leases)), addresses


class _Rows:
    """Makes tiny sums as the rows of blocks. Sums of one shape and dtype must be neighbors."""

    def __init__(self, kinds: Sequence[_Kind]):
        self._shapes: list[tuple[int, ...]] = []
        self._dtypes: list[Any] = []
        self._rows: list[int] = []  # of each block
        offsets: list[int] = []  # of each row in its block
        for (shape, dtype), group in itertools.groupby(kinds):
            alike = list(group)
            row_bytes = _bytes_of(shape, dtype)
            rows_max = _BLOCK_BYTES_MAX // row_bytes
            for first in range(0, len(alike), rows_max):
                rows = min(rows_max, len(alike) - first)
                self._shapes.append((rows, *shape))
                self._dtypes.append(dtype)
                self._rows.append(rows)
                offsets += range(0, rows * row_bytes, row_bytes)
        self._offsets = np.array(offsets, np.uintp)

    def make(self, spares: SparesGetter) -> _Sums:
        blocks = list(map(np.empty, self._shapes, self._dtypes))
        addresses = np.frombuffer(bulk.addresses_of(blocks), np.uintp).repeat(self._rows)
        return list(itertools.chain.from_iterable(blocks)), bulk.packed(addresses + self._offsets)


def _bytes_of(shape: tuple[int, ...], dtype: np.dtype[Any]) -> int:
    return math.prod(shape) * dtype.itemsize


class SumMaker:
    """Makes an uninitialized array for each of some nodes."""

    def __init__(self, ids: Sequence[int], nodes: Sequence[Node]):
        of_nodes = [(node.shape, node.dtype) for node in nodes]
        self._wrapper = Wrapper(of_nodes)
        kinds = list(itertools.starmap(arrays.memory_kind, of_nodes))
        large, single, rows = [], [], []
        for (shape, dtype), places in bulk.Groups(of_nodes).places.items():
            sum_bytes = arrays.bytes_of(shape, dtype)
            if sum_bytes > _BLOCK_BYTES_MAX:
                large += places
            elif dtype in QUANTIZED:  # the scales of a row would not be aligned
                single += places
            elif len(places) == 1 or not shape or sum_bytes == 0:  # a row would be no array
                single += places
            else:
                rows += places
        self._makers: list[_Leased | _Singles | _Rows] = []
        if large:
            self._makers.append(_Leased([kinds[i] for i in large], [ids[i] for i in large]))
        if single:
            self._makers.append(_Singles([kinds[i] for i in single]))
        if rows:
            self._makers.append(_Rows([kinds[i] for i in rows]))
        made_order = large + single + rows
        indices = sorted(range(len(made_order)), key=made_order.__getitem__)
        self._in_order = operator.itemgetter(*indices) if indices != sorted(indices) else None
        self._indices = np.array(indices, np.intp)

    def make(self, spares: SparesGetter) -> tuple[Sequence[arrays.Array], memoryview]:
        """Returns the arrays in the order of the nodes, and their addresses."""
        memories, addresses = self._make_memories(spares)
        return self._wrapper.wrap(memories), addresses

    def _make_memories(self, spares: SparesGetter) -> _Sums:
        if len(self._makers) == 1 and self._in_order is None:
            return self._makers[0].make(spares)
        made = [maker.make(spares) for maker in self._makers]
        sums = list(itertools.chain.from_iterable(group for group, _ in made))
        addresses = np.frombuffer(b"".join(group for _, group in made), np.uintp)
        if self._in_order is None:
            return sums, bulk.packed(addresses)
        return self._in_order(sums), bulk.packed(addresses[self._indices])
