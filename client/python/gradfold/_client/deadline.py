"""How long a process waits for others, and when it reports the wait."""

import time

FIRST_REPORT = 10.0  # seconds until a process logs what it waits for
POLL = 0.02  # seconds between two requests to the server


class Deadline:
    """Measures a wait. After `seconds`, `is_over` is True."""

    def __init__(self, seconds: float):
        self._seconds = seconds
        self._began = time.monotonic()
        self._report = self._began + FIRST_REPORT

    @property
    def waited(self) -> float:
        """Seconds since the beginning."""
        return time.monotonic() - self._began

    @property
    def is_over(self) -> bool:
        return time.monotonic() > self._began + self._seconds

    def start_report(self) -> bool:
        """Returns True when the caller should log the wait: after 10, 20, 40 seconds and so on."""
        if time.monotonic() < self._report:
            return False
        self._report = self._began + 2 * self.waited
        return True
