"""gradfold for the Trainer of the package `transformers`, also with TRL and PEFT."""

from typing import Any

from _gradfold_startup import integrations
from gradfold._checkpoint.manager import check_interval, is_launched
from gradfold._integrations.trainer import request

__all__ = ["resume"]


def resume(trainer: Any, every: int | None = None) -> None:
    """Makes `trainer.train()` save checkpoints and resume from the latest one.

    `gradfold run` does that for each Trainer, unless it has the option `--no-integrations`. Call
    this function to choose the interval, or to get an error where gradfold cannot resume.

    When gradfold resumes, `resume_from_checkpoint` is ignored. `train()` raises the errors of
    `gradfold.torch.steps()`, and TypeError if gradfold cannot resume it. Without `gradfold run`,
    this call does nothing.

    Example:
        ```python
        gradfold.transformers.resume(trainer, every=100)
        trainer.train()
        ```

    Args:
        trainer: A `transformers.Trainer`, before `train()`.
        every: Steps between two checkpoints. By default, saving takes about 3 % of the time.
            With DeepSpeed or FSDP1, the Trainer's `save_steps` counts instead.

    Raises:
        TypeError: The version of transformers is too old, or a subclass replaces the loop.
    """
    check_interval(every)
    if is_launched():
        integrations.install()
        request(trainer, every)
