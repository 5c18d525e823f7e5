"""Copies between a device and the host, through a few pinned buffers of one size.

A device works through a queue, its stream, long after the script has started the work. It copies
at full speed only from and to pinned memory, which cannot be swapped, and which PyTorch never
gives back. So all copies take their turns in the same buffers, however large the model is.

The thread that starts a copy also waits for it. So no tensor is freed during its copy, and no
tensor needs record_stream(), after which a forked DataLoader could not free it.
"""

import contextlib
import functools
import logging
import threading
from collections.abc import Iterable, Iterator
from typing import Literal

import torch

from gradfold._torch_utils import compat, graph_capture

Direction = Literal["to host", "to device"]
Piece = tuple[int, int, int]  # the caller's number of a tensor, and the address and size of bytes

BUFFER_BYTES = 32 << 20  # a power of two, to which PyTorch would round. DDP's usual bucket fits
ALIGNMENT = 64  # bytes, of each tensor in a buffer

logger = logging.getLogger(__name__)

_free_buffers: list[torch.Tensor] = []
_side_streams: dict[tuple[torch.device, Direction], torch.Stream] = {}


@functools.cache
def has_streams(device: torch.device) -> bool:
    """True if copies of this device can be in progress."""
    if device.type in ("cpu", "mps"):
        return False
    accelerator = torch.accelerator.current_accelerator()
    return accelerator is not None and accelerator.type == device.type


@functools.cache
def _warn_of_ordinary_memory() -> None:
    logger.warning(
        "gradfold: warning: the host has no pinned memory left, as can happen under WSL. Copies "
        "from and to the GPU continue through ordinary memory, which is slower"
    )


def _new_buffer() -> torch.Tensor:
    """A copy with ordinary memory gives the same bytes, but makes its caller wait."""
    try:
        return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu", pin_memory=True)
    except RuntimeError:  # a broken device fails again at the copy
        _warn_of_ordinary_memory()
    return torch.empty(BUFFER_BYTES, dtype=torch.uint8, device="cpu")


def take_buffer() -> torch.Tensor:
    """Returns BUFFER_BYTES, pinned if possible. The caller limits how many buffers it holds."""
    try:
        return _free_buffers.pop()
    except IndexError:
        with torch.inference_mode(False):
            return _new_buffer()


def return_buffer(buffer: torch.Tensor) -> None:
    """No copy may use the buffer any more. After an error, drop the buffer instead."""
    _free_buffers.append(buffer)


class SharedBuffer:
    """A pinned buffer with several users, on any threads. The last user returns the buffer."""

    def __init__(self) -> None:
        self._buffer: torch.Tensor | None = take_buffer()
        self._used_bytes = self._users = 0
        self._lock = threading.Lock()

    def reserve(self, size_bytes: int) -> torch.Tensor | None:
        """Returns None if the buffer is full or was returned. Takes a multiple of ALIGNMENT."""
        with self._lock:
            start, end = self._used_bytes, self._used_bytes + size_bytes
            if self._buffer is None or end > len(self._buffer):
                return None
            self._used_bytes, self._users = end, self._users + 1
            return self._buffer[start:end]

    def release(self) -> None:
        """Ends one reservation, which no copy may use any more. Do not call this after an error."""
        with self._lock:
            self._users -= 1
            if self._users == 0 and self._buffer is not None:
                return_buffer(self._buffer)
                self._buffer = None


class QueuedWork:
    """Marks the work queued so far on the caller's device streams. Any thread may use it."""

    def __init__(self, devices: Iterable[torch.device]):
        self._events = [compat.record_blocking_event(device) for device in devices]

    def wait(self) -> None:
        """Sleeps until the work is complete."""
        for event in self._events:
            event.synchronize()


def synchronize(devices: Iterable[torch.device]) -> None:
    """Sleeps until the caller's streams on these devices have done their work."""
    QueuedWork(filter(has_streams, set(devices))).wait()


