"""Gradient accumulation that Accelerate controls, which is also that of Trainer."""

import sys
from typing import Any


def accumulates() -> bool:
    """True while Accelerate runs a micro-batch that is not the last one of its step."""
    state = sys.modules.get("accelerate.state")
    return state is not None and not state.GradientState._shared_state.get("sync_gradients", True)


def ignores_step(optimizer: Any) -> bool:
    """True if Accelerate has prepared the optimizer, and its step() would do nothing now."""
    return hasattr(optimizer, "gradient_state") and accumulates()
