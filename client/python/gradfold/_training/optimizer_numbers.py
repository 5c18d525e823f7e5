"""The options of an optimizer as the script has given them, before steps and loads change them."""

import weakref
from collections.abc import Iterable
from typing import Any

import torch

from gradfold._elastic import torch_state

_Groups = list[dict[str, Any]]

_first_groups: weakref.WeakKeyDictionary[Any, _Groups] = weakref.WeakKeyDictionary()
_first_numbers: weakref.WeakKeyDictionary[Any, _Groups] = weakref.WeakKeyDictionary()


def _without_switches(group: dict[str, Any]) -> dict[str, Any]:
    """Switches such as `fused` depend on the device."""
    kinds = int, float, tuple, type(None)
    return {k: v for k, v in group.items() if isinstance(v, kinds) and not isinstance(v, bool)}


def first_groups(optimizer: Any) -> _Groups:
    """Returns the options of the first call."""
    optimizer = torch_state.unwrapped(optimizer)
    return _first_groups.setdefault(optimizer, list(map(_without_switches, optimizer.param_groups)))


def _as_number(value: object) -> object:
    """Returns a float, a list of them, or None."""
    if isinstance(value, tuple):
        numbers = list(map(_as_number, value))
        return numbers if all(isinstance(own, float) for own in numbers) else None
    if isinstance(value, torch.Tensor) and value.numel() == 1 and value.is_floating_point():
        return value.item()
    return float(value) if isinstance(value, (int, float)) and not isinstance(value, bool) else None


def _numbers_of(optimizer: torch.optim.Optimizer) -> _Groups:
    """Returns none if the script has loaded its own checkpoint, which may be of any step."""
    of_weights = (own for own in optimizer.state.values() if isinstance(own, dict) and own)
    if any(float(moments.get("step", 1)) > 0 for moments in of_weights):
        return []
    groups = []
    for group in optimizer.param_groups:
        options = {name: _as_number(value) for name, value in group.items()}
        if "initial_lr" in options:  # a scheduler has changed the rate, maybe to 0
            options["lr"] = options.pop("initial_lr")
        groups.append({name: value for name, value in options.items() if value is not None})
    return groups


def describe(optimizers: Iterable[torch.optim.Optimizer]) -> dict[str, str]:
    """Returns the numbers of the first call, by names such as "lr in group 0 of optimizer 0"."""
    described = {}
    for place, optimizer in enumerate(map(torch_state.unwrapped, optimizers)):
        if optimizer not in _first_numbers:
            _first_numbers[optimizer] = _numbers_of(optimizer)
        for number, group in enumerate(_first_numbers[optimizer]):
            for name, value in group.items():
                # A computed rate may differ in its last bits between machines.
                text = ", ".join(
                    f"{own:.12g}" for own in (value if type(value) is list else [value])
                )
                described[f"{name} in group {number} of optimizer {place}"] = text
    return described
