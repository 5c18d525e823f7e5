"""Notices cheaply whether an array has changed."""

from typing import Any

import numpy as np
import torch

_SAMPLES = 1024  # elements of each array. A moving average changes all of them


def sample_of(value: Any) -> tuple[Any, ...] | None:
    """Returns None for all but arrays of floats. A single float is mostly a figure for a log."""
    if isinstance(value, np.ndarray) and value.dtype.kind == "f" and value.size > 1:
        return value.shape, value.flat[:: max(value.size // _SAMPLES, 1)].astype(float).tobytes()
    if not isinstance(value, torch.Tensor) or type(value.data) is not torch.Tensor:
        return None
    if not value.is_floating_point() or value.numel() < 2 or value.is_meta or value.is_sparse:
        return None
    elements = value.detach().reshape(-1)[:: max(value.numel() // _SAMPLES, 1)]
    return value.shape, elements.cpu().double().numpy().tobytes()


def is_close(first: tuple[Any, ...], second: tuple[Any, ...], rounding: float) -> bool:
    """True if two samples differ by at most this part of the first one's size."""
    if first[0] != second[0]:
        return False
    a, b = np.frombuffer(first[1]), np.frombuffer(second[1])
    with np.errstate(all="ignore"):
        return first == second or bool(np.linalg.norm(a - b) <= rounding * np.linalg.norm(a))
