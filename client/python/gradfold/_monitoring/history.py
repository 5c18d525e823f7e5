"""The past of a run, as the supervisor has recorded it. It lies beside the checkpoint, and a new
machine takes it from the others."""

import enum
import itertools
import math
from dataclasses import dataclass, field, replace
from typing import Any

MAX_POINTS = 200  # most points of a curve
_MAX_INTERRUPTIONS = 20  # most interruptions that are kept with their cause

Point = list[Any]  # a step, a mean or None, and the number of values in that mean


class CauseKind(enum.Enum):
    WORKER = enum.auto()  # a worker has raised, was killed, or has ended with an error
    REFUSAL = enum.auto()  # another attempt would fail, too: a wrong checkpoint, or other files
    HANG = enum.auto()  # no rank has worked for a long time
    TIMEOUT = enum.auto()  # no step within --hang-timeout
    OUTPUT = enum.auto()  # a worker has failed after its terminal or pipe was closed
    MACHINE = enum.auto()  # no contact with a launcher, which may be dead or cut off
    LINK = enum.auto()  # two machines do not reach each other, although both are there
    EMPTY_SERVER = enum.auto()  # the coordinating server has come back without the job
    NEWCOMER = enum.auto()  # a machine has joined an elastic job
    SIGNAL = enum.auto()  # this launcher was asked to stop
    KILLED = enum.auto()  # this launcher or its machine has ended without notice
    # The next two causes are only symptoms of a different fault.
    SILENCE = enum.auto()  # the coordinating server does not answer
    CONSEQUENCE = enum.auto()  # a worker has waited in vain, or the others have continued


@dataclass(frozen=True)
class Cause:
    kind: CauseKind
    text: str
    hosts: list[str] = field(default_factory=list)  # hosts that the cause names; none for a server
    time: float = 0.0  # seconds since 1970

    @property
    def is_symptom(self) -> bool:
        return self.kind in (CauseKind.SILENCE, CauseKind.CONSEQUENCE)


@dataclass
class Interruption:
    """The time from a last step to the next one."""

    time: float  # time of the last step, in seconds since 1970
    step: int  # the position of that step on the curves
    attempt: str  # the id of the attempt in which the interruption has begun
    cause: Cause
    seconds: float | None = None  # time until the next step; None if no step has followed
    outcome: str = ""  # how the run continued


@dataclass
class History:
    """One run, from its first attempt on.

    Attributes:
        generation: Of the run's checkpoints.
        seconds: Since the first attempt, without the times for which the user has stopped the run.
        kept_seconds: The time of those steps of earlier attempts that need no repeating.
        interruptions: The newest ones.
        loop_starts: For each checkpointed loop, the position of its step 0 on the curves.
        running_at: When the history was saved, if its launcher kept running after that.
    """

    generation: int = 0
    seconds: float = 0.0
    kept_seconds: float = 0.0
    interruption_count: int = 0
    interruptions: list[Interruption] = field(default_factory=list)
    curves: dict[str, list[Point]] = field(default_factory=dict)
    loop_starts: list[int] = field(default_factory=list)
    position: int = 0  # position of the newest step on the curves
    running_at: float | None = None

    @property
    def open_interruption(self) -> Interruption | None:
        """The newest interruption, if no step has followed it."""
        newest = self.interruptions[-1] if self.interruptions else None
        return newest if newest and newest.seconds is None else None

    def copy(self) -> "History":
        """Points and causes never change, so the copy shares them."""
        return replace(
            self,
            interruptions=[replace(interruption) for interruption in self.interruptions],
            curves={name: list(points) for name, points in self.curves.items()},
            loop_starts=list(self.loop_starts),
        )

    def add_interruption(self, time: float, attempt: str, cause: Cause) -> None:
        self.interruption_count += 1
        self.interruptions.append(Interruption(time, self.position, attempt, cause))
        del self.interruptions[:-_MAX_INTERRUPTIONS]

    def move_to(self, loop: int, step: int) -> bool:
        """Sets the position. Repeated steps replace their points on the curves.

        Returns False for a loop that has ended before, and whose last step a restart repeats.
        """
        while len(self.loop_starts) <= loop:
            self.loop_starts.append(self.position)
        if loop < len(self.loop_starts) - 1:
            return False
        position = self.loop_starts[loop] + step
        if position < self.position:
            for points in self.curves.values():
                points[:] = [point for point in points if point[0] < position]
        self.position = position
        return True

    def add_point(self, name: str, value: float) -> None:
        """A long curve has means of equally many values. NaN and infinity leave a gap."""
        points = self.curves.setdefault(name, [])
        points.append([self.position, _rounded(value), 1])
        if len(points) > MAX_POINTS:
            size = sum(point[2] for point in points) / (0.75 * MAX_POINTS)
            groups: dict[int, list[Point]] = {}
            for point, end in zip(points, itertools.accumulate(point[2] for point in points)):
                groups.setdefault(int(end / size), []).append(point)
            points[:] = map(_merge, groups.values())

    def drawn_curves(self) -> dict[str, list[Point]]:
        """A loop over epochs logs many values in one step. These are spread over that step."""
        curves: dict[str, list[Point]] = {}
        for name, points in self.curves.items():
            for step, equal in itertools.groupby(points, key=lambda point: point[0]):
                group = list(equal)
                curves.setdefault(name, []).extend(
                    [round(step + i / len(group), 3), *point[1:]] for i, point in enumerate(group)
                )
        return curves


def _rounded(value: float) -> float | None:
    return float(f"{value:.5g}") if math.isfinite(value) else None


def _merge(points: list[Point]) -> Point:
    total = sum(count for _, _, count in points)
    step = round(sum(step * count for step, _, count in points) / total)
    finite = [(value, count) for _, value, count in points if value is not None]
    if not finite:
        return [step, None, total]
    mean = sum(value * count for value, count in finite) / sum(count for _, count in finite)
    return [step, _rounded(mean), total]
