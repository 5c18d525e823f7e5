"""How many bytes a worker has in flight: pushed, and still without their sums.

With too few, the links wait for sums. With too many, the queues of the network overflow, and lost
packets stop single connections while the others run ahead. So the window is what the links carry
during a round trip and a short queue. Below the rate of the links, each measurement enlarges it.
"""

import math

SMALLEST = 128 << 10  # bytes
_QUEUE_SECONDS = 0.03
_ROUND_TRIPS = 1.5  # more than one, so that the window grows on long links, too
_STALL_SECONDS = 0.2


class Window:
    """All times are in seconds."""

    def __init__(self) -> None:
        self.bytes = 2 * SMALLEST
        self._round_trips: dict[int, float] = {}  # the shortest one to each server
        self._since: float | None = None  # the last arrival, if the window was full then
        self._carried, self._during = 0, 0.0  # since the last change of the window
        self._rate = math.inf  # bytes in a second

    def see_round_trip(self, server: int, seconds: float) -> None:
        self._round_trips[server] = min(seconds, self._round_trips.get(server, math.inf))

    @property
    def _round_trip(self) -> float:
        return max(self._round_trips.values(), default=0.0)

    @property
    def stall_seconds(self) -> float:
        """After this time without a sum, the links are idle: another worker is late."""
        return _STALL_SECONDS + 4 * self._round_trip + self.bytes / self._rate

    def see_arrival(self, nbytes: int, now: float, is_full: bool) -> None:
        """The sums of so many pushed bytes have come. is_full: more bytes wait for the window"""
        if self._since is not None:
            self._carried += nbytes
            self._during += now - self._since
        self._since = now if is_full else None
        delay = _QUEUE_SECONDS + _ROUND_TRIPS * self._round_trip
        if self._during >= 2 * delay:
            self._rate = max(1, self._carried) / self._during
            self.bytes = int(
                max(SMALLEST, 0.8 * self.bytes, min(self._rate * delay, 2 * self.bytes))
            )
            self._carried, self._during = 0, 0.0

    def pause(self) -> None:
        """The time until the next arrival says nothing about the links."""
        self._since = None
