"""How long a rank waits for others, and what it logs meanwhile."""

import logging
import threading
import time
from collections.abc import Callable

import torch.distributed as dist

from gradfold._torch_utils.interrupt import interrupt
from gradfold._util.log import printable

logger = logging.getLogger(__name__)

FIRST_REPORT = 10.0  # seconds until a rank logs what it waits for; the intervals then double
TICK = 0.2  # seconds after which a waiting thread checks its timeout
CALL_SECONDS = 5.0  # the timeout of a call to the server that is repeated


class Failure(dist.DistBackendError):
    """A collective has failed. All later calls of its group fail, too."""


class Wait:
    """One wait of a rank.

    Args:
        who: For messages, such as "rank 0 on alpha".
        call: For messages, such as "collective 7, barrier()".
        stop: Ends the wait from another thread.
        show: Puts a text on the server's dashboard, or removes it for None.
    """

    def __init__(
        self,
        who: str,
        call: str,
        seconds: float,
        stop: threading.Event,
        show: Callable[[str | None], None] = lambda text: None,
    ):
        self.who, self.call, self.seconds = who, call, seconds
        self.is_quiet = False  # True: no warnings
        self._stop, self._show, self._is_shown = stop, show, False
        self._began, self._next_report = time.monotonic(), FIRST_REPORT

    def tick(self, missing: Callable[[], str]) -> None:
        """Warns from time to time.

        Raises Failure if the time is over. `missing` names the stragglers.
        """
        if self._stop.is_set():
            raise Failure(f"{self.who} has stopped {self.call}: its process group was destroyed")
        if interrupt.is_stuck:
            raise Failure(f"{self.who} has stopped {self.call} because of Ctrl-C")
        waited = time.monotonic() - self._began
        is_over = waited > self.seconds
        if is_over or (not self.is_quiet and waited >= self._next_report):
            self._next_report = 2 * waited
            text = f"{self.who} has waited {waited:.0f} s for {missing()} in {self.call}"
            if is_over:
                raise Failure(f"timed out: {text}")
            logger.warning("%s", printable(text))
            self._show(text)
            self._is_shown = True

    def progress(self) -> None:
        """Something has arrived: the timeout restarts."""
        self._began, self._next_report = time.monotonic(), FIRST_REPORT
        if self._is_shown:
            self._show(None)
            self._is_shown = False
