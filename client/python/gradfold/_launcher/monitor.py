"""Follows a run in a thread of the launcher, and publishes its status once a second.

The state comes from the rendezvous, and the numbers from the workers of all machines. An
*interruption* begins when a machine is missing or the workers stop, and ends with the next step.
"""

import collections
import contextlib
import dataclasses
import json
import logging
import os
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

from gradfold._checkpoint.local_store import LocalStore
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.machine_server import MachineServer
from gradfold._launcher.membership import Attempt, View
from gradfold._launcher.options import RunOptions
from gradfold._launcher.rendezvous import LEASE_SECONDS, Rendezvous
from gradfold._launcher.status_outlets import StatusFile, StatusServer
from gradfold._monitoring import advice, progress
from gradfold._monitoring.history import History
from gradfold._monitoring.progress import Progress
from gradfold._monitoring.status import FINAL_STATES, MachineReport, State, Status
from gradfold._monitoring.words import duration

logger = logging.getLogger(__name__)

_REPORTS = "run/reports/"
_PERIOD_SECONDS = 1.0
_DEDICATED_PERIOD_SECONDS = 5.0  # a full report crosses the network, and goes to a disk
_LAST_LOOK_SECONDS = 3.0  # the launcher waits so long for a browser to fetch the final state
_QUIET_SECONDS = 30.0  # without a step, after which a running job mentions that
_ADVICE_STEPS, _ADVICE_SECONDS = 4, 5.0  # the training that is needed before any advice
_NO_SERVER = "the server of the job does not answer"
_STEP_CURVE = "seconds a step"  # no logged name has spaces

_Kind = Literal["machine", "worker", "consequence"]


