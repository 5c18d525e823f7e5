"""The variables of a loop that no state_dict() has, which the script passes in a dict."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from gradfold._checkpoint.serialization import hash_of, hash_of_order
from gradfold._torch_utils.devices import placed
from gradfold._torch_utils.dtensor import is_sharded, local

_KEPT = "gradfold.kept"  # the only key of a dict that stands for an initial object in a state


def hashes(tensor: torch.Tensor) -> list[int]:
    """Hashes of the part of a tensor that this rank has. They are computed on its device."""
    return [hash_of(local(tensor)), hash_of_order(local(tensor))]


def _is_expanded(tensor: torch.Tensor) -> bool:
    """True if several elements have one place in memory."""
    return tensor.layout == torch.strided and any(
        stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape)
    )


def fits(old: object, new: object) -> bool:
    """True if the tensor `old` can take the values of `new`."""
    if not (isinstance(old, torch.Tensor) and isinstance(new, torch.Tensor)):
        return False
    is_read_only = old.is_inference() or _is_expanded(old)
    if is_read_only or is_sharded(old) != is_sharded(new):
        return False
    return (old.shape, old.dtype, old.layout) == (new.shape, new.dtype, new.layout)


def _objects_in(value: object) -> Iterator[object]:
    """All that a script can change in place."""
    if isinstance(value, (dict, list, torch.Tensor, np.ndarray)):
        yield value
    if isinstance(value, (dict, list, tuple)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _objects_in(item)


class Variables:
    """A dict of the script. Its initial objects are those that it has when the loop begins.

    An optimizer or the loop may know them, too. So loading fills those that the dict still had. One
    that the loop had replaced stays as it is: it may be a constant, or a weight of the model."""

    def __init__(self, variables: dict[object, object]):
        self._variables, self._initial = variables, list(_objects_in(variables))

    def state(self) -> object:
        present = set(map(id, _objects_in(self._variables)))
        # Objects that the script has dropped must not stay in memory.
        self._initial = [obj if id(obj) in present else None for obj in self._initial]
        return self._marked(
            self._variables, {id(obj): i for i, obj in enumerate(self._initial) if obj is not None}
        )

    def _marked(self, value: Any, numbers: Mapping[int, int]) -> object:
        number = numbers.get(id(value))
        if type(value) is dict or isinstance(value, dict) and number is not None:
            value = {key: self._marked(item, numbers) for key, item in value.items()}
        elif type(value) in (list, tuple):
            value = type(value)(self._marked(item, numbers) for item in value)
        return value if number is None else {_KEPT: [number, value]}

    def load(self, state: object, device: torch.device) -> None:
        """Loads a result of state(). See placed() for the device."""
        self._loaded(state, self._variables, device)

    def _loaded(self, value: Any, old: object, device: torch.device) -> object:
        """Returns the loaded value that replaces `old`."""
        if type(value) is dict and _KEPT in value:
            number, value = value[_KEPT]
            initial = self._initial[number] if number < len(self._initial) else None
            return self._filled(initial, self._loaded(value, initial, device))
        if type(value) is dict:
            olds = old if isinstance(old, dict) else {}
            return {key: self._loaded(item, olds.get(key), device) for key, item in value.items()}
        if type(value) in (list, tuple):
            olds = dict(enumerate(old)) if isinstance(old, (list, tuple)) else {}
            return type(value)(
                self._loaded(item, olds.get(i), device) for i, item in enumerate(value)
            )
        return placed(value, old, device)

    @staticmethod
    def _filled(initial: Any, value: Any) -> Any:
        if isinstance(initial, dict) and isinstance(value, dict):
            initial.clear()
            initial.update(value)
        elif isinstance(initial, list) and isinstance(value, list):
            initial[:] = value
        elif (
            isinstance(initial, np.ndarray)
            and initial.flags.writeable
            and initial.shape == np.shape(value)
        ):
            initial[...] = value
        elif fits(initial, value):
            initial.copy_(value)
        else:
            return value
        return initial
