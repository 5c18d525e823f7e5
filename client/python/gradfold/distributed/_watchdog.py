"""How long a rank waits for others, and what it says meanwhile."""

import threading
from collections.abc import Callable

import torch.distributed as dist

from gradfold._client.deadline import Deadline
from gradfold._log import warn
from gradfold.distributed._interrupt import interrupt

TICK = 0.2  # seconds after which a waiting thread checks its timeout
CALL_SECONDS = 5.0  # the timeout of a call to the server that is repeated


class Failure(dist.DistBackendError):
    """A collective has failed. All later calls of its group fail, too."""


class Wait:
    """One wait of a rank.

    who, call: for messages, such as "rank 0 on alpha" and "collective 7, barrier()"
    stop:      ends the wait from another thread
    show:      puts a text on the server's web page, or removes it for None"""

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
        self._patience = Deadline(seconds)

    def tick(self, missing: Callable[[], str]) -> None:
        """Warns from time to time. Raises Failure if the time is over. missing: names the others"""
        if self._stop.is_set():
            raise Failure(f"{self.who} has stopped {self.call}: its process group was destroyed")
        if interrupt.is_stuck:
            raise Failure(f"{self.who} has stopped {self.call} because of Ctrl-C")
        is_over = self._patience.is_over
        if is_over or not self.is_quiet and self._patience.start_report():
            text = (
                f"{self.who} has waited {self._patience.waited:.0f} s for {missing()} in "
                f"{self.call}"
            )
            if is_over:
                raise Failure(f"timed out: {text}")
            warn(text)
            self._show(text)
            self._is_shown = True

    def progress(self) -> None:
        """Something has arrived: the time begins anew."""
        self._patience = Deadline(self.seconds)
        if self._is_shown:
            self._show(None)
            self._is_shown = False
