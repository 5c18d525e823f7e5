"""gradfold for the Trainer of the package `transformers`, also with TRL and PEFT."""

import functools
from typing import Any

from _gradfold_startup import patches

__all__ = ["make_elastic"]


def make_elastic(
    trainer: Any,
    job: str,
    *,
    microbatches: int | None = None,
    local_steps: int | None = None,
    non_finite: str | None = None,
) -> None:
    """Makes `trainer.train()` a worker of an elastic job. `gradfold worker` does that by itself.

    Start the script once for each GPU of each machine, at any time, and kill any. The workers share
    the `gradient_accumulation_steps` batches of each step, and all end with the model that one GPU
    would have trained. The server is that of `gradfold.connect()`. See docs/trainer.md.

    `train()` raises TypeError for a training that workers cannot share, and
    `gradfold.AlreadyExists` if the job has other arguments, other data or another base model.

    Example:
        ```python
        gradfold.transformers.make_elastic(trainer, "chat")
        trainer.train()
        ```

    Args:
        trainer: A `transformers.Trainer` of one process, before `train()`.
        job: The name of the training. A job that has finished gives its result, and trains no more.
        microbatches: The number of parts into which the batches of a step are divided. A worker
            adds the gradients of a part on its device, and pushes once. With local steps, these are
            the replicas. None takes $GRADFOLD_MICROBATCHES, or else at most 16, or 4 replicas.
        local_steps: So many steps need only one exchange. That changes the training: see
            docs/performance.md. None takes $GRADFOLD_LOCAL_STEPS, or else 1.
        non_finite: With "reject", a gradient with a NaN or an infinity ends its worker. With
            "propagate", it reaches the sum, for a script that drops such a step itself. None takes
            $GRADFOLD_NON_FINITE, or else "reject". Loss scaling always propagates.

    Raises:
        ValueError: `microbatches` or `local_steps` is no whole number of at least 1.
    """
    from gradfold import _trainer

    for name, count in ("microbatches", microbatches), ("local_steps", local_steps):
        if count is not None and (not isinstance(count, int) or count < 1):
            raise ValueError(f"{name} is {count!r}, but must be a whole number of at least 1")
    _trainer.options[trainer] = _trainer.Options(non_finite, microbatches, local_steps)
    original = trainer.train
    train = functools.partial(
        _trainer.train, lambda _, *args, **kwargs: original(*args, **kwargs), trainer, job
    )
    patches.wrap(trainer, "train", train)
