"""Translates the groups of a torch.optim optimizer to optimizers of the server."""

import dataclasses
from collections.abc import Mapping
from typing import Any

import torch

from gradfold import optim

_CLASSES: dict[type[torch.optim.Optimizer], type[optim.Optimizer]] = {
    torch.optim.SGD: optim.SGD,
    torch.optim.Adagrad: optim.Adagrad,
    torch.optim.Adam: optim.Adam,
    torch.optim.AdamW: optim.AdamW,
}
_MISSING_OPTIONS = ("amsgrad", "dampening", "differentiable", "lr_decay", "maximize")
USE_STEPS = "gradfold.torch.Steps, which runs the optimizer in the workers"


def server_class(optimizer: torch.optim.Optimizer) -> type[optim.Optimizer]:
    """Refuses a subclass, too, because the server would not run its code."""
    if type(optimizer) not in _CLASSES:
        raise TypeError(
            f"cannot run {type(optimizer).__module__}.{type(optimizer).__name__} on the server. "
            f"Use SGD, Adagrad, Adam or AdamW of torch.optim, and no subclass. Or use {USE_STEPS}"
        )
    return _CLASSES[type(optimizer)]


def of_group(kind: type[optim.Optimizer], group: Mapping[str, Any]) -> optim.Optimizer:
    for option in _MISSING_OPTIONS:
        if group.get(option):
            raise ValueError(
                f"cannot run {kind.__name__} with {option}={group[option]} on the server. Remove "
                f"that option, or use {USE_STEPS}"
            )
    if "decoupled_weight_decay" in group:
        kind = optim.AdamW if group["decoupled_weight_decay"] else optim.Adam
    names = [field.name for field in dataclasses.fields(kind)]
    return kind(**{name: group[name] for name in names if name in group})


def differ(first: optim.Optimizer | None, second: optim.Optimizer | None) -> bool:
    """Ignores the learning rates, because each push carries its own."""
    if first is None or type(first) is not type(second):
        return first is not second
    return vars(first) | {"lr": None} != vars(second) | {"lr": None}


def refuse_state(states: Mapping[Any, Mapping[str, Any]]) -> None:
    """Adagrad has a state before its first step, with the count 0."""
    if any(state and state.get("step", 1) for state in states.values()):
        raise ValueError(
            "cannot give the state of an optimizer to the server. Wrap a new optimizer, and load "
            "no checkpoint: the job keeps the state, and `gradfoldctl export` saves it"
        )
