"""Converts the state of a training to bytes, and back.

The bytes contain numbers and text, never code. So a process can load what another process sent.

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
import types
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradfold._log import printable
from gradfold._torch_utils.devices import WAS_ON_DEVICE, check_device
from gradfold._torch_utils.dtensor import is_opaque, local
from gradfold._torch_utils.streams import download, has_streams

Pieces = list[NDArray[Any]]  # arrays of bytes that follow each other

_LENGTH_BYTES = 8
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}
_GROWTH = 16  # repeated tensors may have so many times the bytes of their state, and _SPARE more
_SPARE = 1 << 20  # bytes
_DEPTH = 300  # levels of JSON. With a high recursion limit, deeper ones overflow the stack
_DIMENSIONS = 64  # of a tensor, as in most operations of PyTorch
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_RUN = 1 << 16  # elements whose bits are added to one number of a hash
_RUNS = 64  # that one kernel of a device adds; it may convert them to int64 first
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


def pack(state: Any) -> NDArray[Any]:
    """Returns a copy of the state as bytes. The state may contain tensors, arrays, numbers, text
    and None, in the usual containers."""
    return np.concatenate(pieces(state))


def pieces(state: Any) -> Pieces:
    """Returns the bytes of pack() in pieces, without a copy of the tensors in host memory. The
    first piece has everything before the tensors, and its length is a multiple of 8."""
    writer = _Writer()
    text = json.dumps(writer.describe(state)).encode()
    download(writer.copies)
    text += b" " * (-len(text) % _LENGTH_BYTES)
    head = len(text).to_bytes(_LENGTH_BYTES, "little") + text
    return [np.frombuffer(head, np.uint8), *writer.tensors]


def size_of(data: Pieces) -> int:
    """The number of bytes in all pieces."""
    return sum(piece.size for piece in data)


def without_functions(state: Any) -> Any:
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
            kind, text = ValueError, f"cannot load the state: {name}{text}"
        raise kind(text).with_traceback(error.__traceback__) from None


@loading()
def unpack(data: Any, form: Any = object) -> Any:
    """Returns the state from which pack() made the bytes. Its tensors are in host memory: see
    _devices.placed().

    form: as for checked()"""
    end = _LENGTH_BYTES + int.from_bytes(bytes(data[:_LENGTH_BYTES]), "little")
    text = bytes(data[_LENGTH_BYTES:end])
    _require(_depth(text) <= _DEPTH, "its containers are nested too deeply")
    reader = _Reader(data, end, _GROWTH * len(data) + _SPARE)
    return checked(reader.read(json.loads(text.decode())), form)


def checked(state: Any, form: Any) -> Any:
    """Returns the state, if it has the form. A form is a type, a tuple of alternative forms, [form]
    for a list, {str: form} for a dictionary of names, or a dictionary with a form for some keys.
    A missing key counts as None. Numbers as keys are the places of a list."""
    _require(_has_form(state, form), "a part is missing or has another type")
    return state


def _has_form(value: Any, form: Any) -> bool:
    if isinstance(form, type):
        return isinstance(value, form)
    if isinstance(form, tuple):
        return any(_has_form(value, one) for one in form)
    if isinstance(form, list):
        return isinstance(value, list) and all(_has_form(item, form[0]) for item in value)
    if 0 in form:
        return (
            isinstance(value, list)
            and len(value) == len(form)
            and all(map(_has_form, value, form.values()))
        )
    if str in form:
        return isinstance(value, dict) and all(
            isinstance(key, str) and _has_form(item, form[str]) for key, item in value.items()
        )
    return isinstance(value, dict) and all(_has_form(value.get(key), form[key]) for key in form)


def _require(condition: bool, otherwise: str) -> None:
    if not condition:
        raise ValueError(f"cannot load the state: {otherwise}")


def _depth(text: bytes) -> int:
    """The deepest level of brackets in JSON, outside of its strings."""
    codes = np.frombuffer(text.replace(b"\\\\", b"").replace(b'\\"', b""), np.uint8)
    outside = codes[~np.logical_xor.accumulate(codes == ord('"'))] | 32  # a [ becomes a {
    steps = (outside == ord("{")).view(np.int8) - (outside == ord("}")).view(np.int8)
    return int(steps.cumsum(dtype=np.int32).max(initial=0))


def bytes_of(tensor: torch.Tensor) -> NDArray[Any]:
    """The bytes of a tensor in row-major order, without a copy if it lies so in host memory."""
    flat = tensor.detach().resolve_conj().resolve_neg().cpu().contiguous()
    flat = flat.as_strided([flat.numel()], [1])  # reshape() keeps the stride of a single element
    return memory_of(flat)


def memory_of(flat: torch.Tensor) -> NDArray[Any]:
    """The bytes of a flat tensor in host memory, as a writable array that keeps the tensor alive.
    After numpy(), the program could never resize its tensor again."""
    data = flat.view(torch.uint8)
    if type(data) is not torch.Tensor or data.device.type != "cpu" or not data.data_ptr():
        return np.asarray(data.numpy())  # it is empty, or PyTorch says what is wrong
    return np.asarray(
        types.SimpleNamespace(
            tensor=data,
            __array_interface__={
                "version": 3,
                "typestr": "|u1",
                "data": (data.data_ptr(), False),
                "shape": tuple(data.shape),
                "strides": data.stride(),
            },
        )
    )


def hash_of(tensor: Any) -> int:
    """A 32-bit hash of the bits of a tensor, which may be composed of several ones. The hash
    adds elements, so their order hardly counts: see hash_of_order()."""
    if is_opaque(tensor):
        names, _ = tensor.__tensor_flatten__()
        return zlib.crc32(repr([hash_of(getattr(tensor, name)) for name in names]).encode())
    values = integers(tensor)
    end = 0 if values.device.type == "cpu" else len(values) // _RUN * _RUN
    sums = [rows.sum(1) for rows in torch.split(values[:end].view(-1, _RUN), _RUNS)] if end else []
    if end == 0 or end < len(values):
        sums.append(torch.stack([run.sum() for run in torch.split(values[end:], _RUN)]))
    return zlib.crc32(repr(torch.cat(sums).tolist()).encode())


def hash_of_order(tensor: torch.Tensor) -> int:
    """A hash of the first elements in their order. It tells two permutations or masks apart."""
    return 0 if is_opaque(tensor) else zlib.crc32(bytes_of(integers(tensor)[:_RUN]).data)


def hash_of_settings(state: Any) -> int:
    """A hash of everything in a state but weights and other floating-point tensors."""

    def settings(value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return None if value.is_floating_point() else hash_of(value)
        if isinstance(value, dict):
            return [(key, settings(item)) for key, item in value.items() if not callable(item)]
        if isinstance(value, (list, tuple)):
            return [settings(item) for item in value]
        return value if isinstance(value, _PLAIN) else None

    return zlib.crc32(repr(settings(state)).encode())


def integers(tensor: torch.Tensor) -> torch.Tensor:
    """The bits of a tensor as an array of integers."""
    flat: torch.Tensor = local(tensor).detach().contiguous().reshape(-1)
    if flat.is_complex():
        flat = torch.view_as_real(flat).reshape(-1)
    return flat.view(_INTEGERS[flat.element_size()])


class _Writer:
    """Describes a state for JSON, and collects the bytes of its tensors."""

    def __init__(self) -> None:
        self.tensors: list[NDArray[Any]] = []
        self.copies: list[Any] = []  # for download(), which fills some of `tensors`
        self._known: dict[Any, int] = {}
        self._room = _SPARE  # bytes of repeated tensors that a reader still accepts

    def describe(self, value: Any) -> Any:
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
            f"cannot save or send a {kind}: the state of a training may contain "
            "tensors, numbers and text"
        )

    def _tensor(self, value: torch.Tensor) -> Any:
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
        if 0 < size <= self._room and place in self._known:
            self._room -= size
            return {"same": self._known[place]}
        self._room += _GROWTH * size
        self._known[place] = len(self.tensors)
        order = sorted(range(value.dim()), key=lambda i: -value.stride()[i])  # as in memory
        stored = value.permute(order)
        if has_streams(value.device):
            self.copies.append((torch.empty(stored.shape, dtype=value.dtype, device="cpu"), stored))
            stored = self.copies[-1][0]
        self.tensors.append(bytes_of(stored))
        on_device = value.device.type != "cpu" or getattr(value, WAS_ON_DEVICE, False)
        return {"tensor": [str(value.dtype), list(value.shape), order, *[True] * on_device]}

    def _composed(self, value: Any) -> Any:
        """Describes a tensor that consists of others, such as an 8-bit state with its scales."""
        names, more = value.__tensor_flatten__()
        kind = type(value)
        return {
            "composed": [
                kind.__module__,
                kind.__qualname__,
                list(value.shape),
                list(value.stride()),
                self.describe(more),
                [[name, self._tensor(getattr(value, name))] for name in names],
            ]
        }


class _Reader:
    """Reads the tensors in the order in which the JSON names them.

    most: the limit for the bytes of all repeated tensors, and for the elements of one tensor"""

    def __init__(self, data: Any, at: int, most: float):
        self._data, self._at, self._most, self._repeated = data, at, most, 0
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
            _require(self._repeated <= self._most, "it repeats tensors too often")
            return tensor
        if kind == "array":
            return self.read(content).numpy()
        if kind == "bounded":
            return collections.deque(*checked(self.read(content), {0: list, 1: int}))
        return {**_CONVERSIONS, "tensor": self._tensor, "composed": self._composed}[kind](content)

    def _check_shape(self, shape: list[int]) -> None:
        """A tensor without elements needs no bytes, but a loop over it makes each of its rows."""
        _require(len(checked(shape, [int])) <= _DIMENSIONS, "a tensor has too many dimensions")
        _require(min(shape, default=0) >= 0, "a tensor has a negative size")
        _require(
            math.prod(itertools.takewhile(bool, shape)) <= self._most,
            "a tensor is too large for the bytes of the state",
        )

    def _tensor(self, content: list[Any]) -> torch.Tensor:
        name, shape, order, *on_device = content
        self._check_shape(shape)
        _require(sorted(order) == list(range(len(shape))), "a tensor has a wrong order")
        _require(not name.startswith("torch.q"), "a tensor is quantized, but has no scale")
        dtype, stored = _DTYPES[name], [shape[i] for i in order]
        size = math.prod(shape) * torch.empty(0, dtype=dtype, device="cpu").element_size()
        memory = np.frombuffer(self._data, np.uint8, size, self._at).copy()
        self._at += size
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
        """Only classes of modules that this program has imported itself are used. getattr() could
        import more: some packages load their modules on demand."""
        module, name, shape, stride, more, inner = content
        kind = getattr(sys.modules.get(module), "__dict__", {}).get(name)
        if not (isinstance(kind, type) and issubclass(kind, torch.Tensor)):
            raise TypeError(
                f"cannot load a tensor of the type {module}.{name}: import {module} before"
            )
        self._check_shape(shape)
        tensors = {key: self.read(tensor) for key, tensor in inner}
        return getattr(kind, "__tensor_unflatten__")(tensors, self.read(more), shape, stride)
