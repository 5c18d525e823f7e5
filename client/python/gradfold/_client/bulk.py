"""Operations on long lists in which no Python code runs for each item: `map()` loops in C."""

import collections
import itertools
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client.ffi import ffi

_BYTES = ffi.typeof("char[]")
_POINTERS = ffi.typeof("void *[]")
_NONE = memoryview(b"").cast("P")
_BUFFERS_AT_ONCE = 256  # 700 new objects that are alive at once start the garbage collector


def run(calls: Iterable[object]) -> None:
    """Makes the calls of a `map()` whose results are not needed."""
    collections.deque(calls, maxlen=0)


def replace(items: list[Any], selected: Iterable[bool], new_items: Iterable[Any]) -> None:
    """Puts the next of the new items in each place of the list that is selected."""
    run(map(items.__setitem__, itertools.compress(itertools.count(), selected), new_items))


def packed(addresses: Sequence[int] | NDArray[np.uintp]) -> memoryview:
    """Returns addresses as a C array."""
    return np.asarray(addresses, np.uintp).data.cast("B").cast("P") if len(addresses) else _NONE


def addresses_of(arrays: Sequence[Any], are_written: bool = False) -> memoryview:
    """Returns the addresses of NumPy arrays as a C array.

    Raises:
        ValueError: An array is not C-contiguous, or is read-only although it is to be written.
    """
    count = len(arrays)
    if count == 1:  # the loops below cost more than the address itself
        only = ffi.new(_POINTERS, [ffi.from_buffer(_BYTES, arrays[0], are_written)])
        return memoryview(ffi.buffer(only)).cast("P")
    addresses = ffi.new(_POINTERS, count)
    buffers = map(ffi.from_buffer, itertools.repeat(_BYTES), arrays, itertools.repeat(are_written))
    for first in range(0, count, _BUFFERS_AT_ONCE):
        end = min(first + _BUFFERS_AT_ONCE, count)
        addresses[first:end] = itertools.islice(buffers, end - first)
    return memoryview(ffi.buffer(addresses)).cast("P")


class Groups[Key: Hashable]:
    """Splits lists into groups, by a key for each place, and joins the groups again.

    Attributes:
        places: The indices that have each key.
    """

    def __init__(self, keys: Iterable[Key]):
        self.places: dict[Key, list[int]] = {}
        for place, key in enumerate(keys):
            self.places.setdefault(key, []).append(place)
        grouped = list(itertools.chain.from_iterable(self.places.values()))
        self._order = sorted(range(len(grouped)), key=grouped.__getitem__)

    def split(self, items: Sequence[Any]) -> list[Sequence[Any]]:
        """Returns the items of each group, in the order of `places`."""
        if len(self.places) == 1:
            return [items]
        return [list(map(items.__getitem__, places)) for places in self.places.values()]

    def join(self, groups: Sequence[Sequence[Any]]) -> Sequence[Any]:
        """Undoes `split()`."""
        if len(groups) == 1:
            return groups[0]
        grouped = list(itertools.chain.from_iterable(groups))
        return list(map(grouped.__getitem__, self._order))
