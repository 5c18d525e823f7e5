"""Cuts a collective into pieces that fit into one pinned buffer, and moves them.

1. A piece has an equal fraction of each part of the collective. The cut depends only on the sizes,
   because the ranks must agree on it even if their tensors are on different kinds of devices.
2. The bytes of a device are copied into a pinned buffer. Tensors of the host need no buffer.
3. The communicator reads the buffer, and writes the result into the same place.
4. The result goes from there to the device, and the buffer serves a later piece.

A group has few buffers at a time, and small pieces share one. The thread that needs a buffer
completes the pieces of the oldest one itself, so a large collective never depends on another
thread.
"""

import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from gradfold._torch_utils import streams
from gradfold.distributed._communicator import ALL_RANKS, Reduction, Segment
from gradfold.distributed._compression import Bucket
from gradfold.distributed._group import Group, Pending

Finish = Callable[[], None]
_Copies = list[tuple[torch.Tensor, torch.Tensor]]  # each has a target and its source

# Most buffers of one group: one is filled, two keep the link busy, and one is emptied.
_BUFFERS_MAX = 4
_BLOCK_BYTES = 16 << 10  # whole blocks of quantization, in any dtype


class Part(NamedTuple):
    """Bytes that go from a source to a target. Both are ranks of the group, or ALL_RANKS.

    `send` and `recv` are flat tensors, on the host or on a device with streams. `send` is used only
    on a source, and `recv` only on a target. A target without `recv` drops the bytes.
    """

    source: int
    target: int
    size_bytes: int
    send: torch.Tensor | None
    recv: torch.Tensor | None

    def tensors_of(self, rank: int) -> tuple[torch.Tensor | None, torch.Tensor | None]:
        """Returns `send` and `recv`, as far as this rank uses them."""
        send = self.send if self.source in (ALL_RANKS, rank) else None
        recv = self.recv if self.target in (ALL_RANKS, rank) else None
        return send, recv


def _rounded_up(number: int, unit: int) -> int:
    return number + -number % unit


