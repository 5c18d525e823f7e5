"""The messages of proto/gradfold.proto. protoc reads that file, and Google's protobuf is the codec.

Tests also send invalid requests. So here an enum takes any number, a string any bytes, and a oneof
several members."""

import subprocess
import warnings
from pathlib import Path

# Warnings are errors in the tests, but the protobuf 3.21 of Debian 13 has deprecated code.
with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)
    from google.protobuf import descriptor_pb2, message_factory
    from google.protobuf.internal.encoder import _VarintBytes as varint
    from google.protobuf.message import DecodeError

Field = descriptor_pb2.FieldDescriptorProto
_FOLDER = Path(__file__).resolve().parents[2] / "proto"


def _read_schema():
    command = ["protoc", "--descriptor_set_out=/dev/stdout", "gradfold.proto"]
    files = descriptor_pb2.FileDescriptorSet.FromString(
        subprocess.check_output(command, cwd=_FOLDER)
    )
    return files.file[0]


def _lenient_classes(strict):
    schema = descriptor_pb2.FileDescriptorProto.FromString(strict.SerializeToString())
    numbers = {value.name: value.number for enum in schema.enum_type for value in enum.value}
    for message in schema.message_type:
        message.ClearField("oneof_decl")
        for field in message.field:
            field.ClearField("oneof_index")
            if field.type == Field.TYPE_STRING:
                field.type = Field.TYPE_BYTES
            if field.type == Field.TYPE_ENUM:
                field.type = Field.TYPE_INT64
                field.ClearField("type_name")
                if field.default_value:
                    field.default_value = str(numbers[field.default_value])
    classes = message_factory.GetMessages([schema]).values()
    return {kind.DESCRIPTOR.name: kind for kind in classes}


_SCHEMA = _read_schema()
_CLASSES = _lenient_classes(_SCHEMA)
FIELDS = {kind.name: {field.name: field for field in kind.field} for kind in _SCHEMA.message_type}


class Message:
    """A message whose fields are plain values and lists. None stands for an absent field."""

    def __init__(self, kind, /, **fields):
        vars(self).update(_kind=kind, **fields)

    def __getattr__(self, name):
        """Returns the default of an absent field."""
        if name.startswith("_") or name not in FIELDS[self._kind]:
            raise AttributeError(name)
        field = FIELDS[self._kind][name]
        if field.type == Field.TYPE_MESSAGE and field.label != Field.LABEL_REPEATED:
            return None
        return _plain(field, getattr(_CLASSES[self._kind](), name))

    def __eq__(self, other):
        return isinstance(other, Message) and vars(self) == vars(other)

    def __repr__(self):
        return f"{self._kind}({_native(self)})"

    def has(self, name):
        return name in vars(self)

    def copy(self, **changes):
        fields = vars(self) | changes
        return new(fields.pop("_kind"), **fields)

    def encode(self):
        return _native(self).SerializeToString()


def new(kind, /, **fields):
    return Message(kind, **{name: value for name, value in fields.items() if value is not None})


def decode(kind, data, is_strict=True):
    """Raises DecodeError, also for an unknown field, and for numbers that are not packed."""
    message = _CLASSES[kind].FromString(bytes(data))
    message.DiscardUnknownFields()
    if is_strict and message.ByteSize() != len(data):
        raise DecodeError(f"a {kind} has bytes that the protocol does not describe")
    return _from_native(message)


def bytes_field(number, payload):
    """For a header that no encoder would write."""
    return varint(number << 3 | 2) + varint(len(payload)) + payload


def _native(value):
    if isinstance(value, Message):
        fields = {name: _native(item) for name, item in vars(value).items() if name != "_kind"}
        return _CLASSES[value._kind](**fields)
    if isinstance(value, (list, tuple)):
        return [_native(item) for item in value]
    return value.encode() if isinstance(value, str) else value


def _from_native(message):
    kind = message.DESCRIPTOR.name
    fields = FIELDS[kind]
    return Message(kind, **{f.name: _plain(fields[f.name], v) for f, v in message.ListFields()})


def _plain(field, value):
    converters = {Field.TYPE_MESSAGE: _from_native, Field.TYPE_STRING: bytes.decode}
    convert = converters.get(field.type, lambda item: item)
    return list(map(convert, value)) if field.label == Field.LABEL_REPEATED else convert(value)