@contextlib.contextmanager
def side_streams(devices: Iterable[torch.device], direction: Direction) -> Iterator[None]:
    """In this block, the caller's streams are side streams, so copies overlap with the script's
    kernels. Each direction has its own. All groups share them, so a side stream must never wait
    for another stream: that one may wait for NCCL, and NCCL for a rank that needs this copy.

    A thread other than the script's must make all its waits for a device within such a block."""
    with contextlib.ExitStack() as stack:
        for device in devices:
            # Otherwise a wait or the end of the block would start CUDA on the first GPU, in a new
            # thread.
            stack.enter_context(torch.accelerator.device_index(device.index))
            if device.type == "cuda":
                stack.enter_context(graph_capture.ignoring_other_threads())
            if (device, direction) not in _side_streams:
                # Futures take the streams of the usual priority in turns, and let them wait.
                _side_streams.setdefault((device, direction), torch.Stream(device, priority=-1))
            stream = _side_streams[device, direction]  # two threads cannot enter one object
            stack.enter_context(
                torch.Stream(stream.stream_id, stream.device_index, stream.device_type)
            )
        yield


def split_rows(tensor: torch.Tensor, max_elements: int) -> Iterator[torch.Tensor]:
    """Yields views of all elements in row-major order. The views depend only on the shape."""
    if tensor.numel() <= max_elements:
        yield tensor
    elif len(tensor) == 1:
        yield from split_rows(tensor[0], max_elements)
    else:
        for rows in torch.split(tensor, max(1, max_elements // tensor[0].numel())):
            yield from split_rows(rows, max_elements)


def _start_download(pinned: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
    """Queues a copy from a device, and returns `pinned`.

    For a lazily negated or conjugated view, PyTorch would flip the signs in `pinned` before the
    bytes have arrived: https://github.com/pytorch/pytorch/issues/146286
    """
    return pinned.copy_(source.resolve_conj().resolve_neg(), non_blocking=True)


class Staging:
    """Copies between devices and ordinary memory of the host, in the caller's streams.

    The copies share one pinned buffer. The caller waits for the device when that buffer is full,
    and at the end of the `with` block. Only then do the targets on the host have their values.
    """

    def __init__(self) -> None:
        self._buffer: torch.Tensor | None = None
        self._used_bytes = 0
        self._devices: set[torch.device] = set()  # devices that still use the buffer
        self._arriving: list[tuple[torch.Tensor, torch.Tensor]] = []  # a target, and its values

    def __enter__(self) -> Staging:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if self._buffer is not None and error_type is None:
            self._flush()
            return_buffer(self._buffer)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Like target.copy_(source) for tensors of one shape, with any strides and dtypes."""
        is_download = target.is_cpu and has_streams(source.device)
        if not (is_download or (source.is_cpu and has_streams(target.device))):
            target.copy_(source)
            return
        on_device = source if is_download else target
        count = BUFFER_BYTES // on_device.element_size()
        for part, values in zip(split_rows(target, count), split_rows(source, count), strict=True):
            pinned = self._reserve(part.numel() * on_device.element_size(), on_device.device)
            pinned = pinned.view(on_device.dtype).view(part.shape)
            if is_download:
                self._arriving.append((part, _start_download(pinned, values)))
            else:
                part.copy_(pinned.copy_(values), non_blocking=True)

    def copy_together(self, pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Like copy() for each target and source, with one copy between the device and the host.

        The pairs have one direction, device and dtype, and fit a buffer. Targets are contiguous.
        """
        targets = [target.view(-1) for target, _ in pairs]
        sources = [source.reshape(-1) for _, source in pairs]
        sizes = [source.numel() for source in sources]
        is_download = targets[0].is_cpu
        like = sources[0] if is_download else targets[0]
        pinned = self._reserve(sum(sizes) * like.element_size(), like.device).view(like.dtype)
        if is_download:
            _start_download(pinned, torch.cat(sources))
            self._arriving += zip(targets, torch.split(pinned, sizes))
        else:
            joined = torch.cat(sources, out=pinned).to(like.device, non_blocking=True)
            torch.split_with_sizes_copy(joined, sizes, out=targets)

    def _reserve(self, size_bytes: int, device: torch.device) -> torch.Tensor:
        if self._buffer is None:
            self._buffer = take_buffer()
        if self._used_bytes + size_bytes > BUFFER_BYTES:
            self._flush()
        start = self._used_bytes
        self._used_bytes += size_bytes + -size_bytes % ALIGNMENT
        self._devices.add(device)
        return self._buffer[start : start + size_bytes]

    def _flush(self) -> None:
        synchronize(self._devices)
        for target, values in self._arriving:
            target.copy_(values)
        self._used_bytes, self._devices, self._arriving = 0, set(), []


def _aligned_bytes(tensor: torch.Tensor) -> int:
    return tensor.nbytes + -tensor.nbytes % ALIGNMENT


class Window:
    """Shows neighboring tensors of devices in one pinned buffer, with one wait for all of them."""

    def __init__(self) -> None:
        self._buffer: torch.Tensor | None = None

    def show(self, tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        """Returns contiguous copies of the first tensors that fit, valid until the next call."""
        buffer = take_buffer() if self._buffer is None else self._buffer
        self._buffer = None  # after an error, a copy may still use it
        copies, devices, used_bytes = [], set(), 0
        for tensor in tensors:
            if used_bytes + tensor.nbytes > len(buffer):
                break
            pinned = buffer[used_bytes : used_bytes + tensor.nbytes]
            pinned = pinned.view(tensor.dtype).view(tensor.shape)
            copies.append(_start_download(pinned, tensor.detach()))
            devices.add(tensor.device)
            used_bytes += _aligned_bytes(tensor)
        synchronize(devices)
        self._buffer = buffer
        return copies

    def close(self) -> None:
        if self._buffer is not None:
            return_buffer(self._buffer)
            self._buffer = None


class _Batch:
    """The pieces in one pinned buffer."""

    def __init__(self, buffer: torch.Tensor):
        self.buffer = buffer
        self.used_bytes = 0
        self.pieces: list[Piece] = []
        self.devices: set[torch.device] = set()


class Download:
    """Shows the bytes of tensors in pinned memory, for a caller that needs no copy of them.

    The device fills one buffer, in the caller's streams, while the caller reads the other. The
    methods yield the lists of pieces that have arrived. A list is valid until the next one.

    The constructor takes all buffers that these tensors need. For contiguous tensors without a
    lazy sign, the methods allocate nothing, so any thread may call them.
    """

    def __init__(self, tensors: Iterable[torch.Tensor]) -> None:
        self._filling = _Batch(take_buffer())
        needs_two = sum(map(_aligned_bytes, tensors)) > BUFFER_BYTES
        self._spare_buffers = [take_buffer()] if needs_two else []
        self._arriving: tuple[_Batch, QueuedWork] | None = None

    def __enter__(self) -> Download:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            for buffer in self._filling.buffer, *self._spare_buffers:
                return_buffer(buffer)

    def add_host_memory(self, piece: Piece) -> None:
        """Lists memory that needs no copy, at its place in the order."""
        self._filling.pieces.append(piece)

    def add_tensor(self, number: int, tensor: torch.Tensor) -> Iterator[list[Piece]]:
        """Starts to copy a tensor with any strides, in row-major order."""
        for part in split_rows(tensor, BUFFER_BYTES // tensor.element_size()):
            size_bytes = part.numel() * part.element_size()
            if self._filling.used_bytes + size_bytes > BUFFER_BYTES:
                yield from self._switch_buffers()
            batch = self._filling
            pinned = batch.buffer[batch.used_bytes : batch.used_bytes + size_bytes]
            _start_download(pinned.view(part.dtype).view(part.shape), part)
            batch.pieces.append((number, pinned.data_ptr(), size_bytes))
            batch.devices.add(part.device)
            batch.used_bytes += size_bytes + -size_bytes % ALIGNMENT

    def finish(self) -> Iterator[list[Piece]]:
        """Yields all remaining pieces."""
        last_copies = QueuedWork(self._filling.devices)
        yield from self._read_arriving()
        last_copies.wait()
        yield self._filling.pieces

    def _switch_buffers(self) -> Iterator[list[Piece]]:
        full = self._filling, QueuedWork(self._filling.devices)
        yield from self._read_arriving()
        self._arriving = full
        self._filling = _Batch(self._spare_buffers.pop())

    def _read_arriving(self) -> Iterator[list[Piece]]:
        if self._arriving is None:
            return
        batch, copies = self._arriving
        copies.wait()
        yield batch.pieces
        self._arriving = None
        self._spare_buffers.append(batch.buffer)


def on_host(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns contiguous copies of the dense tensors of devices, and host tensors themselves."""
    results = []
    with Staging() as staging:
        for tensor in tensors:
            if tensor.is_cpu:
                results.append(tensor)
            else:
                results.append(torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu"))
                staging.copy(results[-1], tensor.detach())
    return results