def count_pieces(sizes: Sequence[int]) -> int:
    """Takes the bytes of each part."""
    if sum(_rounded_up(size, streams.ALIGNMENT) for size in sizes) <= streams.BUFFER_BYTES:
        return 1
    return -(-sum(sizes) // (streams.BUFFER_BYTES - len(sizes) * _unit_bytes(sizes)))


def _unit_bytes(sizes: Sequence[int]) -> int:
    return _BLOCK_BYTES if len(sizes) == 1 else streams.ALIGNMENT


class _Piece:
    """One collective of the communicator. With tensors of a device, it has memory in a buffer."""

    def __init__(
        self,
        me: int,
        element_bytes: int,
        buffer: streams.SharedBuffer | None,
        memory: torch.Tensor | None,
    ) -> None:
        self.segments: list[Segment] = []
        self.memory = memory
        self._buffer = buffer
        self._me, self._element_bytes = me, element_bytes
        self._used_bytes = 0
        self._downloads: _Copies = []
        self._uploads: _Copies = []
        self._devices: set[torch.device] = set()
        self._lock = threading.Lock()
        self._pending: Pending | None = None
        self._error: Exception | None = None

    def add(self, part: Part, start: int, end: int) -> None:
        """Adds a range of the bytes of a part."""
        send, recv = part.tensors_of(self._me)
        pinned, addresses = None, []
        for tensor, is_sent in ((send, True), (recv, False)):
            if tensor is None or start == end:
                addresses.append(0)
            elif tensor.is_cpu:
                addresses.append(tensor.data_ptr() + start)
            else:
                pinned = self._reserve(end - start) if pinned is None else pinned
                addresses.append(pinned.data_ptr())
                on_device = tensor.view(torch.uint8)[start:end]
                self._devices.add(tensor.device)
                if is_sent:
                    self._downloads.append((pinned, on_device))
                else:
                    self._uploads.append((on_device, pinned))
        length = (end - start) // self._element_bytes
        self.segments.append(Segment(part.source, part.target, length, *addresses))

    def _reserve(self, size_bytes: int) -> torch.Tensor:
        assert self.memory is not None
        start = self._used_bytes
        self._used_bytes += _rounded_up(size_bytes, streams.ALIGNMENT)
        return self.memory[start : start + size_bytes]

    def download(self) -> None:
        if self._downloads:
            self._copy(self._downloads)

    def _copy(self, copies: _Copies) -> None:
        with torch.inference_mode():  # the outputs may be inference tensors
            for target, source in copies:
                target.copy_(source, non_blocking=True)
        streams.synchronize(self._devices)
        copies.clear()

    def expect(self, pending: Pending) -> None:
        self._pending = pending

    def complete(self) -> None:
        """Waits for the result, and brings it to the device. Several threads may call this."""
        with self._lock:
            if self._error:
                raise self._error
            if self._pending is None:
                return
            try:
                self._pending.wait()
                if self._uploads:
                    with streams.side_streams(self._devices, "to device"):
                        self._copy(self._uploads)
            except Exception as error:
                self._error = error
                raise
            if self._buffer is not None:
                self._buffer.release()
            self._pending = self._buffer = self.memory = None


def _pinned_piece(group: Group, element_bytes: int, size_bytes: int) -> _Piece:
    """Returns a piece in the newest buffer of the group, or else in another buffer."""
    buffers = group.in_buffers
    memory = buffers[-1][0].reserve(size_bytes) if buffers else None
    if memory is None:
        while len(buffers) >= _BUFFERS_MAX:
            for complete in buffers.popleft()[1]:
                complete()
        buffers.append((streams.SharedBuffer(), []))
        memory = buffers[-1][0].reserve(size_bytes)
    buffer, completions = buffers[-1]
    piece = _Piece(group.me, element_bytes, buffer, memory)
    completions.append(piece.complete)
    return piece


def transfer(
    group: Group,
    call: str,
    parts: Sequence[Part],
    kind: tuple[torch.dtype, Reduction] | None = None,
    bucket: Bucket | None = None,
    shape: str | None = None,
) -> Finish:
    """Submits a collective. Returns a function that waits until the outputs are written.

    With tensors of a device, this function waits for their copies, and may wait for other
    ranks. An output may share memory only with the input of its own part, at the same address.

    Args:
        call: Names the collective in messages, and must be equal on all ranks.
        kind: Reduces elements of this dtype. By default, the parts are bytes that move.
        bucket: The only part is averaged in place, and travels compressed.
        shape: Must be equal on all ranks that give one.
    """
    sizes = [part.size_bytes for part in parts]
    count = count_pieces(sizes)
    steps = [_rounded_up(-(-size // count), _unit_bytes(sizes)) for size in sizes]
    tensors = [tensor for part in parts for tensor in (part.send, part.recv) if tensor is not None]
    are_pinned = [
        any(tensor is not None and not tensor.is_cpu for tensor in part.tensors_of(group.me))
        for part in parts
    ]
    element_bytes = kind[0].itemsize if kind else 1
    pieces = []
    for index in range(count):
        ranges = [
            (min(index * step, size), min((index + 1) * step, size))
            for size, step in zip(sizes, steps, strict=True)
        ]
        pinned_bytes = sum(
            _rounded_up(end - start, streams.ALIGNMENT)
            for (start, end), is_pinned in zip(ranges, are_pinned, strict=True)
            if is_pinned
        )
        if pinned_bytes:
            piece = _pinned_piece(group, element_bytes, pinned_bytes)
        else:
            piece = _Piece(group.me, element_bytes, None, None)
        for part, (start, end) in zip(parts, ranges, strict=True):
            piece.add(part, start, end)
        piece.download()
        memory = tensors, piece.memory
        if bucket and kind:
            pending = group.average(
                call, bucket.of_piece(index), piece.segments[0], kind[0], memory
            )
        else:
            pending = group.exchange(call, piece.segments, memory, kind, shape=shape)
        piece.expect(pending)
        pieces.append(piece)

    def finish() -> None:
        for piece in pieces:
            piece.complete()

    return finish
