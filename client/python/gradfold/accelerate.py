"""gradfold for training loops with the package `accelerate`."""

import contextlib
import math
from typing import Any, Iterator, List, Mapping, Optional

from .torch._generators import Epoch
from .torch._keeper import Keeper, check_interval, is_launched
from .torch._loop import Agreed, Loop, require_rounds
from .torch._objects import check

__all__ = ["batches", "resume"]


def resume(accelerator: Any, loader: Any, *stateful: Any, epochs: int = 1,
           max_steps: Optional[int] = None, every: Optional[int] = None) -> Iterator[Any]:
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
        raise ValueError("cannot skip batches of this loader: pass the result of "
                         "accelerator.prepare(loader)")
    epoch, counter = Epoch(), {"batches": 0}  # the counter is that of accumulate()
    epoch.number = loader.iteration
    end = math.inf if max_steps is not None else epoch.number + epochs
    last = math.inf if max_steps is None else max_steps  # a state of fewer ranks may lie beyond it
    total = max_steps
    with contextlib.suppress(TypeError):  # a stream has no length
        total = total or epochs * math.ceil(len(loader) / accelerator.gradient_accumulation_steps)
    keeper = Keeper([*accelerator._models, *accelerator._optimizers, *accelerator._schedulers,
                     accelerator.scaler, *accelerator._custom_objects, *stateful, epoch, counter],
                    total, every) if is_launched() else None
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


def _rest_of_epoch(accelerator: Any, loader: Any, epoch: Epoch, number: int,
                   is_own: bool) -> Iterator[Any]:
    loader.set_epoch(number)
    epoch.begin(number, [loader], is_own)
    rest: Any = accelerator.skip_first_batches(loader, epoch.made) if epoch.made else loader
    rest.set_epoch(number)
    return iter(rest)


def batches(accelerator: Any, loader: Any, *, epochs: int = 1, max_steps: Optional[int] = None,
            step: int = 0, **options: Any) -> Iterator[Any]:
    """Yields the batches of all epochs, while several machines train one model with DiLoCo, for
    slow links. Each machine needs its own part of the data.

        for batch in gradfold.accelerate.batches(accelerator, loader, epochs=3, sync_every=50):
            with accelerator.accumulate(model):
                ...

    accelerator: has prepared the loader, the model, its optimizer and the schedulers
    max_steps:   steps of the optimizer, instead of `epochs`
    step:        the steps in a checkpoint that the program has loaded
    options:     those of gradfold.torch.DiLoCo. Without `sync_every`, TypeError is raised.

    A machine that is started again continues with the round of the others, without a checkpoint.
    Raises ValueError if the machines plan different numbers of steps.
    """
    require_rounds(options, "gradfold.accelerate.resume(accelerator, loader)")
    trained = {id(p) for optimizer in accelerator._optimizers for group in optimizer.param_groups
               for p in group["params"]}
    models = [model for model in accelerator._models if trained & set(map(id, model.parameters()))]
    if len(models) != 1 or len(accelerator._optimizers) != 1 or \
            loader not in accelerator._dataloaders:
        raise ValueError("accelerator.prepare() must have prepared the loader, one optimizer and "
                         "its model. Use the optimizers of gradfold.torch for other programs")
    if not accelerator.gradient_state.sync_with_dataloader:
        raise ValueError("cannot count the steps of an epoch with sync_with_dataloader=False")
    jobs = vars(accelerator._optimizers[0]).setdefault("_gradfold_jobs", set())
    if options.get("job") in jobs:
        raise ValueError("batches() yields the batches of a whole training: pass `epochs` instead "
                         "of calling it for each epoch. A new training needs a new job name")
    size = accelerator.gradient_accumulation_steps
    steps = math.ceil(len(loader) / size)
    repeats = any(scheduler.step_with_optimizer and not scheduler.split_batches
                  for scheduler in accelerator._schedulers)
    pace = Agreed(accelerator.num_processes if repeats else 1,
                  "Accelerate calls the scheduler {} times in a step here, and {} times on another "
                  "machine: do not prepare the scheduler, but pass stateful=[scheduler]")
    loop = open_prepared(accelerator, accelerator._optimizers[0], models[0],
                         [pace, *accelerator._schedulers], step, max_steps or epochs * steps,
                         options)
    jobs.add(options.get("job"))
    try:
        while not loop.done:
            epoch, made = divmod(loop.step, steps)
            rest = accelerator.skip_first_batches(loader, made * size) if made else loader
            loader.set_epoch(epoch)
            rest.set_epoch(epoch)
            loop.begin_epoch(epoch, [loader])
            accelerator.step = 0
            for i, batch in enumerate(rest, made * size):
                if i % size == 0:
                    loop.begin_step()
                yield batch
                if accelerator.sync_gradients != ((i + 1) % size == 0 or i + 1 == len(loader)):
                    raise RuntimeError("use each batch in `with accelerator.accumulate(model):`")
                if accelerator.sync_gradients:
                    loop.end_step()
                    if loop.done:
                        break
        loop.close(complete=True)
    finally:
        loop.close(complete=False)


def open_prepared(accelerator: Any, optimizer: Any, model: Any, stateful: List[Any], step: int,
                  total: int, options: Mapping[str, Any]) -> Loop:
    """Joins the job with objects that Accelerate has prepared."""
    if accelerator.distributed_type in ("DEEPSPEED", "MEGATRON_LM", "XLA"):
        raise ValueError(f"gradfold does not support {accelerator.distributed_type.value}: use DDP "
                         "or FSDP2 inside of a machine, or `gradfold run`")
    while hasattr(optimizer.optimizer, "gradient_state"):  # prepared twice
        optimizer = optimizer.optimizer
    loop = Loop(optimizer.optimizer, model, [*stateful, accelerator.scaler], step, total, options)
    optimizer.__setstate__({})  # with a GradScaler, Accelerate has kept the old step()
    return loop
