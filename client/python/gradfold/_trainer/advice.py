"""Says which arguments would let more workers share a step, and what they do to the training."""

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from gradfold._elastic.loop import LoopInfo
from gradfold._trainer import checks, microbatches

# Computes batches as one step with a seed, and returns the loss and the gradients
Trial = Callable[[list[Any], int], list[Any]]

_BATCHES_PER_WORKER = 4  # so that unequal workers can get unequal shares
_LARGER_STEP = "That changes the training, because each step has more data"
_UNKNOWN = "Smaller batches may change the gradient of this model, so compare the losses"


@contextlib.contextmanager
def _without_dropout(model: torch.nn.Module) -> Iterator[None]:
    """eval() would also turn off gradient checkpointing, and change BatchNorm."""
    rates = [
        (vars(module), name, value)
        for module in model.modules()
        for name, value in vars(module).items()
        if isinstance(value, float)
        and ("drop" in name or (name == "p" and "Dropout" in type(module).__name__))
    ]
    for attributes, name, _ in rates:
        attributes[name] = 0.0
    try:
        yield
    finally:
        for attributes, name, value in rates:
            attributes[name] = value


def _effect_of_smaller_batches(trainer: Any, batch: Any, size: int, trial: Trial) -> str:
    rows = trainer.args.per_device_train_batch_size
    if not isinstance(batch, Mapping) or not all(
        isinstance(value, torch.Tensor) and value.shape[:1] == (rows,) for value in batch.values()
    ):
        return _UNKNOWN
    parts = [
        {key: value[first : first + size] for key, value in batch.items()}
        for first in range(0, rows, size)
    ]
    rounding = checks.rounding_of(trainer)
    try:
        with _without_dropout(trainer.model):
            whole = trial([batch], 0)
            if not all(value is None or value.to_dense().isfinite().all() for value in whole):
                return _UNKNOWN
            distance = checks.distance_of(whole, trial(parts, 0))
            if distance <= rounding:
                return "In a trial with one batch, that kept the gradient the same"
            if checks.distance_of(whole, trial([batch], 1)) > rounding:  # random numbers
                return _UNKNOWN
    except Exception as error:  # advice must not end the training
        return f"But a trial with such batches has raised {type(error).__name__}"
    return (
        "That changes the training: in a trial, the smaller batches changed the loss or the "
        f"gradient by {distance:.2g} times its size"
    )


def _for_batches(trainer: Any, workers: int, batch: Any, trial: Trial) -> str:
    rows = trainer.args.per_device_train_batch_size
    step_rows = rows * trainer.args.gradient_accumulation_steps
    largest = step_rows // (_BATCHES_PER_WORKER * workers)
    size = max((size for size in range(1, largest + 1) if rows % size == 0), default=1)
    if step_rows < workers:
        size, count, effect = rows, workers, _LARGER_STEP
    else:
        count, effect = step_rows // size, _effect_of_smaller_batches(trainer, batch, size, trial)
    return (
        f"Set per_device_train_batch_size={size} and gradient_accumulation_steps={count} in a new "
        f"job. {effect}"
    )


def _for_groups(trainer: Any, workers: int) -> str:
    args = trainer.args
    size = math.gcd(args.per_device_train_batch_size, args.num_generations)
    step_rows = args.per_device_train_batch_size * args.gradient_accumulation_steps
    count = max(step_rows, workers * args.num_generations) // size
    generation = args.num_generations // size
    effect = "That can change the gradient, because each prompt is then normalized by itself"
    if step_rows == args.generation_batch_size and microbatches.has_independent_groups(trainer):
        generation, effect = count, "That keeps the prompts and the loss function of each step"
    if count * size > step_rows:
        effect = _LARGER_STEP
    return (
        f"Set per_device_train_batch_size={size}, gradient_accumulation_steps={count}, "
        f"steps_per_generation={generation} and generation_batch_size=None in a new job. {effect}"
    )


def for_idle_workers(trainer: Any, count: int, workers: int, batch: Any, trial: Trial) -> str:
    """For a step of `count` micro-batches, which `workers` should be able to share."""
    if getattr(trainer.args, "steps_per_generation", None):
        remedy = _for_groups(trainer, workers)
    else:
        remedy = _for_batches(trainer, workers, batch, trial)
    return f"a step can keep only {count} of {workers} workers busy. {remedy}"


def for_slow_link(info: LoopInfo, step_seconds: float) -> str:
    return (
        f"sending a gradient takes {info.push_seconds:.1f} s, and this worker computes a whole "
        f"step in {step_seconds:.1f} s. So more workers on such links gain nothing. Train fewer "
        "weights, or raise gradient_accumulation_steps with the same batch size. Both change the "
        "training"
    )
