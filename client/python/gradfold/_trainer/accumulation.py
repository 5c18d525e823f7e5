"""Refuses a Trainer whose own code does more with `.grad` than to add a batch's gradients to it.

In the plain script, `.grad` has the sum of the step's earlier batches. Here it has only those of
one micro-batch, so a `training_step()` that clips or scales it would train a different model.

1. Before the worker joins, a trial compares values: a batch must add the same gradients, whatever
   `.grad` contains.
2. A change that passes, such as a constant mask, is accepted. It may depend on the step, so the
   worker repeats the trial after 1, 2, 4, ... steps, and at the end.
3. If the first trial has seen no change, any later one outside of a backward pass is refused.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradfold._trainer import checks, own_batches
from gradfold._training import sketches
from gradfold._training.weights import TrainedWeights

_Sketch = NDArray[np.float64] | None  # None: an overflow, as in a GradScaler's first steps

_LARGE = 2.0**20  # a factor for gradients, so that a clipping acts which would do so only later
_USE_CALLBACK = "Change the step's whole gradient in a callback's on_pre_optimizer_step() instead"


def has_own_code(functions: Iterable[Any], weights: TrainedWeights) -> bool:
    """Does a batch run code of the script that can reach `.grad`?"""
    has_hooks = any(weight._post_accumulate_grad_hooks for weight in weights.by_name.values())
    return has_hooks or not all(map(own_batches.is_known_code, functions))


def refusal_of_callback() -> Exception:
    return checks.refusal(
        "it changes `.grad` between the batches of a step, as in on_substep_end(), where `.grad` "
        f"already has the sum of all batches. {_USE_CALLBACK}"
    )


def _refusal() -> Exception:
    return checks.refusal(
        "its training_step() changes `.grad` or depends on it, as by clipping, perhaps in "
        "compute_loss() or a weight's hook. There `.grad` has only one micro-batch, and not the "
        f"step's sum so far. {_USE_CALLBACK}, or set "
        "max_grad_norm. --microbatches 1 keeps the script as it is, but only one worker computes"
    )


def _version_of(weight: torch.Tensor) -> tuple[int, int] | None:
    return None if weight.grad is None else (id(weight.grad), weight.grad._version)


class AccumulationCheck:
    """The checks of one worker.

    Args:
        rounding: The relative difference that kernels and devices can explain.
        has_trial: False if the worker cannot make the trial. Any change is then refused.

    Attributes:
        has_changes: training_step() has changed `.grad` in the worker's first trials.
    """

    def __init__(self, weights: TrainedWeights, rounding: float, has_trial: bool) -> None:
        self._weights, self._rounding = weights, rounding
        self._has_trial = has_trial
        self._accepts_changes = has_trial  # until the end of the first trial
        self.has_changes = False

    def try_batches(self, add: Callable[[int], None]) -> None:
        """`add` adds the gradients of a batch to `.grad`: of a step's first (0) or last (-1)."""
        if not self._has_trial:
            return
        try:
            add(-1)
            last = self._sketch()
            self._weights.clear_gradients()
            add(0)
            for factor in 1.0, _LARGE:
                self._weights.scale_gradients(factor)
                before = self._sketch()
                add(-1)
                self._compare(before, last, self._sketch())
        finally:
            self._weights.clear_gradients()
        self._accepts_changes = False

    def _sketch(self) -> _Sketch:
        gradients = [
            weight.new_zeros(()).expand(weight.shape) if weight.grad is None else weight.grad
            for weight in self._weights.by_name.values()
        ]
        for gradient in gradients:
            if not gradient.to_dense().abs().lt(sketches.ELEMENT_MAX).all():
                return None
        return np.array(sketches.sketch_of(gradient.to_dense() for gradient in gradients))

    def _compare(self, before: _Sketch, added: _Sketch, after: _Sketch) -> None:
        if before is None or added is None or after is None:
            return
        expected = before + added  # the sums of a sketch are linear, and its norm becomes a bound
        if sketches.distance_of(expected.tolist(), after.tolist()) > self._rounding:
            raise _refusal()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Looks for changes that no backward pass has made in one call of training_step()."""
        if self.has_changes:
            yield
            return
        weights: list[Any] = list(self._weights.by_name.values())
        versions = {id(weight): _version_of(weight) for weight in weights}

        def note_backward(weight: torch.Tensor) -> None:
            versions[id(weight)] = _version_of(weight)

        with contextlib.ExitStack() as hooks:
            for weight in weights:
                if weight.requires_grad:
                    hooks.enter_context(weight.register_post_accumulate_grad_hook(note_backward))
            yield
        if any(_version_of(weight) != versions[id(weight)] for weight in weights):
            if not self._accepts_changes:
                raise _refusal()
            self.has_changes = True
