"""Divides a model into fragments, and copies them between the weights and the host.

A fragment has the same share of the rows of every tensor. So fragments have about the same size,
even if one embedding is most of the model.

Copies run in the caller's stream, and the caller waits for them: a pinned buffer for a whole
fragment would grow with the model. They move one bucket at a time, which bounds the temporary
memory on the device.
"""

from collections.abc import Iterator, Mapping, Sequence

import torch
import torch.distributed as dist

from gradfold._torch_utils.dtensor import local
from gradfold._torch_utils.streams import Staging, split_rows

BUCKET_ELEMENTS = 1 << 21  # three such tensors of float32 fit into DDP's bucket of 25 MiB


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
        self.sizes = [
            sum(self._rows(parameter, index).numel() for parameter in parameters)
            for index in range(count)
        ]
        has_float64 = any(real_data(parameter).dtype == torch.float64 for parameter in parameters)
        self.dtype = torch.float64 if has_float64 else torch.float32
        length = max(self.sizes) if replicas.rank() == 0 else 0
        self._buffer = torch.empty(length, dtype=self.dtype, device="cpu")

    def download(self, index: int) -> torch.Tensor:
        """Copies a fragment into the flat buffer, and returns that."""
        offset = 0
        with Staging() as staging:
            for parameter in self._parameters:
                for bucket in self._buckets(parameter, index):
                    staging.copy(self._staged(bucket, offset), bucket)
                    offset += bucket.numel()
        return self._buffer[:offset]

    def upload(
        self, index: int, copies: Mapping[torch.Tensor, list[torch.Tensor]], *, replace: bool
    ) -> None:
        """Adds the buffer to a fragment on all replicas, or replaces the fragment.

        Args:
            copies: For each parameter, further tensors that must move by the same distance.
        """
        offset = 0
        with Staging() as staging:
            for parameter in self._parameters:
                tensors = [parameter, *copies.get(parameter, ())]
                buckets = (self._buckets(tensor, index) for tensor in tensors)
                for bucket, *followers in zip(*buckets, strict=True):
                    values = self._receive(bucket, offset, staging)
                    offset += bucket.numel()
                    for follower in followers:
                        distance = values - bucket if replace else values
                        follower.add_(distance.to(follower.device))
                    if replace:
                        bucket.copy_(values)
                    else:
                        bucket.add_(values)

    def _receive(self, bucket: torch.Tensor, offset: int, staging: Staging) -> torch.Tensor:
        is_first = self._replicas.rank() == 0
        if is_first and bucket.is_cpu:
            values = self._staged(bucket, offset)
        else:
            values = bucket.new_empty(bucket.shape, dtype=self.dtype)
            if is_first:
                staging.copy(values, self._staged(bucket, offset))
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
