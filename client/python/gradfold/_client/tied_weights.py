"""Refuses two names for the same memory of PyTorch in a job that holds weights.

The server would hold a tied weight twice. A program pushes its gradient under one name, and loading
the other node would then undo the training.
"""

import types
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._arrays import leaves
from gradfold._client.arrays import Key


class _Span(NamedTuple):
    """The addresses from the first to the last element of a leaf."""

    device: str
    start: int
    stop: int
    place: int  # the leaf's index


def _device_of(leaf: Any) -> str | None:
    """Returns None unless the leaf has elements in memory of PyTorch, also through `numpy()`."""
    owner = leaf
    while isinstance(owner, np.ndarray):
        owner = owner.base
    if not leaves.is_instance(owner, "torch", "Tensor") or leaves.is_sparse(owner):
        return None
    if 0 in leaf.shape or leaves.is_freed(owner) or owner.data_ptr() == 0:
        return None
    return str(owner.device)


def _with_same_addresses(leaf: Any) -> NDArray[Any]:
    """Returns an array that must not be read, because its addresses may be those of a device."""
    if isinstance(leaf, np.ndarray):
        return leaf
    interface = {
        "version": 3,
        "typestr": f"|V{leaf.itemsize}",
        "data": (leaf.data_ptr(), True),
        "shape": tuple(leaf.shape),
        "strides": tuple(stride * leaf.itemsize for stride in leaf.stride()),
    }
    return np.asarray(types.SimpleNamespace(__array_interface__=interface))


def refuse(what: str, names: Sequence[Key], given: Sequence[Any]) -> None:
    """Raises InvalidArgument if two leaves share an element. Disjoint views may interleave."""
    spans = []
    for place, leaf in enumerate(given):
        if device := _device_of(leaf):
            addresses = leaves.memory_range(leaf)
            spans.append(_Span(device, addresses.start, addresses.stop, place))
    overlapping: list[_Span] = []
    for span in sorted(spans):
        overlapping = [
            other
            for other in overlapping
            if other.device == span.device and other.stop > span.start
        ]
        for other in overlapping:
            first, second = sorted((other.place, span.place))
            if np.shares_memory(
                _with_same_addresses(given[first]), _with_same_addresses(given[second])
            ):
                raise errors.InvalidArgument(
                    f"{what}: {names[first]!r} and {names[second]!r} share their memory, as tied "
                    "weights do, but the server would hold two separate weights. Give each weight "
                    "once, as dict(model.named_parameters()) does, and load a pull with "
                    "strict=False. If they are separate weights, clone() one"
                )
        overlapping.append(span)
