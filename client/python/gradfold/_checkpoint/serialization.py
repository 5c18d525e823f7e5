"""Converts a state dict to bytes, and back.

The bytes contain numbers and strings, never code. So a process can load what another process sent.

    8 bytes: length of the JSON | JSON | the tensors of the state, one after the other

In the JSON, an object has one member, which tells its type: {"tensor": …}, {"dict": …}. Lists,
numbers, text and None stand for themselves. A tensor that occurs twice, such as a tied weight, is
stored once.

Another process may have forged the bytes. So unpack() limits what few bytes can stand for, and
checks the types of the parts that gradfold reads. It cannot know which numbers make sense.
"""

import collections
import contextlib
import itertools
import json
import math
import sys
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from gradfold._torch_utils.devices import WAS_ON_DEVICE, check_device
from gradfold._torch_utils.dtensor import inner_tensors, is_opaque, local
from gradfold._torch_utils.memory import Bytes, memory_of
from gradfold._torch_utils.streams import on_host
from gradfold._util.log import printable

StateDict = dict[str, Any]
Schema = type | tuple["Schema", ...] | list[Any] | dict[Any, Any]  # see checked()

_LENGTH_BYTES = 8
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
_GROWTH = 16  # repeated tensors may have so many times the bytes of their state, and _SPARE more
_SPARE = 1 << 20  # bytes
_MAX_DEPTH = 300  # levels of JSON. With a high recursion limit, deeper ones overflow the stack
_MAX_DIMENSIONS = 64  # most dimensions of a tensor, as in most operations of PyTorch
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_RUN = 1 << 16  # elements whose bits are added to one number of a hash
_RUNS = 64  # runs that one kernel of a device adds; the kernel may convert them to int64 first
_PLAIN = (bool, int, float, str)
_MAPPINGS: dict[str, Any] = {
    kind.__name__: kind
    for kind in (dict, collections.OrderedDict, collections.Counter, collections.defaultdict)
}
_SEQUENCES = {kind.__name__: kind for kind in (tuple, set, frozenset, collections.deque)}
_CONVERSIONS: dict[str, Callable[[Any], Any]] = {
    "dtype": _DTYPES.__getitem__,
    "device": torch.device,
    "bytes": bytes.fromhex,
    "complex": lambda pair: complex(*pair),
}


def pack(state: object) -> Bytes:
    """Returns a copy of the state as bytes. The state may contain tensors, arrays, numbers, text
    and None, in the usual containers."""
    return np.concatenate([memory_of(blob) for blob in on_host(to_blobs(state))])


def to_blobs(state: object) -> list[torch.Tensor]:
    """Returns the bytes of pack() as flat uint8 tensors: the JSON, and a view of each tensor."""
    writer = _Writer()
    text = json.dumps(writer.describe(state)).encode()
    text += b" " * (-len(text) % _LENGTH_BYTES)
    head = bytearray(len(text).to_bytes(_LENGTH_BYTES, "little") + text)
    return [torch.frombuffer(head, dtype=torch.uint8), *writer.tensors]


def without_functions(state: object) -> object:
    """Returns the state of a scheduler without its functions, also those of schedulers that it
    contains. The scheduler that loads the state has these functions, too."""
    if type(state) is dict:
        return {
            key: without_functions(value) for key, value in state.items() if not callable(value)
        }
    if type(state) is list:
        return [without_functions(value) for value in state]
    return state


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """Turns any failure with a state into one error without control characters."""
    try:
        yield
    except Exception as error:
        kind, text = type(error), printable(str(error))
        if kind not in (TypeError, ValueError) or not text.startswith("cannot "):
            name = "" if kind is ValueError else f"{kind.__name__}: "
            kind, text = ValueError, f"cannot load the checkpoint: {name}{text}"
        raise kind(text).with_traceback(error.__traceback__) from None


@loading()
def unpack(data: Bytes, schema: Schema = object) -> Any:
    """Reverses pack(), and checks the schema. Tensors are on the CPU: see devices.placed()."""
    offset = _LENGTH_BYTES + int.from_bytes(bytes(data[:_LENGTH_BYTES]), "little")

    def next_tensor(size: int) -> Bytes:
        nonlocal offset
        offset += size
        return np.frombuffer(data, np.uint8, size, offset - size).copy()

    return checked(_read(data[:offset], next_tensor, len(data)), schema)


@loading()
def from_blobs(blobs: Sequence[Bytes]) -> StateDict:
    """Reverses to_blobs() for a dictionary. Its tensors use the memory of the blobs."""
    tensors = iter(blobs[1:])
    state: StateDict = checked(_read(blobs[0], lambda _: next(tensors), sum(map(len, blobs))), dict)
    return state


def _read(head: Bytes, next_tensor: Callable[[int], Bytes], total_bytes: int) -> object:
    text = bytes(head[_LENGTH_BYTES:])
    _require(_depth(text) <= _MAX_DEPTH, "its containers are nested too deeply")
    return _Reader(next_tensor, _GROWTH * total_bytes + _SPARE).read(json.loads(text.decode()))


