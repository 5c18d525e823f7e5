"""The memory in which the C library receives the means, and which the program then gets.

The program may keep a mean for as long as it likes, so the memory is leased.
"""

import ctypes
import math
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import leases
from gradfold._client.ffi import CData, ffi


class MeanMemory:
    """Has a lease for each gradient.

    Attributes:
        pointers: The addresses of the leases, for the C library.
        copies: The current step's means that the program gets with other strides, by number.
    """

    def __init__(self, arrays: Iterable[tuple[tuple[int, ...], Any]]):
        """Takes the shape and the NumPy dtype of each gradient."""
        self._arrays = [(shape, np.dtype(dtype)) for shape, dtype in arrays]
        self._spares = [leases.new_spare() for _ in self._arrays]
        self._leases: list[leases.Lease] = [None] * len(self._arrays)
        self.pointers: CData = ffi.new("void *[]", len(self._arrays))
        self.copies: dict[int, Any] = {}
        self.replace_held_blocks()

    def replace_held_blocks(self) -> None:
        """Afterwards the program holds none of the memory in `pointers`.

        Most programs drop a mean only when they get the next one, and so alternate two blocks.
        """
        self.copies.clear()
        for number, (shape, dtype) in enumerate(self._arrays):
            self._leases[number] = None  # unless the program holds the block, it is now the spare
            lease = leases.lease(self._spares[number], math.prod(shape) * dtype.itemsize)
            self._leases[number] = lease
            self.pointers[number] = ffi.cast("void *", lease.memory.address)

    def lend(self) -> list[NDArray[Any]]:
        """Returns an array in each block."""
        return [
            np.ndarray(shape, dtype, lease)
            for lease, (shape, dtype) in zip(self._leases, self._arrays)
        ]

    _add_reference = staticmethod(ctypes.pythonapi.Py_IncRef)  # globals are gone at the exit
    _as_object = ctypes.py_object

    def never_free(self) -> None:
        """For a loop that cannot be closed, whose threads may still receive a mean."""
        self._add_reference(self._as_object(self))
