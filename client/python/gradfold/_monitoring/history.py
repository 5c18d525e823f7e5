"""The past of a run. Each launcher keeps it, and a new one takes it from the others."""

import math
from dataclasses import dataclass, field
from typing import Any

MAX_POINTS = 200  # of a curve
_MAX_INTERRUPTIONS = 20  # that are kept with their cause

Point = list[Any]  # seconds since 1970, a mean or None, and the number of values in that mean


@dataclass
class History:
    """All fields are JSON values.

    Attributes:
        seconds: Since the first attempt.
        kept_seconds: The time of those steps of earlier attempts that need no repeating.
        interruptions: The newest ones. Each has its `time`, its `cause`, and the `seconds` until
            the next step, which are None if none has followed. Then its `outcome` is empty.
    """

    seconds: float = 0.0
    kept_seconds: float = 0.0
    interruption_count: int = 0
    interruptions: list[dict[str, Any]] = field(default_factory=list)
    curves: dict[str, list[Point]] = field(default_factory=dict)

    def add_interruption(self, time: float, cause: str) -> None:
        self.interruption_count += 1
        self.interruptions.append({"time": time, "cause": cause, "seconds": None, "outcome": ""})
        for points in self.curves.values():  # a gap
            points.append([points[-1][0], None, 1])
        del self.interruptions[:-_MAX_INTERRUPTIONS]

    def add_point(self, name: str, time: float, value: float) -> None:
        """A long curve has means of equal periods. NaN and infinity leave a gap."""
        points = self.curves.setdefault(name, [])
        points.append([round(time, 1), _rounded(value), 1])
        if len(points) > MAX_POINTS:
            start = points[0][0]
            period = max(abs(time - start), 1.0) / (0.75 * MAX_POINTS)
            periods: dict[int, list[Point]] = {}
            for point in points:
                periods.setdefault(int((point[0] - start) / period), []).append(point)
            points[:] = [_merge(group) for group in periods.values()][-MAX_POINTS:]


def _rounded(value: float) -> float | None:
    return float(f"{value:.5g}") if math.isfinite(value) else None


def _merge(points: list[Point]) -> Point:
    finite = [point for point in points if point[1] is not None]
    if not finite:
        return points[0]
    total = sum(count for _, _, count in finite)
    time, value = (sum(point[i] * point[2] for point in finite) / total for i in (0, 1))
    return [round(time, 1), _rounded(value), total]
