"""The options of DiLoCo, which the launcher passes to workers in environment variables."""

import os
from dataclasses import dataclass

from gradfold._util import env
from gradfold.distributed._compression import chosen_compression

MOMENTUM_WARMUP_STEPS = 300


def is_enabled() -> bool:
    return bool(os.environ.get(env.SYNC_EVERY))


@dataclass(frozen=True)
class Config:
    sync_every: int  # inner steps in a round, in which each weight is synchronized once
    compression: str  # how the pseudo-gradients are compressed
    outer_momentum: float | None  # None: see momentum_at()

    def __post_init__(self) -> None:
        if self.sync_every < 1:
            raise ValueError(f"--sync-every is {self.sync_every}, but must be at least 1")
        if self.outer_momentum is not None and not 0 <= self.outer_momentum < 1:
            raise ValueError(f"--outer-momentum is {self.outer_momentum}, but must be in [0, 1)")

    @classmethod
    def from_environment(cls) -> "Config":
        momentum = os.environ.get(env.OUTER_MOMENTUM)
        return cls(
            sync_every=int(os.environ[env.SYNC_EVERY]),
            compression=chosen_compression(default="int4"),
            outer_momentum=float(momentum) if momentum else None,
        )

    def momentum_at(self, step: int, machines: int, is_mostly_frozen: bool) -> float:
        """Returns the outer momentum. It harms the first steps from scratch, but helps adapters."""
        if self.outer_momentum is not None:
            return self.outer_momentum
        if step <= MOMENTUM_WARMUP_STEPS and not is_mostly_frozen:
            return 0.0
        return float(1 - machines**-0.5)
