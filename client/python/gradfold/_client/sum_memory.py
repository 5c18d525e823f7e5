"""The memory of the new arrays that a pull returns.

A large sum is leased, so that a later pull can use its memory again. For thousands of tiny sums,
the Python objects cost most. So tiny sums of one shape are the rows of one small array, a *block*.
A program that keeps one of them keeps at most _BLOCK_BYTES_MAX.
"""

import collections
import itertools
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leases
from gradfold._arrays.addresses import Addresses, address_of
from gradfold._arrays.dtypes import NUMPY, QUANTIZED
from gradfold._client import arrays
from gradfold._client.job import Node, Part
from gradfold._client.quantization import Quantized

_BLOCK_BYTES_MAX = 8192  # a sum of more bytes gets a lease
_PARTS_MAX = 8  # that have spare memory

Spares = dict[Hashable, leases.Spare]  # a node's sum has its id as the key. Any key gives a spare
SparesGetter = Callable[[], Spares]  # is called only for large arrays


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


def new_rows(
    node: Node, node_id: int, shape: tuple[int, ...], spares: SparesGetter
) -> NDArray[Any]:
    """Makes an uninitialized array for some rows of a table."""
    size = arrays.bytes_of(shape, node.dtype)
    if size <= _BLOCK_BYTES_MAX:
        return np.empty(shape, NUMPY[node.dtype])
    lease = leases.lease(spares()["rows", node_id], leases.rounded_size(size))
    return np.ndarray(shape, NUMPY[node.dtype], lease)


class SumMaker:
    """Makes an uninitialized array for each of some nodes."""

    def __init__(self, ids: Sequence[int], nodes: Sequence[Node]):
        self._count = len(nodes)
        self._large = []  # the place, node id, bytes, shape and dtype of each
        self._single = []  # the place, shape and dtype of each
        self._blocks = []  # the places as a tuple and as an array, their offsets, shape and dtype
        self._quantized = []  # the place and the node of each
        tiny = collections.defaultdict(list)  # the places for each size, shape and dtype
        for place, (node_id, node) in enumerate(zip(ids, nodes)):
            size = arrays.bytes_of(node.shape, node.dtype)
            shape: tuple[int, ...]
            if node.dtype in QUANTIZED:
                shape, dtype = (size,), np.dtype(np.uint8)
                self._quantized.append((place, node))
            else:
                shape, dtype = node.shape, NUMPY[node.dtype]
            if size > _BLOCK_BYTES_MAX:
                self._large.append((place, node_id, size, shape, dtype))
            elif node.dtype in QUANTIZED or not shape or size == 0:
                self._single.append((place, shape, dtype))  # a row would be unaligned, or no array
            else:
                tiny[size, shape, dtype].append(place)
        for (size, shape, dtype), alike in tiny.items():
            for places in itertools.batched(alike, _BLOCK_BYTES_MAX // size, strict=False):
                if len(places) == 1:
                    self._single.append((places[0], shape, dtype))
                else:
                    offsets = np.arange(0, len(places) * size, size, dtype=np.uintp)
                    self._blocks.append((places, np.array(places), offsets, shape, dtype))

    def make(self, spares: SparesGetter) -> tuple[list[arrays.Array], Addresses]:
        """Returns the arrays in the order of the nodes, and their addresses."""
        sums: list[Any] = [None] * self._count
        addresses = np.empty(self._count, np.uintp)
        spare_of = spares() if self._large else {}
        for place, node_id, size, shape, dtype in self._large:
            lease = leases.lease(spare_of[node_id], size)
            sums[place] = np.ndarray(shape, dtype, lease)
            addresses[place] = lease.memory.address
        for place, shape, dtype in self._single:
            sums[place] = np.empty(shape, dtype)
            addresses[place] = address_of(sums[place])
        for places, indices, offsets, shape, dtype in self._blocks:
            block = np.empty((len(places), *shape), dtype)
            addresses[indices] = offsets + address_of(block)
            for place, row in zip(places, block):
                sums[place] = row
        for place, node in self._quantized:
            sums[place] = Quantized(node.shape, sums[place], node.dtype)
        return sums, addresses
