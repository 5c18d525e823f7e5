"""What a worker tells the others when it ends on purpose. A worker that is killed tells nothing."""

import contextlib
import enum
import struct
import time
from typing import NamedTuple, Optional, Set, Tuple

from .. import errors
from .._job import Part
from .._keys import Values
from .._log import printable, warn
from .._operation import Operation
from ._servers import CALL_SECONDS, Servers

_SECONDS = 1.0  # the time between two questions of Departures, and the timeout of its put
_KEYS = "end/"
_HEAD = struct.Struct("<qqqB")
_REASON_BYTES = 1500


class Kind(enum.IntEnum):
    """Of several ends, the one with the largest number is reported."""

    PAUSE = 0  # the worker may be started again, so the others wait
    COMPLETE = 1  # its program has ended the training
    REFUSAL = 2  # gradfold does not let it go on


class End(NamedTuple):
    """The value of a key. exchanges: those that the worker has completed"""

    worker: int
    run: int
    exchanges: int
    kind: Kind
    reason: str

    def pack(self) -> bytes:
        return _HEAD.pack(*self[:-1]) + self.reason.encode(errors="replace")[:_REASON_BYTES]

    @staticmethod
    def unpack(value: Optional[bytes], job: str) -> "End":
        try:
            worker, run, exchanges, kind = _HEAD.unpack_from(value or b"")
            reason = (value or b"")[_HEAD.size:][:_REASON_BYTES].decode(errors="replace")
            return End(worker, run, exchanges, Kind(kind), printable(reason))
        except (struct.error, ValueError) as error:
            raise errors.ProtocolError(f"cannot continue job '{job}': gradfold.torch did not make "
                                       "the keys of its parts") from error

    def __str__(self) -> str:
        how = "was refused" if self.kind is Kind.REFUSAL else "has stopped"
        return f"worker {self.worker} {how} ({self.reason})"


def reason_of(failure: BaseException) -> str:
    """An exception in one line."""
    return " ".join(f"{type(failure).__name__}: {failure}".split()).rstrip(":")


class Departures:
    """The ends of DiLoCo's workers. They matter only if fewer than `least` workers are left. The
    part has a key for the number of each worker.

    stops: False if the program can end without another round, and gets only a warning"""

    def __init__(self, servers: Servers, least: int, stops: bool):
        self._client, self._job, self._least, self._stops = \
            servers.client, servers.job, least, stops
        self._read: Optional[Operation[Tuple[int, Values]]] = None
        self._ask_at = time.monotonic() + _SECONDS
        self._told: Set[End] = set()

    def tell(self, part: Part, number: int, kind: Kind, reason: str) -> None:
        if self._least > 1:
            with contextlib.suppress(errors.Error):
                self._client.put(part, f"{_KEYS}{number}", End(number, 0, 0, kind, reason).pack(),
                                 timeout=_SECONDS)

    def check(self, part: Part, number: int) -> None:
        """Called again and again during an exchange. Waits for the server only after an end."""
        if self._least == 1 or time.monotonic() < self._ask_at:
            return
        if self._read is None:
            self._read = self._client.read_async(part, values=False)
        elif self._read.done:
            read, self._read, self._ask_at = self._read, None, time.monotonic() + _SECONDS
            with contextlib.suppress(errors.Error):  # the exchange deals with a lost server or job
                self._conclude(part, number, read.wait()[1])

    def _conclude(self, part: Part, number: int, keys: Values) -> None:
        left = {int(key) for key in keys if key.isdecimal() and f"{_KEYS}{key}" not in keys}
        joined = keys.get(str(number), (0, None))[0]  # earlier ends are no news for this worker
        news = [key for key, (version, _) in keys.items()
                if key.startswith(_KEYS) and version > joined]
        if not news or len(left) >= self._least:
            return
        pushed = self._client.describe(part, CALL_SECONDS).rounds[-1].final_workers
        if number not in pushed or len(left.union(pushed)) >= self._least:
            return
        found = self._client.read(part, _KEYS, timeout=CALL_SECONDS)[1]
        ends = [End.unpack(found[key][1], self._job) for key in news if key in found]
        may_return = sum(end.kind is Kind.PAUSE for end in ends)
        for end in sorted(set(ends) - self._told, key=lambda end: -end.kind):
            text = f"{end}, and min_workers is {self._least}"
            if self._stops and len(left.union(pushed)) + may_return < self._least:
                raise RuntimeError(f"cannot continue job '{self._job}', because {text}. Let all "
                                   "workers end after the same round, or use a smaller min_workers")
            self._told.add(end)
            warn(f"{text}. Job '{self._job}' waits for another worker")
