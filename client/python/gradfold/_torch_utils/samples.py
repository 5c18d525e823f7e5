"""Notices cheaply whether an array has changed."""

from typing import Any

import numpy as np
import torch

_SAMPLES = 1024  # elements of each array. A moving average changes all of them


def sample_of(value: Any) -> tuple[Any, ...] | None:
    """Returns None for all but arrays of floats. A single float is mostly a figure for a log."""
    if isinstance(value, np.ndarray) and value.dtype.kind == "f" and value.size > 1:
        return value.shape, value.flat[:: max(value.size // _SAMPLES, 1)].tobytes()
    if not isinstance(value, torch.Tensor) or type(value.data) is not torch.Tensor:
        return None
    if not value.is_floating_point() or value.numel() < 2 or value.is_meta or value.is_sparse:
        return None
    elements = value.detach().reshape(-1)[:: max(value.numel() // _SAMPLES, 1)]
    return value.shape, elements.cpu().double().numpy().tobytes()
