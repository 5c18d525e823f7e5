"""The local weights of a fragment of DiLoCo, and two copies of them on the host.

The thread of the training only starts copies and small kernels, and does not wait for the device:
1. read() copies the weights to `sent`. The thread of the exchange pushes `began` minus `sent`.
2. That thread puts the new common weights into `began`, with aim().
3. write() sets the weights to `began`, plus their change since read(). For a 16-bit
   parameter, `began` gets the rounding error of this sum, so that nobody pushes that error.

Copies and kernels work on one block at a time, so the device needs memory for a few blocks only.
They run in the stream of the program, because its next step must wait for them anyway. With DDP or
FSDP2, only the leader has the copies on the host.
"""

import collections
from typing import Any, DefaultDict, Dict, List, NamedTuple, Optional

import numpy as np
import torch
from numpy.typing import NDArray

from ..distributed._private import own_buffers
from ._common import BLOCK, Block, Common
from ._copies import Copy, has_streams, host_empty, started
from ._group import Group, everywhere
from ._model import Slot
from ._positions import Positions
from ._shards import is_sharded, shard_like

_PIECE = 1 << 25  # bytes of pinned memory, whose sizes PyTorch rounds up to a power of two
_AVERAGES = ("running_mean", "running_var", "num_batches_tracked")  # the names of PyTorch


class Average(NamedTuple):
    """A running average, as in BatchNorm. Its module may replace the tensor at any time."""

    name: str
    module: torch.nn.Module
    key: str
    shape: torch.Size

    @property
    def tensor(self) -> torch.Tensor:
        tensor: Optional[torch.Tensor] = own_buffers(self.module).get(self.key)
        if tensor is None or tensor.shape != self.shape:
            raise RuntimeError(f"the program has removed the buffer {self.name}, or changed its "
                               "shape: do so before you create the DiLoCo, alike on all machines")
        return tensor


def averages_of(model: torch.nn.Module) -> List[Average]:
    return [Average(f"{prefix}.{key}".lstrip("."), module, key, buffer.shape)
            for prefix, module in model.named_modules()
            for key, buffer in own_buffers(module).items()
            if key in _AVERAGES and buffer is not None]


class Spare:
    """Host memory that no fragment uses now. Fragments that exchange in turn use the same."""

    def __init__(self) -> None:
        self._pieces: DefaultDict[Any, List[torch.Tensor]] = collections.defaultdict(list)

    def take(self, size: int, device: torch.device) -> torch.Tensor:
        """Returns `size` bytes or more, but at most _PIECE."""
        size = min(_PIECE, 1 << (size - 1).bit_length())
        found = self._pieces[size, device]
        return found.pop() if found else host_empty([size], torch.uint8, device)

    def give(self, pieces: List[torch.Tensor], device: torch.device) -> None:
        while pieces:
            piece = pieces.pop()
            self._pieces[len(piece), device].append(piece)


def _gathered(tensor: Any) -> torch.Tensor:
    """The whole tensor on its device. Writes to the result do not count as a new version."""
    whole: torch.Tensor = tensor.detach().full_tensor() if is_sharded(tensor) else tensor.data
    return whole


