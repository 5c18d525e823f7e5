"""Keeps the history of the run: its interruptions, its goodput, and its curves.

An interruption begins where the supervisor notices it, and ends with the next step. Its first real
cause stays. But a symptom may show before its cause, and a machine that has returned explains
nothing that happens later. Such a cause is *tentative*, and yields to the next real one.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from logging import INFO

from _gradfold_startup.messages import Checkpoint
from gradfold._launcher.core.events import Action, Log, SaveHistory
from gradfold._launcher.core.records import Attempt, View
from gradfold._monitoring.history import Cause, CauseKind, History
from gradfold._monitoring.progress import Progress
from gradfold._util.formatting import duration

STEP_CURVE = "seconds a step"  # no logged name has spaces
_POINT_SECONDS = 1.0  # least time between two points of a curve
# Time between two writes of the history, unless an interruption or a checkpoint file has changed.
_SAVE_SECONDS = 10.0


def lost_contact(observer: str, hosts: list[str]) -> Cause:
    """A machine cannot tell another one's death from a partition."""
    return Cause(CauseKind.MACHINE, f"{observer} has lost contact with {', '.join(hosts)}", hosts)


def lost_hosts(attempt: Attempt, launchers: list[str]) -> list[str]:
    """Returns the members of an attempt that are not among these launchers."""
    members = zip(attempt.launchers, attempt.member_hosts)
    return [host for launcher, host in members if launcher not in launchers]


