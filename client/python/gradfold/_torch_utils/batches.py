"""Copies many tensors between devices and the host, in batches.

To start a copy costs as much as to move some hundred kilobytes. So the small tensors of one device
and dtype are joined, and cross together.
"""

from collections.abc import Iterable

import torch

from gradfold._torch_utils import streams

Pair = tuple[torch.Tensor, torch.Tensor]  # a target and its source, with one shape and dtype

_BATCHES_IN_BUFFER = 8  # a batch takes its size in the device's memory, too


def copy_all(pairs: Iterable[Pair]) -> None:
    """Copies in the caller's streams, with one wait for each pinned buffer.

    One tensor of each pair is on the host. Afterwards, any stream can read the targets.
    """
    bytes_max = streams.BUFFER_BYTES // _BATCHES_IN_BUFFER
    batches: dict[tuple[torch.device, torch.dtype], list[Pair]] = {}
    bytes_of_batch: dict[tuple[torch.device, torch.dtype], int] = {}
    # This mode can write to parameters, and to tensors that were made in any mode.
    with torch.inference_mode(), streams.Staging() as staging:
        for target, source in pairs:
            device, size = (target if source.is_cpu else source).device, source.nbytes
            is_small = 0 < size <= bytes_max // 2
            if not (is_small and target.is_contiguous() and streams.has_streams(device)):
                staging.copy(target, source)
                continue
            kind = device, source.dtype
            if bytes_of_batch.get(kind, 0) + size > bytes_max:
                staging.copy_together(batches.pop(kind))
                del bytes_of_batch[kind]
            batches.setdefault(kind, []).append((target, source))
            bytes_of_batch[kind] = bytes_of_batch.get(kind, 0) + size
        for batch in batches.values():
            staging.copy_together(batch)


class LaterUpload:
    """Marks the place in the caller's streams behind which tensors of devices may be written.

    The copies later run in side streams. So any thread may make them, and they do not wait for the
    kernels that the program has queued since.
    """

    def __init__(self, pairs: Iterable[Pair]):
        devices = {target.device for target, _ in pairs}
        self._devices = [device for device in devices if streams.has_streams(device)]
        self._earlier_work = streams.QueuedWork(self._devices)

    def copy_all(self, pairs: Iterable[Pair]) -> None:
        with streams.side_streams(self._devices, "to device"):
            self._earlier_work.wait()
            try:
                copy_all(pairs)
            except BaseException:  # such as Ctrl-C. The program may then reuse a target's memory
                streams.synchronize(self._devices)
                raise
