"""Automatic checkpointing and metrics for DDP and FSDP2 scripts, under `gradfold run`."""

import logging
import sys
from collections.abc import Iterable, Iterator
from typing import SupportsFloat

from gradfold._checkpoint.manager import CheckpointManager, LoopKind, check_interval, is_launched
from gradfold._checkpoint.resume_checks import LoopVariables
from gradfold._checkpoint.state.state_dict import check_stateful, lacks_scheduler
from gradfold._diloco.registry import registry
from gradfold._monitoring.meter import meter
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

__all__ = ["average_weights", "log", "steps"]


def steps(total: int, *stateful: object, every: int | None = None) -> Iterable[int]:
    """Iterates like `range(total)`, saves checkpoints, and resumes from the latest one.

    All ranks must make this call. After a restart, the call itself loads the checkpoint. A step can
    be any unit of work, such as an epoch. Without `gradfold run`, the result is `range(total)`.

    Checkpoints include each rank's RNG state of Python, NumPy, PyTorch and the device. A resumed
    run is bitwise identical if it selects data by the step, by a saved generator or with a saved
    loader. Call `iter(loader)` after `steps()`.

    Checkpoints also include the attributes of a model that the loop changes: numbers, and lists,
    arrays and tensors up to 1 MiB each. Names that begin with `_` are left out.

    Each loop of a script has its own checkpoint. After a restart, a finished loop repeats its
    last step. A failed save is logged, and training continues. Weights that have become NaN or
    infinite are not saved.

    Example:
        ```python
        for step in gradfold.torch.steps(1000, model, optimizer, scheduler):
            ...
        ```

    Args:
        total: The number of steps.
        *stateful: The model after DDP or `fully_shard()`, other objects with `state_dict()` and
            `load_state_dict()`, random generators, and dicts of variables. Their states may
            contain tensors, numbers and strings. None is ignored.
        every: Steps between two checkpoints. By default, saving takes about 3 % of the time.

    Returns:
        The numbers of the remaining steps.

    Raises:
        TypeError: An object cannot be checkpointed, or the model is on XLA.
        ValueError: The checkpoint belongs to a different model.
        RuntimeError: During the loop, if DDP's replicas differ by more than rounding.
    """
    numbers = range(total)
    check_stateful(stateful)
    check_interval(every)
    if not is_launched():
        return numbers
    saved_names = [name for obj in stateful if isinstance(obj, dict) for name in obj]
    variables = LoopVariables(sys._getframe(1), saved_names)
    manager = CheckpointManager(stateful, len(numbers), every, LoopKind.STEPS, variables)
    if lacks_scheduler(stateful):
        logger.warning(
            "the optimizer has a scheduler. If this loop uses it, pass it to steps(), too: "
            "otherwise the schedule starts from scratch after a failure"
        )
    return _loop(manager, len(numbers))


def _loop(manager: CheckpointManager, total: int) -> Iterator[int]:
    try:
        for step in range(manager.step, total):
            manager.before_step(step)
            yield step
        manager.finish(max(total, manager.step))  # more ranks may plan fewer steps than were made
    finally:
        manager.close()


def average_weights() -> None:
    """Gives all ranks the mean of the machines' weights, under `gradfold run --sync-every`.

    The end of steps() does that by itself. Call this function after a loop of a different kind,
    after a `break`, before a distributed checkpoint, and before you load older weights.

    All ranks must make the call, between two steps. It sends the bytes of one round without
    overlap, and resets the outer momentum. Without --sync-every, it does nothing.
    """
    registry.finish()


def log(**metrics: SupportsFloat) -> None:
    """Shows metrics on the dashboard: `log(loss=loss)`. Does nothing without `gradfold run`.

    Args:
        **metrics: Numbers, or tensors with one element. Reading a tensor waits for its device.
            A machine's dashboard shows the values of its first rank.

    Raises:
        ValueError: There are more than 8 names.
    """
    if is_launched():
        numbers = {name: x.item() if hasattr(x, "item") else x for name, x in metrics.items()}
        meter.log({name: float(number) for name, number in numbers.items()})
