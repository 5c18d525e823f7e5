"""Checkpoints the plain attributes of a library's callbacks, such as the best loss so far.

The rule is that of `attributes`: a value is saved if the loop has changed it, and if it consists of
numbers, strings and tensors of at most 1 MiB. What a callback sets when the training starts belongs
to its process, and so does a reading of the clock.

A callback may make an object at its first use, such as a file, and note that in a flag. If a
restarted process lacks such an object, the callback keeps all of its initial attributes.

The same holds for the public attributes of plain objects that hang on the trainer or the model,
such as AdaLoRA's scores. Such an object often has large constants, so a restart names a large
attribute only if the loop has changed it, and nothing else has loaded it.
"""

import collections
import logging
import math
import sys
import time
import types
from collections.abc import Collection, Iterable, Iterator, Mapping, Sized
from typing import Any, cast

import numpy as np
import torch

from gradfold._checkpoint.serialization import pack, unpack
from gradfold._checkpoint.state.attributes import MAX_BYTES, replace_content, sample_of, size_of
from gradfold._checkpoint.state.data_position import is_a
from gradfold._checkpoint.state.variables import hashes
from gradfold._torch_utils.devices import device_of, placed, tensors_in
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

# Callbacks of these libraries save what they need. Their remaining attributes describe progress
# bars and files.
_LIBRARIES = ("gradfold", "transformers", "lightning", "pytorch_lightning")
_BASES = ("Callback", "TrainerCallback", "ExportableState")
# Objects of these packages and classes are no plain ones. Other parts of a checkpoint have their
# state, or it belongs to the process.
_MACHINERY_PACKAGES = frozenset(
    (*_LIBRARIES, *sys.stdlib_module_names, "lightning_fabric", "torch", "torchao", "accelerate")
) | {"bitsandbytes", "datasets", "deepspeed", "tokenizers", "omegaconf", "tqdm", "wandb"}
_MACHINERY_CLASSES = (
    *_BASES,
    *("type", "Enum", "Tensor", "Module", "Optimizer", "LRScheduler", "Logger"),
    *("Dataset", "DataLoader", "Sampler", "LightningDataModule", "Trainer"),
)
# Attributes of transformers' Trainer and of TRL.
_NOT_WATCHED = (
    *("data_collator", "train_dataset", "eval_dataset"),  # these are read ahead of the step
    *("lr_scheduler", "current_flos"),  # these are saved by themselves
    *("push_in_progress", "environments"),  # these belong to the process
)
_MAX_ITEMS = 64  # a longer list or dict is data, and is not searched for objects


def _is_of_library(kind: type) -> bool:
    return kind.__module__.partition(".")[0] in _LIBRARIES and kind.__name__ not in _BASES


def _packed(value: object) -> bytes | None:
    """Returns None if the value is too large, or not plain."""
    return pack(value).tobytes() if _size_of(value) <= MAX_BYTES else None


def _size_of(value: object) -> float:
    try:
        return size_of(value)
    except RecursionError:  # a container that contains itself
        return math.inf


def _lacks_factory(old: object, new: object) -> bool:
    """True if a defaultdict of the checkpoint has none in this process to give it its factory."""
    if isinstance(new, collections.defaultdict) and not isinstance(old, collections.defaultdict):
        return True
    if not isinstance(new, dict):
        return isinstance(new, (list, tuple)) and any(_lacks_factory(None, item) for item in new)
    known = old if isinstance(old, dict) else {}
    return any(_lacks_factory(known.get(key), item) for key, item in new.items())


def extra_attributes(obj: object, known: Collection[str]) -> dict[str, torch.Tensor | None]:
    """Packs the attributes that are not among the known ones. None stands for other than data."""
    packed = {key: _packed(value) for key, value in vars(obj).items() if key not in known}
    return {
        key: None if data is None else torch.frombuffer(bytearray(data), dtype=torch.uint8)
        for key, data in packed.items()
    }


def load_extra_attributes(obj: object, saved: Mapping[str, Any], device: torch.device) -> list[str]:
    """Takes a result of extra_attributes(). Returns the attributes that this process lacks."""
    own = vars(obj)
    for key, data in saved.items():
        if data is not None and not callable(getattr(obj, key, None)):
            value = placed(unpack(data.cpu().numpy()), own.get(key), device)
            if not _lacks_factory(own.get(key), value):
                own[key] = replace_content(own.get(key), value, overwrites_tensors=False)
    return [key for key in saved if key not in own]


