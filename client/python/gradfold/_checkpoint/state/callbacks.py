"""Checkpoints the plain attributes of a library's callbacks, such as the best loss so far.

The rule is that of `attributes`: a value is saved if the loop has changed it, and if it consists of
numbers, strings and tensors of at most 1 MiB. What a callback sets when the training starts belongs
to its process, and so does a reading of the clock.

A callback may make an object at its first use, such as a file, and note that in a flag. If a
restarted process lacks such an object, the callback keeps all of its initial attributes.
"""

import collections
import logging
import math
import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch

from gradfold._checkpoint.serialization import pack, unpack
from gradfold._checkpoint.state.attributes import MAX_BYTES, replace_content, size_of
from gradfold._torch_utils.devices import device_of, placed, tensors_in
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

# Callbacks of these libraries save what they need. Their remaining attributes describe progress
# bars and files.
_LIBRARIES = ("gradfold", "transformers", "lightning", "pytorch_lightning")
_BASES = ("Callback", "TrainerCallback", "ExportableState")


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
            if missing and saved[name]["values"]:
                logger.warning(
                    "the callback %s starts from scratch, because no checkpoint can have its "
                    "attribute %s",
                    name,
                    missing[0],
                )
            elif saved[name]["lost"]:
                logger.warning(
                    "the checkpoint lacks the attribute %s of the callback %s, which is a model or "
                    "larger than 1 MiB. If the training depends on it, make it a part of the model",
                    saved[name]["lost"][0],
                    name,
                )