class Monitor:
    """Reports on the run within a `with` block. How that block ends is the final state.

    Args:
        name: The name of the run in the status.
        job: The name of the job on the servers.
        server: The launcher's own server, which shows the dashboard.
        progress_path: The file to which the workers write.
    """

    def __init__(
        self,
        options: RunOptions,
        name: str,
        job: str,
        server: MachineServer | None,
        store: LocalStore,
        progress_path: Path,
    ) -> None:
        self._options, self._name, self._job = options, name, job
        self._server, self._store, self._progress_path = server, store, progress_path
        self._host = socket.gethostname()
        self._file = StatusFile(store.directory)
        self._own = server and StatusServer(server.local_address, server.token, job)
        self._coordinator: StatusServer | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_publishing, daemon=True)
        self._publishing = threading.Lock()

        self._lock = threading.Lock()  # guards the following fields; no I/O happens under it
        self._rendezvous: Rendezvous | None = None
        self._attempt, self._rank = Attempt(), 0
        self._history = History()
        self._reports: list[MachineReport] = []
        self._progress = Progress()  # of this machine
        self._update_time = self._step_time = time.monotonic()
        self._news_time = self._update_time  # when the reports of the other machines last arrived
        self._has_ended = False  # the workers of `_attempt` have stopped
        self._is_interrupted = False  # the newest interruption is of `_attempt`, and goes on
        self._kind: _Kind = "consequence"  # of the cause that this interruption has so far
        self._pause_start: float | None = None  # the last step before the newest interruption
        self._paused_attempt = ""  # the id of the attempt in which that interruption has begun
        self._final: tuple[State, str] | None = None
        self._has_advised = False
        progress_path.write_bytes(b"")

    def __enter__(self) -> "Monitor":
        self._thread.start()
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        self._closed.set()
        self._thread.join(LEASE_SECONDS)
        self._end(error)
        self._publish()
        with self._publishing:
            for outlet in (self._file, self._own, self._coordinator):
                if outlet:
                    outlet.close()
        if self._server and self._server.has_had_visitors():
            time.sleep(_LAST_LOOK_SECONDS)

    @contextlib.contextmanager
    def following(self, rendezvous: Rendezvous) -> Iterator[None]:
        """Surrounds the attempts at one coordinator, which also gets the final state."""
        with self._lock:
            self._rendezvous = rendezvous
        try:
            yield
        except (KeyboardInterrupt, LaunchError) as error:
            self._end(error)
            raise
        else:
            self._end(None)
        finally:
            if self._final:
                self._publish()
            with self._lock:
                self._rendezvous = None

    def on_coordinator_lost(self, reason: str) -> None:
        with self._lock:
            if self._attempt.id and not self._has_ended:
                self._interrupt(reason, "consequence")
                self._has_ended = True

    def on_attempt(self, rendezvous: Rendezvous) -> None:
        """All members call this together, and take the longest history. Raises AttemptAborted."""
        last = progress.read(self._progress_path)
        with self._lock:
            self._note_interruption(rendezvous)
            if last and last.attempt == self._attempt.id:
                self._history.kept_seconds += last.saved_seconds
            self._attempt, self._rank = rendezvous.attempt, rendezvous.rank
            self._has_ended = self._is_interrupted = False
            own = History(**dataclasses.asdict(self._history))
        if rendezvous.attempt.number > 1:
            oldest = max(rendezvous.all_gather("history", own), key=lambda history: history.seconds)
            with self._lock:
                if oldest.seconds > own.seconds + LEASE_SECONDS:
                    self._history = oldest
                    if oldest.interruptions and oldest.interruptions[-1]["seconds"] is None:
                        paused = time.time() - oldest.interruptions[-1]["time"]
                        self._pause_start = time.monotonic() - max(paused, 0.0)

    def _end(self, error: BaseException | None) -> None:
        with self._lock:
            if self._final:
                return
            if error is None:
                self._final = "finished", ""
            elif isinstance(error, KeyboardInterrupt):
                self._final = "stopped", f"{self._host} has got a signal"
            else:
                reason = str(error).removeprefix("giving up: ")
                self._final = "failed", reason
                if self._rendezvous:
                    self._note_interruption(self._rendezvous)
                if self._is_interrupted and self._kind == "consequence":  # others have left
                    self._interrupt(reason, "worker")

    # -- Publishing -------------------------------------------------------------------------------

    def _keep_publishing(self) -> None:
        while not self._closed.is_set():
            self._publish()
            self._closed.wait(_PERIOD_SECONDS)

    def _publish(self) -> None:
        with self._publishing:
            try:
                self._publish_status()
            except Exception:  # a training must not end because it cannot be shown
                logger.debug("cannot publish the status", exc_info=True)

    def _publish_status(self) -> None:
        rendezvous = self._rendezvous
        own = progress.read(self._progress_path) or self._progress
        mine = MachineReport(
            self._host,
            self._rank,
            own,
            self._store.newest_file_step(own.loop or 0),
            bool(rendezvous and self._own and rendezvous.client.address == self._own.address),
        )
        reports = self._exchange(rendezvous, mine)
        with self._lock:
            status = self._update(mine, reports)
            summary, report = status.summary(), json.dumps(status.to_fields()).encode()
        is_final = status.state in FINAL_STATES
        self._file.write(report)
        if self._own:
            self._own.publish(summary, report, is_final)
        if (
            self._options.server
            and self._coordinator
            and rendezvous
            and _reports_to_dedicated_server(rendezvous)
        ):
            self._coordinator.publish(summary, report, is_final)

    def _exchange(
        self, rendezvous: Rendezvous | None, mine: MachineReport
    ) -> list[MachineReport] | None:
        """Returns the reports of the other machines, or None without an answer."""
        if rendezvous is None or rendezvous.view is None:
            return None
        address = rendezvous.client.address
        if not self._coordinator or self._coordinator.address != address:
            if self._coordinator:
                self._coordinator.close()
            self._coordinator = StatusServer(address, None, self._job, _DEDICATED_PERIOD_SECONDS)
        if len(self._attempt.members) < 2:
            return []
        value = json.dumps(mine, default=vars).encode()
        prefix = f"{_REPORTS}{self._attempt.id}/"
        values = self._coordinator.exchange(prefix, str(mine.rank), value, LEASE_SECONDS)
        if values is None:
            return None
        reports = [
            MachineReport(**fields | {"progress": Progress.from_fields(fields["progress"])})
            for fields in map(json.loads, values)
        ]
        return [report for report in reports if report.rank != mine.rank]

    # -- Conclusions. The caller has the lock -----------------------------------------------------

    def _update(self, mine: MachineReport, others: list[MachineReport] | None) -> Status:
        now, history = time.monotonic(), self._history
        if self._attempt.id:
            history.seconds += now - self._update_time
        self._update_time = now
        if others is not None:
            self._news_time = now
        if others is None or (self._final and len(others) < len(self._reports) - 1):
            others = [report for report in self._reports if report.rank != mine.rank]
        self._reports = sorted([mine, *others], key=lambda report: report.rank)
        before, self._progress = self._progress, mine.progress
        is_current = mine.progress.attempt == self._attempt.id
        has_stepped = is_current and mine.progress.trained_seconds != (
            before.trained_seconds if before.attempt == self._attempt.id else 0.0
        )
        if has_stepped:
            self._step_time = now
        if self._rendezvous:
            self._note_interruption(self._rendezvous, has_stepped)
        if has_stepped and history.interruptions and not self._is_interrupted:
            if self._pause_start is not None:
                history.interruptions[-1]["seconds"] = now - self._pause_start
                self._pause_start = None
            # The outcome can change: a script with several loops resumes one after the other.
            history.interruptions[-1]["outcome"] = self._outcome()

        state, reason = self._final or self._state(now)
        has_view = bool(self._rendezvous and self._rendezvous.view)
        useful_seconds = 0.0
        if is_current:
            is_lost = self._has_ended and state not in FINAL_STATES
            useful_seconds = (
                mine.progress.saved_seconds if is_lost else mine.progress.trained_seconds
            )
        status = Status(
            name=self._name,
            host=self._host,
            time=time.time(),
            state=state,
            reason=reason,
            progress=mine.progress,
            machines=self._reports if self._attempt.id else [],
            history=history,
            useful_seconds=history.kept_seconds + useful_seconds,
            directory=_abbreviated(self._store.directory),
            advice=self._advise(),
            has_news=has_view and not self._final and now < self._news_time + LEASE_SECONDS,
        )
        if is_current and mine.progress.metrics_version != before.metrics_version:
            for name, value in mine.progress.metrics.items():
                history.add_point(name, status.time, value)
        if has_stepped and mine.progress.step_seconds:
            history.add_point(_STEP_CURVE, status.time, mine.progress.step_seconds)
        return status

    def _state(self, now: float) -> tuple[State, str]:
        view = self._rendezvous.view if self._rendezvous else None
        if not self._attempt.id:
            hosts, count = [m.host for m in view.present] if view else [], self._options.nnodes.max
            if not 0 < len(hosts) < count:
                return "waiting", "the job starts"
            return "waiting", f"the job has {len(hosts)} of {count} machines: {', '.join(hosts)}"
        lost = self._lost_hosts(view)
        if lost and (view is None or len(view.present) < len(self._attempt.members)):
            return "waiting", f"{self._describe_loss(lost)}. Another machine can replace a dead one"
        if view is None:
            return "waiting", _NO_SERVER
        is_paused = self._pause_start is not None and not self._is_training
        is_resuming = is_paused and _STEP_CURVE in self._history.curves
        if self._has_ended or is_resuming:
            return "restarting", self._history.interruptions[-1]["cause"]
        current = [m for m in self._reports if m.progress.attempt == self._attempt.id]
        if stalled := [report for report in current if report.progress.waited_seconds]:
            host, wait = stalled[0].host, stalled[0].progress
            return (
                "waiting",
                f"{host} has waited {duration(wait.waited_seconds)} for {wait.waiting_for}",
            )
        if not self._is_training:
            return "running", "no step is complete yet"
        quiet = now - self._step_time
        if quiet > _QUIET_SECONDS + 3 * self._progress.cost.seconds:
            return "running", f"no step for {duration(quiet)}"
        return "running", ""

    def _lost_hosts(self, view: View | None) -> list[str]:
        """Returns the members of this launcher's attempt whose launchers are gone."""
        attempt = self._attempt
        if view is None:
            return [m.host for m in self._reports if m.is_coordinator and m.rank != self._rank]
        if view.attempt.has_ended:
            return []
        survivors = [
            machine.host
            for machine in view.leases
            if machine.id in attempt.slots or 0 < machine.first_attempt <= attempt.number
        ]
        return list((collections.Counter(self._hosts) - collections.Counter(survivors)).elements())

    def _note_interruption(self, rendezvous: Rendezvous, has_stepped: bool = False) -> None:
        """Finds the first cause. It may show only after its consequences."""
        view, me, attempt = rendezvous.view, rendezvous.me, self._attempt
        if not attempt.id:
            return
        self._has_ended |= me.left_attempt == attempt.id or rendezvous.attempt.id != attempt.id
        machines = [me, *view.leases] if view else [me]
        failed = [m for m in machines if m.failure and m.left_attempt == attempt.id]
        if lost := self._lost_hosts(view):
            self._interrupt(self._describe_loss(lost), "machine")
        elif failed:
            first = min(failed, key=lambda machine: (machine.is_consequence, machine.failed_at))
            self._interrupt(first.failure, "consequence" if first.is_consequence else "worker")
        elif view is None:
            self._interrupt(_NO_SERVER, "consequence")
        elif self._has_ended:
            reason = rendezvous.reason_to_leave or "the machines have met again"
            self._interrupt(reason, "consequence")
        elif not view.attempt.has_ended:
            # All machines are present. So a later failure replaces a lost contact as the cause.
            self._kind = "consequence"
            if has_stepped:
                self._is_interrupted = False

    def _interrupt(self, cause: str, kind: _Kind) -> None:
        cause = cause.partition("\n\n")[0]  # PyTorch appends a stack to the error of a future
        if not self._is_interrupted:
            now = time.monotonic()
            self._is_interrupted, self._kind, self._paused_attempt = True, kind, self._attempt.id
            self._pause_start = self._step_time if self._is_training else now
            self._history.add_interruption(time.time() - (now - self._pause_start), cause)
        if kind != "consequence" and self._kind in (kind, "consequence"):
            self._history.interruptions[-1]["cause"], self._kind = cause, kind

    def _outcome(self) -> str:
        if self._paused_attempt == self._attempt.id:
            return "the run went on without a restart"
        hosts = ", ".join(self._hosts)
        if self._progress.resumed_step:
            return f"the run resumed from step {self._progress.resumed_step:,} on {hosts}"
        return f"the script started again on {hosts}"

    @property
    def _hosts(self) -> list[str]:
        attempt = self._attempt
        return [host for host, member in zip(attempt.hosts, attempt.slots, strict=True) if member]

    def _describe_loss(self, hosts: list[str]) -> str:
        """A machine cannot tell another one's death from a partition."""
        return f"{self._host} has lost contact with {', '.join(hosts)}"

    @property
    def _is_training(self) -> bool:
        """The workers of the current attempt have made a step."""
        return self._progress.attempt == self._attempt.id and self._progress.trained_seconds > 0

    def _advise(self) -> str:
        """The status has the advice for as long as it holds. The log gets it once."""
        options, machines = self._options, [report.progress for report in self._reports]
        is_measured = len(machines) == len(self._attempt.members) and all(
            machine.attempt == self._attempt.id
            and not machine.foreign_backend
            and machine.measured_steps >= _ADVICE_STEPS
            and machine.trained_seconds >= _ADVICE_SECONDS
            for machine in machines
        )
        if not is_measured or options.compression != "none" or options.sync_every:
            return ""
        text = advice.advise(progress.with_stragglers(machines))
        if text and not self._has_advised:
            logger.info("%s", text)
        self._has_advised = True
        return text


def _abbreviated(path: Path) -> str:
    home = os.path.expanduser("~")
    return f"~/{path.relative_to(home)}" if path.is_relative_to(home) else str(path)


def _reports_to_dedicated_server(rendezvous: Rendezvous) -> bool:
    """A dedicated server gets the status from the first machine, and the end from each."""
    view = rendezvous.view
    if rendezvous.attempt.has_ended:
        return True
    return view is not None and [machine.id for machine in view.present[:1]] == [rendezvous.me.id]
