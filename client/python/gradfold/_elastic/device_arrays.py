"""Arrays of a state that lie on a device. The host has a copy of only a few at a time."""

import itertools
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._arrays import devices, leaves
from gradfold._arrays.leaves import LeafType

if TYPE_CHECKING:
    from gradfold._torch_utils.streams import Window


class DeviceArray(NamedTuple):
    """An array of PyTorch or JAX, with the dtype and the shape of its copy in NumPy."""

    leaf: Any
    dtype: np.dtype[Any]
    shape: tuple[int, ...]

    def read(self) -> NDArray[Any]:
        """Returns a contiguous copy on the host."""
        leaf = self.leaf
        if leaves.is_instance(leaf, "jax", "Array"):
            leaf = leaf.copy()  # JAX keeps the host's copy for as long as the array lives
        else:
            (leaf,) = devices.to_host([leaf])
        array, _ = leaves.any_to_numpy(leaf)
        if (array.dtype, array.shape) != (self.dtype, self.shape):
            raise TypeError(
                f"cannot save a {type(self.leaf).__name__} of the state: its copy on the host has "
                "a different dtype or shape"
            )
        return np.asarray(array, order="C")


class Reader:
    """Reads the arrays of one state. A pass over them waits once for each pinned buffer.

    Each read is a copy of its own from the device, because the library compares two reads.
    """

    def __init__(self, arrays: Sequence[DeviceArray]) -> None:
        self._arrays = arrays
        self._window: Window | None = None
        self._unread: dict[int, Any] = {}  # the copies in the window, by their array's number

    def read(self, number: int) -> NDArray[Any]:
        """Returns a contiguous copy on the host, which is valid until the next call."""
        array = self._arrays[number]
        if number not in self._unread and devices.has_streams(array.leaf):
            self._move_window(number)
        if number not in self._unread:  # the array is unusual, or larger than the window
            return array.read()
        return array._replace(leaf=self._unread.pop(number)).read()

    def close(self) -> None:
        self._unread = {}
        if self._window is not None:
            self._window.close()

    def _move_window(self, first: int) -> None:
        from gradfold._torch_utils import streams

        following = (self._arrays[number].leaf for number in range(first, len(self._arrays)))
        neighbors = itertools.takewhile(devices.has_streams, following)
        self._window = self._window or streams.Window()
        self._unread = {}
        self._unread.update(enumerate(self._window.show(neighbors), first))


def read_scalars(arrays: dict[str, NDArray[Any] | DeviceArray]) -> None:
    """Replaces the scalars of devices by copies, with one wait. A fused optimizer has many."""
    scalars = {
        name: array.leaf
        for name, array in arrays.items()
        if isinstance(array, DeviceArray) and not array.shape
    }
    for name, copy in zip(scalars, devices.to_host(list(scalars.values()))):
        arrays[name], _ = leaves.any_to_numpy(copy)


def _is_torch_on_device(leaf: Any) -> bool:
    if not leaves.is_instance(leaf, "torch", "Tensor"):
        return False
    is_dense = leaf.layout == sys.modules["torch"].strided and not leaf.is_quantized
    return is_dense and not (leaf.is_cpu or leaf.is_meta)


def _is_jax_on_device(leaf: Any) -> bool:
    if not leaves.is_instance(leaf, "jax", "Array"):
        return False
    return any(device.platform != "cpu" for device in leaf.devices())


def describe(leaf: Any) -> tuple[DeviceArray, LeafType] | None:
    """Like `leaves.to_numpy()`, without a copy. Returns None for anything but a device's array.

    It also does so for empty arrays, JAX's random keys, and scalars that `read_scalars()` cannot
    read. These are small.
    """
    if _is_torch_on_device(leaf):
        leaves.refuse_freed(leaf, "cannot read a tensor")
        sample = sys.modules["torch"].empty((), dtype=leaf.dtype, device="cpu")
        element, leaf_type = leaves.any_to_numpy(sample)
    elif _is_jax_on_device(leaf) and isinstance(leaf.dtype, np.dtype):
        element, leaf_type = leaves.any_to_numpy(np.empty((), leaf.dtype))
        leaf_type = leaf_type._replace(library="weak" if leaf.weak_type else "jax")
    else:
        return None
    shape = tuple(leaf.shape)
    if 0 in shape or not (shape or devices.has_streams(leaf)):
        return None
    return DeviceArray(leaf, element.dtype, shape), leaf_type
