"""Finds what a checkpoint lacks. Only a resumed run hears of these checks."""

import contextlib
import dis
import gc
import inspect
import json
import logging
import numbers
import re
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from types import FrameType
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader, IterableDataset

from gradfold._checkpoint.state.data_position import is_a
from gradfold._checkpoint.state.rng import process_state, set_process_state
from gradfold._checkpoint.state.variables import hashes
from gradfold._torch_utils.dtensor import is_opaque, local
from gradfold._torch_utils.internals import not_compiled
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_NORM_TOLERANCE = 1e-3  # relative; some kernels of a GPU add in a random order
_RATE_TOLERANCE = 1e-6
_DESCRIBED_SAMPLES = 8


class ReplayCheck:
    """Compares the first optimizer step after a checkpoint with its repetition after a restart.

    The norm of each parameter's gradient counts, because clipping makes the total norm constant.
    """

    def __init__(self, optimizers: Iterable[torch.optim.Optimizer], rank: int) -> None:
        self._rank = rank
        self._pending: tuple[Path, int, Callable[[], None] | None] | None = None
        self._hooks = []
        for optimizer in optimizers:
            with contextlib.suppress(AttributeError):  # a wrapper that skips Optimizer.__init__()
                self._hooks.append(optimizer.register_step_post_hook(self._after_optimizer_step))

    def watch(self, record: Path, step: int, on_difference: Callable[[], None] | None) -> None:
        """Compares the next optimizer step with a record, or writes that record."""
        self._pending = record, step, on_difference

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    @not_compiled
    def _after_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._pending is None:
            return
        (record, step, on_difference), self._pending = self._pending, None
        norms, precision = _gradient_norms(optimizer)
        rates = [float(group.get("lr") or 0) for group in optimizer.param_groups]
        try:
            first_rank, first_norms, first_rates = json.loads(record.read_bytes())
        except (OSError, ValueError):
            with contextlib.suppress(OSError):  # the next checkpoint file reports a full disk
                record.parent.mkdir(exist_ok=True)
                record.write_text(json.dumps([self._rank, norms, rates]))
            return
        if first_rank != self._rank:
            return
        if not _is_close(rates, first_rates, _RATE_TOLERANCE):
            logger.warning(
                "the repeated step %d differs from the first time: the learning rates are %s "
                "instead of %s. Pass the scheduler to steps(), or compute the rate from the step",
                step,
                rates,
                first_rates,
            )
        elif not _is_close(norms, first_norms, max(_NORM_TOLERANCE, 2 * precision)):
            logger.warning(
                "the repeated step %d differs from the first time: the gradients have different "
                "norms (in total %.6g instead of %.6g). Likely causes: data that depends on "
                "neither the step nor a saved generator, an object that steps() did not get, the "
                "state of a communication hook such as PowerSGD, or a changed script",
                step,
                np.linalg.norm(norms),
                np.linalg.norm(first_norms),
            )
        else:
            return
        if on_difference:
            on_difference()


@torch.no_grad()
def _gradient_norms(optimizer: torch.optim.Optimizer) -> tuple[list[float], float]:
    """Returns the sorted norms of this rank's gradients, and the epsilon of their dtype."""
    norms = [
        torch.linalg.vector_norm(grad.coalesce().values() if grad.is_sparse else local(grad))
        for group in optimizer.param_groups
        for grad in (parameter.grad for parameter in group["params"])
        if grad is not None and not is_opaque(grad)
    ]
    if not norms:
        return [], 0.0
    stacked = torch.stack([norm.to(norms[0].device, torch.float32) for norm in norms])
    finite = stacked.cpu().nan_to_num(0.0, 0.0)  # a GradScaler skips such a step
    return sorted(finite.tolist()), max(torch.finfo(norm.dtype).eps for norm in norms)


def _is_close(values: list[float], expected: list[float], tolerance: float) -> bool:
    return len(values) == len(expected) and bool(
        np.linalg.norm(np.subtract(values, expected)) <= tolerance * np.linalg.norm(expected)
    )


def warn_of_persistent_workers() -> None:
    """Most loaders have no state, and are not passed to steps(). So this searches all objects."""
    classes: list[type] = [DataLoader]
    for kind in classes:  # the list grows
        classes += kind.__subclasses__()
    for obj in gc.get_referrers(*classes):
        if type(obj) in classes and vars(obj).get("persistent_workers"):
            logger.warning(
                "a DataLoader has persistent_workers=True. No checkpoint has the RNG state of its "
                "workers, and new workers draw their seed again. So random augmentations differ "
                "from those of an undisturbed run, and so may the order of a shuffled epoch"
            )
            return


def warn_of_prepared_scheduler(objects: Iterable[Any]) -> None:
    """Call this if the number of ranks has changed."""
    for obj in objects:
        if is_a(obj, "AcceleratedScheduler") and obj.step_with_optimizer and not obj.split_batches:
            logger.warning(
                "a scheduler that Accelerate has prepared makes one step for each rank. If the "
                "script plans its schedule by the number of ranks, the learning rate now jumps, "
                "and may fall to 0. Plan in steps, with step_scheduler_with_optimizer=False"
            )
            return


