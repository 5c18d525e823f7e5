"""How long a process waits for others, and what it logs meanwhile."""

import logging
import time

from gradfold import errors
from gradfold._client.operation import Operation, Result, wait_any
from gradfold._log import printable

logger = logging.getLogger(__name__)

FIRST_REPORT = 10.0  # seconds until a process logs what it waits for
POLL = 0.02  # seconds between two requests to the server
NO_ANSWER = (TimeoutError, errors.Unreachable, errors.Unavailable)


def completes(operation: Operation[Result], seconds: float) -> bool:
    """Returns True as soon as the operation is complete or has failed, or False after `seconds`."""
    try:
        return wait_any([operation], seconds) is operation
    except TimeoutError:
        return False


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
        """Returns True after 10 seconds, and again each time after twice the time: the caller then
        reports.
        """
        if time.monotonic() < self._report:
            return False
        self._report = self._began + 2 * self.waited
        return True

    def report(self, message: str) -> None:
        """Logs a warning when it is time for one."""
        if self.start_report():
            logger.warning("%s", printable(message))
