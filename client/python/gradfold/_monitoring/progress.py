"""What a worker tells its launcher about its steps. Each local rank overwrites a page of a file."""

import contextlib
import fcntl
import functools
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

_PAGE_BYTES = 4096


@dataclass(frozen=True)
class StepCost:
    """The mean of the last optimizer steps, without the time for checkpoints. Times are seconds."""

    seconds: float = 0.0
    wait: float = 0.0  # the time for which the script waits for collectives
    straggler: float = 0.0  # the part of `wait` for other ranks. See with_stragglers()
    sent_bytes: float = 0.0  # by the busiest network interface of the machine
    gradient_wait: float = 0.0  # the part of `wait` that is for DDP's buckets
    gradient_overlap: float = 0.0  # the time in which all-reduces overlap with the backward pass
    gradient_elements: float = 0.0
    last_bucket_elements: float = 0.0  # the elements of the last bucket of each backward pass

    @property
    def compute(self) -> float:
        return max(self.seconds - self.wait, 0.0)

    @property
    def network(self) -> float:
        return self.wait - self.straggler


@dataclass
class Progress:
    attempt: str = ""  # the id of the attempt that the worker belongs to
    loop: int | None = None  # the number of the checkpointed loop, if the script has begun one
    step: int = 0  # completed steps of that loop; without one, optimizer steps
    resumed_step: int = 0  # the step at which this attempt has last resumed a loop; otherwise 0
    total: int = 0  # the planned steps of the loop; 0 if that number is unknown
    step_seconds: float = 0.0  # the mean of the last steps; 0 before the first one is complete
    trained_seconds: float = 0.0  # in all steps of this attempt
    saved_step: int | None = None  # of the newest checkpoint of the loop
    saved_seconds: float = 0.0  # the part of `trained_seconds` that this checkpoint has
    measured_steps: int = 0  # the number of steps that `cost` is the mean of
    cost: StepCost = StepCost()
    compute_times: list[float] = field(default_factory=list)  # of the last optimizer steps
    optimizer_steps: int = 0  # in this attempt
    metrics: dict[str, float] = field(default_factory=dict)  # the newest means of log()
    metrics_version: int = 0  # rises with each change of `metrics`
    waited_seconds: float = 0.0  # for a collective that has stalled; otherwise 0
    waiting_for: str = ""  # such as "rank 2 on beta"
    foreign_backend: str = ""  # such as "nccl", if the script waits where gradfold cannot measure

    def to_json(self) -> str:
        return json.dumps(self, default=vars, separators=(",", ":"))

    @classmethod
    def from_fields(cls, fields: dict[str, Any]) -> "Progress":
        return replace(cls(**fields), cost=StepCost(**fields["cost"]))


@functools.cache
def _open(path: str) -> int:
    return os.open(path, os.O_WRONLY)


def write(path: str, local_rank: int, progress: Progress) -> None:
    """The first process of a rank keeps a lock on its page, so that its children cannot write.

    Does nothing in a sandbox that hides the launcher's files.
    """
    page = progress.to_json().encode().ljust(_PAGE_BYTES)[:_PAGE_BYTES]
    offset = local_rank * _PAGE_BYTES
    with contextlib.suppress(OSError):
        fcntl.lockf(_open(path), fcntl.LOCK_EX | fcntl.LOCK_NB, _PAGE_BYTES, offset)
        os.pwrite(_open(path), page, offset)


def read(path: Path) -> Progress | None:
    """Returns the progress of the first local rank, with the cost of the slowest one."""
    content = path.read_bytes()
    ranks: dict[int, Progress] = {}
    for offset in range(0, len(content), _PAGE_BYTES):
        with contextlib.suppress(KeyError, TypeError, ValueError):  # blank, or being written
            ranks[offset] = Progress.from_fields(json.loads(content[offset : offset + _PAGE_BYTES]))
    if (first := ranks.get(0)) is None:
        return None
    current = [progress for progress in ranks.values() if progress.attempt == first.attempt]
    longest = max(current, key=lambda progress: progress.waited_seconds)
    slowest = max(current, key=lambda progress: progress.cost.compute)
    return replace(
        first,
        cost=slowest.cost,
        compute_times=slowest.compute_times,
        optimizer_steps=slowest.optimizer_steps,
        waited_seconds=longest.waited_seconds,
        waiting_for=longest.waiting_for,
    )


def with_stragglers(machines: Sequence[Progress]) -> list[StepCost]:
    """Tells which part of each machine's wait is for the machine that computes longest.

    The time of arrival cannot tell that: on a slow link, the last collective has ended at different
    times. In each step, another machine may be the slowest.
    """
    times = [
        dict(zip(range(machine.optimizer_steps, 0, -1), reversed(machine.compute_times)))
        for machine in machines
    ]
    steps = [step for step in times[0] if all(step in own for own in times)] if times else []
    longest = max((machine.cost.compute for machine in machines), default=0.0)
    if steps:
        of_slowest_steps = sum(max(own[step] for own in times) for step in steps)
        of_slowest_machine = max(sum(own[step] for step in steps) for own in times)
        longest += (of_slowest_steps - of_slowest_machine) / len(steps)
    costs = [machine.cost for machine in machines]
    return [
        replace(cost, straggler=min(max(longest - cost.compute, cost.straggler), cost.wait))
        for cost in costs
    ]