def describe_samples(dataset: Any) -> str | None:
    """Returns a hash of some samples of a dataset, or None if they cannot be read twice alike.

    The samples are read with the present state of the global generators, which is then put back.
    """
    if isinstance(dataset, IterableDataset):
        return None
    state, descriptions = process_state(), set()
    for _ in range(2):
        try:
            size = len(dataset)
            indices = sorted({size * i // _DESCRIBED_SAMPLES for i in range(_DESCRIBED_SAMPLES)})
            numbers = [_numbers_in(dataset[index]) for index in indices]
            descriptions.add(xxhash.xxh3_64_hexdigest(repr([size, numbers]).encode()))
        # The script's dataset may raise anything; the training does not depend on this.
        except Exception:
            logger.debug("cannot read samples of the dataset", exc_info=True)
            return None
        finally:
            set_process_state(state)
    return descriptions.pop() if len(descriptions) == 1 else None


def describe_stored_samples(dataset: Any) -> str | None:
    """Like describe_samples(), but only if reading runs no code of the script.

    So this may be called before the training: a dataset's own generator does not advance.
    """
    kind = type(dataset)
    is_table = kind.__module__ == "datasets.arrow_dataset" and dataset.format["type"] != "custom"
    is_stored = is_table or kind in (list, tuple, torch.Tensor, torch.utils.data.TensorDataset)
    return describe_samples(dataset) if is_stored else None


def _numbers_in(sample: object) -> object:
    """Leaves out strings, which may be temporary paths, and the last bits of floats."""
    if isinstance(sample, Mapping):
        return [_numbers_in(sample[key]) for key in sorted(sample, key=str)]
    if isinstance(sample, (list, tuple)):
        return [_numbers_in(item) for item in sample]
    if isinstance(sample, (torch.Tensor, np.ndarray, np.number, float)):
        tensor = sample if isinstance(sample, torch.Tensor) else torch.tensor(sample)
        return hashes(tensor.bfloat16() if tensor.is_floating_point() else tensor)
    return sample if isinstance(sample, int) else None


class LoopVariables:
    """The plain numbers of the function that has called steps(), such as the best loss so far.

    Args:
        saved_names: The keys of the dicts that steps() has got.
    """

    def __init__(self, frame: FrameType, saved_names: Collection[object]) -> None:
        self._frame = frame
        self._start = time.time(), time.perf_counter()
        ignored = {*saved_names, *_assigned_before_use(frame)}
        self._initial = {
            name: value for name, value in self._numbers().items() if name not in ignored
        }

    def _numbers(self) -> dict[str, Any]:
        own = self._frame.f_locals
        variables = {
            name: value
            for name, value in (self._frame.f_globals | dict(own)).items()
            if value is None or issubclass(type(value), numbers.Real) or _is_scalar_tensor(value)
        }
        if type(own) is dict and self._frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            own.clear()  # before Python 3.13, this copy would keep old activations alive
        return variables

    def changed(self) -> dict[str, float]:
        """Returns the numbers that the loop has changed, except for readings of a clock."""
        clocks = list(zip(self._start, (time.time(), time.perf_counter())))
        changed = {}
        for name, value in self._numbers().items():
            initial = self._initial.get(name, value)
            if value is not None and value is not initial:
                number = _as_float(value)
                is_clock = any(start <= number <= now for start, now in clocks)
                if not is_clock and (initial is None or number != _as_float(initial)):
                    changed[name] = number
        return changed

    def warn_of_lost(self, saved: dict[str, float]) -> None:
        lost = [
            f"{name} = {number:.6g}"
            for name, number in saved.items()
            if name in self._initial
            and (self._initial[name] is None or _as_float(self._initial[name]) != number)
        ]
        if lost:
            logger.warning(
                "the restart has reset variables that the loop had changed: %s. To save them, "
                "keep them in a dict, and pass that to steps() or resume()",
                ", ".join(lost),
            )


def _is_scalar_tensor(value: Any) -> bool:
    is_plain = type(value) is torch.Tensor and not (value.is_meta or value.is_complex())
    return is_plain and value.dim() == 0


def _as_float(value: Any) -> float:
    with contextlib.suppress(OverflowError):
        return float(value.item() if hasattr(value, "item") else value)
    return float("inf")


def _assigned_before_use(frame: FrameType) -> set[str]:
    """Returns the variables that the rest of a function sets before it reads them."""
    first_access: dict[str, str] = {}
    for instruction in dis.get_instructions(frame.f_code):
        if instruction.offset > frame.f_lasti:
            # From Python 3.13 on, one instruction can have two variables.
            accesses = re.findall(r"(LOAD|STORE)_(?:FAST|NAME|GLOBAL|DEREF)", instruction.opname)
            names = instruction.argval if len(accesses) == 2 else [instruction.argval]
            for name, access in zip(names, accesses):
                first_access.setdefault(name, access)
    return {name for name, access in first_access.items() if access == "STORE"}
