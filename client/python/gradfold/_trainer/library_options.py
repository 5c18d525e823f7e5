"""Tells an option that an upgrade of a library has added or removed from one that a script has set.

An option that only the job or only the worker has is harmless if it has its default on that side.
The worker asks its libraries for their defaults. The job's settings list the options that its
script has set. Jobs of gradfold 0.18.0 and earlier lack that list, so their values are accepted.
"""

import contextlib
import copy
import dataclasses
import dis
import enum
import inspect
import json
from collections.abc import Iterator, Mapping
from typing import Any

from gradfold._elastic import adapter
from gradfold._elastic.adapter import Lines
from gradfold._elastic.log import log_line
from gradfold._training.upgrade.adapters import Difference

SET_KEY = "(options that the script has set)"

_ABSENT: Any = object()
_WHOLE_DICT_LENGTH = 20_000  # of a longer dict, the settings have only a checksum
_EMPTY: tuple[Any, ...] = (None, "", [], {})  # libraries write these in place of each other
_UNSET: tuple[Any, ...] = (None, "default")  # a library's own entries in a plain dict
_FILLED_DICTS = {"fsdp_config", "rope_parameters"}  # a helper of `__post_init__()` completes these
_LABEL_NAMES = ("id2label", "label2id")  # the library converts these, but the script chooses them
_ADVICE = (
    "Only one side has this option, and not with its default. Remove it from the script, or use "
    "the script and the libraries with which the job began"
)


