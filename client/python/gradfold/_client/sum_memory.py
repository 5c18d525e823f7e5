"""The memory of the new arrays that a pull returns.

Large memory is leased, so that a later pull can use it again. For a small sum, a lease or even an
array of its own costs more than its bytes. So small sums of one shape are the rows of one array, a
*block*. A program that keeps one of them keeps its block, so blocks stay small.
"""

import collections
import itertools
import math
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leases
from gradfold._arrays.addresses import Addresses, address_of
from gradfold._arrays.dtypes import NUMPY, QUANTIZED
from gradfold._client import arrays
from gradfold._client.job import Node, Part
from gradfold._client.quantization import Quantized

_UNLEASED_BYTES_MAX = 8192  # so many bytes are a block of tiny sums
_BLOCK_ROWS_MAX = 8  # of a leased block
_BLOCK_BYTES_MAX = 512 << 10
_PARTS_MAX = 8  # that have spare memory

Spares = dict[Hashable, leases.Spare]  # a block has its first node's id. Any key gives a spare
SparesGetter = Callable[[], Spares]  # is called only for rows and large arrays


class SparesOfClient:
    """Keeps spare memory for the parts that a client has pulled most recently."""

    def __init__(self) -> None:
        self._of_part: dict[Part, Spares] = {}

    def get(self, part: Part) -> Spares:
        spares = self._of_part.pop(part, None)
        if spares is None:
            spares = collections.defaultdict(leases.new_spare)
            for old_part in list(self._of_part)[: 1 - _PARTS_MAX]:
                self._of_part.pop(old_part, None)
        self._of_part[part] = spares
        return spares

    def forget(self, job: str | None = None) -> None:
        """Frees the spare memory of a job, or of all jobs."""
        for part in list(self._of_part):
            if job in (None, part.job):
                self._of_part.pop(part, None)


def new_rows(node: Node, node_id: int, shape: tuple[int, ...], spares: Spares) -> NDArray[Any]:
    """Makes an uninitialized array for some rows of a table."""
    dtype = NUMPY[node.dtype]
    size = math.prod(shape) * dtype.itemsize
    if size <= _UNLEASED_BYTES_MAX:
        return np.empty(shape, dtype)
    return np.ndarray(
        shape, dtype, leases.lease(spares["rows", node_id], leases.rounded_size(size))
    )


class _Block(NamedTuple):
    """One array for one or several sums.

    Attributes:
        places: Of the sums. A single sum is the array itself, and several are its rows.
    """

    places: tuple[int, ...]
    first_node: int
    size_bytes: int
    shape: tuple[int, ...]
    dtype: np.dtype[Any]


def _rows_in_block(shape: tuple[int, ...], dtype: str) -> int:
    size = arrays.bytes_of(shape, dtype)
    if dtype in QUANTIZED or not shape or size == 0:  # a row would be unaligned, or no array
        return 1
    leased_rows = min(_BLOCK_ROWS_MAX, _BLOCK_BYTES_MAX // size)
    return max(_UNLEASED_BYTES_MAX // size, leased_rows, 1)


class SumMaker:
    """Makes an uninitialized array for each of some nodes."""

    def __init__(self, ids: Sequence[int], nodes: Sequence[Node]):
        self._quantized = {i: node for i, node in enumerate(nodes) if node.dtype in QUANTIZED}
        self._blocks: list[_Block] = []
        self._first_places = np.empty(len(nodes), np.intp)  # of each sum's block
        self._offsets = np.empty(len(nodes), np.uintp)  # of each sum in its block
        places_by_kind = collections.defaultdict(list)
        for place, node in enumerate(nodes):
            places_by_kind[node.shape, node.dtype].append(place)
        for (shape, dtype), alike in places_by_kind.items():
            size = arrays.bytes_of(shape, dtype)
            for places in itertools.batched(alike, _rows_in_block(shape, dtype), strict=False):
                for row, place in enumerate(places):
                    self._first_places[place], self._offsets[place] = places[0], row * size
                block_shape = (size,) if dtype in QUANTIZED else shape
                if len(places) > 1:
                    block_shape = (len(places), *block_shape)
                stored_as = np.dtype(np.uint8) if dtype in QUANTIZED else NUMPY[dtype]
                self._blocks.append(
                    _Block(places, ids[places[0]], len(places) * size, block_shape, stored_as)
                )
        self._has_leases = any(block.size_bytes > _UNLEASED_BYTES_MAX for block in self._blocks)

    def make(self, spares: SparesGetter) -> tuple[list[arrays.Array], Addresses]:
        """Returns the arrays in the order of the nodes, and their addresses."""
        sums: list[Any] = [None] * len(self._offsets)
        addresses = np.empty(len(sums), np.uintp)
        spare_of = spares() if self._has_leases else {}
        for places, first_node, size, shape, dtype in self._blocks:
            if size > _UNLEASED_BYTES_MAX:
                lease = leases.lease(spare_of[first_node], size)
                block = np.ndarray(shape, dtype, lease)
                addresses[places[0]] = lease.memory.address
            else:
                block = np.empty(shape, dtype)
                addresses[places[0]] = address_of(block)
            if len(places) == 1:
                sums[places[0]] = block
            else:
                for place, row in zip(places, block):
                    sums[place] = row
        for place, node in self._quantized.items():
            sums[place] = Quantized(node.shape, sums[place], node.dtype)
        if len(self._blocks) < len(sums):
            addresses = addresses[self._first_places] + self._offsets
        return sums, addresses
