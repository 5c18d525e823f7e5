"""Gives DDP a communication hook that compresses gradients, if $GRADFOLD_COMPRESSION asks for it.

Only DDP knows which of its collectives carry gradients. All others stay exact.
"""

import functools
import itertools
import weakref
from typing import cast

import torch
from torch.nn.parallel import DistributedDataParallel

from gradfold._torch_utils import compat, internals
from gradfold.distributed._compression import Bucket, chosen_compression, saves_bytes


class _Hook:
    """The hook of one model."""

    def __init__(self, ddp: DistributedDataParallel):
        self._ddp = cast(DistributedDataParallel, weakref.proxy(ddp))
        self._compression = chosen_compression()
        self._number = next(internals.backend_of(ddp.process_group).models)
        self._buckets: dict[int, Bucket] = {}  # by DDP's index
        self._parameter_ids: dict[int, list[int]] = {}
        self._versions = itertools.count()

    def __call__(
        self, _state: None, bucket: internals.GradBucket
    ) -> torch.futures.Future[torch.Tensor]:
        if internals.divides_by_active_ranks(self._ddp):
            raise RuntimeError(
                "cannot use --compression with join(divide_by_initial_world_size=False): "
                "remove one of them"
            )
        gradients = bucket.buffer()
        compresses = (
            gradients.is_floating_point()
            and not gradients.is_sparse
            and saves_bytes(self._compression, gradients.element_size())
        )
        work: compat.Work = internals.backend_of(self._ddp.process_group).average(
            gradients, self._name(bucket) if compresses else None
        )
        return work.future.then(lambda future: future.value()[0])

    def _name(self, bucket: internals.GradBucket) -> Bucket:
        """DDP rebuilds its buckets after the first step. A new version drops their residuals."""
        ids, index = list(map(id, bucket.parameters())), bucket.index()
        if self._parameter_ids.get(index) != ids:
            self._parameter_ids[index] = ids
            name = f"model{self._number}.bucket{index}"
            self._buckets[index] = Bucket(name, next(self._versions), self._compression)
        return self._buckets[index]


def _needs_hook(ddp: DistributedDataParallel) -> bool:
    return chosen_compression() != "none" and hasattr(
        internals.backend_of(ddp.process_group), "average"
    )


def _add_hook(ddp: DistributedDataParallel) -> None:
    if _needs_hook(ddp):
        internals.add_communication_hook(ddp, _Hook(ddp))


def _reject_other_hook(ddp: DistributedDataParallel) -> None:
    if _needs_hook(ddp):
        raise RuntimeError(
            "cannot register a communication hook: the option --compression needs that "
            "of gradfold. Remove the option, or the script's hook"
        )


@functools.cache  # once
def watch_ddp() -> None:
    """From now on, each new DDP on this backend gets the hook, and so does each copy."""
    internals.call_after(DistributedDataParallel, "__init__", _add_hook)
    internals.call_after(DistributedDataParallel, "__setstate__", _add_hook)
    internals.call_before(DistributedDataParallel, "register_comm_hook", _reject_other_hook)
