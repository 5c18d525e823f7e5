"""Finds objects in `stateful` that only some workers update, such as an average of the weights.

A restarted worker loads the objects of another one, so its own average would be lost. In the steps
1, 2, 4, 8 and so on, the workers compare a few elements of each floating-point tensor.
"""

import zlib
from typing import Any, Dict, List, Optional, Sequence

import torch

from .._log import warn
from ._devices import tensors_in
from ._state import bytes_of

_SAMPLE = 16  # elements of each tensor


class Stateful:
    """things: objects with state_dict(), or None to compare nothing"""

    def __init__(self, things: Optional[Sequence[Any]]):
        self._things, self._warned = things, False

    def samples(self, step: int) -> List[torch.Tensor]:
        """Returns a tensor on each device, or [] if this step has no comparison."""
        if self._things is None or step == 0 or step & (step - 1):
            return []
        parts: Dict[torch.device, List[torch.Tensor]] = {}
        for one in tensors_in([thing.state_dict() for thing in self._things]):
            if type(one) in (torch.Tensor, torch.nn.Parameter) and one.is_floating_point() and \
                    one.layout == torch.strided and not one.is_meta:
                parts.setdefault(one.device, []).append(one.detach().flatten()[:_SAMPLE].float())
        return [torch.cat(some) for some in parts.values()]

    @staticmethod
    def hash(samples: List[torch.Tensor]) -> int:
        return zlib.crc32(b"".join(bytes_of(one).tobytes() for one in samples))

    def compare(self, hashes: List[int], job: str) -> None:
        """Warns once. hashes: those of all workers"""
        if len(set(hashes)) > 1 and not self._warned:
            self._warned = True
            warn(f"an object in stateful differs between the workers of job '{job}'. A restarted "
                 "worker gets the state of another one, and loses its own. Update an average of "
                 "the weights on all workers, not only on worker 0")
