"""Reads what the workers of this machine report. _gradfold_startup has the other side."""

import dataclasses
import socket
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from _gradfold_startup import reports
from _gradfold_startup.reports import Kind, Report
from gradfold._launcher.identity import Identity

# A subprocess whose exception is older has not ended its worker.
_RECENT_SECONDS = 60.0
# PyTorch calls no hook in a compiled optimizer. A script that runs so long trains in any case.
_STARTUP_SECONDS = 600.0


@dataclasses.dataclass(frozen=True)
class Failure:
    """Why the workers of a machine have ended. The fields are those of membership.Machine."""

    failure: str = ""
    failed_at: float = 0.0
    is_consequence: bool = False
    fatal_error: str = ""


class WorkerReports:
    """Several threads may call the methods.

    Args:
        on_new_files: Is called with the identity when the workers have reported files.
    """

    def __init__(
        self, path: Path, identity: Identity, on_new_files: Callable[[Identity], None]
    ) -> None:
        self.path = path
        self.identity = identity
        self._on_new_files = on_new_files
        self._lock = threading.RLock()
        self._reports: list[Report] = []  # of the current attempt
        self._offset = 0
        self._written: set[str] = set()
        self._is_checkpointing = self._has_trained = False
        self._start_time: float | None = None  # of the running workers
        path.write_bytes(b"")

    def begin_attempt(self) -> None:
        with self._lock:
            self.poll()
            self.path.write_bytes(b"")
            self._reports, self._offset, self._start_time = [], 0, time.monotonic()

    def describe(self, names: Iterable[str] = (), reread: bool = False) -> dict[str, Any]:
        """Returns fields of membership.Machine.

        Args:
            names: Files of other machines, which this one has to compare.
            reread: The user may have edited files since their last hash.
        """
        with self._lock:
            self.poll()
            known = self.identity.files.keys()
            names = set(names) - self._written
            self.identity = self.identity.with_files(names | known if reread else names - known)
            return {
                "files": self.identity.files,
                "is_checkpointing": self._is_checkpointing,
                "has_trained": self._has_trained,
            }

    def poll(self) -> None:
        with self._lock:
            with open(self.path, "rb") as file:
                file.seek(self._offset)
                lines = [line for line in file if line.endswith(b"\n")]
            self._offset += sum(map(len, lines))
            new = list(filter(None, map(reports.parse, lines)))
            self._reports += new
            kinds = {report.kind for report in new}
            self._is_checkpointing |= Kind.CHECKPOINTING in kinds
            seconds = time.monotonic() - (self._start_time or time.monotonic())
            self._has_trained |= Kind.TRAINING in kinds or seconds > _STARTUP_SECONDS
            if kinds & {Kind.READ, Kind.WRITTEN}:
                self._note_files(new)

    def _note_files(self, new: list[Report]) -> None:
        def names(kind: Kind) -> set[str]:
            return {self.identity.name_of(report.text) for report in new if report.kind is kind}

        self._written |= names(Kind.WRITTEN)
        self.identity = self.identity.with_files(names(Kind.READ)).without_files(self._written)
        self._on_new_files(self.identity)

    def end_attempt(self, rank: str | None = None, status: str = "") -> Failure:
        """Returns the first real failure so far, else one that follows from another, else none.

        Args:
            rank: The first worker that torchrun has seen to fail.
            status: How that worker has ended, such as "was killed by SIGKILL".
        """
        with self._lock:
            self.poll()
            self._start_time = None
            fatal = [report for report in self._reports if report.kind is Kind.FATAL]
            errors = [
                report
                for report in self._reports
                if report.kind in (Kind.EXCEPTION, Kind.CONSEQUENCE)
                and report.time > time.time() - _RECENT_SECONDS
            ]
        host = socket.gethostname()
        failures = [
            Failure(
                f"rank {report.rank} on {host} has failed: {report.text}",
                report.time,
                is_consequence=report.kind is Kind.CONSEQUENCE,
            )
            for report in errors
            if report.rank != rank or "killed" not in status
        ]
        if rank is not None and ("killed" in status or all(r.rank != rank for r in errors)):
            failures.append(Failure(f"rank {rank} on {host} {status}", time.time()))
        first = min(failures, key=lambda f: (f.is_consequence, f.failed_at), default=Failure())
        if fatal:
            text = f"rank {fatal[0].rank} on {host} {fatal[0].text}"
            return Failure(text, fatal[0].time, fatal_error=text)
        return first

    def last_loop(self) -> int:
        """Returns the number of the last checkpointed loop in this attempt, or -1."""
        self.poll()
        loops = [report.text for report in self._reports if report.kind is Kind.CHECKPOINTING]
        return max(map(int, loops), default=-1)

    def stop_signal(self) -> Failure:
        """Returns a failure if a worker has handled a signal that asks it to stop."""
        self.poll()
        for report in self._reports:
            # Other signals may only ask for a status. Repeating a last step does no harm then.
            is_stop = report.text in ("SIGTERM", "SIGINT") or self._is_checkpointing
            if report.kind is Kind.SIGNAL and is_stop:
                worker = f"rank {report.rank} on {socket.gethostname()}"
                return Failure(f"{worker} has stopped after {report.text}", report.time)
        return Failure()