class _Callback:
    """The attributes of one callback."""

    noun = "callback"

    def __init__(self, callback: object, model: torch.nn.Module):
        self._callback, self._model = callback, model
        self._extends_library = any(map(_is_of_library, type(callback).__mro__))
        self._start_time = time.time()
        self._initial = {key: _packed(value) for key, value in self._attributes().items()}
        self._loaded: set[str] = set()

    def _attributes(self) -> dict[str, Any]:
        return {
            key: value
            for key, value in getattr(self._callback, "__dict__", {}).items()
            if not (self._extends_library and key.startswith("_"))
        }

    def state(self) -> dict[str, Any]:
        values, objects, lost = {}, [], []
        for key, value in self._attributes().items():
            if type(value) is float and self._start_time <= value <= time.time():
                continue
            data = _packed(value)
            if data is None:
                if _size_of(value) == math.inf:
                    objects.append(key)
                if self._is_lost(key, value):
                    lost.append(key)
            elif key in self._loaded or data != self._initial.get(key):
                values[key] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        return {"values": values, "objects": objects, "lost": lost}

    def _is_lost(self, key: str, value: object) -> bool:
        """True for a copy of a model, for other large tensors that the model does not have, and
        for plain data that has grown too large."""
        tensors: list[torch.Tensor]
        if isinstance(value, torch.nn.Module):
            tensors = list(value.parameters())
        elif _size_of(value) == math.inf:
            return False
        elif not (tensors := list(tensors_in(value))):
            return self._initial.get(key, b"") is not None
        return bool(tensors) and not any(tensors[0] is own for own in self._model.parameters())

    def lost(self, state: Mapping[str, Any]) -> list[str]:
        """The attributes that a restart has reset."""
        return list(state["lost"])

    def reset_flags(self, state: Mapping[str, Any]) -> list[str]:
        """The booleans that the loop had changed, and that a restart does not load."""
        return []

    def missing(self, state: Mapping[str, Any]) -> list[str]:
        """The objects that the callback had in the checkpoint's process, but has not made here."""
        own = self._attributes()
        return [key for key in state["objects"] if _size_of(own.get(key)) <= MAX_BYTES]

    def load(self, state: Mapping[str, Any]) -> list[str]:
        """Sets all attributes or none. Returns those that keep the others from being set."""
        own, values = vars(self._callback), {}
        for key, data in state["values"].items():
            # Another process may set only data of the callback, and no method.
            if not callable(getattr(self._callback, key, None)):
                device = device_of(self._model)
                values[key] = placed(unpack(data.cpu().numpy()), own.get(key), device)
        unsupported_reasons = self.missing(state)
        unsupported_reasons += [
            key for key, value in values.items() if _lacks_factory(own.get(key), value)
        ]
        if not unsupported_reasons:
            for key, value in values.items():
                # A tensor of the callback may be a weight of the model, so none is overwritten.
                own[key] = replace_content(own.get(key), value, overwrites_tensors=False)
            self._loaded.update(values)
        return unsupported_reasons


class _PlainObject(_Callback):
    """The public attributes of one object that hangs on the trainer or the model.

    A flag is never loaded: it may stand for something that the process has done, such as a hook
    that it has registered.
    """

    noun = "object"

    def __init__(self, obj: object, model: torch.nn.Module):
        super().__init__(obj, model)
        self._samples = {key: _large_sample(value) for key, value in self._attributes().items()}
        self._initial_flags = self._flags()

    def _attributes(self) -> dict[str, Any]:
        own = vars(self._callback).items()
        return {key: value for key, value in own if _is_watched(key) and type(value) is not bool}

    def _flags(self) -> dict[str, bool]:
        own = vars(self._callback).items()
        return {key: value for key, value in own if _is_watched(key) and type(value) is bool}

    def state(self) -> dict[str, Any]:
        flags = dict(self._flags().items() - self._initial_flags.items())
        return super().state() | {"flags": flags}

    def reset_flags(self, state: Mapping[str, Any]) -> list[str]:
        return sorted(key for key, _ in state["flags"].items() - self._flags().items())

    def _has_changed(self, key: str) -> bool:
        return _large_sample(self._attributes().get(key)) != self._samples.get(key)

    def _is_lost(self, key: str, value: object) -> bool:
        tensor = _last_leaf(value)
        return self._has_changed(key) and not any(tensor is own for own in self._model.parameters())

    def lost(self, state: Mapping[str, Any]) -> list[str]:
        return [key for key in state["lost"] if not self._has_changed(key)]


def _is_watched(key: str) -> bool:
    return not key.startswith("_") and key not in _NOT_WATCHED


def _last_leaf(value: object, depth: int = 4) -> object:
    """The last item of nested containers, or the last trained weight of a module."""
    if isinstance(value, torch.nn.Module):
        weights = list(value.parameters())
        value = [weight for weight in weights if weight.requires_grad] or weights
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, (list, tuple, collections.deque)) and value and depth:
        return _last_leaf(value[-1], depth - 1)
    return value


