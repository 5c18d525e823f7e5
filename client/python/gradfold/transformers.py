"""gradfold for the Trainer of the package `transformers`, also with TRL and PEFT."""

import functools
from typing import Any

from _gradfold_startup import integrations, patches
from gradfold._checkpoint.manager import check_interval, is_launched
from gradfold._integrations.trainer import request

__all__ = ["make_elastic", "resume"]


def make_elastic(trainer: Any, job: str) -> None:
    """Makes `trainer.train()` a worker of an elastic job. `gradfold worker` does that by itself.

    Start the script once for each GPU of each machine, at any time, and kill any. The workers share
    the `gradient_accumulation_steps` batches of each step, and all end with the model that one GPU
    would have trained. The server is that of `gradfold.connect()`. See docs/elastic-trainer.md.

    `train()` raises TypeError for a training that workers cannot share, and
    `gradfold.AlreadyExists` if the job has other arguments, data or frozen weights.

    Example:
        ```python
        gradfold.transformers.make_elastic(trainer, "chat")
        trainer.train()
        ```

    Args:
        trainer: A `transformers.Trainer` of one process, before `train()`.
        job: The name of the training. A job that has finished gives its result, and trains no more.
    """
    from gradfold._integrations import elastic_trainer

    original = trainer.train
    train = functools.partial(
        elastic_trainer.train, lambda _, *args, **kwargs: original(*args, **kwargs), trainer, job
    )
    patches.wrap(trainer, "train", train)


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
