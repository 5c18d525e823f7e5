"""The state that `step()` keeps between two events."""

import enum
from dataclasses import dataclass, field, replace
from typing import Any

from gradfold._launcher.core.checkpoints import Checkpoints
from gradfold._launcher.core.coordinator import Connection
from gradfold._launcher.core.events import Action, LinksProbed, Log, Server, WorkersEnded
from gradfold._launcher.core.hangs import HangDetector
from gradfold._launcher.core.history_recorder import HistoryRecorder
from gradfold._launcher.core.machine_record import MachineRecord
from gradfold._launcher.core.records import (
    Attempt,
    Command,
    LastAttempt,
    Lease,
    Machine,
    Position,
    View,
)
from gradfold._launcher.core.sources import Sources
from gradfold._launcher.core.workers import Workers
from gradfold._launcher.identity import Identity
from gradfold._monitoring.history import History
from gradfold._monitoring.status import MachineReport
from gradfold._util.exit_status import ExitStatus


class Phase(enum.Enum):
    """A phase of the launcher. `supervisor` tells what each one means, and what ends it."""

    JOINING = enum.auto()
    WAITING = enum.auto()
    PAUSING = enum.auto()
    STARTING = enum.auto()
    TRAINING = enum.auto()
    FINISHING = enum.auto()
    STOPPING = enum.auto()
    FINISHED = enum.auto()
    FAILED = enum.auto()
    INTERRUPTED = enum.auto()


@dataclass(frozen=True)
class End:
    """How the command ends."""

    phase: Phase  # FINISHED, FAILED or INTERRUPTED
    reason: str = ""
    status: ExitStatus | None = None  # the exit status, if the end is a failure
    is_of_job: bool = False  # all machines end, and not only this one
    signal: int | None = None  # the signal that has caused the end; the workers get it too
    may_pass: bool = False  # another launcher may have more luck

    @property
    def is_final(self) -> bool:
        """Only the user may start the run again on this machine."""
        return self.is_of_job or (self.phase is Phase.FAILED and not self.may_pass)


@dataclass(frozen=True)
class Settings:
    """The options that the other machines need not know."""

    grace: float  # seconds
    directory: str  # the checkpoint directory
    own_address: str | None  # address of the launcher's own server
    has_peers: bool = False  # any launcher's server can coordinate
    default_name: str = ""  # see MachineRecord
    # How the command has changed since the checkpoint.
    changes: list[str] = field(default_factory=list)
    hang_timeout: float | None = None  # seconds; 0 turns the restarts after hangs off
    is_detached: bool = False  # --detach
    has_mirror: bool = False
    has_diloco: bool = False
    wants_advice: bool = False  # the command has no option for a slow network
    cores: int = 1  # number of cores that the workers may use
    chosen_threads: int = 0  # threads of a communicator, as set by GRADFOLD_THREADS


@dataclass
class Start:
    """One start of this machine's workers."""

    time: float = 0.0
    is_ordered: bool = False  # StartWorkers
    have_met: bool = False  # MachinesMet
    has_dead_output: bool = False  # the workers write to a closed terminal or pipe
    ended: WorkersEnded | None = None
    succeeded: set[str] = field(default_factory=set)  # the members that have shown their success
    links: LinksProbed | None = None  # the newest probe, if that has found a fault
    compared: set[tuple[str, str]] = field(default_factory=set)  # a launcher, and a file's name
    compared_in: tuple[View | None, object] = (None, None)  # the view and the own files

    @property
    def is_running(self) -> bool:
        return self.is_ordered and self.ended is None


@dataclass
class Wait:
    """The time for which the job has not passed its furthest step. See `notifications`."""

    since: float | None = None  # when a fault has begun to hold the job up
    # Time of the furthest step; None if the script reports no steps.
    advance_time: float | None = None
    usual_seconds: float = 0.0  # the longest time between two steps without a fault
    disk_time: float = 0.0  # when the disk has last had nothing to do
    has_told_of_disk: bool = False  # the user knows that checkpoints cannot be written
    # Machines in the newest view that can notify the user.
    notifiers: list[Machine] = field(default_factory=list)
    end_notifier: str = ""  # see Attempt


@dataclass
class LastCopy:
    """The newest checkpoint at the end of the command. See `last_copy`."""

    filed_elsewhere: Position = Position()  # the newest checkpoint on another machine's disk
    warning: str = ""  # logged when the checkpoint was only in memory
    retry_time: float = 0.0
    is_abandoned: bool = False  # the user has ended the wait with Ctrl-C
    is_settled: bool = False  # the checkpoint is on a disk or lost, so the launcher may exit
    is_lost: bool = False


