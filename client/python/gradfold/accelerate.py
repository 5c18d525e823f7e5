"""gradfold for training loops with the package `accelerate`."""

import contextlib
import logging
import math
import sys
from collections.abc import Iterator
from typing import Any

import torch

from _gradfold_startup import patches
from gradfold._checkpoint.manager import CheckpointManager, LoopKind, check_interval, is_launched
from gradfold._checkpoint.resume_checks import LoopVariables
from gradfold._checkpoint.state.data_position import is_stream
from gradfold._checkpoint.state.rng import Epoch, batch_size_of, start_persistent_workers
from gradfold._checkpoint.state.state_dict import check_stateful, lacks_scheduler
from gradfold._util.log import once_per_machine

__all__ = ["resume"]

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)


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

    Returns:
        The remaining batches.

    Raises:
        TypeError: An object cannot be checkpointed, as with DeepSpeed or FSDP1.
        ValueError: The loader is not prepared, or the checkpoint is of a different training run.
        RuntimeError: The loader is empty, or DDP's replicas differ by more than rounding.
    """
    check_stateful(stateful)
    check_interval(every)
    patches.ACCELERATE.require()
    if loader not in accelerator._dataloaders:
        raise ValueError(
            "cannot skip batches of this loader: pass the result of accelerator.prepare(loader)"
        )
    variables = None
    if is_launched():
        saved_names = [name for obj in stateful if isinstance(obj, dict) for name in obj]
        variables = LoopVariables(sys._getframe(1), saved_names)
    return _loop(accelerator, loader, stateful, epochs, max_steps, every, variables)


def _loop(
    accelerator: Any,
    loader: Any,
    stateful: tuple[object, ...],
    epochs: int,
    max_steps: int | None,
    every: int | None,
    variables: LoopVariables | None,
) -> Iterator[Any]:
    epoch, order = Epoch(), _Order(loader)
    counter = {"batches": 0}  # the batch counter of accumulate()
    epoch.number = loader.iteration
    end = math.inf if max_steps is not None else epoch.number + epochs
    last = math.inf if max_steps is None else max_steps  # fewer ranks may have made more steps
    accumulation = accelerator.gradient_accumulation_steps
    batch_samples = batch_size_of(loader)
    if not accelerator.split_batches:
        batch_samples *= accelerator.num_processes
    total = max_steps
    with contextlib.suppress(TypeError):  # a stream has no length
        total = total or epochs * math.ceil(len(loader) / accumulation)
    manager = None
    if is_launched():
        objects = [
            *accelerator._models,
            *accelerator._optimizers,
            *accelerator._schedulers,
            accelerator.scaler,
            *accelerator._custom_objects,
            *stateful,
        ]
        own = [epoch, order, counter]
        manager = CheckpointManager([*objects, *own], total, every, LoopKind.ACCELERATE, variables)
        _warn_of_unsaved(accelerator, objects, stateful)
    step, is_own = (manager.step, manager.is_own) if manager else (0, True)
    has_same_ranks = manager is None or manager.has_same_ranks
    if step > 0:
        accelerator.step = counter["batches"]
    number, begins_step = epoch.number, True
    try:
        while number < end and step < last:
            epoch.begin(number, [loader], is_own, has_same_ranks, batch_samples, accumulation)
            order.begin()
            if epoch.is_resized:
                accelerator.step = 0
            # Earlier steps may have had different sizes.
            if manager and total and max_steps is None:
                remaining = int(end - number) * (total // epochs) - epoch.completed // accumulation
                manager.replan(step + remaining)
            is_resumed = epoch.completed > 0
            for batch in _rest_of_epoch(accelerator, loader, epoch):
                if manager and begins_step:
                    counter["batches"] = accelerator.step
                    manager.before_step(step, epoch.lacks_position)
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
            if is_resumed and number < end and step < last:
                start_persistent_workers(loader)
        loader.set_epoch(number)  # for a later loop over this loader
        if manager:
            manager.finish(step)
    finally:
        if manager:
            manager.close()


def _warn_of_unsaved(accelerator: Any, objects: list[object], stateful: tuple[object, ...]) -> None:
    """The hooks of save_state() write files, so gradfold does not run them."""
    if lacks_scheduler(objects):
        logger.warning(
            "the optimizer has a scheduler. If this loop uses it, pass it to resume(), too: "
            "otherwise the schedule starts from scratch after a failure"
        )
    has_hooks = getattr(accelerator, "_save_model_state_pre_hook", None)
    if has_hooks and all(obj is None or isinstance(obj, dict) for obj in stateful):
        logger.warning(
            "gradfold does not run the hooks of register_save_state_pre_hook(). If they save more "
            "than the prepared objects, such as an average of the weights, pass that to resume(): "
            "otherwise it starts from scratch after a failure"
        )


def _rest_of_epoch(accelerator: Any, loader: Any, epoch: Epoch) -> Iterator[Any]:
    loader.set_epoch(epoch.number)
    if is_launched() and is_stream(loader):
        return epoch.rest_of_stream(loader)
    rest = accelerator.skip_first_batches(loader, epoch.completed) if epoch.completed else loader
    rest.set_epoch(epoch.number)
    batches: Iterator[Any] = iter(rest)
    return batches


class _Order:
    """Keeps the order of a shuffled epoch when one rank becomes several, or several become one.

    Accelerate gives the sampler a generator only if there are several ranks. Without one, the
    sampler draws a seed from PyTorch's global generator.
    """

    def __init__(self, loader: Any):
        self._loader = loader
        sampler = loader
        while hasattr(sampler, "batch_sampler"):
            sampler = sampler.batch_sampler
        sampler = getattr(sampler, "sampler", None)
        self._sampler = sampler if type(sampler) is torch.utils.data.RandomSampler else None
        self._state: dict[str, Any] = {}
        self._is_loaded = False

    def begin(self) -> None:
        """Call this directly before iterating."""
        sampler = self._sampler
        if sampler is None:
            return
        if self._is_loaded and self._state and (sampler.generator or self._state["has_generator"]):
            sampler.generator = sampler.generator or torch.Generator()
            sampler.generator.set_state(self._state["generator"])
        self._is_loaded = False
        self._state = {
            "generator": (sampler.generator or self._next_generator()).get_state(),
            "has_generator": sampler.generator is not None,
        }

    def _next_generator(self) -> torch.Generator:
        """The generator that the sampler is about to make for itself."""
        source = torch.default_generator.clone_state()
        seed = torch.empty((), dtype=torch.int64, device="cpu")
        if self._loader.generator is None:
            seed.random_(generator=source)  # the loader first draws the seed of its workers
        return torch.Generator().manual_seed(int(seed.random_(generator=source)))

    def state_dict(self) -> dict[str, Any]:
        return self._state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._state, self._is_loaded = state, True
