"""Which devices can work, and on which device a loaded tensor belongs."""

import collections
from collections.abc import Iterator
from typing import Any

import torch

WAS_ON_DEVICE = "gradfold_was_on_device"  # an attribute of tensors that unpack() has made
RECORDING = ("lazy", "xla")  # types of devices that only record operations
_SEQUENCES = (list, tuple, collections.deque)


def check_device(device: torch.device) -> None:
    """Raises TypeError for a device that only records operations. Its tensors have no addresses, by
    which gradfold tells them apart."""
    if device.type in RECORDING:
        raise TypeError(
            f"cannot use the device '{device.type}': its tensors have no memory that "
            "gradfold can read. Use a CPU or a GPU"
        )


def tensors_in(value: Any) -> Iterator[torch.Tensor]:
    """The tensors in lists, tuples, deques and the values of dictionaries, at any depth."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (dict, *_SEQUENCES)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from tensors_in(item)


def device_of(module: torch.nn.Module) -> torch.device:
    """The device of the first parameter that is not in host memory, or the CPU."""
    return next(
        (one.device for one in module.parameters() if one.device.type not in ("cpu", "meta")),
        torch.device("cpu"),
    )


def placed(value: Any, old: Any, device: torch.device) -> Any:
    """Returns a part of a loaded state with each tensor on the device of the one that it replaces.

    old:    what the value replaces
    device: for a tensor that its writer had on a device, if `old` has none there"""
    if isinstance(value, torch.Tensor):
        if isinstance(old, torch.Tensor) and old.device.type not in ("cpu", "meta"):
            return value.to(old.device)
        return value.to(device) if getattr(value, WAS_ON_DEVICE, False) else value
    if isinstance(value, dict):
        olds = old if isinstance(old, dict) else {}
        found = value.copy()
        for key, item in value.items():
            found[key] = placed(item, olds.get(key), device)
        return found
    if type(value) in _SEQUENCES:
        olds = dict(enumerate(old)) if isinstance(old, _SEQUENCES) else {}
        limit = [value.maxlen] if isinstance(value, collections.deque) else []
        return type(value)(
            [placed(item, olds.get(i), device) for i, item in enumerate(value)], *limit
        )
    return value


def is_extra(key: str) -> bool:
    """True for what a module has from get_extra_state(), in its state_dict()."""
    return key.endswith("_extra_state")


def load_state(thing: Any, state: Any, device: torch.device) -> None:
    """Calls load_state_dict() of an object, which may keep the tensors that it gets.

    device: as for placed()"""
    if device.type != "cpu" and next(tensors_in(state), None) is not None:
        # The state_dict() of a loader would begin its iteration.
        state = placed(state, None if hasattr(thing, "__iter__") else thing.state_dict(), device)
    thing.load_state_dict(state)
