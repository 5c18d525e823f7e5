"""Checkpoints what the loop changes in modules, and what their state_dict() lacks.

The rule: a non-persistent buffer is saved if it differs from its initial value. So is an attribute,
such as a temperature or a running mean, if it has at most 1 MiB and its name does not begin with
"_". A larger attribute that changes gets a warning. Only for this warning, it is sampled.

So a rank or another constant is not saved. Nor are modules, weights and unknown objects.
If a module has replaced an unknown object, such as a large mask, an integer beside it may be its
size. A restarted process makes its own mask, so of that module's scalars only floats are saved.

A tensor on a device is copied there, because reading it would wait for the device. The copies are
compared only when a checkpoint is saved.
"""

import collections
import copy
import functools
import inspect
import itertools
import logging
import marshal
import math
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from gradfold._checkpoint.serialization import pack, unpack
from gradfold._checkpoint.state.variables import fits, hashes
from gradfold._torch_utils.devices import device_of, placed, tensors_in
from gradfold._torch_utils.dtensor import is_opaque
from gradfold._torch_utils.internals import (
    own_buffers,
    own_modules,
    own_parameters,
    unsaved_buffers,
    version_of,
)

logger = logging.getLogger(__name__)

_INTERNAL = frozenset(vars(torch.nn.Module()))
_PLAIN = (bool, int, float, str, type(None))
_LISTS = (list, tuple, set, frozenset, collections.deque)
MAX_BYTES = 1 << 20  # largest list, array or similar attribute that is saved
_ITEM_BYTES = 64  # assumed size of a number in a list


class AttributeLocation(NamedTuple):
    """Where an attribute is."""

    container: dict[str, object]  # the module's __dict__, or its buffers
    key: str
    module: str  # the name within the model


def _is_plain(value: object) -> bool:
    return type(value) in _PLAIN or isinstance(value, np.number)  # an Enum is not plain


def size_of(value: Any) -> float:
    """Estimates the bytes of numbers, strings, arrays and tensors in the usual containers.

    Returns infinity if there is anything else, such as a weight or a result computed from weights.
    """
    if _is_plain(value):
        return _ITEM_BYTES + (len(value) if isinstance(value, str) else 0)
    if isinstance(value, np.ndarray):
        return value.nbytes if value.dtype.kind in "biufc" else math.inf
    if type(value) is torch.Tensor:
        ordinary = value.layout == torch.strided and not (
            value.requires_grad or value.is_quantized or value.is_meta
        )
        return value.numel() * value.element_size() if ordinary else math.inf
    if isinstance(value, dict):
        value = [*value, *value.values()]
    elif type(value) not in _LISTS:
        return math.inf
    size: float = _ITEM_BYTES
    for item in value:
        size += size_of(item)
        if size > MAX_BYTES:
            break
    return size


class _Copy:
    """A copy of a value that has tensors on a device. Making it does not wait for the device."""

    def __init__(self, value: object):
        clones = {id(tensor): tensor.clone() for tensor in tensors_in(value)}
        self.value = copy.deepcopy(value, clones)

    @functools.cached_property
    def bits(self) -> bytes:
        """Waits for the device."""
        return pack(self.value).tobytes()


def _bits(value: Any) -> object:
    """Returns bytes that change with the content of a list, an array and so on, or a _Copy."""
    if isinstance(value, torch.Tensor) and value.device.type == "cpu":
        value = value.numpy() if value.dtype != torch.bfloat16 else value.float().numpy()
    try:
        return marshal.dumps(value, 2)
    except ValueError:  # a tensor in a list, for example
        on_device = any(tensor.device.type != "cpu" for tensor in tensors_in(value))
        return _Copy(value) if on_device else pack(value).tobytes()


def replace_content(old: Any, new: Any, overwrites_tensors: bool = True) -> Any:
    """Returns the new value. If possible, this is the old object with the new content, because
    other modules may use the same one."""
    if isinstance(new, torch.Tensor):
        return old.copy_(new) if overwrites_tensors and fits(old, new) else new
    if not isinstance(old, type(new)):
        old = None
    if (
        isinstance(new, np.ndarray)
        and old is not None
        and old.flags.writeable
        and (old.shape, old.dtype) == (new.shape, new.dtype)
    ):
        old[...] = new
    elif isinstance(new, dict):
        pairs = {
            key: replace_content((old or {}).get(key), item, overwrites_tensors)
            for key, item in new.items()
        }
        old = new if old is None else old
        old.clear()
        old.update(pairs)
    elif type(new) in (list, collections.deque):
        items = [
            replace_content(was, item, overwrites_tensors)
            for was, item in zip(itertools.chain(old or (), itertools.repeat(None)), new)
        ]
        old = new if old is None else old
        old.clear()
        old.extend(items)
    else:
        return new
    return old


def _is_private(part: torch.nn.Module, key: str) -> bool:
    """True if the attribute belongs to PyTorch, not to the script."""
    return key in _INTERNAL or key.startswith("_") and type(part).__module__.startswith("torch.")


