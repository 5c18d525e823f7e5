"""Where a launcher puts the status of its run: into a file, and into keys of a server.

A status that is not final counts only while its launcher is there. The file has a lock for that,
and the key of the summary has a lease.
"""

import contextlib
import fcntl
import logging
import os
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

from gradfold import errors
from gradfold._client.client import Client
from gradfold._launcher import checkpoint_directory, links

logger = logging.getLogger(__name__)

CALL_SECONDS = 1.0
_SUMMARY, _REPORT = "status/summary", "status/report"  # server/admin/run.c reads these keys
_LEASE_SECONDS = 10.0


class StatusFile:
    """A file that `gradfold status` finds on this machine. client/cli/runs.c reads it."""

    def __init__(self, checkpoints: Path) -> None:
        """checkpoints: The directory that this launcher has locked."""
        directory = checkpoint_directory.default_root().with_name("gradfold-status")
        name = f"{checkpoints.parent.name}.{zlib.crc32(os.fsencode(checkpoints)):08x}.json"
        self._descriptor: int | None = None
        try:
            directory.mkdir(0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(directory / name, os.O_RDWR | os.O_CREAT, 0o600)
            os.ftruncate(self._descriptor, 0)
            for path in directory.glob("*.json"):
                if time.time() > path.stat().st_mtime + checkpoint_directory.EXPIRY_SECONDS:
                    path.unlink()
        except OSError as error:
            logger.debug("cannot keep the status in '%s': %s", directory, error)

    def write(self, report: bytes) -> None:
        """Overwrites the file in place. A new file would wait for the disk, behind checkpoints."""
        if self._descriptor is not None:
            with contextlib.suppress(OSError):  # a reader may have the lock until the next time
                fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with contextlib.suppress(OSError):
                os.pwrite(self._descriptor, report.ljust(os.fstat(self._descriptor).st_size), 0)

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)


class StatusServer:
    """A connection for reports alone, so that they never delay a lease of the rendezvous.

    Args:
        period: The shortest time between two full reports with the same state, in seconds.
    """

    def __init__(self, address: str, token: str | None, job: str, period: float = 0.0) -> None:
        self.address = address
        self._token = token
        self._job = job
        self._period = period
        self._client: Client | None = None
        self._state, self._due = "", 0.0

    def publish(self, summary: str, report: bytes, is_final: bool) -> None:
        with self._connected():
            state = summary.partition("\n")[0]
            if state != self._state or time.monotonic() >= self._due:
                self._put(_REPORT, report, None)
                self._state, self._due = state, time.monotonic() + self._period
            self._put(
                _SUMMARY, summary.encode(errors="replace"), None if is_final else _LEASE_SECONDS
            )

    def exchange(self, prefix: str, name: str, value: bytes, lease: float) -> list[bytes] | None:
        """Puts a key, and returns the values of all keys beside it, or None without an answer."""
        with self._connected():
            client = self._put(prefix + name, value, lease)
            _, entries = client.read(self._job, prefix, timeout=CALL_SECONDS)
            return [value for _, value in entries.values() if value]
        return None

    def close(self) -> None:
        client, self._client = self._client, None
        if client:
            client.close()

    def _put(self, key: str, value: bytes, lease: float | None) -> Client:
        if self._client is None:
            self._client = links.connect(self.address, self._token, self._job, CALL_SECONDS)
        self._client.put(self._job, key, value, lease=lease, timeout=CALL_SECONDS)
        return self._client

    @contextlib.contextmanager
    def _connected(self) -> Iterator[None]:
        try:
            yield
        except errors.Error as error:
            logger.debug("cannot report the status to %s: %s", self.address, error)
            if isinstance(error, errors.NotFound):  # a new connection creates the keys again
                self.close()
            self._state = ""
