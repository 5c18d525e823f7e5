"""Finds objects in `stateful` that only some workers update, such as an average of the weights.

A restarted worker loads the objects of another one, so its own average would be lost. In the steps
1, 2, 4, 8 and so on, each worker copies a few elements of each tensor to the host. The workers
compare their hashes one step later, when the copy is complete.
"""

import zlib
from typing import Any, Dict, List, Optional, Sequence, Tuple

import torch

from .._log import warn
from ._copies import Copy, host_empty, to_host
from ._devices import tensors_in
from ._state import bytes_of

_SAMPLE = 16  # elements of each tensor


class Stateful:
    """Compares the floating-point tensors in the states of some objects. None: of nothing"""

    def __init__(self, things: Optional[Sequence[Any]]):
        self._things, self._warned = things, False
        self._samples: Dict[int, Tuple[List[torch.Tensor], Copy]] = {}  # by their steps

    def hash(self, step: int) -> int:
        """The hash of the samples of the step before, or 0 if there are none."""
        is_due = step > 0 and step & (step - 1) == 0 and step not in self._samples
        if is_due and self._things is not None:
            self._samples[step] = self._sample()
        if step - 1 not in self._samples:
            return 0
        samples, copy = self._samples[step - 1]
        copy.wait()
        return zlib.crc32(b"".join(bytes_of(one).tobytes() for one in samples)) or 1

    def _sample(self) -> Tuple[List[torch.Tensor], Copy]:
        parts: Dict[torch.device, List[torch.Tensor]] = {}
        for one in tensors_in([thing.state_dict() for thing in self._things or ()]):
            if type(one) in (torch.Tensor, torch.nn.Parameter) and one.is_floating_point() and \
                    one.layout == torch.strided and not one.is_meta:
                parts.setdefault(one.device, []).append(one.detach().flatten()[:_SAMPLE].float())
        sources = [torch.cat(some) for some in parts.values()]
        samples = [host_empty(one.shape, one.dtype, one.device) for one in sources]
        return samples, to_host(list(zip(samples, sources)))

    def compare(self, hashes: List[int], job: str) -> None:
        """Warns once. hashes: those of all workers"""
        if len(set(hashes) - {0}) > 1 and not self._warned:
            self._warned = True
            warn(f"an object in stateful differs between the workers of job '{job}'. A restarted "
                 "worker gets the state of another one, and loses its own. Update an average of "
                 "the weights on all workers, not only on worker 0")
