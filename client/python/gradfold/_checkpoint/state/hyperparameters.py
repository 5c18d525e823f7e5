"""Lets a new learning rate, a longer schedule and other new options count after `--resume`.

Loading an optimizer or a scheduler also loads its old options. So each checkpoint has the options
with which the script began. What the script now sets otherwise is put back after loading.
"""

import copy
import warnings
from dataclasses import dataclass
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from gradfold._checkpoint.serialization import StateDict, without_functions
from gradfold._checkpoint.state.state_dict import TrainingState, hyperparameters

_NO_OPTIONS = ("last_epoch", "_step_count", "_last_lr", "base_lrs", "initial_lr", "param_names")


@dataclass(frozen=True)
class Hyperparameters:
    """What a script has set when its loop begins."""

    total_steps: int | None
    groups: list[list[StateDict]]  # the options of each parameter group of each optimizer
    schedulers: list[StateDict]
    # Learning rates of an optimizer that the script has loaded, without a scheduler.
    loaded_rates: list[float]

    @classmethod
    def of(cls, state: TrainingState, total_steps: int | None, loop: int) -> "Hyperparameters":
        """From a state that the script has loaded, only a scheduler's initial rate is used."""
        groups = [hyperparameters(optimizer) for optimizer in state.optimizers]
        schedulers = [_options(scheduler.state_dict()) for scheduler in _schedulers(state)]
        if loop == 0 and any(map(_has_stepped, state.optimizers)):
            rates = [[_initial_rate(group) for group in own] for own in groups]
            loaded = learning_rates(state, only_unscheduled=True)
            return cls(total_steps, rates, [{} for _ in schedulers], loaded)
        options = [[_options(group) | _initial_rate(group) for group in own] for own in groups]
        return cls(total_steps, options, schedulers, [])

    def changes_since(self, saved: "Hyperparameters") -> list[str]:
        """Returns a few words for each changed option of an optimizer or a scheduler."""
        pairs = [pair for both in zip(self.groups, saved.groups) for pair in zip(*both)]
        changes = [
            f"different {key[1:]}" if key[0] == "_" else f"{key} = {new[key]} instead of {old[key]}"
            for new, old in [*pairs, *zip(self.schedulers, saved.schedulers)]
            for key in _changed(new, old)
        ]
        return list(dict.fromkeys(changes))


class Overrides:
    """The new options. Make this object before the checkpoint is loaded, and call apply() after.

    Args:
        saved_objects: The states in the checkpoint, in the order of `state.objects`.
    """

    def __init__(
        self, state: TrainingState, new: Hyperparameters, old: Hyperparameters, saved_objects: Any
    ) -> None:
        self._state, self._new, self._old = state, new, old
        self._rebuilt: list[tuple[LRScheduler, StateDict, list[StateDict]]] = []
        optimizers = [id(_inner(scheduler).optimizer) for scheduler in _schedulers(state)]
        for obj, saved in zip(state.objects, saved_objects):
            scheduler = _inner(obj)
            follows_steps = isinstance(scheduler, LRScheduler) and not isinstance(
                scheduler, ReduceLROnPlateau
            )
            if follows_steps and optimizers.count(id(scheduler.optimizer)) == 1:
                self._rebuild(scheduler, _steps_of(saved))

    def _rebuild(self, scheduler: LRScheduler, steps: int) -> None:
        """Many schedulers compute a rate from the last one, so a new schedule needs all steps."""
        remaining = steps - _steps_of(scheduler.state_dict())
        if remaining < 0:
            return
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the optimizer makes no steps in between
            for _ in range(remaining):
                scheduler.step()
        groups = [_options(group) for group in scheduler.optimizer.param_groups]
        scheduled = [
            {key: group[key] for key in ("lr", "momentum", "betas") if key in group}
            for group in groups
        ]
        state = copy.deepcopy(without_functions(scheduler.state_dict()))
        assert isinstance(state, dict)
        self._rebuilt.append((scheduler, state, scheduled))

    def apply(self) -> None:
        for optimizer, *both in zip(self._state.optimizers, self._new.groups, self._old.groups):
            for group, new, old in zip(optimizer.param_groups, *both):
                _update_group(group, new, old)
        schedulers = map(_inner, _schedulers(self._state))
        for scheduler, new, old in zip(schedulers, self._new.schedulers, self._old.schedulers):
            for key in _changed(new, old):
                if isinstance(new[key], (int, float, str)):
                    setattr(scheduler, key, new[key])
        for scheduler in map(_inner, _schedulers(self._state)):
            groups = scheduler.optimizer.param_groups
            for name in ("base_lrs", "base_values"):  # the names in PyTorch and in timm
                if hasattr(scheduler, name) and all("initial_lr" in group for group in groups):
                    setattr(scheduler, name, [group["initial_lr"] for group in groups])
        for scheduler, state, scheduled in self._rebuilt:
            scheduler.load_state_dict(copy.deepcopy(state))
            for group, options in zip(scheduler.optimizer.param_groups, scheduled):
                for key, value in options.items():
                    _set(group, key, value)


