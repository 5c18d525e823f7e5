"""Adds up the batches of a micro-batch for a script with its own loop.

The sum is not in `.grad`, which such a script may clear or clip inside its loop over the batches.
"""

import collections
from collections.abc import Mapping

import torch

from gradfold._training.weights import Gradients

Number = torch.Tensor | float
# The loop averages a metric over micro-batches, so each pushes the sum and count of its batches.
# elastic/step/metrics.c knows these signs, and plots the quotient.
_SUM, _COUNT = "+", "#"


def _plus(total: Number | None, number: Number) -> Number:
    if isinstance(number, torch.Tensor) and number.dtype != torch.float64:
        number = number.float()  # a sum in bfloat16 would have only two or three digits
    if isinstance(number, torch.Tensor):
        number = number.reshape(())
    return (0.0 if total is None else total) + number


class BatchSum:
    """What the batches of one micro-batch have given.

    Attributes:
        gradients: Empty before the first batch.
        loss: The sum of the losses. None: no batch has recorded one.
        metrics: For the loop. `mean_metrics()` reads their means.
    """

    def __init__(self) -> None:
        self.gradients: Gradients = {}
        self.loss: Number | None = None
        self.metrics: dict[str, Number] = collections.defaultdict(float)

    @torch.no_grad()
    def add(self, gradients: Gradients, loss: Number | None, metrics: Mapping[str, Number]) -> None:
        """Empties `gradients`, so that the device never has more than two of them and a tensor."""
        for name in list(gradients):
            gradient, total = gradients.pop(name), self.gradients.setdefault(name)
            if gradient is None:
                continue
            if total is not None:
                total.add_(gradient)
            elif gradient.is_sparse:
                self.gradients[name] = gradient.to_dense()
            else:  # the script or a CUDA graph may use the tensor again
                self.gradients[name] = gradient.clone()
        if loss is not None:
            self.loss = _plus(self.loss, loss)
        for name, number in metrics.items():
            self.metrics[_SUM + name] = _plus(self.metrics[_SUM + name], number)
            self.metrics[_COUNT + name] += 1


def mean_metrics(means: Mapping[str, float]) -> dict[str, float]:
    """Returns each metric's mean over the batches, from the loop's means of `BatchSum.metrics`."""
    names = [name.removeprefix(_SUM) for name in means if name.startswith(_SUM)]
    return {name: means[_SUM + name] / means[_COUNT + name] for name in names}
