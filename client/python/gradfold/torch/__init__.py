"""Automatic checkpointing for a DDP or FSDP2 training script, under `gradfold run`:

    for step in gradfold.torch.steps(1000, model, optimizer):
        ...
"""

from ._steps import average_weights, log, steps

__all__ = ["average_weights", "log", "steps"]
