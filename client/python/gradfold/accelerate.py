"""gradfold for training loops with the package `accelerate`."""

import contextlib
import math
from collections.abc import Iterator
from typing import Any

from gradfold._checkpoint.manager import CheckpointManager, check_interval, is_launched
from gradfold._checkpoint.rng import Epoch
from gradfold._checkpoint.state_dict import check_stateful

__all__ = ["resume"]


def resume(
    accelerator: Any,
    loader: Any,
    *stateful: object,
    epochs: int = 1,
    max_steps: int | None = None,
    every: int | None = None,
) -> Iterator[Any]:
    """Yields the batches of all epochs, saves checkpoints, and resumes from the latest one.

    Without `gradfold run`, it only yields the batches.

    Example:
        ```python
        for batch in gradfold.accelerate.resume(accelerator, loader, epochs=3):
            with accelerator.accumulate(model):
                ...
        ```

    Args:
        accelerator: An `Accelerator`. Checkpoints include the models, optimizers and schedulers
            that it has prepared, and the objects of `register_for_checkpointing()`.
        loader: A result of `accelerator.prepare()`.
        *stateful: Further objects, as for `gradfold.torch.steps()`.
        epochs: The number of passes over the loader.
        max_steps: The number of optimizer steps. Replaces `epochs`.
        every: Steps between two checkpoints. By default, saving takes about 3 % of the time.

    Yields:
        The remaining batches.

    Raises:
        TypeError: An object cannot be checkpointed, as with DeepSpeed or FSDP1.
        ValueError: The loader is not prepared, or the checkpoint is of another training run.
        RuntimeError: The loader is empty, or DDP's replicas differ by more than rounding.
    """
    check_stateful(stateful)
    check_interval(every)
    if loader not in accelerator._dataloaders:
        raise ValueError(
            "cannot skip batches of this loader: pass the result of accelerator.prepare(loader)"
        )
    epoch, counter = Epoch(), {"batches": 0}  # the counter is that of accumulate()
    epoch.number = loader.iteration
    end = math.inf if max_steps is not None else epoch.number + epochs
    last = math.inf if max_steps is None else max_steps  # fewer ranks may have made more steps
    total = max_steps
    with contextlib.suppress(TypeError):  # a stream has no length
        total = total or epochs * math.ceil(len(loader) / accelerator.gradient_accumulation_steps)
    manager = None
    if is_launched():
        manager = CheckpointManager(
            [
                *accelerator._models,
                *accelerator._optimizers,
                *accelerator._schedulers,
                accelerator.scaler,
                *accelerator._custom_objects,
                *stateful,
                epoch,
                counter,
            ],
            total,
            every,
        )
    step, is_own = (manager.step, manager.is_own) if manager else (0, True)
    if manager and step > 0:
        accelerator.step = counter["batches"]
        epoch.completed = epoch.completed * manager.saved_world_size // manager.ranks.size
    number, begins_step = epoch.number, True
    try:
        while number < end and step < last:
            for batch in _rest_of_epoch(accelerator, loader, epoch, number, is_own):
                if manager and begins_step:
                    counter["batches"] = accelerator.step
                    manager.before_step(step)
                yield batch
                epoch.completed += 1
                begins_step = accelerator.sync_gradients
                if begins_step:
                    step += 1
                if step >= last:
                    break
            if epoch.completed == 0 and end == math.inf:
                raise RuntimeError(f"cannot make {max_steps} steps: the loader has no batches")
            number += 1
        loader.set_epoch(number)  # for a later loop over this loader
        epoch.begin(number, [loader], is_own)
        if manager:
            counter["batches"] = accelerator.step
            manager.finish(step)
    finally:
        if manager:
            manager.close()


def _rest_of_epoch(
    accelerator: Any, loader: Any, epoch: Epoch, number: int, is_own: bool
) -> Iterator[Any]:
    loader.set_epoch(number)
    epoch.begin(number, [loader], is_own)
    rest = accelerator.skip_first_batches(loader, epoch.completed) if epoch.completed else loader
    rest.set_epoch(number)
    batches: Iterator[Any] = iter(rest)
    return batches
