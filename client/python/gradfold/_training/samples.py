"""Notices cheaply whether an array has changed."""

from typing import NamedTuple, TypeGuard

import numpy as np
import torch

from gradfold._training.weights import as_real

_ELEMENTS = 1024  # of each array. A moving average changes all of them


class Sample(NamedTuple):
    shape: tuple[int, ...]
    elements: bytes  # of float64

    def is_close(self, other: Sample, rounding: float) -> bool:
        """True if the samples differ by at most this fraction of the first one's norm."""
        if self.shape != other.shape or len(self.elements) != len(other.elements):
            return False
        first, second = np.frombuffer(self.elements), np.frombuffer(other.elements)
        with np.errstate(all="ignore"):
            is_near = np.linalg.norm(first - second) <= rounding * np.linalg.norm(first)
        return self == other or bool(is_near)


def is_plain_tensor(value: object) -> TypeGuard[torch.Tensor]:
    """False for tensors without elements in ordinary memory, such as torchao's subclasses."""
    if not isinstance(value, torch.Tensor) or type(value.data) is not torch.Tensor:
        return False
    if torch.nn.parameter.is_lazy(value):
        return False
    is_dense = value.layout == torch.strided and not value.is_nested
    return is_dense and not (value.is_meta or value.is_quantized)


def is_float_array(value: object) -> bool:
    """False for a single number, which is mostly a figure for a log."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind == "f" and value.size > 1
    if not is_plain_tensor(value):
        return False
    return (value.is_floating_point() or value.is_complex()) and value.numel() > 1


def sample_of(value: object) -> Sample | None:
    """Returns None for anything but a plain tensor or a NumPy array of real numbers."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        chosen = value.flat[:: max(value.size // _ELEMENTS, 1)]
        return Sample(value.shape, chosen.astype(float).tobytes())
    if not is_plain_tensor(value):
        return None
    elements = value.detach().reshape(-1)[:: max(value.numel() // _ELEMENTS, 1)]
    return Sample(tuple(value.shape), as_real(elements).cpu().double().numpy().tobytes())
