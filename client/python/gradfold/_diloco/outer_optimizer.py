"""The global parameters of DiLoCo and their optimizer: SGD with Nesterov momentum and rate 1.

All machines compute the same outer step from the same mean. Usually the communicator computes it,
while it quantizes. For float64, or without compression, NumPy does. Both round each operation by
itself, so unlike CPUs get bitwise identical results. PyTorch would fuse some operations on some
CPUs.
"""

from collections.abc import Sequence

import numpy as np
import torch
import torch.distributed as dist
import xxhash

from gradfold._client.communicator import OuterStep
from gradfold._torch_utils import internals
from gradfold.distributed._compression import Bucket

_BLOCK_ELEMENTS = 1 << 18  # the operands of a block stay in the CPU's cache


class OuterOptimizer:
    """Keeps the global parameters of a model in host memory. All peers make the same calls.

    Args:
        sizes: The elements of each fragment.
        peers: One rank of each machine.
        weight: The factor of this machine in the mean.
        bucket: The name of the model and the compression of its pseudo-gradients. A new version
            replaces the residuals of the one before.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        dtype: torch.dtype,
        peers: dist.ProcessGroup,
        weight: float,
        bucket: Bucket,
    ) -> None:
        self._peers = peers
        self._backend = internals.backend_of(peers)
        self._weight = weight
        self._bucket = bucket
        self._scratch = torch.empty(max(sizes), dtype=dtype, device="cpu").numpy()
        self.parameters = [np.empty(size, self._scratch.dtype) for size in sizes]
        self._velocities = [np.zeros(size, self._scratch.dtype) for size in sizes]
        self._has_resumed = False
        self._is_fused = dtype == torch.float32

    def resume(self, loaded: Sequence[np.ndarray]) -> None:
        """Takes the global parameters of a checkpoint over, if they have the same fragments."""
        if [(a.shape, a.dtype) for a in loaded] == [(a.shape, a.dtype) for a in self.parameters]:
            self.parameters = [np.require(array, requirements=["C", "A", "W"]) for array in loaded]
            self._has_resumed = True

    def initialize(self, index: int, weights: torch.Tensor) -> None:
        """Replaces the flat weights of a fragment by those of machine 0, and starts from them."""
        if self._has_resumed:
            return
        if not self._equal_on_all_machines([weights.numpy()]):
            dist.broadcast(weights, group=self._peers, group_src=0)
        if not np.isfinite(weights.numpy()).all():
            raise RuntimeError(
                "cannot use --sync-every with trained weights that are infinite or NaN: keep "
                "masks in buffers, or use a large finite number"
            )
        self.parameters[index][:] = weights.numpy()

    def average(self, index: int, weights: torch.Tensor) -> None:
        """Replaces the flat weights of a fragment by the mean of all machines."""
        local = weights.numpy()
        np.add(self.parameters[index], self._mean_change(index, local), out=local)

    def step_async(self, index: int, weights: torch.Tensor, momentum: float) -> dist.Work:
        """Starts the outer step of a fragment, in the thread of the process group.

        Args:
            weights: Flat. They are replaced by the correction that would move them to the new
                global parameters.
        """

        def step() -> None:
            local = weights.numpy()
            parameters, velocity = self.parameters[index], self._velocities[index]
            bucket = self._bucket_of(index)
            if bucket and self._is_fused:
                arguments = OuterStep(local, parameters, velocity, self._weight, momentum)
                self._backend.outer_step(arguments, bucket).wait()
                return
            change = self._mean_change(index, local)
            for start in range(0, len(local), _BLOCK_ELEMENTS):
                block = slice(start, start + _BLOCK_ELEMENTS)
                _nesterov_step(parameters[block], velocity[block], change[block], momentum)
                np.subtract(parameters[block], local[block], out=local[block])

        work: dist.Work = self._backend.run_async("outer_step", step)
        return work

    def verify(self) -> None:
        """Raises RuntimeError if the machines have different global parameters."""
        if not self._equal_on_all_machines(self.parameters):
            raise RuntimeError(
                "the machines have different global parameters for --sync-every: use the same "
                "--outer-momentum on all machines, and test their memory"
            )

    def _equal_on_all_machines(self, arrays: Sequence[np.ndarray]) -> bool:
        own = torch.tensor(
            [xxhash.xxh3_64_intdigest(array.data) >> 1 for array in arrays], device="cpu"
        )
        gathered = [torch.empty_like(own) for _ in range(self._peers.size())]
        dist.all_gather(gathered, own, group=self._peers)
        return all(checksums.equal(own) for checksums in gathered)

    def _mean_change(self, index: int, local: np.ndarray) -> np.ndarray:
        """Returns the negative pseudo-gradient, averaged over all machines."""
        change: np.ndarray = self._scratch[: len(local)]
        np.subtract(local, self.parameters[index], out=change)
        if self._weight != 1:
            change *= self._weight
        self._backend.average(torch.from_numpy(change), self._bucket_of(index)).wait()
        return change

    def _bucket_of(self, index: int) -> Bucket | None:
        """Returns None if the fragment is not compressed."""
        if self._bucket.compression == "none" or len(self.parameters[index]) == 0:
            return None
        return self._bucket._replace(name=f"{self._bucket.name}.fragment{index}")


def _nesterov_step(
    parameters: np.ndarray, velocity: np.ndarray, change: np.ndarray, momentum: float
) -> None:
    """Overwrites `change`."""
    parameters += change
    if momentum:
        velocity *= momentum
        velocity += change
        parameters += np.multiply(velocity, momentum, out=change)
