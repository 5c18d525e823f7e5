"""Divides a model into fragments, and copies them between the weights and the host.

A fragment has the same share of the rows of every tensor. So fragments have about the same size,
even if one embedding is most of the model.

Copies run in the caller's stream, through one pinned buffer, and the caller does not wait for them.
They move one bucket at a time, which bounds the temporary memory on the device.
"""

from collections.abc import Iterator, Mapping, Sequence

import torch
import torch.distributed as dist

from gradfold._torch_utils.dtensor import local
from gradfold._torch_utils.streams import Copy, has_streams, host_empty, started

BUCKET_ELEMENTS = 1 << 21  # three such tensors of float32 fit into DDP's bucket of 25 MiB


def split_rows(tensor: torch.Tensor, max_elements: int) -> Iterator[torch.Tensor]:
    """Yields views of all elements in row-major order. The views depend only on the shape."""
    if tensor.numel() <= max_elements:
        yield tensor
    elif len(tensor) == 1:
        yield from split_rows(tensor[0], max_elements)
    else:
        for rows in torch.split(tensor, max(1, max_elements // tensor[0].numel())):
            yield from split_rows(rows, max_elements)


def real_data(tensor: torch.Tensor) -> torch.Tensor:
    """Returns this rank's elements as real numbers. Autograd does not see writes to the result."""
    data: torch.Tensor = local(tensor).data
    if data.is_complex():
        return torch.view_as_real(data)
    return data if data.dim() else data.unsqueeze(0)


class Fragments:
    """The fragments of some parameters.

    Args:
        parameters: Dense tensors with any strides, or the DTensors of FSDP2.
        count: The number of fragments.
        replicas: The ranks with equal parameters. Only the first of them has a buffer.
    """

    def __init__(
        self, parameters: Sequence[torch.Tensor], count: int, replicas: dist.ProcessGroup
    ) -> None:
        self._parameters = parameters
        self._count = count
        self._replicas = replicas
        self._devices = {parameter.device for parameter in parameters}
        self.sizes = [
            sum(self._rows(parameter, index).numel() for parameter in parameters)
            for index in range(count)
        ]
        has_float64 = any(real_data(parameter).dtype == torch.float64 for parameter in parameters)
        self.dtype = torch.float64 if has_float64 else torch.float32
        length = max(self.sizes) if replicas.rank() == 0 else 0
        self._buffer = host_empty([length], self.dtype, max(self._devices, key=has_streams))

    def download(self, index: int) -> tuple[torch.Tensor, Copy]:
        """Starts to copy a fragment. Returns the flat buffer, and the copy to wait for."""
        if len(self._devices) > 1:  # the stream of another device may still read the buffer
            started(self._devices).wait()
        offset = 0
        for parameter in self._parameters:
            for bucket in self._buckets(parameter, index):
                self._staged(bucket, offset).copy_(bucket, non_blocking=has_streams(bucket.device))
                offset += bucket.numel()
        return self._buffer[:offset], started(self._devices)

    def upload(
        self, index: int, copies: Mapping[torch.Tensor, list[torch.Tensor]], *, replace: bool
    ) -> None:
        """Adds the buffer to a fragment on all replicas, or replaces the fragment.

        Args:
            copies: For each parameter, further tensors that must move by the same distance.
        """
        offset = 0
        for parameter in self._parameters:
            tensors = [parameter, *copies.get(parameter, ())]
            for bucket, *followers in zip(*(self._buckets(t, index) for t in tensors), strict=True):
                values = self._receive(bucket, offset)
                offset += bucket.numel()
                for follower in followers:
                    distance = values - bucket if replace else values
                    follower.add_(distance.to(follower.device))
                if replace:
                    bucket.copy_(values)
                else:
                    bucket.add_(values)

    def _receive(self, bucket: torch.Tensor, offset: int) -> torch.Tensor:
        device = bucket.device
        if self._replicas.rank() == 0:
            values = self._staged(bucket, offset).to(device, non_blocking=has_streams(device))
        else:
            values = bucket.new_empty(bucket.shape, dtype=self.dtype)
        if self._replicas.size() > 1:
            dist.broadcast(values, group=self._replicas, group_src=0)
        return values

    def _staged(self, bucket: torch.Tensor, offset: int) -> torch.Tensor:
        return self._buffer[offset : offset + bucket.numel()].view(bucket.shape)

    def _buckets(self, tensor: torch.Tensor, index: int) -> Iterator[torch.Tensor]:
        rows = self._rows(tensor, index)
        if rows.numel():
            yield from split_rows(rows, BUCKET_ELEMENTS)

    def _rows(self, tensor: torch.Tensor, index: int) -> torch.Tensor:
        """The view is not cached, because an optimizer may assign a new `parameter.data`."""
        data = real_data(tensor)
        return data[len(data) * index // self._count : len(data) * (index + 1) // self._count]
