"""Copies between a device and the host, for which the script does not wait.

A device works through a queue, its stream, long after the script has started the work.
1. to_host() lets a side stream wait for the caller's stream, and copy into pinned memory. So the
   device computes during the copy.
2. Any thread waits for the returned Copy before it reads the host's tensors.
3. upload() copies in the caller's stream, so that later work of this stream sees the values.

upload() takes any memory of the host, and passes the values through pinned memory.
Copies are complete at once on the CPU, and on devices without streams.
"""

import contextlib
import functools
from collections.abc import Iterable, Iterator, Sequence

import torch

Pairs = Iterable[tuple[torch.Tensor, torch.Tensor]]  # each has a target and its source

_BATCH = 32 << 20  # bytes of one pinned buffer in upload()
_streams: dict[torch.device, torch.Stream] = {}  # the side stream of each device


@functools.cache
def has_streams(device: torch.device) -> bool:
    """True if copies of this device can be in progress."""
    if device.type in ("cpu", "mps"):
        return False
    accelerator = torch.accelerator.current_accelerator()
    return accelerator is not None and accelerator.type == device.type


def host_empty(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns a contiguous tensor on the host for copies from and to `device`. PyTorch rounds
    the size of pinned memory up to a power of two, and keeps freed memory for the next call."""
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=has_streams(device))


class Copy:
    """Work that devices may not have finished. Any thread may use it."""

    def __init__(self, streams: Iterable[torch.Stream] = ()):
        """Records all work that is queued in these streams."""
        self._events = [(stream.device, stream.record_event()) for stream in streams]

    def wait(self) -> None:
        """Blocks this thread until the work is complete."""
        for _, event in self._events:
            event.synchronize()
        self._events = []

    def is_pending(self) -> bool:
        """True if a device has not finished the work. Does not block."""
        try:
            return not all(event.query() for _, event in self._events)
        except RuntimeError:  # a failed device raises again in the next wait, which reports it
            return False

    def precede(self) -> None:
        """Lets later work of the caller's stream begin after this work. Does not block."""
        for device, event in self._events:
            torch.accelerator.current_stream(device).wait_event(event)


def streams_of(devices: Iterable[torch.device]) -> list[torch.Stream]:
    """The caller's streams on these devices."""
    return [
        torch.accelerator.current_stream(device) for device in set(devices) if has_streams(device)
    ]


def started(devices: Iterable[torch.device]) -> Copy:
    """Returns all work that the caller's streams on these devices have now."""
    return Copy(streams_of(devices))


def to_host(pairs: Pairs) -> Copy:
    """Starts copies into tensors of host_empty(), or into contiguous parts of such tensors.

    A source may be freed at once. Before anybody writes to a source, call precede() or wait()."""
    by_device: dict[torch.device, list[tuple[torch.Tensor, torch.Tensor]]] = {}
    for target, source in pairs:
        if has_streams(source.device):
            by_device.setdefault(source.device, []).append((target, source.detach()))
        else:
            target.copy_(source.detach())
    for device, device_pairs in by_device.items():
        ready = started([device])
        with side_streams([device]):
            ready.precede()
            for target, source in device_pairs:
                target.copy_(source, non_blocking=True)
                source.record_stream(_side_stream(device))
    return Copy(map(_side_stream, by_device))


def on_host(tensors: Sequence[torch.Tensor]) -> tuple[list[torch.Tensor], Copy]:
    """Like to_host(), into new tensors. Those of devices without streams stand for themselves."""
    hosts = [
        host_empty(tensor.shape, tensor.dtype, tensor.device)
        if has_streams(tensor.device) and not tensor.is_sparse
        else tensor
        for tensor in tensors
    ]
    return hosts, to_host(
        (host, tensor) for host, tensor in zip(hosts, tensors) if host is not tensor
    )


def upload(target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
    """Like target.copy_(source), but does not wait for the target's device."""
    if not has_streams(target.device) or source.device.type != "cpu":
        return target.copy_(source)
    for part, values in _chunks(target, source):
        pinned = host_empty(values.shape, values.dtype, target.device)
        part.copy_(pinned.copy_(values.detach()), non_blocking=True)
    return target


def _chunks(target: torch.Tensor, source: torch.Tensor) -> Pairs:
    """Divides a large copy, if the tensors allow that."""
    if (
        _nbytes(source) <= _BATCH
        or target.shape != source.shape
        or not (target.is_contiguous() and source.is_contiguous())
    ):
        return [(target, source)]
    length = _BATCH // source.element_size()
    return zip(torch.split(target.detach().view(-1), length), torch.split(source.view(-1), length))


def _nbytes(tensor: torch.Tensor) -> int:
    return tensor.numel() * tensor.element_size()


@contextlib.contextmanager
def side_streams(devices: Iterable[torch.device]) -> Iterator[None]:
    """In this block, the caller's streams are the side streams of these devices."""
    with contextlib.ExitStack() as stack:
        for device in devices:
            # Otherwise the end of the block would start CUDA on the first GPU, in a new thread.
            stack.enter_context(torch.accelerator.device_index(device.index))
            stream = _side_stream(device)  # two threads cannot enter one object
            stack.enter_context(
                torch.Stream(stream.stream_id, stream.device_index, stream.device_type)
            )
        yield


def _side_stream(device: torch.device) -> torch.Stream:
    return _streams.get(device) or _streams.setdefault(device, torch.Stream(device))
