"""Tensors of PyTorch on a device, such as a GPU, and their copies on the host.

This module imports PyTorch only if the program has given it a tensor of a device.
"""

import sys
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from gradfold._arrays import leases
from gradfold._arrays.leaves import is_freed, is_plain_tensor, refuse_freed

if TYPE_CHECKING:
    from gradfold._torch_utils.batches import LaterUpload

Devices = dict[int, Any]  # a torch.device, by the place of a leaf or the id of a node


def is_on_device(leaf: Any) -> bool:
    """True for a plain tensor whose values are in the memory of a device."""
    return is_plain_tensor(leaf) and not (leaf.is_cpu or leaf.is_meta or leaf.is_quantized)


def has_streams(leaf: Any) -> bool:
    """True for a tensor on a device that copies through pinned memory."""
    if not is_on_device(leaf):
        return False
    from gradfold._torch_utils import streams

    return streams.has_streams(leaf.device)


def devices_of(leaves: list[Any]) -> Devices:
    """Returns the device of each tensor that is not on the host, also if it is not plain."""
    if "torch" not in sys.modules:
        return {}
    tensor = sys.modules["torch"].Tensor
    return {
        place: leaf.device
        for place, leaf in enumerate(leaves)
        if isinstance(leaf, tensor) and not (leaf.is_cpu or leaf.is_meta)
    }


def readable_like(leaf: Any) -> Any:
    """For a leaf of which only the shape and the dtype matter: avoids its memory if need be."""
    if is_on_device(leaf) or is_freed(leaf):
        return leaf.new_zeros((), device="cpu").expand(leaf.shape)
    return leaf


def empty_on_host(like: Any, spare: leases.Spare) -> Any:
    """Returns a contiguous tensor with the shape and the dtype of another, in leased memory."""
    torch = sys.modules["torch"]
    size = like.nbytes
    if size == 0:
        return torch.empty(like.shape, dtype=like.dtype, device="cpu")
    lease = leases.lease(spare, leases.rounded_size(size))  # the rows of a table vary
    return torch.frombuffer(lease, dtype=like.dtype, count=like.numel()).view(like.shape)


def to_host(leaves: list[Any], spares: Mapping[int, leases.Spare] | None = None) -> list[Any]:
    """Replaces the tensors of devices by copies on the host, with one wait for each 32 MiB.

    The copies follow the work in the caller's streams. A freed tensor stays, to be refused.

    Args:
        spares: Memory for the copies at some places.
    """
    on_host, pairs = list(leaves), []
    for place, leaf in enumerate(leaves):
        if is_on_device(leaf) and not is_freed(leaf):
            spare = spares[place] if spares and place in spares else leases.new_spare()
            on_host[place] = empty_on_host(leaf, spare)
            pairs.append((on_host[place], leaf))
    if pairs:
        from gradfold._torch_utils import batches

        batches.copy_all(pairs)
    return on_host


class Upload:
    """The copies that bring the sums of one pull from the host to their devices.

    Args:
        pairs: Each tensor of a device, and the tensor of the host that the pull will fill.
    """

    def __init__(self, pairs: list[tuple[Any, Any]]):
        self._pairs = pairs
        self._later: LaterUpload | None = None
        self._lock = threading.RLock()

    def defer(self) -> None:
        """Lets any thread call `run()` later, behind the work that the caller has queued by now."""
        from gradfold._torch_utils import batches

        self._later = batches.LaterUpload(self._pairs)

    def run(self) -> None:
        """Returns when the devices have the sums. May be called repeatedly."""
        from gradfold._torch_utils import batches

        with self._lock:
            if not self._pairs:
                return
            for target, _ in self._pairs:
                refuse_freed(target, "cannot write a sum to its tensor")
            if self._later is None:
                batches.copy_all(self._pairs)
            else:
                self._later.copy_all(self._pairs)
            self._pairs = []  # this ends the leases
