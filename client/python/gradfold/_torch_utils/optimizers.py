"""The hooks of an optimizer. Their private names have a row in _gradfold_startup/patches.py."""

import importlib
from typing import Any

from _gradfold_startup import patches


def has_step_hooks(optimizer: Any) -> bool:
    """True if `optimizer.step()` would call a hook, of its own or of all optimizers."""
    patches.LOCAL_STEPS.require()
    module = importlib.import_module("torch.optim.optimizer")  # torch.optim deletes that attribute
    own = optimizer._optimizer_step_pre_hooks, optimizer._optimizer_step_post_hooks
    return any((*own, module._global_optimizer_pre_hooks, module._global_optimizer_post_hooks))
