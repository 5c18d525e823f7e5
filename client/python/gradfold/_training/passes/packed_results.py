"""The result of a batch as bytes, and back. Nothing is unpickled, so a peer cannot run code here.

The bytes are the length of an outline, the outline as JSON, and the elements of all arrays. Each
value keeps its exact type, so a program cannot tell which worker has computed a result.

Tests: tests/python/training/test_packed_results.py
"""

import json
import math
import sys
from typing import Any

import numpy as np
import torch

from gradfold._training.samples import is_plain_tensor

_Outline = list[Any]  # the kind of a value, followed by what that kind needs

_LENGTH_BYTES = 8
_PLAIN = (type(None), bool, int, float, str)
_SEQUENCES = {"list": list, "tuple": tuple}
# The modules of the other mappings, which the labels of a detector can be
_MAPPING_MODULES = {
    "dict": "builtins",
    "OrderedDict": "collections",
    "BatchEncoding": "transformers.tokenization_utils_base",
    "BatchFeature": "transformers.feature_extraction_utils",
}


class CannotPack(Exception):
    """The text completes the sentence "each worker computes all batches, because ..."."""


def _mapping_class(name: str) -> Any:
    """Returns None for any other name, and imports nothing."""
    return getattr(sys.modules.get(_MAPPING_MODULES.get(name, "")), name, None)


class _Packer:
    def __init__(self, bytes_max: float) -> None:
        self.pieces: list[bytes] = []
        self._bytes_max, self._bytes = bytes_max, 0

    def count(self, size: int) -> None:
        self._bytes += size
        if self._bytes > self._bytes_max:
            raise CannotPack(
                f"the result of a batch has more than {self._bytes_max:,.0f} bytes, which is too "
                "large to send. Reduce each result, for example from logits to predictions"
            )

    def add(self, value: Any) -> _Outline:
        kind = type(value)
        if kind in _PLAIN:
            return ["plain", value]
        if kind in _SEQUENCES.values():
            return [kind.__name__, [self.add(child) for child in value]]
        if kind is _mapping_class(kind.__name__):
            return [kind.__name__, [[self.add(key), self.add(value[key])] for key in value]]
        if is_plain_tensor(value):
            self.count(value.nbytes)  # before the copy, because logits can have gigabytes
            elements = value.detach().resolve_conj().cpu().flatten()
            dense = torch.empty(elements.shape, dtype=value.dtype, device="cpu").copy_(elements)
            self.pieces.append(dense.view(torch.uint8).numpy().tobytes())
            return ["tensor", str(value.dtype).removeprefix("torch."), value.shape, value.is_cpu]
        is_numpy = kind is np.ndarray or isinstance(value, np.generic)
        if is_numpy and value.dtype.kind in "biufc":
            self.count(value.nbytes)
            self.pieces.append(value.tobytes())
            return ["array", value.dtype.str, value.shape, kind is np.ndarray]
        raise CannotPack(
            f"the result of a batch contains a {kind.__name__}, and workers exchange only tensors, "
            "arrays, numbers and strings, in lists, tuples and dicts"
        )


def pack(result: object, bytes_max: float = math.inf) -> bytes:
    """Raises CannotPack if the result has an unknown type, or needs more than `bytes_max`."""
    packer = _Packer(bytes_max)
    outline = json.dumps(packer.add(result), separators=(",", ":")).encode()
    packer.count(_LENGTH_BYTES + len(outline))
    return b"".join([len(outline).to_bytes(_LENGTH_BYTES, "little"), outline, *packer.pieces])


class _Unpacker:
    def __init__(self, elements: memoryview, device: torch.device) -> None:
        self._elements, self._device = elements, device

    def _take(self, shape: list[int], item_bytes: int) -> bytearray:
        size = math.prod(shape) * item_bytes
        if not 0 <= size <= len(self._elements):
            raise ValueError("an array is incomplete")
        taken, self._elements = self._elements[:size], self._elements[size:]
        return bytearray(taken)

    def _tensor(self, dtype_name: str, shape: list[int], is_cpu: bool) -> torch.Tensor:
        dtype = vars(torch).get(dtype_name)
        if not isinstance(dtype, torch.dtype):
            raise ValueError(f"{dtype_name!r} is no dtype")
        memory = self._take(shape, dtype.itemsize)
        device = "cpu" if is_cpu else self._device
        if not memory:
            return torch.empty(shape, dtype=dtype, device=device)
        return torch.frombuffer(memory, dtype=dtype).reshape(shape).to(device)

    def _array(self, dtype_name: str, shape: list[int], is_array: bool) -> object:
        dtype = np.dtype(dtype_name)  # frombuffer() refuses the dtype of Python's objects
        array = np.frombuffer(self._take(shape, dtype.itemsize), dtype).reshape(shape)
        return array if is_array else array[()]

    def restore(self, outline: _Outline) -> object:
        kind, *details = outline
        if kind == "plain":
            return details[0]
        if kind == "tensor":
            return self._tensor(*details)
        if kind == "array":
            return self._array(*details)
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](map(self.restore, details[0]))
        if mapping := _mapping_class(kind):
            return mapping({self.restore(key): self.restore(value) for key, value in details[0]})
        raise ValueError(f"{kind!r} is an unknown kind of value")


def unpack(packed: bytes, device: torch.device) -> object:
    """Returns what `pack()` has got. Tensors that were not on the CPU go to `device`.

    Further bytes at the end are ignored.

    Raises:
        ValueError: The bytes are not a result of `pack()`.
    """
    end = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES], "little")
    try:
        outline = json.loads(packed[_LENGTH_BYTES:end])
        return _Unpacker(memoryview(packed)[end:], device).restore(outline)
    except (TypeError, LookupError, RuntimeError, OverflowError, SyntaxError) as error:
        raise ValueError(f"a result is damaged: {error}") from error