def _may_load(part: torch.nn.Module, key: str) -> bool:
    """True if a checkpoint may set the attribute: it is no method, module, weight or buffer."""
    if key in unsaved_buffers(part):
        return True
    if _is_private(part, key):
        return False
    old = inspect.getattr_static(part, key, None)
    is_code = inspect.isfunction(old) or inspect.isdatadescriptor(old)
    is_registered = (
        key in own_modules(part) or key in own_parameters(part) or key in own_buffers(part)
    )
    return not (is_code or is_registered)


def _places_of(name: str, part: torch.nn.Module) -> list[AttributeLocation]:
    """The attributes that belong to the script, and the buffers that are not saved."""
    if type(part).__module__.startswith("torch.nn.parallel"):
        return []
    own = [key for key in vars(part) if not _is_private(part, key)]
    return [
        *(AttributeLocation(vars(part), key, name) for key in own),
        *(AttributeLocation(own_buffers(part), key, name) for key in unsaved_buffers(part)),
    ]


def sample_of(value: object) -> object:
    """Returns something that probably changes with the content of a large array, tensor or list."""
    if isinstance(value, np.ndarray):
        return value[tuple(slice(None, None, size // 8 + 1) for size in value.shape)].tobytes()
    if isinstance(value, torch.Tensor):
        return value.data_ptr(), version_of(value)
    return len(value) if hasattr(value, "__len__") else value


def _is_known(value: object) -> bool:
    return type(value) in (bytes, _Copy) or _is_plain(value)


def _differ(old: object, new: object) -> bool:
    """Waits for the device if both values are copies."""
    if isinstance(old, _Copy) and isinstance(new, _Copy):
        return old is not new and old.bits != new.bits
    return old is not new and not (_is_known(old) and _is_known(new) and old == new)


class Attributes:
    """The attributes of all modules of a model. Numbers, strings and unknown objects stand for
    themselves, and lists, arrays and so on for their bits, because they can change in place.

    Names that begin with "_" are left out: libraries keep facts of their process there."""

    def __init__(self, module: torch.nn.Module):
        self._module = module
        self._objects: list[object] = []
        self._replaced: set[tuple[str, str]] = set()  # keys and modules that have had a new object
        self._places: list[AttributeLocation] = []
        self._initial: list[object] = []
        self._large: dict[int, object] = {}  # a sample of each value that is too large to be saved
        self._warned = False  # a warning has named an attribute that is too large
        self._discover()

    def _discover(self) -> None:
        """Notes where the attributes are. Called again when there are other modules."""
        initial = {
            (id(place), key): value for (place, key, _), value in zip(self._places, self._initial)
        }
        begins = not self._places
        self._replaced.update(
            (key, name)
            for (place, key, name), old in zip(self._places, self._objects)
            if place.get(key) is not old
        )
        parts = list(self._module.named_modules())
        self._vars = [vars(part) for _, part in parts]
        self._count = sum(map(len, self._vars))
        self._places = [place for name, part in parts for place in _places_of(name, part)]
        self._objects = [place.get(key) for place, key, _ in self._places]
        self._values = list(self._objects)
        self._mutable: set[int] = set()  # the saved values that can change in place
        self._large = {}
        for i in range(len(self._places)):
            self._snapshot(i)
        self._initial = (
            list(self._values)
            if begins
            else [initial.get((id(place), key)) for place, key, _ in self._places]
        )

    def _snapshot(self, i: int) -> None:
        """Notes a value that is new, or whose content has changed."""
        value = self._values[i] = self._objects[i]
        self._mutable.discard(i)
        if _is_plain(value) or "_buffers" not in self._places[i].container:  # see Buffers
            return
        size = size_of(value)
        if size <= MAX_BYTES:
            self._values[i] = _bits(value)
            if type(value) is not tuple or not all(map(_is_plain, value)):
                self._mutable.add(i)
        elif size < math.inf:
            # A new tensor often has the address of the one that it replaces.
            is_new = i in self._large and isinstance(value, torch.Tensor)
            self._large[i] = None if is_new else self._large.get(i, sample_of(value))

    def _refresh(self) -> None:
        """Reads the current values."""
        if sum(map(len, self._vars)) != self._count:
            self._discover()
        before, self._objects = self._objects, [place.get(key) for place, key, _ in self._places]
        changed = [i for i, (old, new) in enumerate(zip(before, self._objects)) if old is not new]
        self._replaced.update((self._places[i].key, self._places[i].module) for i in changed)
        for i in self._mutable.union(changed):
            self._snapshot(i)

    def state(self) -> dict[str, object]:
        """Returns the attributes that have changed, for load().

        Lists, arrays and so on are packed. If the script has replaced the initial object, the bytes
        come with a number for the new object, because modules may share it.
        """
        self._refresh()
        self._warn_of_large()
        changed = [i for i, value in enumerate(self._values) if _differ(value, self._initial[i])]
        incomplete = {self._places[i].module for i in changed if self._is_unsaved_object(i)}
        object_numbers: dict[int, int] = {}
        state: dict[str, object] = {}
        for i in changed:
            place, value = self._places[i], self._values[i]
            if place.key.startswith("_") or not _is_known(value):
                continue
            name = f"{place.module}.{place.key}"
            if _is_plain(value):
                if type(value) is float or place.module not in incomplete:
                    state[name] = value
                continue
            if isinstance(value, _Copy):
                packed = np.frombuffer(value.bits, np.uint8).copy()
            else:
                packed = pack(self._objects[i])
            if (place.key, place.module) in self._replaced:
                state[name] = (packed, object_numbers.setdefault(id(self._objects[i]), i))
            else:
                state[name] = packed
        return state

    def _is_unsaved_object(self, i: int) -> bool:
        value = self._values[i]
        if not _is_known(value) or not _is_known(self._initial[i]):
            return True
        return self._places[i].key.startswith("_") and not _is_plain(value)

    def _warn_of_large(self) -> None:
        """Warns once of a large array or list that changes."""
        for i, sample in self._large.items():
            if not self._warned and sample != sample_of(self._objects[i]):
                self._warned = True
                name = f"{self._places[i].module}.{self._places[i].key}".lstrip(".")
                logger.warning(
                    "the attribute %s changes, but is too large to be checkpointed. "
                    "If results depend on it, make it a buffer",
                    name,
                )

    def load(self, state: Mapping[str, Any]) -> None:
        """Takes over what state() has found in another process. An object that the script has
        replaced there is not filled here: it may be a constant, or belong to other modules, too."""
        parts = dict(self._module.named_modules())
        device = device_of(self._module)
        objects: dict[int, object] = {}
        for name, value in state.items():
            part, _, key = name.rpartition(".")
            if part in parts and _may_load(parts[part], key):
                old = vars(parts[part]).get(key)
                if isinstance(value, tuple):
                    if value[1] not in objects:
                        objects[value[1]] = placed(unpack(value[0]), old, device)
                    value = objects[value[1]]
                elif isinstance(value, np.ndarray):
                    value = replace_content(old, placed(unpack(value), old, device))
                setattr(parts[part], key, value)


def _numbers(module: torch.nn.Module) -> dict[str, Any]:
    """The plain attributes of a module that are single numbers."""
    return {
        key: value
        for key, value in vars(module).items()
        if type(value) in (bool, int, float) or type(value) is torch.Tensor and not value.dim()
    }


class Buffers:
    """The non-persistent buffers of a model. A checkpoint has those that the loop has changed.

    As in Variables, loading fills only a buffer that the loop has not replaced. A replaced one may
    be a cache whose size is a plain attribute. So the changed numbers of its module go with it."""

    def __init__(self, model: torch.nn.Module):
        self._model = model
        self._initial = {
            name: (weakref.ref(buffer), hashes(buffer)) for name, buffer in self._buffers().items()
        }
        self._initial_numbers = {path: _numbers(module) for path, module in model.named_modules()}

    def _buffers(self) -> dict[str, torch.Tensor]:
        persistent = self._model.state_dict()
        return {
            name: buffer
            for name, buffer in self._model.named_buffers()
            if name not in persistent
            and buffer.layout == torch.strided
            and not (buffer.is_meta or buffer.is_quantized or is_opaque(buffer))
        }

    def _changed_numbers(self, path: str) -> dict[str, Any]:
        initial = self._initial_numbers.get(path, {})
        return {
            key: value
            for key, value in _numbers(self._model.get_submodule(path)).items()
            if value is not initial.get(key)
        }

    def state(self) -> dict[str, Any]:
        filled, replaced = {}, {}
        for name, buffer in self._buffers().items():
            if name not in self._initial or self._initial[name][0]() is not buffer:
                replaced[name] = buffer
            elif hashes(buffer) != self._initial[name][1]:
                filled[name] = buffer
        paths = sorted({name.rpartition(".")[0] for name in replaced})
        return {
            "filled": filled,
            "replaced": replaced,
            "numbers": {path: self._changed_numbers(path) for path in paths},
        }

    def load(self, state: Mapping[str, Any]) -> None:
        for name, value in {**state["filled"], **state["replaced"]}.items():
            path, _, key = name.rpartition(".")
            module = self._model.get_submodule(path)
            old: Any = getattr(module, key, None)
            if name in state["filled"] and fits(old, value):
                old.copy_(value)
                continue
            near = next(self._model.parameters(), value) if old is None else old
            if hasattr(module, key):
                setattr(module, key, value.to(near.device, copy=True))
            else:
                module.register_buffer(key, value.to(near.device, copy=True), persistent=False)
        for path, numbers in state["numbers"].items():
            own = vars(self._model.get_submodule(path))
            own.update(placed(numbers, own, device_of(self._model)))
