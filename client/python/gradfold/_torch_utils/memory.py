"""The memory of tensors as NumPy arrays of bytes."""

import types
from collections.abc import Iterable, Iterator

import numpy as np
import torch
from numpy.typing import NDArray

from gradfold._torch_utils import streams

Bytes = NDArray[np.uint8]


def memory_of(flat: torch.Tensor) -> Bytes:
    """Returns a writable view of a 1-D CPU tensor, which keeps the tensor alive.

    After Tensor.numpy(), the script could never resize its tensor again.
    """
    data = flat.view(torch.uint8)
    if type(data) is not torch.Tensor or data.device.type != "cpu" or not data.data_ptr():
        return np.asarray(data.numpy())  # the tensor is empty, or PyTorch says what is wrong
    interface = {
        "version": 3,
        "typestr": "|u1",
        "data": (data.data_ptr(), False),
        "shape": tuple(data.shape),
        "strides": data.stride(),
    }
    return np.asarray(types.SimpleNamespace(tensor=data, __array_interface__=interface))


def read_in_pieces(pieces: Iterable[torch.Tensor]) -> Iterator[Bytes]:
    """Yields the bytes of flat uint8 tensors on any devices. Each is valid only until the next.

    A piece of a device has at most streams.BUFFER_BYTES. Pieces that fit into a buffer together
    need one wait for the device.
    """
    batch: list[torch.Tensor] = []
    size_bytes = 0
    for piece in pieces:
        needed = len(piece) if streams.has_streams(piece.device) else 0
        if size_bytes + needed > streams.BUFFER_BYTES:
            yield from _read_batch(batch)
            batch, size_bytes = [], 0
        batch.append(piece)
        size_bytes += needed
    yield from _read_batch(batch)


def _read_batch(pieces: list[torch.Tensor]) -> Iterator[Bytes]:
    buffer, offset, copies = None, 0, []
    for piece in pieces:
        if streams.has_streams(piece.device):
            buffer = streams.take_buffer() if buffer is None else buffer
            copies.append(buffer[offset : offset + len(piece)].copy_(piece, non_blocking=True))
            offset += len(piece)
        else:
            copies.append(piece)
    streams.synchronize(piece.device for piece in pieces)
    for copy in copies:
        yield memory_of(copy.cpu())
    if buffer is not None:
        streams.return_buffer(buffer)