def checked(state: Any, schema: Schema) -> Any:
    """Returns the state if it matches the schema, and raises ValueError otherwise.

    A schema is a type, a tuple of alternatives, [schema] for a list, {str: schema} for a dict of
    names, or a dict with a schema for some keys. A missing key counts as None. Integer keys are
    the indices of a list.
    """
    _require(_matches(state, schema), "a part is missing or has a different type")
    return state


def _matches(value: object, schema: Schema) -> bool:
    if isinstance(schema, type):
        return isinstance(value, schema)
    if isinstance(schema, tuple):
        return any(_matches(value, alternative) for alternative in schema)
    if isinstance(schema, list):
        return isinstance(value, list) and all(_matches(item, schema[0]) for item in value)
    if 0 in schema:
        return (
            isinstance(value, list)
            and len(value) == len(schema)
            and all(map(_matches, value, schema.values()))
        )
    if str in schema:
        return isinstance(value, dict) and all(
            isinstance(key, str) and _matches(item, schema[str]) for key, item in value.items()
        )
    return isinstance(value, dict) and all(_matches(value.get(key), schema[key]) for key in schema)


def _require(condition: bool, otherwise: str) -> None:
    if not condition:
        raise ValueError(f"cannot load the checkpoint: {otherwise}")


def _depth(text: bytes) -> int:
    """The deepest level of brackets in JSON, outside of its strings."""
    codes = np.frombuffer(text.replace(b"\\\\", b"").replace(b'\\"', b""), np.uint8)
    outside = codes[~np.logical_xor.accumulate(codes == ord('"'))] | 32  # a [ becomes a {
    steps = (outside == ord("{")).view(np.int8) - (outside == ord("}")).view(np.int8)
    return int(steps.cumsum(dtype=np.int32).max(initial=0))


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """The bytes of a tensor in row-major order, on its device. A view, if it lies so in memory."""
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous()
    flat = flat.as_strided([flat.numel()], [1])  # reshape() keeps the stride of a single element
    return flat.view(torch.uint8)


def hash_of(tensor: torch.Tensor) -> int:
    """A 32-bit hash of the bits of a tensor, which may be composed of several ones. The hash
    adds elements, so their order hardly matters: see hash_of_order()."""
    if is_opaque(tensor):
        return zlib.crc32(repr([hash_of(inner) for inner in inner_tensors(tensor)]).encode())
    values = integers(tensor)
    end = 0 if values.device.type == "cpu" else len(values) // _RUN * _RUN
    sums = [rows.sum(1) for rows in torch.split(values[:end].view(-1, _RUN), _RUNS)] if end else []
    if end == 0 or end < len(values):
        sums.append(torch.stack([run.sum() for run in torch.split(values[end:], _RUN)]))
    return zlib.crc32(repr(torch.cat(sums).tolist()).encode())


def hash_of_order(tensor: torch.Tensor) -> int:
    """A hash of the first elements in their order. It tells two permutations or masks apart."""
    return (
        0
        if is_opaque(tensor)
        else zlib.crc32(memory_of(bytes_of(integers(tensor)[:_RUN].cpu())).data)
    )


def integers(tensor: torch.Tensor) -> torch.Tensor:
    """The bits of a tensor as an array of integers."""
    flat: torch.Tensor = local(tensor).detach().contiguous().reshape(-1)
    if flat.is_complex():
        flat = torch.view_as_real(flat).reshape(-1)
    return flat.view(_INTEGERS[flat.element_size()])


class _Writer:
    """Describes a state for JSON, and collects the bytes of its tensors."""

    def __init__(self) -> None:
        self.tensors: list[torch.Tensor] = []
        self._known: dict[object, int] = {}
        self._repeat_budget = _SPARE  # bytes of repeated tensors that a reader still accepts

    def describe(self, value: object) -> object:
        if value is None or type(value) in _PLAIN:
            return value
        if isinstance(value, torch.Tensor):
            return self._tensor(value)
        if isinstance(value, (torch.dtype, torch.device)):
            return {type(value).__name__: str(value)}
        if isinstance(value, complex):
            return {"complex": [value.real, value.imag]}
        if isinstance(value, bytes):
            return {"bytes": value.hex()}
        if isinstance(value, np.generic) and value.dtype.kind in "biufc":
            return self.describe(value.item())
        if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
            return {"array": self._tensor(torch.from_numpy(np.asarray(value, order="C")))}
        return self._container(value)

    def _container(self, value: Any) -> Any:
        kind = type(value).__name__
        if type(value) is list:
            return [self.describe(item) for item in value]
        if isinstance(value, dict):
            kind = kind if kind in _MAPPINGS else "dict"  # such as the hparams of Lightning
            return {
                kind: [[self.describe(key), self.describe(item)] for key, item in value.items()]
            }
        if type(value) is collections.deque and value.maxlen is not None:
            return {"bounded": self.describe([list(value), value.maxlen])}
        if isinstance(value, tuple):
            kind = "tuple"
        if kind == "tuple" or type(value) is _SEQUENCES.get(kind):
            return {kind: [self.describe(item) for item in value]}
        for plain in _PLAIN:  # a subclass, such as an IntEnum
            if isinstance(value, plain):
                return plain(value)
        raise TypeError(
            f"cannot save or send a {kind}: a checkpoint may contain tensors, numbers and strings"
        )

    def _tensor(self, value: torch.Tensor) -> object:
        if hasattr(value, "__tensor_flatten__"):
            return self._composed(value)
        if value.layout != torch.strided or value.is_quantized or value.is_meta:
            raise TypeError(
                f"cannot save or send this tensor: dtype {value.dtype}, layout "
                f"{value.layout}, device {value.device}"
            )
        check_device(value.device)
        place = (
            value.data_ptr(),
            str(value.device),
            str(value.dtype),
            tuple(value.shape),
            value.stride(),
        )
        size = value.numel() * value.element_size()
        if 0 < size <= self._repeat_budget and place in self._known:
            self._repeat_budget -= size
            return {"same": self._known[place]}
        self._repeat_budget += _GROWTH * size
        self._known[place] = len(self.tensors)
        # The dimensions in the order of memory.
        order = sorted(range(value.dim()), key=lambda i: -value.stride()[i])
        self.tensors.append(bytes_of(value.permute(order)))
        description: list[object] = [str(value.dtype), list(value.shape), order]
        if value.device.type != "cpu" or getattr(value, WAS_ON_DEVICE, False):
            description.append(True)
        return {"tensor": description}

    def _composed(self, value: Any) -> Any:
        """Describes a tensor that consists of others, such as an 8-bit state with its scales."""
        names, context = value.__tensor_flatten__()
        kind = type(value)
        return {
            "composed": [
                kind.__module__,
                kind.__qualname__,
                list(value.shape),
                list(value.stride()),
                self.describe(context),
                [[name, self._tensor(getattr(value, name))] for name in names],
            ]
        }