def _as_json(value: Any) -> Any:
    if isinstance(value, enum.Enum):
        return value.value
    if isinstance(value, (set, frozenset)):
        return sorted(map(str, value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return vars(value)
    return str(value).removeprefix("torch.")


def _are_equal(first: Any, second: Any) -> bool:
    first, second = json.loads(json.dumps([first, second], default=_as_json, skipkeys=True))
    return bool(first == second or (first in _EMPTY and second in _EMPTY))


def _declared_defaults(owner: Any) -> dict[str, Any]:
    """An optimizer also has defaults that are no arguments of its constructor."""
    defaults = dict(vars(owner).get("defaults", {}))
    for kind in reversed(type(owner).__mro__):
        if inspect.isfunction(constructor := vars(kind).get("__init__")):
            for name, parameter in inspect.signature(constructor).parameters.items():
                defaults[name] = parameter.default
    for field in dataclasses.fields(owner) if dataclasses.is_dataclass(owner) else ():
        if field.default_factory is not dataclasses.MISSING:
            defaults[field.name] = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            defaults[field.name] = field.default
    return defaults


def _filled_names(owner: Any) -> set[str]:
    """Returns the attributes that `__post_init__()` assigns, often to derive them from others."""
    functions = (vars(kind).get("__post_init__") for kind in type(owner).__mro__)
    return {
        instruction.argval
        for function in filter(inspect.isfunction, functions)
        for instruction in dis.get_instructions(inspect.unwrap(function))
        if instruction.opname == "STORE_ATTR"
    }.difference(_LABEL_NAMES) | _FILLED_DICTS


class _Options:
    """The options of one object, such as the TrainingArguments or a model's configuration.

    Args:
        values: All options as data of JSON, also those that may differ between workers.
    """

    def __init__(self, owner: Any, values: Mapping[str, Any]) -> None:
        self._owner, self.values = owner, values
        self._defaults, self.filled = _declared_defaults(owner), _filled_names(owner)

    def inner(self, name: str) -> _Options | None:
        """Returns the options of a nested configuration, or None for any other value."""
        value, child = self.values.get(name), vars(self._owner).get(name)
        is_nested = dataclasses.is_dataclass(child) and isinstance(value, dict)
        return _Options(child, value or {}) if is_nested else None

    def _default(self, name: str) -> Any:
        return self._defaults.get(name, getattr(type(self._owner), name, None))

    def set_names(self) -> Iterator[str]:
        """Omits what the library may have derived, because only a trial could tell."""
        for name, value in self.values.items():
            default = self._default(name)
            may_be_derived = name in self.filled and default in (None, False)
            if inner := self.inner(name):
                yield from (f"{name}.{inner_name}" for inner_name in inner.set_names())
            elif not may_be_derived and not _are_equal(value, default):
                yield name

    def has_default(self, name: str) -> bool:
        if inner := self.inner(name):
            return not any(inner.set_names())
        default = self._default(name)
        return _are_equal(self.values[name], default) or self.is_derived_from(name, default)

    def is_derived_from(self, name: str, given: Any) -> bool:
        """True if the library turns the given value of an option into the present one."""
        if not hasattr(self._owner, "__post_init__"):
            return False
        trial = copy.copy(self._owner)
        with contextlib.suppress(Exception):  # the option cannot be assigned
            setattr(trial, name, copy.deepcopy(given))
            with contextlib.suppress(
                Exception
            ):  # GRPOConfig refuses the values that it has derived
                trial.__post_init__()
            return _are_equal(getattr(trial, name), getattr(self._owner, name))
        return False


def _text(value: Any) -> str | None:
    return None if value is _ABSENT else adapter.whole_text(value)


def _names_in(of_job: Mapping[str, Any], own: Mapping[str, Any]) -> list[str]:
    return sorted(of_job.keys() | own.keys())


def _dicts_agree(options: _Options, name: str, of_job: Any, own: Any) -> bool:
    """A library may add entries to a plain dict, such as `fsdp_config`, or remove some."""
    only_own = {key: value for key, value in own.items() if key not in of_job}
    if any(of_job[key] != own[key] for key in of_job.keys() & own.keys()):
        return False
    if name in options.filled:  # the library has written its own switches into the dict
        # Elsewhere, a missing switch can mean True, as "truncate" does in `rope_parameters`.
        off = (*_UNSET, False) if name == "fsdp_config" else _UNSET
        only_own = {key: value for key, value in only_own.items() if value not in off}
        of_job = {key: value for key, value in of_job.items() if value not in off or key in own}
    if of_job.keys() - own.keys():
        return False
    common = {key: value for key, value in own.items() if key not in only_own}
    return not only_own or options.is_derived_from(name, common)


def _difference(
    key: str, options: _Options, name: str, of_job: Any, own: Any, set_in_job: set[str]
) -> Difference | None:
    if of_job == own:
        return None
    if of_job is _ABSENT or own is _ABSENT:
        is_harmless = name not in options.values if own is _ABSENT else options.has_default(name)
        if is_harmless and not any(f"{other}.".startswith(f"{key}.") for other in set_in_job):
            return None
        return Difference(key, _text(of_job), _text(own), _ADVICE)
    inner = options.inner(name)
    if inner is not None and (of_job is None or isinstance(of_job, dict)):
        for child in _names_in(of_job or {}, own):
            values = (of_job or {}).get(child, _ABSENT), own.get(child, _ABSENT)
            is_local = child not in own and child in inner.values
            found = _difference(f"{key}.{child}", inner, child, *values, set_in_job)
            if found and not is_local:
                return found
        return None
    if of_job in _EMPTY and own in _EMPTY:
        return None
    if all(value is None or isinstance(value, dict) for value in (of_job, own)):
        if _dicts_agree(options, name, of_job or {}, own or {}):
            return None
    are_off = all(value is None or value is False for value in (of_job, own))
    if are_off and key not in set_in_job and options.has_default(name):
        return None
    return Difference(key, _text(of_job), _text(own))


def _first_entries(beginning: str) -> dict[str, Any]:
    """Returns the entries that are complete in the beginning of a dict's text."""
    while beginning := beginning.rpartition(",")[0]:
        with contextlib.suppress(json.JSONDecodeError):
            return dict(json.loads(beginning + "}"))
    return {}


def _may_be(shortened: str, key: str, options: _Options, name: str, own: Any) -> bool:
    """Older jobs have only the checksum and the beginning of a long dict."""
    beginning = shortened.partition(" ")[2]
    has_options = options.inner(name) is not None or name in options.filled
    if not has_options or not beginning.startswith("{"):
        return False
    if isinstance(own, dict):
        of_job = {
            entry: value for entry, value in _first_entries(beginning).items() if entry in own
        }
        if _difference(key, options, name, of_job, {entry: own[entry] for entry in of_job}, set()):
            return False
    log_line(
        f"'{key}' differs from the job's, as it does after an upgrade of a library. The job "
        "continues, because it has recorded only a checksum of those options",
        is_warning=True,
    )
    return True


class LibraryOptions:
    """All objects from which a Trainer's settings come, by the prefix of their keys."""

    def __init__(self) -> None:
        self._groups: dict[str, _Options] = {}
        self._compared: dict[str, Any] = {}  # the values that are among the settings, by key

    def add(
        self, prefix: str, owner: Any, values: Mapping[str, Any], compared: Mapping[str, Any]
    ) -> None:
        self._groups[prefix] = _Options(owner, values)
        self._compared |= compared

    def _find(self, key: str) -> tuple[str, str] | None:
        """Returns the prefix and the option's name, or None for a setting of gradfold itself."""
        for prefix, options in self._groups.items():
            name = key.removeprefix(prefix)
            is_option = name in options.values or (name.isidentifier() and key != "local_steps")
            if key.startswith(prefix) and is_option:
                return prefix, name
        return None

    def lines(self, keys: Mapping[str, Any]) -> Lines:
        """Returns the list of set options, and those of `keys` that must not be shortened."""
        names = [
            f"{prefix}{name}"
            for prefix, options in self._groups.items()
            for name in options.set_names()
            if f"{prefix}{name.partition('.')[0]}" in keys or prefix.endswith(" ")
        ]
        lines = {SET_KEY: json.dumps(sorted(names))}
        for key, value in self._compared.items():
            if key in keys and isinstance(value, dict) and not key.endswith(_LABEL_NAMES):
                text = adapter.whole_text(value)
                lines[key] = text if len(text) <= _WHOLE_DICT_LENGTH else adapter.shortened(text)
        return lines

    def difference(self, key: str, of_job: Lines, own: Lines) -> Difference | None:
        """Judges a setting whose texts differ. Returns None if that is harmless."""
        as_text = Difference(key, of_job.get(key), own.get(key))
        prefix, name = self._find(key) or (None, "")
        if prefix is None or (key in own and key not in self._compared):
            return as_text
        if not any(other.startswith(prefix) for other in of_job):  # such as a new callback
            return as_text
        options, value = self._groups[prefix], self._compared[key] if key in own else _ABSENT
        text = of_job.get(key)
        if value is not _ABSENT:
            forms = value, options.values[name]  # format 0 has the paths in a dict, too
            if any(text == adapter.shortened(adapter.whole_text(form)) for form in forms):
                return None
        is_shortened = text is not None and text.startswith("#")
        if is_shortened and value is not _ABSENT:
            return None if _may_be(str(text), key, options, name, value) else as_text
        saved = _ABSENT if text is None else text if is_shortened else json.loads(text)
        set_in_job = set(json.loads(of_job.get(SET_KEY, "[]")))
        return _difference(key, options, name, saved, value, set_in_job)
