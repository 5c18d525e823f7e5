"""Arrays of a state that lie on a device. The host gets a copy of only one of them at a time."""

import sys
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold._client import leaves
from gradfold._client.leaves import LeafType
from gradfold._elastic import torch_gradients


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
        elif not (leaf.is_conj() or leaf.is_neg()):  # to_numpy() resolves these
            (leaf,) = torch_gradients.to_host([leaf])
        array, _ = leaves.any_to_numpy(leaf)
        if (array.dtype, array.shape) != (self.dtype, self.shape):
            raise TypeError(
                f"cannot save a {type(self.leaf).__name__} of the state: its copy on the host has "
                "a different dtype or shape"
            )
        return np.asarray(array, order="C")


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

    It also does so for scalars, empty arrays and JAX's random keys, which are small.
    """
    if _is_torch_on_device(leaf):
        sample = sys.modules["torch"].empty((), dtype=leaf.dtype, device="cpu")
        element, leaf_type = leaves.any_to_numpy(sample)
    elif _is_jax_on_device(leaf) and isinstance(leaf.dtype, np.dtype):
        element, leaf_type = leaves.any_to_numpy(np.empty((), leaf.dtype))
        leaf_type = leaf_type._replace(library="weak" if leaf.weak_type else "jax")
    else:
        return None
    shape = tuple(leaf.shape)
    if not shape or 0 in shape:
        return None
    return DeviceArray(leaf, element.dtype, shape), leaf_type