def learning_rates(state: TrainingState, only_unscheduled: bool = False) -> list[float]:
    return [
        float(group.get("lr") or 0)
        for optimizer in state.optimizers
        for group in optimizer.param_groups
        if not (only_unscheduled and "initial_lr" in group)
    ]


def _update_group(group: StateDict, new: StateDict, old: StateDict) -> None:
    for key in _changed(new, old):
        if key == "lr" and "initial_lr" in group:
            _set(group, "initial_lr", new[key])
        # The learning rate keeps its decay so far.
        if key == "lr" and old[key] and group[key] != old[key]:
            _set(group, key, float(group[key]) * new[key] / old[key])
        else:
            _set(group, key, new[key])


def _set(group: StateDict, key: str, value: Any) -> None:
    if isinstance(group.get(key), torch.Tensor):
        group[key].fill_(value)
    else:
        group[key] = value


def _changed(new: StateDict, old: StateDict) -> list[str]:
    return [key for key in new if key in old and repr(new[key]) != repr(old[key])]


def _options(state: Any) -> Any:
    """Returns the numbers and strings of a state, without counters. Other values become None."""
    if isinstance(state, dict):
        kept = {key: _options(value) for key, value in state.items() if key not in _NO_OPTIONS}
        return {key: value for key, value in kept.items() if value is not None}
    if type(state) in (list, tuple):
        return type(state)(map(_options, state))
    if getattr(state, "shape", None) in ((), (1,)):  # a scalar of PyTorch or NumPy
        return state.item()
    return state if type(state) in (bool, int, float, str) else None


def _initial_rate(group: StateDict) -> StateDict:
    return {"lr": _options(group["initial_lr"])} if "initial_lr" in group else {}


def _inner(obj: Any) -> Any:
    return obj.scheduler if type(obj).__name__ == "AcceleratedScheduler" else obj


def _schedulers(state: TrainingState) -> list[Any]:
    return [
        obj
        for obj in state.objects
        if not isinstance(obj, (torch.nn.Module, Optimizer))
        and isinstance(getattr(_inner(obj), "optimizer", None), Optimizer)
    ]


def _steps_of(state: StateDict) -> int:
    """Returns the steps of a scheduler. A ChainedScheduler has no counter of its own."""
    if "last_epoch" not in state and state.get("_schedulers"):
        return _steps_of(state["_schedulers"][0])
    return int(state.get("last_epoch", 0))


def _has_stepped(optimizer: Optimizer) -> bool:
    """True if the optimizer has made a step.

    An empty state is not the only sign: Adagrad has a state before its first step.
    """
    return any(
        not isinstance(state, dict) or (state and torch.as_tensor(state.get("step", 1)).any())
        for state in optimizer.state.values()
    )