class LocalWeights:
    """The parameters and running averages of a fragment, in all processes of this worker.

    began: the weights without the steps since the last push; sent: those at the last read(). Both
    have an array for each of the `blocks`. Call wait() before you use them."""

    def __init__(self, group: Group, slots: List[Slot], averages: List[Average],
                 positions: Positions, spare: Spare):
        self.group, self.slots, self.averages = group.add(self), slots, averages
        self._positions, self._spare = positions, spare
        self._all: List[Any] = [*slots, *averages]
        self.is_wide = any(one.tensor.dtype == torch.float64 for one in self._all)
        self._dtype = torch.float64 if self.is_wide else torch.float32
        self.blocks: List[Block] = []
        self._numbers: List[range] = []  # of the blocks of each tensor
        self.size = 0
        for i, one in enumerate(self._all):
            first, size = len(self.blocks), one.tensor.numel()
            for start in range(0, size, BLOCK):
                stop = min(size, start + BLOCK)
                self.blocks.append(Block(i, slice(start, stop), slice(
                    self.size + start, self.size + stop), i >= len(slots)))
            self._numbers.append(range(first, len(self.blocks)))
            self.size += size
        self.began: List[NDArray[Any]] = []
        self.sent: List[NDArray[Any]] = []
        self._began: List[torch.Tensor] = []  # the same memory; it is pinned for an accelerator
        self._sent: List[torch.Tensor] = []
        self._lent: List[torch.Tensor] = []  # the pieces of `sent`
        self._reading = self._writing = Copy()

    def _host_blocks(self, pieces: List[torch.Tensor]) -> List[torch.Tensor]:
        """Returns host memory for each block. Adds the pieces in which they lie to the list."""
        device, blocks = self.slots[0].tensor.device, []
        room = torch.empty(0, device="cpu")
        for block in self.blocks:
            if len(room) < block.size:
                left = (self.size - block.flat.start) * (8 if self.is_wide else 4)
                pieces.append(self._spare.take(left, device))
                room = pieces[-1].view(self._dtype)
            blocks.append(room[:block.size])
            room = room[block.size:]
        return blocks

    def wait(self) -> None:
        """Waits until the device has made all copies. Any thread may call it."""
        self._writing.wait()
        self._reading.wait()

    def _started(self) -> Copy:
        return started(one.tensor.device for one in self._all)

    @everywhere
    @torch.no_grad()
    def read(self) -> None:
        """Starts to copy the weights to `sent`, which exists until release()."""
        if self.group.leads and not self._sent:
            self._sent = self._host_blocks(self._lent)
            self.sent = [block.numpy() for block in self._sent]
        for one, numbers in zip(self._all, self._numbers):
            weight = _gathered(one.tensor)
            if self.group.leads:
                flat, later = weight.reshape(-1), has_streams(weight.device)
                for i in numbers:
                    block = flat[self.blocks[i].within]
                    self._sent[i].copy_(block.to(self._dtype) if later else block, later)
        self._reading = self._started()

    def release(self) -> None:
        self._sent, self.sent = [], []
        self._spare.give(self._lent, self.slots[0].tensor.device)

    def reserve(self) -> None:
        """Gets the memory of `began`. The model must be on its device."""
        self._began = self._host_blocks([])
        self.began = [block.numpy() for block in self._began]

    def aim(self, common: Common, rounded: bool = True) -> None:
        """Copies the common weights to `began`, for write(). Any thread may call it.

        rounded: to the dtype of each parameter. A second rounding could give other bits."""
        self.wait()
        for block, began, weights in zip(self.blocks, self._began, common.weights()):
            dtype = self.slots[block.tensor].tensor.dtype if rounded and not block.is_average \
                else self._dtype
            if dtype == self._dtype:
                began.numpy()[:] = weights
            else:
                began.copy_(torch.from_numpy(weights).to(dtype))

    @everywhere
    @torch.no_grad()
    def write(self, keep: bool, with_positions: bool = True) -> None:
        """Sets the weights to those of aim().

        keep:           the change of each parameter since read() is added
        with_positions: the optimizer's own copies of the weights move by the same distance"""
        self.group.reshard()
        self._positions.find(self.slots)
        positions = self._positions.of(self.slots) if with_positions else {}
        for i, (one, numbers) in enumerate(zip(self._all, self._numbers)):
            weight = _gathered(one.tensor)
            flat = weight.contiguous().view(-1)
            before = flat.to(self._dtype, copy=True) if i in positions else None
            self._set(flat, numbers, keep and i < len(self.slots))
            if is_sharded(one.tensor) or not weight.is_contiguous():
                one.tensor.data.copy_(shard_like(flat.view(weight.shape), one.tensor))
            for position in positions.get(i, ()):
                distance = (flat - before).view(weight.shape).to(position.device)
                position.add_(shard_like(distance, position))
        self._writing = self._started()

    def _set(self, flat: torch.Tensor, numbers: range, keep: bool) -> None:
        """Does the work of write() for one tensor, in all processes."""
        device, later = flat.device, has_streams(flat.device)
        for i in numbers if self.group.leads else ():
            weight = flat[self.blocks[i].within]
            began = self._began[i].to(device, non_blocking=later)  # no copy on the CPU
            kept = self._sent[i].to(device, non_blocking=later) if keep else None
            if kept is None:
                weight.copy_(began)
            elif weight.dtype == began.dtype:
                weight.sub_(kept).add_(began)
            else:
                torch.sub(weight, kept, out=kept)
                torch.add(began, kept, out=weight)
                self._began[i].copy_(torch.sub(weight, kept, out=began), later)
        self.group.spread(flat)

    def unite(self, common: Common) -> None:
        """Sets the weights and the optimizer's own copies of them to the common weights."""
        self.aim(common)
        self.write(False, False)
        if self._positions.exist:
            self.aim(common, rounded=False)
            self._unite_positions()
            self.aim(common)

    @everywhere
    @torch.no_grad()
    def _unite_positions(self) -> None:
        for i, positions in self._positions.of(self.slots).items():
            weight = torch.empty_like(_gathered(self.slots[i].tensor), dtype=self._dtype,
                                      memory_format=torch.contiguous_format)
            self._set(weight.view(-1), self._numbers[i], False)
            for position in positions:
                position.copy_(shard_like(weight, position))
        self._writing = self._started()

    def has_changed(self) -> bool:
        """True if a parameter differs from `began`."""
        self.read()
        self.wait()
        return not all(block.is_average or np.array_equal(began, now)
                       for block, began, now in zip(self.blocks, self.began, self.sent))

    def by_name(self, common: Common) -> Dict[str, torch.Tensor]:
        """Returns a copy of the common weights."""
        tensors = [torch.empty(one.tensor.shape, dtype=self._dtype, device="cpu")
                   for one in self._all]
        for block, weights in zip(self.blocks, common.weights()):
            tensors[block.tensor].view(-1)[block.within].copy_(torch.from_numpy(weights))
        return {one.name: tensor for one, tensor in zip(self._all, tensors)}
