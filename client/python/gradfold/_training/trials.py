"""How a check gets batches computed, whether it runs under the Trainer or under `Steps`.

The Trainer computes a batch in a function, but a script with `Steps` does so in its own loop. So a
check is a generator, called a *trial*. It yields the index of a batch, and is sent the result.
"""

import contextlib
import math
from collections.abc import Callable, Generator
from typing import NamedTuple

import torch

from gradfold._training import sketches
from gradfold._training.weights import Gradients


class Result(NamedTuple):
    """What a batch has given. It has only sketches, because a GPU may lack room for more."""

    loss: sketches.Sketch
    gradients: sketches.Sketch
    names: tuple[str, ...]  # of the weights that have got a gradient

    @staticmethod
    def of(loss: torch.Tensor | float | None, gradients: Gradients) -> Result:
        present = {name: gradient for name, gradient in gradients.items() if gradient is not None}
        return Result(
            sketches.sketch_of([] if loss is None else [torch.as_tensor(loss)]),
            sketches.sketch_of(gradient.to_dense() for gradient in present.values()),
            tuple(present),
        )

    def distance_to(self, other: Result) -> float:
        """Is relative to the results' size. An overflow of float16 in both counts as equal."""
        if self.names != other.names:
            return math.inf
        of_losses = sketches.distance_of(self.loss, other.loss)
        return max(of_losses, sketches.distance_of(self.gradients, other.gradients))


type Trial[Value] = Generator[int, Result, Value]


def advance(trial: Trial[None], result: Result) -> int | None:
    """Sends a batch's result. Returns the next batch's index, or None at the trial's end."""
    with contextlib.suppress(StopIteration):
        return trial.send(result)
    return None


def run(trial: Trial[None], compute: Callable[[int], Result]) -> None:
    """Runs a trial to its end. It gets the exceptions of `compute`, which it may have provoked."""
    with contextlib.closing(trial), contextlib.suppress(StopIteration):
        index = next(trial)
        while True:
            try:
                result = compute(index)
            except Exception as error:
                index = trial.throw(error)
            else:
                index = trial.send(result)
