"""The line that lets a DDP or FSDP2 program continue after a failure, under `gradfold run`."""

from collections.abc import Iterable, Iterator
from typing import Any

from gradfold._checkpoint.manager import CheckpointManager, check_interval, is_launched
from gradfold._checkpoint.state_dict import check, lacks_scheduler
from gradfold._client.metrics import logged
from gradfold._diloco.registry import registry

__all__ = ["average_weights", "log", "steps"]


def steps(total: int, *stateful: Any, every: int | None = None) -> Iterable[int]:
    """Yields the numbers of `total` steps, and stores the state of the training on the server. A
    new start of the program loads the last state in this call, and continues with its step.

        for step in gradfold.torch.steps(1000, model, opt, scheduler):
            ...

    stateful: the model after DDP or fully_shard(), optimizers, schedulers, a GradScaler, a loader
              and other objects with state_dict(); random generators; a dict with variables of the
              program. Their states may contain tensors, numbers and text. None is ignored.
    every:    steps between two states. By default, states take about 3 % of the time.

    The generators of Python, NumPy, PyTorch and the device are stored, too, for each rank. So the
    training ends with the bits of an undisturbed one, if it chooses its data by the step, by stored
    generators or with a stored loader. Call iter(loader) after steps(). All ranks must make this
    call. A step can be any unit of work, such as an epoch.

    What the loop changes in attributes of a model is stored: numbers, and lists, arrays and tensors
    up to 1 MB. Names that begin with "_" are left out. Tensors come back on their devices.

    Each loop of a program has its own state. In a new start, a loop that has ended yields nothing,
    and loads its last state. Without `gradfold run`, the result is range(total).

    Raises TypeError for an object without a state and for a model on XLA, and ValueError if the
    stored state is of another model or training. The loop raises RuntimeError if the replicas of
    DDP differ by more than rounding. A state that cannot be stored is only a warning.
    """
    numbers = range(total)
    check(stateful)
    check_interval(every)
    if not is_launched():
        return numbers
    keeper = CheckpointManager(stateful, len(numbers), every)
    if lacks_scheduler(stateful):
        keeper.ranks.say(
            "warning: the optimizer has a scheduler. If this loop uses it, pass it to "
            "steps(), too: otherwise it begins anew after a failure"
        )
    return _loop(keeper, len(numbers))


def _loop(keeper: CheckpointManager, total: int) -> Iterator[int]:
    try:
        for step in () if keeper.has_ended else range(keeper.step, total):
            keeper.before_step(step)
            yield step
        keeper.end(max(total, keeper.step))  # more ranks may plan fewer steps than were made
    finally:
        keeper.close()


def average_weights() -> None:
    """Gives all ranks the mean of the machines' weights, under `gradfold run --sync-every`.

    The end of steps() does that by itself. Call this function after a loop of another kind, after
    a `break`, before a distributed checkpoint, and before you load older weights.

    All ranks must make the call, between two steps. It sends the bytes of one round without
    overlap, and resets the outer momentum. Without --sync-every, it does nothing.
    """
    registry.finish()


def log(**scalars: Any) -> None:
    """Shows numbers on the server's web page, under `gradfold run`: `log(loss=loss)`. They travel
    with the next collective. A tensor must have one element, and the call waits for its device.
    Raises ValueError for more than 8 names."""
    if is_launched():
        logged.add(
            {
                name: value.item() if hasattr(value, "item") else value
                for name, value in scalars.items()
            }
        )
