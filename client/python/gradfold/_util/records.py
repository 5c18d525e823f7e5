"""Dataclasses as JSON, for what launchers tell each other and keep on their disks."""

import dataclasses
import enum
import functools
import json
import types
import typing
from typing import Any, TypeVar

Record = TypeVar("Record")


def encode(record: object) -> bytes:
    """Omits the fields that have their default, because a lease is sent each second."""
    return json.dumps(record, default=_fields_of, separators=(",", ":")).encode()


def _fields_of(record: object) -> object:
    if isinstance(record, enum.Enum):
        return record.name
    defaults = vars(type(record))
    return {
        name: value
        for name, value in vars(record).items()
        if name not in defaults or value != defaults[name]
    }


def decode(kind: type[Record], data: bytes) -> Record:
    """Raises ValueError if the data is not a result of encode() for this type."""
    return from_fields(kind, json.loads(data))


def from_fields(kind: type[Record], fields: object) -> Record:
    try:
        return typing.cast(Record, _converted(kind, fields))
    except (AttributeError, KeyError, TypeError) as error:
        raise ValueError(f"cannot read a {kind.__name__}: {error!r}") from None


_types_of_fields = functools.cache(typing.get_type_hints)


def _converted(kind: Any, value: Any) -> Any:
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (types.UnionType, typing.Union):  # always `X | None`
        return None if value is None else _converted(arguments[0], value)
    if origin is list:
        return [_converted(arguments[0], item) for item in value]
    if isinstance(kind, enum.EnumMeta):
        return kind[value]
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        fields = _types_of_fields(kind)
        return kind(**{name: _converted(fields[name], item) for name, item in value.items()})
    if isinstance(kind, type) and issubclass(kind, tuple):
        return kind(*value)
    return value
