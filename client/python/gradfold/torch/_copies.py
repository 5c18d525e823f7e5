"""Copies between a device and the host, for which the program does not wait.

A device works through a queue, its stream, long after the program has started the work.
1. to_host() lets a side stream wait for the caller's stream, and copy into pinned memory. So the
   device computes during the copy.
2. Any thread waits for the returned Copy before it reads the host's tensors.
3. to_device() copies in the caller's stream, so that later work of this stream sees the values.

Copies are complete at once on the CPU, on devices without streams, and with an old PyTorch.
"""

import functools
from typing import Any, Dict, Iterable, List, Sequence, Tuple

import torch

Pairs = Iterable[Tuple[torch.Tensor, torch.Tensor]]  # each has a target and its source

_torch: Any = torch  # the types of PyTorch 1.13 lack streams


@functools.cache
def has_streams(device: torch.device) -> bool:
    """True if copies of this device can be in progress."""
    if device.type in ("cpu", "mps") or not hasattr(_torch.Stream, "__enter__"):
        return False
    accelerator = _torch.accelerator.current_accelerator()
    return accelerator is not None and accelerator.type == device.type


def host_empty(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Returns a contiguous tensor on the host for copies from and to `device`. PyTorch rounds
    the size of pinned memory up to a power of two, and keeps freed memory for the next call."""
    return torch.empty(shape, dtype=dtype, device="cpu", pin_memory=has_streams(device))


class Copy:
    """Work that devices may not have finished. Any thread may use it."""

    def __init__(self, streams: Iterable[Any] = ()):
        """streams: the work is all that was started in these streams"""
        self._events = [(stream.device, stream.record_event()) for stream in streams]

    def wait(self) -> None:
        """Blocks this thread until the work is complete."""
        for _, event in self._events:
            event.synchronize()
        self._events = []

    def precede(self) -> None:
        """Lets later work of the caller's stream begin after this work. Does not block."""
        for device, event in self._events:
            _torch.accelerator.current_stream(device).wait_event(event)


def started(devices: Iterable[torch.device]) -> Copy:
    """Returns all work that the caller's streams on these devices have now."""
    return Copy(_torch.accelerator.current_stream(device) for device in set(devices)
                if has_streams(device))


def to_host(pairs: Pairs) -> Copy:
    """Starts copies into tensors of host_empty(), or into contiguous parts of such tensors.

    A source may be freed at once. Before anybody writes to a source, call precede() or wait()."""
    late: Dict[torch.device, List[Any]] = {}
    for target, source in pairs:
        if has_streams(source.device):
            late.setdefault(source.device, []).append((target, source.detach()))
        else:
            target.copy_(source.detach())
    streams = [_side_stream(device) for device in late]
    for stream, (device, some) in zip(streams, late.items()):
        stream.wait_stream(_torch.accelerator.current_stream(device))
        with stream:
            for target, source in some:
                target.copy_(source, non_blocking=True)
                source.record_stream(stream)
    return Copy(streams)


def to_device(pairs: Pairs) -> Copy:
    """Starts copies from tensors of host_empty(), or from contiguous parts of such tensors.

    A source may be freed at once. Before the host writes to a source, call wait(). A later
    to_host() from the same stream may write to it without that."""
    devices = set()
    for target, source in pairs:
        target.copy_(source, non_blocking=has_streams(target.device))
        devices.add(target.device)
    return started(devices)


def _side_stream(device: torch.device) -> Any:
    """Always the same stream, but a new object: two threads cannot enter one object."""
    stream = _made_stream(device)
    return _torch.Stream(stream.stream_id, stream.device_index, stream.device_type)


@functools.cache
def _made_stream(device: torch.device) -> Any:
    return _torch.Stream(device)
