"""Gives DDP a communication hook that compresses gradients, if $GRADFOLD_COMPRESSION asks for it.

Only DDP knows which of its collectives carry gradients. All others stay exact.
"""

import functools
import itertools
import weakref
from typing import Literal, cast

import torch
from torch.nn.parallel import DistributedDataParallel

from _gradfold_startup import patches
from gradfold._torch_utils import compat, internals
from gradfold.distributed._compression import Bucket, chosen_compression, saves_bytes
from gradfold.distributed._pieces import count_pieces

# Whether DDP's gradients in this process were compressed
_seen: set[Literal["compressed", "unsuitable", "other backend", "bypassed"]] = set()


class _Hook:
    """The hook of one model."""

    def __init__(self, ddp: DistributedDataParallel):
        self._ddp = cast(DistributedDataParallel, weakref.proxy(ddp))
        self._compression = chosen_compression()
        self._number = next(internals.backend_of(ddp.process_group).models)
        self._buckets: dict[int, Bucket] = {}  # buckets by DDP's index
        self._layouts: dict[int, tuple[int, list[int]]] = {}  # the first piece, and parameter ids
        self._next_piece = 0
        self._versions = itertools.count()

    def __call__(
        self, _state: None, bucket: internals.GradBucket
    ) -> torch.futures.Future[torch.Tensor]:
        if internals.divides_by_active_ranks(self._ddp):
            raise RuntimeError(
                "cannot use GRADFOLD_COMPRESSION with join(divide_by_initial_world_size=False): "
                "remove one of them"
            )
        gradients = bucket.buffer()
        compresses = (
            gradients.is_floating_point()
            and not gradients.is_sparse
            and saves_bytes(self._compression, gradients.element_size())
        )
        _seen.add("compressed" if compresses else "unsuitable")
        if bucket.index() == 0:
            self._next_piece = 0
        work: compat.Work = internals.backend_of(self._ddp.process_group).average(
            gradients, self._name(bucket) if compresses else None
        )
        return work.future().then(lambda future: future.value()[0])

    def _name(self, bucket: internals.GradBucket) -> Bucket:
        """DDP rebuilds its buckets after the first step. The pieces are numbered through the whole
        model, so the new ones replace the old ones, and free their residuals."""
        index, first_piece = bucket.index(), self._next_piece
        self._next_piece += count_pieces([bucket.buffer().nbytes])
        layout = first_piece, list(map(id, bucket.parameters()))
        if self._layouts.get(index) != layout:
            self._layouts[index] = layout
            version = next(self._versions)
            name = f"model{self._number}"
            self._buckets[index] = Bucket(name, version, self._compression, first_piece)
        return self._buckets[index]


def _needs_hook(ddp: DistributedDataParallel) -> bool:
    backend = internals.backend_of(ddp.process_group)
    return chosen_compression() != "none" and backend is not None and not backend.is_local_subgroup


def _add_hook(ddp: DistributedDataParallel) -> None:
    if not _needs_hook(ddp):
        _seen.add("other backend")
        return
    if internals.bypasses_ddp_reducer(ddp):
        _seen.add("bypassed")
    internals.add_communication_hook(ddp, _Hook(ddp))


def _reject_other_hook(ddp: DistributedDataParallel) -> None:
    if _needs_hook(ddp):
        raise RuntimeError(
            "cannot register a communication hook: GRADFOLD_COMPRESSION needs that "
            "of gradfold. Unset the variable, or remove the script's hook"
        )


def why_nothing_is_compressed() -> str | None:
    """Returns None if a gradient of this process has been compressed."""
    if "compressed" in _seen:
        return None
    if "unsuitable" in _seen:
        return f"the gradients are sparse, or no wider than {chosen_compression()} already"
    if "other backend" in _seen:
        return "the process group of DDP lies within one machine, or has a backend of its own"
    if "bypassed" in _seen:
        return "DDP all-reduces without its reducer, which calls gradfold's hook"
    return (
        "no DistributedDataParallel model has all-reduced gradients, and gradfold cannot compress "
        "those of FSDP, DeepSpeed or all_reduce()"
    )


@functools.cache  # once
def watch_ddp() -> None:
    """From now on, each new DDP on this backend gets the hook, and so does each copy."""
    patches.COMPRESSION.require()
    internals.call_after(DistributedDataParallel, "__init__", _add_hook)
    internals.call_after(DistributedDataParallel, "__setstate__", _add_hook)
    internals.call_before(DistributedDataParallel, "register_comm_hook", _reject_other_hook)