@dataclass
class HistoryRecorder:
    host: str
    history: History  # begins as the history of an earlier launcher in this directory
    attempt: Attempt = field(default_factory=Attempt)
    progress: Progress = field(default_factory=Progress)  # the newest of this machine
    step_time: float | None = None  # time of the last step in this attempt
    has_gap: bool = True  # this launcher did not take part in the previous attempt
    _time: float = 0.0  # the time up to which `history.seconds` is summed
    _is_tentative: bool = False
    _has_resumed: bool = False  # the newest interruption has ended with this attempt's first step
    _filed_seconds: float = 0.0  # the part of `saved_seconds` that is on the disk
    _point_time: float = 0.0
    _save_time: float = 0.0  # when the history is next written to its file

    @property
    def is_interrupted(self) -> bool:
        """The current attempt has an interruption that has not ended."""
        interruption = self.history.open_interruption
        return interruption is not None and interruption.attempt == self.attempt.id

    def advance(self, now: float) -> None:
        if self.attempt.id:
            self.history.seconds += now - self._time
        self._time = now

    # -- Interruptions ----------------------------------------------------------------------------

    def interrupt(self, cause: Cause) -> None:
        if not self.attempt.id:
            return
        if not self.is_interrupted:
            self.history.add_interruption(self.step_time or self._time, self.attempt.id, cause)
            self._has_resumed = False
        else:
            interruption = self.history.interruptions[-1]
            known = interruption.cause
            is_earlier = cause.kind is known.kind is CauseKind.WORKER and cause.time < known.time
            if not (is_earlier or (self._is_tentative and not cause.is_symptom)):
                return
            interruption.cause = cause
        self._is_tentative, self._save_time = cause.is_symptom, 0.0

    def on_contact(self) -> None:
        """The machines that were missed are there after all."""
        self._doubt(CauseKind.MACHINE)

    def _doubt(self, *kinds: CauseKind) -> None:
        if self.is_interrupted and self.history.interruptions[-1].cause.kind in kinds:
            self._is_tentative = True

    def on_view(self, view: View) -> None:
        """Takes the keys of the server at which the attempt has begun."""
        attempt = self.attempt
        leases = {machine.id for machine in view.leases}
        lost = [host for id, host in zip(attempt.members, attempt.member_hosts) if id not in leases]
        if lost and not view.attempt.has_ended:
            self.interrupt(lost_contact(self.host, lost))
        elif not lost:
            self.on_contact()
        for machine in view.leases:
            if machine.last.id == attempt.id and machine.last.failure:
                self.interrupt(machine.last.failure)

    # -- Attempts ---------------------------------------------------------------------------------

    def begin_attempt(self, attempt: Attempt) -> None:
        history = self.history
        if history.generation != attempt.generation:
            self.history = History(attempt.generation)
        elif self.attempt.id:
            history.kept_seconds += self.saved_seconds
            self._name_replaced(lost_hosts(self.attempt, attempt.launchers))
        elif history.running_at is not None:
            history.seconds += max(self._time - history.running_at, 0.0)
            if not history.open_interruption:
                text = f"the launcher on {self.host} was killed, or its machine went down"
                cause = Cause(CauseKind.KILLED, text, [self.host])
                history.add_interruption(history.running_at, "", cause)
        self.has_gap = not self.attempt.id or attempt.number > self.attempt.number + 1
        self.attempt, self.step_time = attempt, None
        self._has_resumed, self._filed_seconds, self._save_time = False, 0.0, 0.0

    def _name_replaced(self, hosts: list[str]) -> None:
        """Only the next attempt shows which launchers were lost for good. One that is back at once
        has looked like an empty server, or like a newcomer."""
        if hosts:
            self._doubt(CauseKind.MACHINE, CauseKind.EMPTY_SERVER, CauseKind.NEWCOMER)
            self.interrupt(lost_contact(self.host, hosts))

    def adopt(self, histories: list[History]) -> None:
        """A launcher that has missed an attempt takes the longest history of the others."""
        fitting = [other for other in histories if other.generation == self.history.generation]
        longest = max(fitting, key=lambda history: history.seconds, default=None)
        if longest and self.has_gap and not self.is_interrupted:
            self.history, self._save_time = longest.copy(), 0.0

    @property
    def saved_seconds(self) -> float:
        """The time of those steps of this attempt that a checkpoint has."""
        return self.progress.saved_seconds if self.progress.attempt == self.attempt.id else 0.0

    @property
    def trained_seconds(self) -> float:
        return self.progress.trained_seconds if self.progress.attempt == self.attempt.id else 0.0

    # -- Steps ------------------------------------------------------------------------------------

    def on_progress(self, progress: Progress, is_undisturbed: bool) -> list[Action]:
        """is_undisturbed: the workers are meant to run, and all machines are there"""
        has_stepped = progress.trained_seconds != self.trained_seconds
        before, self.progress = self.progress, progress
        has_logged = progress.metrics_version != before.metrics_version
        if (has_stepped or has_logged) and self.history.move_to(progress.loop or 0, progress.step):
            for name, value in progress.metrics.items() if has_logged else ():
                self.history.add_point(name, value)
            is_due = self._time >= self._point_time + _POINT_SECONDS
            if has_stepped and is_due and progress.step_seconds:
                self.history.add_point(STEP_CURVE, progress.step_seconds)
                self._point_time = self._time
        if has_stepped:
            self.step_time = self._time
        return self._end_interruption() if has_stepped and is_undisturbed else []

    def _end_interruption(self) -> list[Action]:
        if interruption := self.history.open_interruption:
            self._has_resumed, self._save_time = not self.is_interrupted, 0.0
            interruption.seconds = max(self._time - interruption.time, 0.0)
            interruption.outcome = "the run continued without a restart"
        if self._has_resumed:  # a script with several loops resumes one after the other
            hosts, step = ", ".join(self.attempt.member_hosts), self.progress.resumed_step
            how = f"the run resumed from step {step:,}" if step else "the script started again"
            self.history.interruptions[-1].outcome = f"{how} on {hosts}"
        if interruption is None:
            return []
        return [Log(INFO, f"after {duration(interruption.seconds or 0)}, {interruption.outcome}")]

    # -- The file ---------------------------------------------------------------------------------

    def on_files(self, checkpoints: Iterable[Checkpoint]) -> None:
        """If the launcher is killed, only the steps in these files need no repeating."""
        progress = self.progress
        for checkpoint in checkpoints:
            newer_steps = max((progress.saved_step or 0) - checkpoint.step, 0)
            self._filed_seconds = max(self.saved_seconds - newer_steps * progress.step_seconds, 0)
            self._save_time = 0.0

    def decide(self) -> list[Action]:
        if not self.attempt.id or self._time < self._save_time:
            return []
        self._save_time = self._time + _SAVE_SECONDS
        return [self._save(self._filed_seconds, running_at=self._time)]

    def close(self, has_finished: bool) -> list[Action]:
        if not self.attempt.id:
            return []
        kept_seconds = self.trained_seconds if has_finished else self.saved_seconds
        return [self._save(kept_seconds, running_at=None)]

    def _save(self, kept_seconds: float, running_at: float | None) -> SaveHistory:
        history = self.history.copy()
        history.kept_seconds, history.running_at = history.kept_seconds + kept_seconds, running_at
        return SaveHistory(history)
