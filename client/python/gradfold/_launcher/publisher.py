"""Puts the status of the run into a file, and into keys of a server, once a second.

A status that is not final is valid only while its launcher is there. The file has a lock for that,
and the key of the summary has a lease.
"""

import contextlib
import dataclasses
import fcntl
import functools
import json
import logging
import os
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

from gradfold import errors
from gradfold._client.client import Client
from gradfold._launcher import threads
from gradfold._launcher.core import run_status
from gradfold._launcher.core.events import ReportsRead
from gradfold._launcher.core.records import LEASE_SECONDS
from gradfold._launcher.core.state import Phase, State
from gradfold._launcher.network import links
from gradfold._launcher.network.machine_server import MachineServer
from gradfold._launcher.storage import checkpoint_directory
from gradfold._monitoring.status import FINAL_STATES, MachineReport, Status
from gradfold._monitoring.status import State as ShownState
from gradfold._util import records
from gradfold._util.files import is_locked

logger = logging.getLogger(__name__)

_REPORT_EXPIRY_SECONDS = 7 * 24 * 3600  # how long `gradfold status` shows a run that has ended
CALL_SECONDS = 1.0
_SUMMARY, _REPORT = "status/summary", "status/report"  # server/admin/run.c reads these keys
_REPORTS = "run/reports/"
_SUMMARY_SECONDS = 10.0  # the lease of a summary
_PERIOD_SECONDS = 1.0
_DEDICATED_PERIOD_SECONDS = 5.0  # a full report crosses the network, and goes to a disk
_LAST_LOOK_SECONDS = 3.0  # the launcher waits so long for a browser to fetch the final state


class Publisher:
    """Shows the status in a thread of its own. A training never ends because of that thread.

    Args:
        server: The launcher's own, which shows the dashboard.
        dedicated: The address of --server, which shows the run, too.
        checkpoints: The directory that this launcher has locked.
    """

    def __init__(
        self,
        post: threads.Post,
        job: str,
        server: MachineServer | None,
        dedicated: str | None,
        checkpoints: Path,
    ) -> None:
        self._job, self._server = job, server
        self._file = StatusFile(checkpoints)
        self._own = server and StatusServer(server.local_address, server.token, job)
        self._dedicated = None
        if dedicated:
            self._dedicated = StatusServer(dedicated, None, job, _DEDICATED_PERIOD_SECONDS)
        self._coordinator: StatusServer | None = None
        self._is_first_machine = False  # the first machine shows the run on the dedicated server
        self._thread = threads.TaskThread(post, "status")
        self._due = 0.0
        self._shown: Status

    def follow(self, state: State, must_show: bool = False) -> None:
        """Publishes the status if that is due.

        Is called in the supervisor's thread after each step.
        """
        if view := state.view:
            self._is_first_machine = bool(view.present) and view.present[0].id == state.me.id
        if not (must_show or time.monotonic() >= self._due):
            return
        self._due = time.monotonic() + _PERIOD_SECONDS
        has_job_ended = state.end and (state.end.is_of_job or state.end.phase is Phase.FINISHED)
        with _best_effort():
            if state.connection and view and len(state.attempt.members) > 1:
                address, report = state.connection.server.address, run_status.own_report(state)
                task = functools.partial(self._exchange, address, state.attempt.id, report)
                self._thread.submit(task, topic="reports")
            speaks_for_job = self._is_first_machine and (view or state.end)
            is_shared = speaks_for_job or has_job_ended
            self.show(run_status.status(state), bool(is_shared))

    def show(self, status: Status, is_shared: bool = False) -> None:
        """Publishes a status. With `is_shared`, a dedicated server gets the status, too."""
        self._shown = status = dataclasses.replace(status, time=time.time())
        summary, report = status.summary(), json.dumps(status.to_fields()).encode()

        def publish() -> None:
            with _best_effort():
                self._file.write(report)
                for server in (self._own, is_shared and self._dedicated):
                    if isinstance(server, StatusServer):
                        server.publish(summary, report, status.state in FINAL_STATES)

        self._thread.submit(publish, topic="status")

    def show_end(self, state: ShownState, reason: str) -> None:
        """For an end that the supervisor has not reached."""
        self.show(dataclasses.replace(self._shown, state=state, reason=reason))

    def close(self) -> None:
        self._thread.wait_until_idle(LEASE_SECONDS)
        if self._server and self._server.has_had_visitors():
            time.sleep(_LAST_LOOK_SECONDS)

    def _exchange(self, address: str, attempt: str, own: MachineReport) -> ReportsRead | None:
        with _best_effort():
            if not self._coordinator or self._coordinator.address != address:
                if self._coordinator:
                    self._coordinator.close()
                self._coordinator = StatusServer(address, None, self._job)
            prefix, value = f"{_REPORTS}{attempt}/", records.encode(own)
            if values := self._coordinator.exchange(prefix, str(own.rank), value, LEASE_SECONDS):
                reports = [records.decode(MachineReport, value) for value in values]
                return ReportsRead([report for report in reports if report.rank != own.rank])
        return None


@contextlib.contextmanager
def _best_effort() -> Iterator[None]:
    try:
        yield
    except Exception:
        logger.debug("cannot publish the status", exc_info=True)


class StatusFile:
    """A file that `gradfold status` finds on this machine. _runs/reports.py reads it."""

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
                with open(path, "rb") as file:
                    is_old = time.time() > path.stat().st_mtime + _REPORT_EXPIRY_SECONDS
                    if is_old and is_locked(file) is False:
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


class StatusServer:
    """A connection for reports alone, so that they never delay the machine's lease.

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
                _SUMMARY, summary.encode(errors="replace"), None if is_final else _SUMMARY_SECONDS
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