@dataclass
class State:
    settings: Settings
    me: Machine
    record: MachineRecord
    sources: Sources
    checkpoints: Checkpoints
    history_recorder: HistoryRecorder
    workers: Workers
    servers: list[Server] = field(default_factory=list)

    now: float = 0.0
    first_time: float = 0.0  # time of the first event
    phase: Phase = Phase.JOINING
    phase_time: float = 0.0  # when the phase has begun
    end: End | None = None  # once it is decided
    attempt: Attempt = field(default_factory=Attempt)  # the newest that this machine has entered
    start: Start = field(default_factory=Start)
    furthest: Position = Position()  # the run's furthest step; `me.last.furthest` may lag behind
    hang_detector: HangDetector = field(default_factory=HangDetector)
    wait: Wait = field(default_factory=Wait)
    last_copy: LastCopy = field(default_factory=LastCopy)
    interrupts: int = 0  # how often the user has pressed Ctrl-C
    connection: Connection | None = None
    connection_count: int = 0
    connect_time: float = 0.0  # the earliest for the next Connect
    disk_generation: int = 0  # the generation for which the disk is prepared, or will be
    preparations: int = 0  # PrepareDisk without an answer
    reports: list[MachineReport] = field(default_factory=list)  # reports of the other machines
    mirror_time: float = 0.0  # when a mirror has last copied files
    reports_time: float = 0.0
    waiting_for: str = ""  # what the launcher waits for, as it was last logged
    said: set[str] = field(default_factory=set)  # topics that are logged once; only for the log
    has_started_workers: bool = False  # this launcher has started workers in any attempt
    has_unapplied_changes: bool = False  # the disk is not yet prepared for Settings.changes
    has_marked_ready: bool = False  # MarkReady was returned
    has_announced_end: bool = False  # the launcher has decided whether --notify runs for the end
    actions: list[Action] = field(default_factory=list)  # actions of the current step

    @classmethod
    def initial(
        cls,
        settings: Settings,
        command: Command,
        identity: Identity,
        record: MachineRecord,
        checkpoints: Checkpoints,
        history: History,
    ) -> "State":
        """Takes what the launcher has found on its disk. The history names the last run there."""
        generation = history.generation
        last = LastAttempt(
            slot=record.slot,
            generation=generation,
            saved_steps=checkpoints.saved_steps(generation),
            is_spare=record.is_spare and not command.fresh and command.max_nodes > 1,
        )
        return cls(
            settings,
            Machine(command, Lease(), last),
            record,
            Sources(identity),
            checkpoints,
            HistoryRecorder(command.host, history),
            Workers(command.host),
            disk_generation=generation,
            has_unapplied_changes=bool(settings.changes),
        )

    @property
    def command(self) -> Command:
        return self.me.command

    @property
    def view(self) -> View | None:
        """None while no server answers."""
        return self.connection.view if self.connection else None

    @property
    def choice(self) -> int | None:
        """The id of the server for which this launcher votes."""
        return self.connection.server.id if self.connection and self.connection.first_id else None

    @property
    def rank(self) -> int:
        """The number of this machine in its newest attempt."""
        return self.attempt.launchers.index(self.command.launcher) if self.attempt.id else 0

    @property
    def model_bytes(self) -> int:
        """The room that checkpoint files leave on the disk while the script trains."""
        is_training = self.start.is_running and bool(self.workers.progress)
        return self.workers.model_bytes if is_training else 0

    @property
    def is_grace_over(self) -> bool:
        assert self.connection
        return self.now > self.connection.stable_since + self.settings.grace

    @property
    def is_over(self) -> bool:
        """The process can exit."""
        return self.last_copy.is_settled and self.connection is None

    def log(self, level: int, text: str, once: str = "") -> None:
        """Adds a line to the log. once: a topic, on which only the first text is logged"""
        if once not in self.said:
            self.actions.append(Log(level, text))
        if once:
            self.said.add(once)

    def reset_hang_detector(self, usual_seconds: float | None) -> None:
        limit = self.settings.hang_timeout
        self.hang_detector = HangDetector(
            self.attempt.id, self.me.host, self.now, usual_seconds, limit
        )

    def learn_idle_time(self, seconds: float) -> None:
        """Takes the length of an idle time that has ended by itself."""
        if 3 * seconds > self.me.last.idle_limit.seconds:
            self.change_last(idle_limit=self.me.last.idle_limit._replace(seconds=3 * seconds))

    def change_last(self, **fields: Any) -> None:
        self.me = replace(self.me, last=replace(self.me.last, **fields))

    def change_lease(self, **fields: Any) -> None:
        self.me = replace(self.me, lease=replace(self.me.lease, **fields))
