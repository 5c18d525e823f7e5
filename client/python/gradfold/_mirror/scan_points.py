"""At which steps a launcher scans the directory of --mirror. No I/O happens here.

All machines must scan before the same optimizer step, and must not need a round trip for that. So
each scans before the steps that are multiples of its *stride*, a power of two. The stride is 1
unless the scans take more than 1 % of the time. The multiples of the largest stride are common.
"""

from typing import Generic, TypeVar

Scan = TypeVar("Scan")

_TARGET_OVERHEAD = 0.01
# Limit of the time saved up for scans; it lets a short training be scanned at each step.
_MAX_CREDIT_SECONDS = 1.0
# Limit of overspent scan time, so that a single slow scan has no lasting effect.
_MAX_DEBT_SECONDS = 0.05
_KEPT = 3  # scans for each power of two


class ScanPoints(Generic[Scan]):
    """The recent scans of one machine, and the step of its next scan.

    Attributes:
        next_step: Before which the workers must pause again.
        scans: The newest ones, by their steps.
    """

    def __init__(self) -> None:
        self.next_step = 0
        self.scans: dict[int, Scan] = {}
        self._stride = 1
        self._credit_seconds = _MAX_CREDIT_SECONDS
        self._time: float | None = None

    def add(self, step: int, scan: Scan, now: float, seconds: float) -> None:
        """Records a scan that has paused the workers for `seconds`, and plans the next one."""
        self.scans[step] = scan
        alike = [other for other in self.scans if other & -other == step & -step]
        for old in sorted(alike)[:-_KEPT]:
            del self.scans[old]
        earned = 0.0 if self._time is None else _TARGET_OVERHEAD * (now - self._time)
        credit = min(self._credit_seconds + earned, _MAX_CREDIT_SECONDS) - seconds
        self._credit_seconds, self._time = max(credit, -_MAX_DEBT_SECONDS), now
        if credit < 0 and earned < seconds:
            self._stride *= 2
        elif earned > 2 * seconds or credit > _MAX_CREDIT_SECONDS / 2:
            self._stride = max(self._stride // 2, 1)
        self._plan(step)

    def skip(self, step: int) -> None:
        """Doubles the stride, because a local rank was late or the scan has failed."""
        self._stride *= 2
        self._plan(step)

    def _plan(self, step: int) -> None:
        self.next_step = (step // self._stride + 1) * self._stride
