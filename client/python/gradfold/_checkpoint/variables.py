"""The variables of a loop that no state_dict() has: those of a dict, and non-persistent buffers."""

import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from gradfold._checkpoint.serialization import hash_of, hash_of_order
from gradfold._torch_utils.devices import device_of, placed
from gradfold._torch_utils.dtensor import is_opaque, is_sharded, local

_KEPT = "gradfold.kept"  # the only key of a dictionary that stands for a first object in a state


def hashes(tensor: torch.Tensor) -> list[int]:
    """Hashes of the part of a tensor that this rank has. They are computed on its device."""
    return [hash_of(local(tensor)), hash_of_order(local(tensor))]


def _is_expanded(tensor: torch.Tensor) -> bool:
    """True if several elements have one place in memory."""
    return tensor.layout == torch.strided and any(
        stride == 0 and size > 1 for stride, size in zip(tensor.stride(), tensor.shape)
    )


def fits(old: Any, new: Any) -> bool:
    """True if the tensor `old` can take the values of `new`."""
    return (
        isinstance(old, torch.Tensor)
        and isinstance(new, torch.Tensor)
        and not (old.is_inference() or _is_expanded(old))
        and is_sharded(old) == is_sharded(new)
        and (old.shape, old.dtype, old.layout) == (new.shape, new.dtype, new.layout)
    )


def _objects_in(value: Any) -> Iterator[Any]:
    """All that a program can change in place."""
    if isinstance(value, (dict, list, torch.Tensor, np.ndarray)):
        yield value
    if isinstance(value, (dict, list, tuple)):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _objects_in(item)


class Variables:
    """A dict of the program. Its first objects are those that it has when the loop begins.

    An optimizer or the loop may know them, too. So loading fills those that the dict still had. One
    that the loop had replaced stays as it is: it may be a constant, or a weight of the model."""

    def __init__(self, variables: dict[Any, Any]):
        self._variables, self._first = variables, list(_objects_in(variables))

    def state(self) -> Any:
        present = set(map(id, _objects_in(self._variables)))
        self._first = [one if id(one) in present else None for one in self._first]  # frees memory
        return self._marked(
            self._variables, {id(one): i for i, one in enumerate(self._first) if one is not None}
        )

    def _marked(self, value: Any, numbers: Mapping[int, int]) -> Any:
        number = numbers.get(id(value))
        if type(value) is dict or isinstance(value, dict) and number is not None:
            value = {key: self._marked(item, numbers) for key, item in value.items()}
        elif type(value) in (list, tuple):
            value = type(value)(self._marked(item, numbers) for item in value)
        return value if number is None else {_KEPT: [number, value]}

    def load(self, state: Any, device: torch.device) -> None:
        """device: as for placed()"""
        self._loaded(state, self._variables, device)

    def _loaded(self, value: Any, old: Any, device: torch.device) -> Any:
        """old: what has this place now"""
        if type(value) is dict and _KEPT in value:
            number, value = value[_KEPT]
            first = self._first[number] if number < len(self._first) else None
            return self._filled(first, self._loaded(value, first, device))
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
    def _filled(first: Any, value: Any) -> Any:
        if isinstance(first, dict) and isinstance(value, dict):
            first.clear()
            first.update(value)
        elif isinstance(first, list) and isinstance(value, list):
            first[:] = value
        elif (
            isinstance(first, np.ndarray)
            and first.flags.writeable
            and first.shape == np.shape(value)
        ):
            first[...] = value
        elif fits(first, value):
            first.copy_(value)
        else:
            return value
        return first


def _numbers(module: torch.nn.Module) -> dict[str, Any]:
    """The plain attributes of a module that are single numbers."""
    return {
        key: value
        for key, value in vars(module).items()
        if type(value) in (bool, int, float) or type(value) is torch.Tensor and not value.dim()
    }


class Buffers:
    """The non-persistent buffers of a model. A state has those that the loop has changed.

    As in Variables, loading fills only a buffer that the loop has not replaced. A replaced one may
    be a cache whose size is a plain attribute. So the changed numbers of its module go with it."""

    def __init__(self, model: torch.nn.Module):
        self._model = model
        self._first = {
            name: (weakref.ref(one), hashes(one)) for name, one in self._buffers().items()
        }
        self._first_numbers = {path: _numbers(part) for path, part in model.named_modules()}

    def _buffers(self) -> dict[str, torch.Tensor]:
        persistent = self._model.state_dict()
        return {
            name: one
            for name, one in self._model.named_buffers()
            if name not in persistent
            and one.layout == torch.strided
            and not (one.is_meta or one.is_quantized or is_opaque(one))
        }

    def _changed_numbers(self, path: str) -> dict[str, Any]:
        first = self._first_numbers.get(path, {})
        return {
            key: value
            for key, value in _numbers(self._model.get_submodule(path)).items()
            if value is not first.get(key)
        }

    def state(self) -> dict[str, Any]:
        filled, replaced = {}, {}
        for name, one in self._buffers().items():
            if name not in self._first or self._first[name][0]() is not one:
                replaced[name] = one
            elif hashes(one) != self._first[name][1]:
                filled[name] = one
        paths = sorted({name.rpartition(".")[0] for name in replaced})
        return {
            "filled": filled,
            "replaced": replaced,
            "numbers": {path: self._changed_numbers(path) for path in paths},
        }

    def load(self, state: Mapping[str, Any]) -> None:
        for name, value in {**state["filled"], **state["replaced"]}.items():
            path, _, key = name.rpartition(".")
            part = self._model.get_submodule(path)
            old: Any = getattr(part, key, None)
            if name in state["filled"] and fits(old, value):
                old.copy_(value)
                continue
            near = next(self._model.parameters(), value) if old is None else old
            if hasattr(part, key):
                setattr(part, key, value.to(near.device, copy=True))
            else:
                part.register_buffer(key, value.to(near.device, copy=True), persistent=False)
        for path, numbers in state["numbers"].items():
            own = vars(self._model.get_submodule(path))
            own.update(placed(numbers, own, device_of(self._model)))
