"""Which devices can work, and on which device a loaded tensor belongs."""

import collections
import logging
from collections.abc import Iterator
from typing import Any, Protocol, TypeGuard

import torch

logger = logging.getLogger(__name__)

WAS_ON_DEVICE = "gradfold_was_on_device"  # an attribute of tensors that unpack() has made
RECORDING = ("lazy", "xla")  # types of devices that only record operations
_SEQUENCES = (list, tuple, collections.deque)


class Stateful(Protocol):
    def state_dict(self) -> object: ...

    def load_state_dict(self, state: Any, /) -> object: ...


def is_stateful(obj: object) -> TypeGuard[Stateful]:
    return hasattr(obj, "state_dict") and hasattr(obj, "load_state_dict")


def check_device(device: torch.device) -> None:
    """Raises TypeError for a device that only records operations. Its tensors have no addresses, by
    which gradfold tells them apart."""
    if device.type in RECORDING:
        raise TypeError(
            f"cannot use the device '{device.type}': its tensors have no memory that "
            "gradfold can read. Use a CPU or a GPU"
        )


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    """The tensors in lists, tuples, deques and the values of dictionaries, at any depth."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (dict, *_SEQUENCES)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from tensors_in(item)


def device_of(module: torch.nn.Module) -> torch.device:
    """The device of the first parameter that is not in host memory, or the CPU."""
    return next(
        (
            parameter.device
            for parameter in module.parameters()
            if parameter.device.type not in ("cpu", "meta")
        ),
        torch.device("cpu"),
    )


def placed(value: Any, old: object, device: torch.device) -> Any:
    """Returns a part of a loaded state with each tensor on the device of the one that it replaces.

    Args:
        value: The loaded value.
        old: What the value replaces.
        device: For a tensor that was saved from a device, if `old` has none there.
    """
    if isinstance(value, torch.Tensor):
        if isinstance(old, torch.Tensor) and old.device.type not in ("cpu", "meta"):
            return value.to(old.device)
        return value.to(device) if getattr(value, WAS_ON_DEVICE, False) else value
    if isinstance(value, dict):
        olds = old if isinstance(old, dict) else {}
        result = value.copy()
        for key, item in value.items():
            result[key] = placed(item, olds.get(key), device)
        return result
    if type(value) in _SEQUENCES:
        olds = dict(enumerate(old)) if isinstance(old, _SEQUENCES) else {}
        items = [placed(item, olds.get(i), device) for i, item in enumerate(value)]
        if isinstance(value, collections.deque):
            return collections.deque(items, value.maxlen)
        return type(value)(items)
    return value


def is_extra(key: str) -> bool:
    """True for what a module has from get_extra_state(), in its state_dict()."""
    return key.endswith("_extra_state")


def was_on_device(value: object) -> list[torch.Tensor]:
    """The tensors of a loaded state that were saved from a device."""
    return [tensor for tensor in tensors_in(value) if getattr(tensor, WAS_ON_DEVICE, False)]


def load_state(obj: Stateful, state: Any, device: torch.device) -> None:
    """Calls load_state_dict() after placed(), because the object may keep the tensors.

    An object can name keys of its state that it always copies, in `keys_on_host`. If the device has
    no room for a second copy of the state, the object gets all tensors on the host. That serves an
    object which copies them, and one which keeps them fails at its next use.
    """
    if device.type != "cpu" and next(tensors_in(state), None) is not None:
        # The state_dict() of a loader would begin its iteration.
        old = None if hasattr(obj, "__iter__") else obj.state_dict()
        try:
            if keys := getattr(obj, "keys_on_host", None):
                state = state | placed(
                    {k: v for k, v in state.items() if k not in keys}, old, device
                )
            else:
                state = placed(state, old, device)
        except torch.OutOfMemoryError:
            logger.warning(
                "the GPU has no memory for a second copy of the state of %s, so its "
                "load_state_dict() gets tensors of the CPU, and must copy them into its own",
                type(obj).__name__,
            )
        del old
    obj.load_state_dict(state)
