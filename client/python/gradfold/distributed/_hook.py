"""Gives DDP a communication hook that sends gradients with few bits, if $GRADFOLD_WIRE asks for it.

Only DDP knows which of its collectives carry gradients. All others stay exact.
"""

import functools
import itertools
from typing import Any, Callable, Dict, List, Optional, Tuple

import torch
from torch.nn.parallel import DistributedDataParallel

from .._wire import saves_bytes
from . import _private
from ._channel import Bucket

# Starts to replace a tensor by its mean, and returns the Work. Without a bucket, it is exact.
Average = Callable[[torch.Tensor, Optional[Bucket]], Any]


class Hook:
    """The hook of one model. number: of this model among those of its process group"""

    def __init__(self, average: Average, wire: str, number: int):
        self._average, self._wire, self._number = average, wire, number
        self._buckets: Dict[int, Tuple[List[int], Bucket]] = {}  # with the ids of the parameters
        self._count = itertools.count()

    def __call__(self, _state: None, bucket: Any) -> Any:
        gradients = bucket.buffer()
        rounds = gradients.is_floating_point() and not gradients.is_sparse and saves_bytes(
            self._wire, gradients.element_size())
        work = self._average(gradients, self._name(bucket) if rounds else None)
        return work.get_future().then(lambda future: future.value()[0])

    def _name(self, bucket: Any) -> Bucket:
        """DDP orders its buckets anew after the first step. The rests must not follow the place."""
        ids = list(map(id, bucket.parameters()))
        if self._buckets.get(bucket.index(), [None])[0] != ids:
            self._buckets[bucket.index()] = ids, Bucket(
                f"model{self._number}.bucket{next(self._count)}", self._wire)
        return self._buckets[bucket.index()][1]


@functools.lru_cache(maxsize=None)  # once
def watch_ddp(hook_for: Callable[[Any], Optional[Hook]]) -> None:
    """hook_for: takes the process group of a new DDP. None: the group needs no hook"""
    create, register = DistributedDataParallel.__init__, DistributedDataParallel.register_comm_hook

    @functools.wraps(create)
    def create_with_hook(self: Any, *arguments: Any, **keywords: Any) -> None:
        create(self, *arguments, **keywords)
        if hook := hook_for(self.process_group):
            _private.add_communication_hook(self, hook)

    @functools.wraps(register)
    def refuse_second_hook(self: Any, *arguments: Any, **keywords: Any) -> None:
        if hook_for(self.process_group):
            raise RuntimeError("cannot register a communication hook: the option --wire needs that "
                               "of gradfold. Remove the option, or the program's hook")
        register(self, *arguments, **keywords)

    setattr(DistributedDataParallel, "__init__", create_with_hook)
    setattr(DistributedDataParallel, "register_comm_hook", refuse_second_hook)
