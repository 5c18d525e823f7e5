"""What a worker tells its launcher about its steps."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace


@dataclass(frozen=True)
class StepCost:
    """The mean of the last optimizer steps, without the time for checkpoints. Times are seconds."""

    seconds: float = 0.0
    wait: float = 0.0  # the time for which the script waits for collectives
    straggler: float = 0.0  # the part of `wait` for other ranks. See with_stragglers()
    sent_bytes: float = 0.0  # bytes sent by the busiest network interface of the machine
    gradient_wait: float = 0.0  # the part of `wait` that is for DDP's buckets
    gradient_overlap: float = 0.0  # the time in which all-reduces overlap with the backward pass
    gradient_elements: float = 0.0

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
    trained_seconds: float = 0.0  # time spent in all steps of this attempt
    saved_step: int | None = None  # step of the newest checkpoint of the loop
    saved_seconds: float = 0.0  # the part of `trained_seconds` that this checkpoint has
    measured_steps: int = 0  # the number of steps that `cost` is the mean of
    cost: StepCost = StepCost()
    # Compute times of the last optimizer steps, in seconds.
    compute_times: list[float] = field(default_factory=list)
    optimizer_steps: int = 0  # number of optimizer steps in this attempt
    metrics: dict[str, float] = field(default_factory=dict)  # the newest means of log()
    metrics_version: int = 0  # rises with each change of `metrics`
    waited_seconds: float = 0.0  # time spent waiting for a collective that has stalled; otherwise 0
    waiting_for: str = ""  # whom the rank waits for, such as "rank 2 on beta"
    # The backend, such as "nccl", if the script waits where gradfold cannot measure.
    foreign_backend: str = ""


def of_machine(ranks: Mapping[int, Progress]) -> Progress:
    """Returns the progress of local rank 0, with the cost of the slowest local rank."""
    first = ranks[0]
    if len(ranks) == 1:
        return first
    longest = max(ranks.values(), key=lambda progress: progress.waited_seconds)
    slowest = max(ranks.values(), key=lambda progress: progress.cost.compute)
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
