"""The memory in which the C library receives the means, and which the program then gets.

The program may keep a mean for as long as it likes. So each array, and each view or tensor of it,
keeps a *lease* alive. Memory is used again only when its lease is gone.
"""

import ctypes
import math
import weakref
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._client.ffi import CData, ffi


class _Lease:
    """NumPy keeps the object whose interface it has used, and all views keep the first array."""

    def __init__(self, memory: NDArray[np.uint8]):
        self.memory = memory
        self.__array_interface__ = memory.__array_interface__


class _Block:
    """The memory for the mean of one gradient."""

    def __init__(self, size_bytes: int):
        self.memory = np.empty(size_bytes, np.uint8)
        self._lease: weakref.ref[_Lease] | None = None

    def _live_lease(self) -> _Lease | None:
        return None if self._lease is None else self._lease()

    def is_held(self) -> bool:
        return self._live_lease() is not None

    def lend(self) -> NDArray[np.uint8]:
        lease = self._live_lease() or _Lease(self.memory)
        self._lease = weakref.ref(lease)
        return np.asarray(lease)


class MeanMemory:
    """Has a block for each gradient.

    Attributes:
        pointers: The addresses of the blocks, for the C library.
        copies: The current step's means that the program gets with other strides, by number.
    """

    def __init__(self, arrays: Iterable[tuple[tuple[int, ...], Any]]):
        """Takes the shape and the NumPy dtype of each gradient."""
        self._arrays = [(shape, np.dtype(dtype)) for shape, dtype in arrays]
        self._blocks = [_Block(math.prod(shape) * dtype.itemsize) for shape, dtype in self._arrays]
        # Most programs drop a mean only when they get the next one. They alternate two blocks,
        # because fresh memory costs more time than a copy.
        self._spares: list[_Block | None] = [None] * len(self._blocks)
        addresses = [ffi.cast("void *", block.memory.ctypes.data) for block in self._blocks]
        self.pointers: CData = ffi.new("void *[]", addresses)
        self.copies: dict[int, Any] = {}

    def replace_held_blocks(self) -> None:
        """Afterwards the program holds none of the memory in `pointers`."""
        self.copies.clear()
        for number, block in enumerate(self._blocks):
            if not block.is_held():
                continue
            spare = self._spares[number]
            if spare is None or spare.is_held():
                spare = _Block(len(block.memory))
            self._blocks[number], self._spares[number] = spare, block
            self.pointers[number] = ffi.cast("void *", spare.memory.ctypes.data)

    def lend(self) -> list[NDArray[Any]]:
        """Returns an array in each block."""
        return [
            block.lend().view(dtype).reshape(shape)
            for block, (shape, dtype) in zip(self._blocks, self._arrays)
        ]

    _add_reference = staticmethod(ctypes.pythonapi.Py_IncRef)  # globals are gone at the exit
    _as_object = ctypes.py_object

    def never_free(self) -> None:
        """For a loop that cannot be closed, whose threads may still receive a mean."""
        self._add_reference(self._as_object(self))
