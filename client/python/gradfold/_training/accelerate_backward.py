"""Checks that a script with `Steps` and Accelerate divides each loss by the accumulation."""

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from torch.autograd.function import BackwardCFunction

from _gradfold_startup import patches
from gradfold._elastic.log import log_line
from gradfold._training.findings import Findings

_SCALING = ("Div", "Dot", "Mul")
# These nodes pass on a factor of their inputs.
_PASSING = (
    *("Add", "Mean", "Nansum", "Neg", "Sub", "Sum"),
    *(
        "Alias",
        "Cat",
        "Clone",
        "Index",
        "Select",
        "Squeeze",
        "Stack",
        "ToCopy",
        "Unsqueeze",
        "View",
    ),
    *("Clamp", "MaskedFill", "NanToNum", "Where"),
)
_DEPTH = 8

_watchers: list[Callable[[object], None]] = []  # each gets the losses of accelerator.backward()


def state() -> Any:
    """Returns the accumulation's state in Accelerate, or None if the script has no Accelerator."""
    module = sys.modules.get("accelerate.state")
    return module.GradientState() if module and module.is_initialized() else None


def _may_be_divided(node: Any, depth: int = _DEPTH) -> bool:
    """True if each term of a loss ends with a constant factor. `node` is one of autograd."""
    kind = node.name().partition("Backward")[0]
    inputs = [own for own, _ in node.next_functions if own is not None]
    is_opaque = isinstance(node, BackwardCFunction)  # compiled code, or a fused loss
    if depth == 0 or is_opaque or (kind in _SCALING and len(inputs) == 1):
        return True
    return kind in _PASSING and all(_may_be_divided(own, depth - 1) for own in inputs)


@functools.cache  # once in a process
def _wrap_backward() -> None:
    def backward(accelerator: object, loss: object, **options: object) -> object:
        if "gradient" not in options:
            for watcher in _watchers:
                watcher(loss)
        return original(accelerator, loss, **options)

    original = patches.wrap(sys.modules["accelerate"].Accelerator, "backward", backward)


class Divisor:
    """Checks the first batch that has gradients without `Steps.backward()`."""

    def __init__(self, accumulation: int, findings: Findings) -> None:
        self._accumulation, self._findings = accumulation, findings
        self._has_checked = self._is_undivided = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Looks at the losses that accelerator.backward() gets within the block."""
        with contextlib.ExitStack() as stack:
            if not self._has_checked and state() is not None:
                _wrap_backward()
                _watchers.append(self._look_at)
                stack.callback(_watchers.remove, self._look_at)
            yield

    def _look_at(self, loss: object) -> None:
        if node := getattr(loss, "grad_fn", None):
            self._is_undivided |= not _may_be_divided(node)

    def check(self) -> None:
        """Call it after such a batch."""
        accelerate, has_checked, self._has_checked = state(), self._has_checked, True
        if has_checked or accelerate is None or accelerate.num_steps == self._accumulation:
            return
        if accelerate.num_steps != 1:
            raise ValueError(
                f"accumulation is {self._accumulation}, but accelerator.backward() divides each "
                f"loss by {accelerate.num_steps}. Call steps.backward() in its place"
            )
        reason = (
            "accelerator.backward() does not divide the loss, because the Accelerator has "
            "gradient_accumulation_steps=1"
        )
        remedy = "Call steps.backward() in its place"
        if self._is_undivided:
            self._findings.report(reason, remedy)
        else:
            log_line(f"{reason}. {remedy}, unless your script divides each loss itself", True)