def _large_sample(value: object) -> object:
    """Returns something that probably changes with a container, an array or a module, or None."""
    is_container = isinstance(value, (dict, list, tuple, collections.deque))
    leaf = _last_leaf(value)
    if isinstance(leaf, np.ndarray):
        sample = sample_of(leaf)
    elif isinstance(leaf, torch.Tensor):
        sample = _sample_of_tensor(leaf)
    else:
        sample = id(leaf) if is_container else None
    return (len(cast(Sized, value)), sample) if is_container else sample


def _sample_of_tensor(tensor: torch.Tensor) -> object:
    """An update through `data` leaves the version as it is, so some elements are read, too."""
    is_ordinary = (
        type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
    )
    if (
        not is_ordinary
        or tensor.is_meta
        or tensor.is_quantized
        or tensor.is_nested
        or not tensor.numel()
    ):
        return None
    some = tensor.detach()[tuple(slice(None, None, size // 8 + 1) for size in tensor.shape)]
    return hashes(some.contiguous()), None if tensor.is_inference() else sample_of(tensor)


def _is_plain_object(value: object) -> bool:
    if type(value) is types.SimpleNamespace:
        return True
    package = type(value).__module__.partition(".")[0]
    is_machinery = package in _MACHINERY_PACKAGES or is_a(value, *_MACHINERY_CLASSES)
    return not is_machinery and type(value).__dictoffset__ != 0


def _objects_in(name: str, holder: object) -> Iterator[tuple[str, object]]:
    """The plain objects in the public attributes of the holder, also within a list or a dict."""
    for key, value in vars(holder).items():
        if not _is_watched(key):
            continue
        items = {f"{name}.{key}": value}
        if type(value) in (dict, list, tuple) and len(value) <= _MAX_ITEMS:
            pairs = value.items() if type(value) is dict else enumerate(value)
            items = {f"{name}.{key}[{index!r}]": item for index, item in pairs}
        yield from ((path, item) for path, item in items.items() if _is_plain_object(item))


def modules_by_name(model: torch.nn.Module) -> dict[str, torch.nn.Module]:
    return dict(model.named_modules(prefix="model"))


class CallbackAttributes:
    """The attributes of a trainer's callbacks, as a stateful object.

    Make this object after the hooks that start a training.

    Args:
        with_state: The callbacks of which the library saves a state. They get no warning.
        model: Has the weights that a callback may refer to without a warning.
    """

    def __init__(
        self, callbacks: Iterable[object], with_state: Iterable[object], model: torch.nn.Module
    ):
        self._callbacks: dict[str, _Callback] = {}
        self._model = model
        self._silent: set[str] = set()
        self._saved: Mapping[str, Any] = {}
        counts: collections.Counter[str] = collections.Counter()
        has_state = set(map(id, with_state))
        for callback in callbacks:
            if not _is_of_library(type(callback)):
                kind = type(callback).__name__
                counts[kind] += 1
                name = kind if counts[kind] == 1 else f"{kind} (number {counts[kind]})"
                self._callbacks[name] = _Callback(callback, model)
                if id(callback) in has_state:
                    self._silent.add(name)

    def watch_object(self, name: str, obj: object) -> None:
        self._callbacks[name] = _PlainObject(obj, self._model)

    def watch_objects_of(self, holders: Mapping[str, object]) -> None:
        """Also saves the plain objects that hang on these, each under its first name."""
        found: dict[int, tuple[str, object]] = {}
        for name, holder in holders.items():
            for path, obj in _objects_in(name, holder):
                found.setdefault(id(obj), (path, obj))
        for path, obj in found.values():
            self.watch_object(path, obj)

    def state(self) -> dict[str, Any]:
        return {name: callback.state() for name, callback in self._callbacks.items()}

    def load(self, state: Mapping[str, Any]) -> None:
        """Takes a result of state(), for apply()."""
        self._saved = state

    @torch.no_grad()
    def apply(self) -> None:
        """Sets the loaded attributes. Call this after the hooks that start the resumed epoch."""
        saved, self._saved = self._saved, {}
        for name, callback in self._callbacks.items():
            if name not in saved:
                continue
            missing = callback.load(saved[name])
            if name in self._silent:
                continue
            if flags := callback.reset_flags(saved[name]):
                logger.warning(
                    "the restart has reset the flag %s.%s, because it may stand for something "
                    "that only the former process has done. If it belongs to the training, derive "
                    "it from the step",
                    name,
                    flags[0],
                )
            if missing and saved[name]["values"]:
                logger.warning(
                    "the %s %s starts from scratch, because no checkpoint can have its "
                    "attribute %s",
                    callback.noun,
                    name,
                    missing[0],
                )
            elif lost := callback.lost(saved[name]):
                logger.warning(
                    "the checkpoint lacks the attribute %s of the %s %s, which is a model or "
                    "larger than 1 MiB. If the training depends on it, make it a part of the model",
                    lost[0],
                    callback.noun,
                    name,
                )
