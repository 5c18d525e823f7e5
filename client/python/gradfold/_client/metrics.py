"""Metrics for the dashboard, such as the loss."""

import re
import threading
from typing import SupportsFloat

_NAME = re.compile(r"[A-Za-z0-9._-]{1,31}")
_MAX_NAMES = 8  # that a push can carry


class Metrics:
    """Collects numbers until the next push takes them to the server."""

    def __init__(self) -> None:
        self._sums: dict[str, tuple[float, int]] = {}  # the sum and the count of each name
        self._lock = threading.Lock()  # the backend takes the numbers in its own thread

    def add(self, metrics: dict[str, SupportsFloat]) -> None:
        if len({*self._sums, *metrics}) > _MAX_NAMES or not all(map(_NAME.fullmatch, metrics)):
            raise ValueError(
                f"log() takes up to {_MAX_NAMES} numbers. A name has 1 to 31 of the "
                "characters A-Z a-z 0-9 . _ -"
            )
        for name, value in [(name, float(value)) for name, value in metrics.items()]:
            with self._lock:
                total, n = self._sums.get(name, (0.0, 0))
                self._sums[name] = total + value, n + 1

    def take(self) -> dict[str, float]:
        """Returns the mean of each number since the last call."""
        with self._lock:
            sums, self._sums = self._sums, {}
        return {name: total / n for name, (total, n) in sums.items()}


logged = Metrics()  # the numbers of gradfold.torch.log(), for the next push of the backend