class _Reader:
    """Reads the tensors in the order in which the JSON names them.

    `limit` bounds the bytes of all repeated tensors, and the elements of one tensor.
    """

    def __init__(self, next_tensor: Callable[[int], Bytes], limit: float):
        self._next_tensor, self._limit, self._repeated = next_tensor, limit, 0
        self._tensors: list[torch.Tensor] = []

    def read(self, value: Any) -> Any:
        if isinstance(value, list):
            return [self.read(item) for item in value]
        if not isinstance(value, dict):
            return value
        [(kind, content)] = value.items()
        if kind in _MAPPINGS:
            pairs = {self.read(key): self.read(item) for key, item in content}
            if kind == "defaultdict":
                return collections.defaultdict(None, pairs)
            return _MAPPINGS[kind](pairs)
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](self.read(item) for item in content)
        if kind == "same":  # PyTorch may copy the tensor for each place
            tensor = self._tensors[content]
            self._repeated += tensor.numel() * tensor.element_size()
            _require(self._repeated <= self._limit, "it refers to the same tensors too often")
            return tensor
        if kind == "array":
            return self.read(content).numpy()
        if kind == "bounded":
            return collections.deque(*checked(self.read(content), {0: list, 1: int}))
        return {**_CONVERSIONS, "tensor": self._tensor, "composed": self._composed}[kind](content)

    def _check_shape(self, shape: list[int]) -> None:
        """A tensor without elements needs no bytes, but a loop over it makes each of its rows."""
        _require(len(checked(shape, [int])) <= _MAX_DIMENSIONS, "a tensor has too many dimensions")
        _require(min(shape, default=0) >= 0, "a tensor has a negative size")
        _require(
            math.prod(itertools.takewhile(bool, shape)) <= self._limit,
            "a tensor is too large for the bytes of the state",
        )

    def _tensor(self, content: list[Any]) -> torch.Tensor:
        name, shape, order, *on_device = content
        self._check_shape(shape)
        _require(
            sorted(order) == list(range(len(shape))), "a tensor has an invalid order of dimensions"
        )
        _require(not name.startswith("torch.q"), "a tensor is quantized, but has no scale")
        dtype, stored = _DTYPES[name], [shape[i] for i in order]
        size = math.prod(shape) * torch.empty(0, dtype=dtype, device="cpu").element_size()
        memory = self._next_tensor(size)
        tensor = (
            torch.from_numpy(memory).view(dtype)
            if size
            else torch.empty(0, dtype=dtype, device="cpu")
        )
        inverse = sorted(range(len(order)), key=order.__getitem__)
        self._tensors.append(tensor.view(stored).permute(inverse))
        if on_device:
            setattr(self._tensors[-1], WAS_ON_DEVICE, True)
        return self._tensors[-1]

    def _composed(self, content: list[Any]) -> Any:
        """Only classes of modules that this script has imported itself are used. getattr() could
        import more: some packages load their modules on demand."""
        module, name, shape, stride, context, inner = content
        kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        if not (isinstance(kind, type) and issubclass(kind, torch.Tensor)):
            raise TypeError(
                f"cannot load a tensor of the type {module}.{name}: import {module} before"
            )
        self._check_shape(shape)
        tensors = {key: self.read(tensor) for key, tensor in inner}
        unflatten = kind.__tensor_unflatten__  # type: ignore[attr-defined]
        return unflatten(tensors, self.read(context), shape, stride)
