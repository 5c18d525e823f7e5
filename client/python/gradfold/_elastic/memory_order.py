"""The order in which an array of NumPy or PyTorch stores its dimensions.

A checkpoint's arrays are in row-major order, but the order in memory changes what a program
computes. A product is rounded differently if a matrix is stored by columns, as the eigenvectors of
SOAP are, and a fused optimizer pairs the wrong elements if a moment is not stored like its weight.

Workers may store their weights differently, for example in `channels_last` only on a GPU. So each
worker has a *usual order* for each array, and a checkpoint lists only the arrays that have a
different one. Such workers then still save equal checkpoints.
"""

import sys
from collections.abc import Sequence
from typing import Any

import numpy as np

from gradfold._arrays import leaves

# The dimensions that are longer than 1, from the outermost to the innermost: (0, 2, 3, 1) for
# channels_last. Row-major order is always written as ROW_MAJOR.
Order = tuple[int, ...]
Shape = tuple[int, ...]

ROW_MAJOR: Order = ()


def _long_dimensions(shape: Sequence[int]) -> list[int]:
    return [dimension for dimension, size in enumerate(shape) if size > 1]


def order_of(leaf: Any) -> Order:
    """Returns ROW_MAJOR for an expanded array, and for anything that has no strides."""
    if isinstance(leaf, np.ndarray) and not leaf.flags.c_contiguous:
        strides = leaf.strides
    elif leaves.is_instance(leaf, "torch", "Tensor") and _has_other_strides(leaf):
        strides = leaf.stride()
    else:
        return ROW_MAJOR
    dimensions = _long_dimensions(leaf.shape)
    order = sorted(dimensions, key=lambda dimension: -abs(strides[dimension]))
    if order == dimensions or strides[order[-1]] == 0:
        return ROW_MAJOR
    return tuple(order)


def _has_other_strides(tensor: Any) -> bool:
    return tensor.layout == sys.modules["torch"].strided and not tensor.is_contiguous()


def parse(saved: Any, shape: Shape) -> Order:
    """Returns the order that a checkpoint lists. Raises ValueError if it does not fit the shape."""
    has_integers = isinstance(saved, list) and all(type(entry) is int for entry in saved)
    if not has_integers or sorted(saved) not in ([], _long_dimensions(shape)):
        raise ValueError(f"the checkpoint has an invalid memory order for the shape {shape}")
    return tuple(saved)


def dense_strides(shape: Sequence[int], order: Order) -> tuple[int, ...]:
    """Returns the strides, in elements, of an array without gaps in this order."""
    others = [dimension for dimension in range(len(shape)) if dimension not in order]
    strides, stride = [0] * len(shape), 1
    for dimension in reversed([*others, *order]):
        strides[dimension] = stride
        stride *= max(shape[dimension], 1)
    return tuple(strides)


def copy_in_order(array: Any, order: Order) -> Any:
    """Returns a copy of an array of NumPy."""
    if order == ROW_MAJOR:
        return array.copy()
    dimensions = [*(dimension for dimension in range(array.ndim) if dimension not in order), *order]
    return array.transpose(dimensions).copy().transpose(np.argsort(dimensions))


class UsualOrders:
    """The orders that a worker's arrays have, unless the checkpoint lists a different one."""

    def __init__(self) -> None:
        self._by_name: dict[str, tuple[Shape, Order]] = {}
        self._by_shape: dict[Shape, Order] = {}

    def add(self, name: str, shape: Shape, order: Order) -> None:
        """Notes an array that the program has created before the loop, such as a weight."""
        self._by_name[name] = shape, order
        self._by_shape.setdefault(shape, order)

    def get(self, name: str, shape: Shape, weight: Any) -> Order:
        """An array that appears later is usually stored like a weight of its shape.

        Args:
            weight: The weight for which an optimizer keeps this array, or None if that is unknown.
        """
        if weight is not None and weight.shape == shape:
            return order_of(weight)
        first_shape, first_order = self._by_name.get(name, (None, ROW_MAJOR))
        return first_order if first_shape == shape else self._by_shape.get(shape, ROW_MAJOR)
