"""Gives DDP a communication hook that sends gradients with few bits, if $GRADFOLD_COMPRESSION asks for it.

Only DDP knows which of its collectives carry gradients. All others stay exact.
"""

import functools
import itertools
import weakref
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from gradfold._torch_utils import internals
from gradfold.distributed._compression import chosen_compression, saves_bytes
from gradfold.distributed._error_feedback import Bucket


class _Hook:
    """The hook of one model. backend: has average(), and counts its `models`"""

    def __init__(self, ddp: Any, backend: Any):
        self._ddp, self._wire = weakref.proxy(ddp), chosen_compression()
        self._number = next(backend.models)
        self._buckets: dict[int, tuple[list[int], Bucket]] = {}  # with the ids of the parameters
        self._versions = itertools.count()

    def __call__(self, _state: None, bucket: Any) -> Any:
        if internals.divides_by_active_ranks(self._ddp):
            raise RuntimeError(
                "cannot use --compression with join(divide_by_initial_world_size=False): "
                "remove one of them"
            )
        gradients = bucket.buffer()
        rounds = (
            gradients.is_floating_point()
            and not gradients.is_sparse
            and saves_bytes(self._wire, gradients.element_size())
        )
        work = internals.backend_of(self._ddp.process_group).average(
            gradients, self._name(bucket) if rounds else None
        )
        return work.get_future().then(lambda future: future.value()[0])

    def _name(self, bucket: Any) -> Bucket:
        """DDP orders its buckets anew after the first step. The rests must not follow the place."""
        ids, index = list(map(id, bucket.parameters())), bucket.index()
        if self._buckets.get(index, [None])[0] != ids:
            self._buckets[index] = (
                ids,
                Bucket(f"model{self._number}.bucket{index}", next(self._versions), self._wire),
            )
        return self._buckets[index][1]


def _needs_hook(ddp: Any) -> bool:
    return chosen_compression() != "none" and hasattr(
        internals.backend_of(ddp.process_group), "average"
    )


def _add_hook(ddp: DistributedDataParallel) -> None:
    if _needs_hook(ddp):
        internals.add_communication_hook(ddp, _Hook(ddp, internals.backend_of(ddp.process_group)))


def _reject_other_hook(ddp: DistributedDataParallel) -> None:
    if _needs_hook(ddp):
        raise RuntimeError(
            "cannot register a communication hook: the option --compression needs that "
            "of gradfold. Remove the option, or the program's hook"
        )


@functools.lru_cache(maxsize=None)  # once
def watch_ddp() -> None:
    """From now on, each new DDP on this backend gets the hook, and so does each copy."""
    internals.call_after(DistributedDataParallel, "__init__", _add_hook)
    internals.call_after(DistributedDataParallel, "__setstate__", _add_hook)
    internals.call_before(DistributedDataParallel, "register_comm_hook", _reject_other_hook)
