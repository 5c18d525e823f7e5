"""Checks that a script with `Steps` and Accelerate divides each loss by the accumulation."""

import contextlib
import functools
import math
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch

from _gradfold_startup import patches
from gradfold._elastic.log import log_line
from gradfold._training.checks.findings import Findings

_REASON = (
    "accelerator.backward() does not divide the loss, because the Accelerator has "
    "gradient_accumulation_steps=1"
)
_REMEDY = (
    "Call steps.backward() in its place. Or divide each loss by `accumulation`, and pass the whole "
    "loss to steps.report() before that division"
)

_watchers: list[Callable[[torch.Tensor], None]] = []  # each gets accelerator.backward()'s losses


def _state() -> Any:
    """Returns the accumulation's state in Accelerate, or None if the script has no Accelerator."""
    module = sys.modules.get("accelerate.state")
    return module.GradientState() if module and module.is_initialized() else None


@functools.cache  # once in a process
def _wrap_backward() -> None:
    def backward(accelerator: object, loss: torch.Tensor, **options: Any) -> object:
        for watcher in _watchers:
            factor = options.get("gradient")
            # The product is a copy, which a later `loss *= n` cannot change.
            watcher(loss.detach() * (1 if factor is None else factor))
        return original(accelerator, loss, **options)

    original = patches.wrap(sys.modules["accelerate"].Accelerator, "backward", backward)


class Divisor:
    """Compares the loss that accelerator.backward() gets with the one that the script reports.

    The first batch that has gradients without `Steps.backward()` decides, unless its loss is zero
    or not finite.
    """

    def __init__(self, accumulation: int, findings: Findings) -> None:
        self._accumulation, self._findings = accumulation, findings
        self._has_checked = False
        self._losses: list[torch.Tensor] = []  # what accelerator.backward() has got in this batch

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Notes the losses that accelerator.backward() gets within the block, which is a batch."""
        self._losses = []
        with contextlib.ExitStack() as stack:
            if not self._has_checked and _state() is not None:
                _wrap_backward()
                _watchers.append(self._losses.append)
                stack.callback(_watchers.remove, self._losses.append)
            yield
        accelerate = _state()
        if accelerate is not None and not accelerate.sync_gradients:
            raise RuntimeError(
                "cannot use accelerator.accumulate() with Steps, which accumulates the gradients "
                "itself. Remove that line, and move optimizer.step() behind the loop over "
                "steps.batches()"
            )

    def check(
        self, reported: torch.Tensor | float | None, count_batches: Callable[[], int]
    ) -> None:
        """Call it after such a batch.

        Args:
            reported: The sum of what `Steps.report()` has got.
            count_batches: Returns the number of batches in the step, which can be short.
        """
        accelerate = _state()
        if self._has_checked or accelerate is None or accelerate.num_steps == self._accumulation:
            self._has_checked = True
            return
        if accelerate.num_steps != 1:
            raise ValueError(
                f"accumulation is {self._accumulation}, but accelerator.backward() divides each "
                f"loss by {accelerate.num_steps}. Call steps.backward() in its place"
            )
        if not self._losses:  # the script has called a backward() that cannot be watched
            log_line(f"{_REASON}. Call steps.backward(), unless your script divides it", True)
        elif reported is None:
            self._findings.report(f"{_REASON}, and the script reports no loss to compare", _REMEDY)
        else:
            used = sum(float(loss.sum()) for loss in self._losses)
            whole = float(reported)
            if whole == 0 or not math.isfinite(used + whole):
                return
            if self._is_undivided(abs(used / whole), count_batches):
                values = f"It has got {used:.3g} for a batch whose reported loss is {whole:.3g}"
                self._findings.report(f"{_REASON}. {values}", _REMEDY)
        self._has_checked = True

    def _is_undivided(self, ratio: float, count_batches: Callable[[], int]) -> bool:
        """Is the ratio nearer to 1 than to 1 / batches, on a logarithmic scale?

        A sound script need not hit 1 / batches, as when it divides by the tokens of the whole step.
        """
        if ratio <= self._accumulation**-0.5:
            return False  # without counting, which reads a stream ahead
        batches = count_batches()
        return batches > 1 and ratio > batches**-0.5
