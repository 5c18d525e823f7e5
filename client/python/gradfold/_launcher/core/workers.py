"""What the workers of this machine have reported in one attempt, and what follows from that."""

import collections
from dataclasses import dataclass, field, replace
from signal import SIGINT, SIGTERM, Signals

from _gradfold_startup import messages
from gradfold._monitoring.history import Cause, CauseKind
from gradfold._monitoring.progress import Progress

_RECENT_SECONDS = 60.0  # a subprocess whose exception is older has not ended its worker
# Longest time from the end of a stalled collective to the exception that it causes.
_STALL_SECONDS = 5.0
_MAX_ERRORS = 100


@dataclass
class Workers:
    host: str
    last_loop: int = -1  # the number of the newest checkpointed loop
    model_bytes: int = 0  # size of the model of the newest loop
    is_past_loop: bool = False  # the newest loop has ended
    # Set if the final save of the newest loop has failed.
    failed_final_save: messages.SaveFailed | None = None
    progress: dict[int, Progress] = field(default_factory=dict)  # progress of each local rank
    _continues_from_final: bool = False  # LoopBegun.continues_from_final of the newest loop
    _unsaved_loops: set[int] = field(default_factory=set)  # loops whose final save has failed
    # Errors of the workers, each with its rank.
    _errors: list[tuple[str, Cause]] = field(default_factory=list)
    _refusal: Cause | None = None
    _signals: dict[tuple[str, int], float] = field(default_factory=dict)  # times by rank and number
    _starts: collections.Counter[tuple[str, str]] = field(default_factory=collections.Counter)
    # Number of loops that each rank has begun.
    _loops: collections.Counter[str] = field(default_factory=collections.Counter)
    # The rank that a collective has last waited for, and when.
    _last_stall: tuple[str, float] = ("", 0.0)

    @property
    def loops_that_need_one_checkpoint(self) -> set[int]:
        """The loops of this attempt for which the final checkpoint is enough after the job's end.

        A Trainer that gets more steps by --resume cannot continue from its final checkpoint.
        """
        return set(range(self.last_loop + self._continues_from_final)) - self._unsaved_loops

    def on_progress(self, local_rank: int, progress: Progress, now: float) -> None:
        self.progress[local_rank] = progress
        if progress.waited_seconds:
            self._last_stall = progress.waiting_for, now

    def handle(self, rank: str, message: object, now: float) -> int | None:
        """Returns the reply if the message is a request about these workers."""
        match message:
            case messages.LoopEnded():
                self.is_past_loop = True
            case messages.SaveFailed(is_final=True):
                self.failed_final_save = message
                self._unsaved_loops.add(message.loop)
            case messages.LoopBegun(number, model_bytes, continues_from_final):
                self.model_bytes, self._continues_from_final = model_bytes, continues_from_final
                self.is_past_loop, self.failed_final_save = False, None
                self._loops[rank] += 1
                self.last_loop = max(self.last_loop, number)
            case messages.Signalled(number):
                self._signals.setdefault((rank, number), now)
            case messages.Raised(text, is_consequence):
                kind = CauseKind.CONSEQUENCE if is_consequence else CauseKind.WORKER
                cause = self._cause(kind, rank, f"has failed: {text}", now)
                missing, time = self._last_stall
                if is_consequence and missing and now < time + _STALL_SECONDS:
                    cause = replace(cause, text=f"{missing} did not arrive, so {cause.text}")
                self._errors.append((rank, cause))
                del self._errors[:-_MAX_ERRORS]
            case messages.Refused(text):
                self._refusal = self._refusal or self._cause(CauseKind.REFUSAL, rank, text, now)
            case messages.CountStarts(script):
                self._starts[rank, script] += 1
                return self._starts[rank, script] - 1
            case messages.CountLoops():
                return self._loops[rank]
            case messages.WasTerminated():
                return int((rank, SIGTERM) in self._signals)
        return None

    def _cause(self, kind: CauseKind, rank: str, text: str, time: float) -> Cause:
        return Cause(kind, f"rank {rank} on {self.host} {text}", [self.host], time)

    def failure(self, now: float, rank: str | None = None, exit_code: int = 0) -> Cause | None:
        """Returns the first real failure so far, else one that follows from another, else None.

        Args:
            rank: The first worker that torchrun has seen to fail.
            exit_code: Of that worker; negative for a signal.
        """
        if self._refusal:
            return self._refusal
        errors = [pair for pair in self._errors if pair[1].time > now - _RECENT_SECONDS]
        if exit_code < 0:
            errors = [(other, cause) for other, cause in errors if other != rank]
        causes = [cause for _, cause in errors]
        if rank is not None and all(other != rank for other, _ in errors):
            causes.append(self._cause(CauseKind.WORKER, rank, _describe_exit(exit_code), now))
        return min(causes, key=lambda cause: (cause.is_symptom, cause.time), default=None)

    def stop_signal(self, is_checkpointing: bool) -> Cause | None:
        """Returns a failure if a worker has handled a signal that asks it to stop."""
        for (rank, number), time in self._signals.items():
            # Other signals may only ask for a status. Repeating a last step does no harm then.
            if number in (SIGTERM, SIGINT) or is_checkpointing:
                text = f"has stopped after {Signals(number).name}"
                return self._cause(CauseKind.WORKER, rank, text, time)
        return None


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"ended with exit status {code}"
    names = {int(number): number.name for number in Signals}
    return f"was killed by {names.get(-code, f'signal {-code}')}"
