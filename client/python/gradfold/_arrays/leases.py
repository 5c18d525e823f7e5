"""Memory that the program gets as arrays, and may keep for as long as it likes.

The kernel must clear each page of fresh memory, which costs more than copying a sum into it. So
memory is used again when the program has dropped its array. The array, and each view or tensor of
it, keeps a *lease* alive, and only the end of the lease makes the memory a spare.
"""

import collections
import ctypes
import functools
import weakref
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

type Lease = Any  # a buffer for numpy.ndarray(), with the attribute `memory`
type Spare = collections.deque[_Memory]  # its pop() and append() need no lock


class _Memory(weakref.ref[Any]):
    """Leased memory, as a weak reference to its lease.

    The end of the lease appends this object to its `Spare`. That runs no code in Python, which
    could swallow a KeyboardInterrupt.
    """

    __slots__ = "owner", "address"
    owner: NDArray[np.uint8]
    address: int


def new_spare() -> Spare:
    """Returns a place for the memory of one lease that has ended."""
    return collections.deque(maxlen=1)


@functools.lru_cache(maxsize=1024)
def _lease_type(size: int) -> Any:
    """A lease has no dict, because many containers would start the garbage collector."""
    fields = {"_type_": ctypes.c_ubyte, "_length_": size, "__slots__": ("memory", "__weakref__")}
    return type("Lease", (ctypes.Array,), fields)


def lease(spare: Spare, size: int) -> Lease:
    """Returns uninitialized bytes: those of the spare if they have this size, or else new ones."""
    try:
        old = spare.pop()
    except IndexError:
        old = None
    if old is not None and len(old.owner) == size:
        owner, address = old.owner, old.address
    else:
        owner = np.empty(size, np.uint8)
        address = owner.ctypes.data
    buffer = _lease_type(size).from_address(address)
    memory = buffer.memory = _Memory(buffer, spare.append)
    memory.owner, memory.address = owner, address
    return buffer


def rounded_size(size: int) -> int:
    """For sizes that vary between calls: rounds up to one of four sizes for each power of two."""
    unit = 1 << max(size.bit_length() - 3, 0)
    return size + -size % unit


class _Lent:
    """Memory of the C library. An array and all its slices keep this object, and so the owner."""

    def __init__(self, owner: object, interface: dict[str, object]):
        self.owner = owner
        self.__array_interface__ = interface


def lent_array(
    owner: object, address: int, shape: tuple[int, ...], dtype: np.dtype[Any], readonly: bool
) -> NDArray[Any]:
    """Returns an array in memory that is valid for as long as its owner exists."""
    interface = {"version": 3, "shape": shape, "typestr": dtype.str, "data": (address, readonly)}
    return np.asarray(_Lent(owner, interface))


def are_lent(arrays: Iterable[Any]) -> bool:
    """Returns True if each array is a result of `lent_array()`, or a view of one."""
    for array in arrays:
        while isinstance(array, np.ndarray):
            array = array.base
        if not isinstance(array, _Lent):
            return False
    return True
