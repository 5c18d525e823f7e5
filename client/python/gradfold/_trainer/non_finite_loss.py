"""Carries a loss that is NaN or infinite to the Trainer's log, for logging_nan_inf_filter=False.

The loop refuses such a loss, but a plain Trainer continues as long as its gradients are finite. So
a micro-batch pushes a loss of zero, and two metrics say in which directions the true one is
infinite. A NaN counts in both, because the sum of the two infinities is NaN.
"""

import math
from collections.abc import Mapping

import torch

_ABOVE, _BELOW = "inf", "-inf"


def finite_or_zero(loss: torch.Tensor) -> torch.Tensor:
    return loss.nan_to_num(nan=0.0, posinf=0.0, neginf=0.0)


def metrics_of(loss: torch.Tensor) -> dict[str, torch.Tensor]:
    """Does not wait for the device."""
    return {
        _ABOVE: (loss.isnan() | loss.isposinf()).float(),
        _BELOW: (loss.isnan() | loss.isneginf()).float(),
    }


def restored(total: float, metrics: Mapping[str, float]) -> float:
    """Returns a step's true loss, from its finite part and the means of its metrics."""
    if metrics.get(_ABOVE):
        total += math.inf
    if metrics.get(_BELOW):
        total -= math.inf
    return total
