"""Finds machines whose learning rates drift apart.

With --sync-every, each machine has its own loss. So a scheduler such as ReduceLROnPlateau may lower
the rate on one machine only, and no weight shows that.
"""

import logging
import weakref
from collections.abc import Collection

import torch
import torch.distributed as dist

logger = logging.getLogger(__name__)

# A GradScaler skips steps on single machines, which shifts their schedules a little.
_TOLERATED_RATIO = 1.1
_ROUNDS = 2  # the learning rates must differ in this many rounds in a row before a warning

optimizers = weakref.WeakSet[torch.optim.Optimizer]()  # all that have made a step


class RateCheck:
    """Compares the rates of one model once in a round, and never waits for the network itself."""

    def __init__(self) -> None:
        self._pending: tuple[dist.Work, list[torch.Tensor]] | None = None
        self._different_rounds = 0
        self._has_warned = False

    def send(self, trained: Collection[torch.Tensor], peers: dist.ProcessGroup) -> None:
        """All peers make this call before they send a fragment."""
        own = torch.tensor([_largest_rate(trained)], dtype=torch.float64, device="cpu")
        rates = [torch.empty_like(own) for _ in range(peers.size())]
        self._pending = dist.all_gather(rates, own, group=peers, async_op=True), rates

    def compare(self) -> None:
        """Call this when that fragment has arrived. Warns once."""
        if self._pending is None:
            return
        (work, tensors), self._pending = self._pending, None
        work.wait()
        rates = [float(tensor) for tensor in tensors]
        differ = max(rates) > _TOLERATED_RATIO * min(rates) > 0
        self._different_rounds = self._different_rounds + 1 if differ else 0
        if self._different_rounds >= _ROUNDS and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the learning rates have drifted apart under --sync-every: machine %d has %.3g, "
                "and machine %d has %.3g. Give a scheduler such as ReduceLROnPlateau the same "
                "number on all ranks, for example the loss after an all_reduce()",
                rates.index(max(rates)),
                max(rates),
                rates.index(min(rates)),
                min(rates),
            )


def _largest_rate(trained: Collection[torch.Tensor]) -> float:
    """Returns 0 if no optimizer has made a step with these parameters."""
    identities = set(map(id, trained))
    rates = [
        float(group.get("lr") or 0)
        for optimizer in optimizers
        for group in optimizer.param_groups
        if not identities.isdisjoint(map(id, group["params"]))
    ]
    return max(rates, default=0.0)
