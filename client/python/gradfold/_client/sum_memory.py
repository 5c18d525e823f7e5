"""The memory of the new arrays that a pull returns.

The kernel must clear each page of fresh memory, which costs more than copying a sum into it. So the
memory of a large sum is used again when the program has dropped the sum. The array, and each view
or tensor of it, keeps a *lease* alive, and only the end of the lease frees the memory for a pull.

For thousands of tiny sums, the Python objects cost most. So tiny sums of one shape are the rows of
one small array. A program that keeps one of them keeps at most _BLOCK_BYTES_MAX.
"""

import collections
import ctypes
import math
import operator
import weakref
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._client.dtypes import NUMPY
from gradfold._client.ffi import address_of, ffi
from gradfold._client.job import Node, Part

_BLOCK_BYTES_MAX = 8192  # a sum of more bytes gets a lease
_PARTS_MAX = 8  # that have spare memory


def _address(array: NDArray[Any]) -> int:
    return address_of(ffi.from_buffer(array))


class _Memory(weakref.ref[Any]):
    """The memory for the sum of one node, as a weak reference to its last lease.

    The end of that lease puts this object into the node's spare place. That runs no code in
    Python, which could swallow a KeyboardInterrupt.
    """

    __slots__ = ("owner",)
    owner: NDArray[np.uint8]


class Spares(collections.defaultdict[int, collections.deque[_Memory]]):
    """For each node id of a job's part, a place for the memory of one dropped sum.

    A pull pops the memory, and a lease appends it. Both are atomic, so threads need no lock.
    """

    def __init__(self) -> None:
        super().__init__(lambda: collections.deque(maxlen=1))


def _lease(place: collections.deque[_Memory], bytes_type: Any) -> Any:
    """Returns a buffer, which NumPy keeps alive for an array and all its views."""
    try:
        owner = place.pop().owner
    except IndexError:
        owner = None
    # A job that was deleted and created again can have other nodes.
    if owner is None or len(owner) != bytes_type._length_:
        owner = np.empty(bytes_type._length_, np.uint8)
    lease = bytes_type.from_buffer(owner)
    lease.memory = _Memory(lease, place.append)
    lease.memory.owner = owner
    return lease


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


class _Block(NamedTuple):
    """An array whose rows are tiny sums."""

    shape: tuple[int, ...]
    dtype: Any
    row_bytes: int


class SumMaker:
    """Makes an uninitialized array for each of some nodes, none of which may be quantized."""

    def __init__(self, ids: Sequence[int], nodes: Sequence[Node]):
        self._large: list[tuple[int, tuple[int, ...], Any, Any]] = []
        self._single: list[tuple[tuple[int, ...], Any]] = []
        self._blocks: list[_Block] = []
        large_places, single_places, row_places = [], [], []
        places_of_kind = collections.defaultdict(list)
        for place, node in enumerate(nodes):
            places_of_kind[node.shape, node.dtype].append(place)
        for (shape, name), places in places_of_kind.items():
            dtype = NUMPY[name]
            sum_bytes = math.prod(shape) * dtype.itemsize
            if sum_bytes > _BLOCK_BYTES_MAX:
                bytes_type = ctypes.c_ubyte * sum_bytes
                self._large += [(ids[place], shape, dtype, bytes_type) for place in places]
                large_places += places
            elif len(places) == 1 or not shape or sum_bytes == 0:  # a row would be no array
                self._single += len(places) * [(shape, dtype)]
                single_places += places
            else:
                rows_max = _BLOCK_BYTES_MAX // sum_bytes
                for first in range(0, len(places), rows_max):
                    rows = min(rows_max, len(places) - first)
                    self._blocks.append(_Block((rows, *shape), dtype, sum_bytes))
                row_places += places
        made_order = large_places + single_places + row_places
        self._in_order = None
        if made_order != sorted(made_order):
            indices = sorted(range(len(made_order)), key=made_order.__getitem__)
            self._in_order = operator.itemgetter(*indices)

    def make(self, spares: Spares) -> tuple[Sequence[NDArray[Any]], Sequence[int]]:
        """Returns the arrays in the order of the nodes, and their addresses."""
        sums: list[NDArray[Any]] = []
        addresses: list[int] = []
        for node_id, shape, dtype, bytes_type in self._large:
            lease = _lease(spares[node_id], bytes_type)
            sums.append(np.ndarray(shape, dtype, lease))
            addresses.append(ctypes.addressof(lease))
        for shape, dtype in self._single:
            sums.append(np.empty(shape, dtype))
            addresses.append(_address(sums[-1]))
        for shape, dtype, row_bytes in self._blocks:
            block = np.empty(shape, dtype)
            first = _address(block)
            sums.extend(block)
            addresses.extend(range(first, first + block.nbytes, row_bytes))
        if self._in_order is None:
            return sums, addresses
        return self._in_order(sums), self._in_order(addresses)
