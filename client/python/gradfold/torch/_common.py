"""The common weights of DiLoCo, their outer step, and the encoding of changes.

All arithmetic works on blocks that fit the processor's cache, and makes no array of the model's
size. Each operation is rounded by itself. So all processors compute the same bits.

The common weights exist once, although the program may read them during an exchange:
1. after() only notes the mean of a round. The old and the new state share their arrays.
2. A reader of the new state makes the outer step for each block that it reads.
3. When nobody needs the old state any more, settle() makes the outer step in the arrays.
"""

import threading
from typing import Any, Iterator, List, NamedTuple, Optional, Sequence, Tuple

import numpy as np
import torch
from numpy.typing import NDArray

from .._arrays import Array
from .._blocks import FORMATS, Quantized, dequantize, quantize
from ._model import tensor_of

BLOCK = 1 << 18  # elements; a multiple of the blocks of all formats of Quantized


class Block(NamedTuple):
    """Some elements of a tensor, in row-major order."""

    tensor: int  # the number of the tensor in its fragment
    within: slice  # the place of the elements in the tensor
    flat: slice  # their place in an array of all tensors of the fragment
    is_average: bool  # the tensor is a running average, as in BatchNorm, and no parameter

    @property
    def size(self) -> int:
        return int(self.flat.stop - self.flat.start)


def _regions(array: Quantized, within: slice) -> Tuple[NDArray[Any], NDArray[Any]]:
    """The bytes of the scales and of the codes of some elements."""
    elements, bits = FORMATS[array.dtype]
    scales, codes = np.split(array.memory, [array.scales.nbytes])
    return (scales[4 * (within.start // elements):4 * -(-within.stop // elements)],
            codes[within.start * bits // 8:-(-within.stop * bits // 8)])


def encode(values: NDArray[Any], out: Array, within: slice) -> None:
    """Writes flat values to some elements of the array of a node."""
    if isinstance(out, Quantized):
        scales, codes = _regions(out, within)
        scales[:], codes[:] = np.split(quantize(values, dtype=out.dtype).memory, [len(scales)])
    elif out.dtype == np.uint16:
        tensor_of(out.reshape(-1)[within], torch.bfloat16).copy_(torch.from_numpy(values))
    else:
        out.reshape(-1)[within] = values


def decode(array: Array, within: slice) -> NDArray[Any]:
    """Returns the values of some elements of the array of a node. The result may be a view."""
    if isinstance(array, Quantized):
        return dequantize(Quantized((within.stop - within.start,),
                                    np.concatenate(_regions(array, within)), array.dtype))
    values = array.reshape(-1)[within]
    if values.dtype == np.uint16:  # bfloat16 is the upper half of an f32
        values = values.astype(np.uint32)
        return np.left_shift(values, 16, out=values).view(np.float32)
    return values


def narrow(weights: NDArray[Any]) -> torch.Tensor:
    """Returns f64 weights in the smallest dtype that holds them exactly."""
    exact = torch.from_numpy(weights)
    for dtype in (torch.bfloat16, torch.float16, torch.float32):
        if all(torch.equal(part.to(dtype).double(), part) for part in torch.split(exact, 1 << 16)):
            return exact.to(dtype)
    return exact


class Mean(NamedTuple):
    """The result of a round, and the settings of its outer step."""

    arrays: List[Array]  # for each tensor: the mean change, or the mean of a running average
    weights: List[int]  # for each tensor: the steps of the workers that have pushed the tensor
    steps: int  # of all workers
    lr: float
    momentum: float

    def step(self, block: Block, weights: NDArray[Any], velocity: NDArray[Any]) -> None:
        """Makes the outer step in the two arrays of a block: SGD with Nesterov momentum."""
        change, weight = decode(self.arrays[block.tensor], block.within), self.weights[block.tensor]
        if block.is_average:
            if weight > 0:
                weights[:] = change
            return
        if weight != self.steps:  # a worker that has frozen a parameter has not changed it
            change = change * np.float32(weight / self.steps)
        if weight == 0:  # the momentum must not move a frozen parameter
            velocity *= 0
        if self.steps > 0:
            velocity *= np.float32(self.momentum)
            velocity += change
            step = velocity * np.float32(self.momentum)
            step += change
            if self.lr != 1:
                step *= np.float32(self.lr)
            weights -= step


class Common:
    """The state that all workers have after a round.

    total_steps: the number of steps of all workers
    weights:     f64, so that small steps are not lost
    velocity:    the outer momentum of each weight, in f32
    means:       rounds whose outer steps the two arrays do not contain yet"""

    def __init__(self, blocks: List[Block], round: int, total_steps: int, weights: NDArray[Any],
                 velocity: NDArray[Any], means: Sequence[Mean] = ()):
        self.round, self.total_steps, self.size = round, total_steps, len(weights)
        self._blocks, self._weights, self._velocity, self._means = blocks, weights, velocity, means
        self._settling: Optional[threading.Thread] = None
        self._failure: Optional[Exception] = None

    def wait(self) -> None:
        """Waits for settle_later()."""
        if self._settling is not None:
            self._settling.join()
        if self._failure is not None:
            raise self._failure

    @property
    def noted(self) -> int:
        """The number of means that the arrays do not contain."""
        self.wait()
        return len(self._means)

    def shares_arrays(self, other: "Common") -> bool:
        return self._weights is other._weights

    def after(self, mean: Mean) -> "Common":
        """Returns the state after one more round. The arrays of the mean must not change."""
        self.wait()
        return Common(self._blocks, self.round + 1, self.total_steps + mean.steps, self._weights,
                      self._velocity, [*self._means, mean])

    def _step(self, block: Block, weights: NDArray[Any], velocity: NDArray[Any]) -> None:
        for mean in self._means:
            mean.step(block, weights, velocity)

    def settle(self) -> None:
        """Makes the outer steps in the arrays. No other state with these arrays may be in use."""
        try:
            for block in self._blocks:
                self._step(block, self._weights[block.flat], self._velocity[block.flat])
        except Exception as failure:  # the arrays are useless, so each reader raises it
            self._failure = failure
        self._means = ()

    def settle_later(self) -> None:
        """Calls settle() in a thread. All readers wait for this thread."""
        if self.noted:
            self._settling = threading.Thread(target=self.settle, daemon=True)
            self._settling.start()

    def copy(self) -> "Common":
        """Returns this state in arrays of its own."""
        self.wait()
        other = Common(self._blocks, self.round, self.total_steps, self._weights.copy(),
                       self._velocity.copy(), self._means)
        other.settle()
        return other

    def arrays(self) -> Tuple[NDArray[Any], NDArray[Any]]:
        """Returns the weights and the velocity, which change when a later state settles."""
        return self.copy().arrays() if self.noted else (self._weights, self._velocity)

    def weights(self) -> Iterator[NDArray[Any]]:
        """Yields the weights of each block."""
        is_settled = not self.noted
        for block in self._blocks:
            weights = self._weights[block.flat]
            if not is_settled:
                weights = weights.copy()
                self._step(block, weights, self._velocity[block.flat].copy())
            yield weights
