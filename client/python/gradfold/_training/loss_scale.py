"""The GradScaler of a script, wherever its libraries keep it."""

import contextlib
import sys
from collections.abc import Sequence

import torch

from _gradfold_startup import patches
from gradfold._training import references

_FABRIC_MODULES = ("lightning.fabric.wrappers", "lightning_fabric.wrappers")


def _check_is_unscaled(loss: torch.Tensor, scale: float) -> None:
    """The last operation of a scaled loss is the product with the scale, which autograd saves."""
    if loss.grad_fn is None or loss.grad_fn.name() != "MulBackward0" or scale == 1:
        return
    factor = getattr(loss.grad_fn, "_saved_other", None)
    if factor is not None and factor.numel() == 1 and factor.item() == scale:
        raise RuntimeError(
            "cannot scale the loss twice: steps.backward() applies the GradScaler itself, so "
            "remove the call of scaler.scale()"
        )


class LossScale:
    """Finds the scalers among the parts of a state, and those that these parts lead to.

    The optimizers of Accelerate and Fabric hold one, and so does timm's NativeScaler.

    Attributes:
        hidden_scalers: Those that are no parts themselves, and must be added to the state.
    """

    def __init__(self, parts: Sequence[object], device: torch.device) -> None:
        held = [
            own for part in parts for own in references.held_objects([part], torch.amp.GradScaler)
        ]
        scalers = list(dict.fromkeys(held))
        listed = {id(part) for part in parts}
        self.hidden_scalers = [scaler for scaler in scalers if id(scaler) not in listed]
        self._enabled = [scaler for scaler in scalers if scaler.is_enabled()]
        for scaler in scalers:  # a scaler starts at its first loss, but a worker may get no batch
            scaler.scale(torch.zeros((), device=device))
        self._is_checked = False
        self._before_update: dict[str, float] | None = None  # the scaler's state, for the check

    def non_finite(self, given: str | None) -> str | None:
        """Returns the loop's option. A GradScaler must see the overflows, to skip those steps."""
        return "propagate" if self._enabled else given

    def backward(self, loss: torch.Tensor, divisor: int) -> None:
        if len(self._enabled) > 1:
            raise RuntimeError(
                f"cannot scale the loss: `state` leads to {len(self._enabled)} GradScalers. Use "
                "only one, or call scaler.scale(loss / accumulation).backward() yourself"
            )
        if self._enabled and not self._is_checked:
            _check_is_unscaled(loss, self._enabled[0].get_scale())
            self._before_update = self._enabled[0].state_dict()
        loss = loss / divisor
        if self._enabled:
            loss = self._enabled[0].scale(loss)
        with contextlib.ExitStack() as stack:
            for module in filter(None, map(sys.modules.get, _FABRIC_MODULES)):
                stack.enter_context(patches.replaced(module, "_in_fabric_backward", True))
            torch.autograd.backward(loss)

    def check_update(self) -> None:
        """Is called after each step. A scaler's update() changes its scale or its count."""
        before, self._before_update = self._before_update, None
        if before is None:
            return
        self._is_checked = True
        if self._enabled[0].state_dict() == before:
            raise RuntimeError(
                "cannot continue: steps.backward() has scaled the loss with the GradScaler of "
                "`state`, but the update has not used that scaler. Call scaler.step(optimizer) "
                "and scaler.update() in place of optimizer.step()"
            )
