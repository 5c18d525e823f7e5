"""Compares the floating-point numbers in batches between machines, which may round differently.

A sketch contains the norm of all numbers, and some sums of them with random signs. Other rows
of normalized data change those sums by about the norm. A sum of absolute values would not do,
because it is almost the same for any large batch of such data.
"""

import dataclasses
import math
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

_SUMS = 13
_TOLERANCE = 0.001  # relative to the norm


def _floats_in(batch: Any) -> Iterator[torch.Tensor]:
    if isinstance(batch, (float, np.ndarray, np.floating)):
        if np.asarray(batch).dtype.kind == "f":
            yield torch.from_numpy(np.array(batch, np.float64))
    elif isinstance(batch, torch.Tensor):
        if batch.is_floating_point() and batch.layout == torch.strided and not batch.is_nested:
            yield batch
    elif isinstance(batch, Mapping):
        yield from _floats_in([batch[key] for key in sorted(batch, key=str)])
    elif isinstance(batch, (list, tuple)):
        for child in batch:
            yield from _floats_in(child)
    elif dataclasses.is_dataclass(batch):
        yield from _floats_in(getattr(batch, "__dict__", None))


def sketch_of(batches: list[Any]) -> list[float]:
    """Returns the norm, followed by the sums."""
    signs = np.random.RandomState(0)  # its numbers are the same in all versions of NumPy
    norm, sums = 0.0, np.zeros(_SUMS)
    for tensor in _floats_in(batches):
        values = tensor.detach().cpu().double().reshape(-1).numpy()
        # Masks mark padding with an infinity or the dtype's minimum, which would hide all else.
        values = np.where(np.abs(values) < 1e30, values, 0)
        rows = np.pad(values, (0, -len(values) % _SUMS)).reshape(-1, _SUMS)
        norm = math.hypot(norm, np.linalg.norm(values))
        sums += (2.0 * signs.randint(2, size=len(rows)) - 1) @ rows
    return [norm, *sums.tolist()]


def are_close(first: list[float], second: list[float]) -> bool:
    """Returns True if two sketches can differ by rounding alone."""
    return math.dist(first, second) <= _TOLERANCE * max(first[0], second[0])
