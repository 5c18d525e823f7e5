"""gradfold for training loops with the package `accelerate`."""

import contextlib
import math
from collections.abc import Iterator
from typing import Any

from gradfold._checkpoint.manager import CheckpointManager, check_interval, is_launched
from gradfold._checkpoint.rng import Epoch
from gradfold._checkpoint.state_dict import check

__all__ = ["resume"]


def resume(
    accelerator: Any,
    loader: Any,
    *stateful: Any,
    epochs: int = 1,
    max_steps: int | None = None,
    every: int | None = None,
) -> Iterator[Any]:
    """Yields the batches of all epochs. Under `gradfold run`, it stores states on the server, and a
    new start continues with the last one, as after load_state() and skip_first_batches().

        for batch in gradfold.accelerate.resume(accelerator, loader, epochs=3):
            with accelerator.accumulate(model):
                ...

    accelerator: has prepared the loader. A state has the models, optimizers and schedulers that it
                 has prepared, and what register_for_checkpointing() was given.
    stateful:    further objects, as for gradfold.torch.steps(), such as a dict of variables
    max_steps:   steps of the optimizer, instead of `epochs`
    every:       steps between two states. By default, states take about 3 % of the time.

    Raises the errors of gradfold.torch.steps(), and TypeError with DeepSpeed or FSDP1.
    """
    check(stateful)
    check_interval(every)
    if loader not in accelerator._dataloaders:
        raise ValueError(
            "cannot skip batches of this loader: pass the result of accelerator.prepare(loader)"
        )
    epoch, counter = Epoch(), {"batches": 0}  # the counter is that of accumulate()
    epoch.number = loader.iteration
    end = math.inf if max_steps is not None else epoch.number + epochs
    last = math.inf if max_steps is None else max_steps  # a state of fewer ranks may lie beyond it
    total = max_steps
    with contextlib.suppress(TypeError):  # a stream has no length
        total = total or epochs * math.ceil(len(loader) / accelerator.gradient_accumulation_steps)
    keeper = (
        CheckpointManager(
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
        if is_launched()
        else None
    )
    step, is_own = (keeper.step, keeper.is_own) if keeper else (0, True)
    if keeper and step > 0:
        accelerator.step = counter["batches"]
        epoch.made = epoch.made * keeper.ranks_before // keeper.ranks.size
    number, begins_step = epoch.number, True
    try:
        while number < end and step < last and not (keeper and keeper.has_ended):
            for batch in _rest_of_epoch(accelerator, loader, epoch, number, is_own):
                if keeper and begins_step:
                    counter["batches"] = accelerator.step
                    keeper.before_step(step)
                yield batch
                epoch.made, begins_step = epoch.made + 1, accelerator.sync_gradients
                step += begins_step
                if step >= last:
                    break
            if epoch.made == 0 and end == math.inf:
                raise RuntimeError(f"cannot make {max_steps} steps: the loader has no batches")
            number += 1
        loader.set_epoch(number)  # for a later loop over this loader
        epoch.begin(number, [loader], is_own)
        if keeper:
            counter["batches"] = accelerator.step
            keeper.end(step)
    finally:
        if keeper:
            keeper.close()


def _rest_of_epoch(
    accelerator: Any, loader: Any, epoch: Epoch, number: int, is_own: bool
) -> Iterator[Any]:
    loader.set_epoch(number)
    epoch.begin(number, [loader], is_own)
    rest: Any = accelerator.skip_first_batches(loader, epoch.made) if epoch.made else loader
    rest.set_epoch(number)
    batches: Iterator[Any] = iter(rest)
    return batches
