"""What the launchers of a job tell each other, through the key-value store of one server.

Each launcher describes its `Machine` in a key with a lease. One more key has the newest `Attempt`.
A machine waits if it is no member of that attempt, or has stopped its workers. When enough machines
wait, any of them writes the next attempt.
"""

import functools
import itertools
from dataclasses import dataclass, field
from typing import NamedTuple

from gradfold._monitoring.history import Cause
from gradfold._monitoring.ranks import RankReport

LEASE_SECONDS = 5.0  # a machine is considered lost after this time of silence


class Position(NamedTuple):
    """A place in the script's checkpointed loops. A later place is greater."""

    loop: int = -1  # -1 if no step is known
    step: int = 0


@dataclass(frozen=True)
class Command:
    """The options and the identity of one `gradfold run`. They never change."""

    launcher: str  # a random id
    host: str
    workers: int
    min_nodes: int
    max_nodes: int
    gpus: int = 0  # number of GPUs that PyTorch has found at the start of the launcher
    job_name: str = ""  # the job's name, for messages
    node_rank: int | None = None
    max_restarts: int | None = None
    fresh: bool = False  # --fresh
    resume: bool = False  # --resume
    has_changes: bool = False  # the script is not that of the checkpoint, and may never have worked
    is_restart: bool = False  # no person has given it, but the daemon of --detach
    last_size: int = 0  # the machines in the last attempt of an earlier launcher
    recorded_steps: int = 0  # MachineRecord.saved_steps at the start of this launcher
    can_notify: bool = False  # --notify
    objection: str = ""  # why the checkpoint of this machine needs --resume or --fresh
    shared_options: dict[str, str] = field(default_factory=dict)  # see RunOptions.shared()
    script: str = ""  # see Identity
    arguments: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Lease:
    """A launcher's registration at the coordinator. It expires after 5 s without a renewal.

    A killed launcher keeps its lease for some seconds. So a machine counts as alive only when it
    has acknowledged the newest arrival.
    """

    id: str = ""  # random
    arrival: int = 0  # the server's version number at the arrival; comparable with View.version
    acknowledged: int = 0  # the highest `arrival` that this machine has seen
    owns_server: bool = False
    files: dict[str, str] = field(default_factory=dict)  # see Identity


@dataclass(frozen=True)
class StallReport:
    """A machine's report of what its ranks do while no step is made. See `hangs`."""

    is_silent: bool = False  # none of them works
    has_stacks: bool = False  # the report has stack traces that are as new as the activities
    ranks: list[RankReport] = field(default_factory=list)
    has_checkpoint: bool = False  # an automatic one, so a restart would repeat few steps
    is_past_loop: bool = False  # the script has left its last loop so far


class IdleLimit(NamedTuple):
    """The idle time after which a job restarts, as earlier waits have raised it. See `hangs`."""

    seconds: float = 0.0
    position: int = -1  # position of the last step before a restart because of a hang
    group_timeout: float = 0.0  # seconds, if the script has raised that of a process group


@dataclass(frozen=True)
class LastAttempt:
    """The newest attempt of a launcher, and how it has ended on that machine.

    A server may be new, so the machines bring along all that the next attempt depends on.
    """

    id: str = ""
    number: int = 0  # 0 if the launcher has had no attempt
    first_number: int = 0  # number of the launcher's first attempt
    slot: int | None = None
    generation: int = 0  # 0 if the machine has had no attempt, and has no checkpoint
    restarts: int = 0  # like the next six fields, see Attempt
    failures: int = 0
    failing_seconds: float = 0.0
    furthest: Position = Position()
    unproven_steps: int = 0
    resume: bool = False
    known_arguments: list[str] = field(default_factory=list)

    has_advanced: bool = False  # this attempt has passed the furthest step of earlier ones
    filed: Position = Position()  # position of the newest complete checkpoint on the machine's disk
    idle_limit: IdleLimit = IdleLimit()
    is_spare: bool = False  # the machine has found the job full, and has had no attempt since
    has_notified: bool = False  # the user knows of the current wait
    quiet: StallReport | None = None

    false_starts: int = 0  # failures of this launcher's workers before their first step
    is_checkpointing: bool = False  # workers of this launcher have begun automatic checkpoints
    is_sharded: bool = False  # each machine has only a part of the checkpoint
    has_trained: bool = False  # workers of this launcher have made a step
    has_succeeded: bool = False  # all workers have ended with exit status 0
    reason: Cause | None = None  # why the machine has left the attempt
    failure: Cause | None = None  # how one of the machine's own workers has failed
    has_stopped: bool = False  # the machine has left, no worker runs, and this record is final
    runtime_seconds: float = 0.0
    saved_steps: int = 0  # steps in the machine's checkpoints after its workers have ended


@dataclass(frozen=True)
class Machine:
    command: Command
    lease: Lease
    last: LastAttempt

    @property
    def id(self) -> str:
        return self.lease.id

    @property
    def host(self) -> str:
        return self.command.host

    @property
    def is_new(self) -> bool:
        """The launcher has had no attempt. Only then do its --fresh and its objection count."""
        return self.last.number == 0


@dataclass(frozen=True)
class Attempt:
    """One start of all workers on all machines."""

    id: str = ""  # empty before the first attempt of a job
    number: int = 0
    slots: list[str | None] = field(default_factory=list)  # the ids of leases; None is free
    hosts: list[str] = field(default_factory=list)  # the last host in each slot
    launchers: list[str] = field(default_factory=list)  # launchers of the members, by rank
    world_size: int = 0
    fresh: bool = False  # the job starts from scratch with this attempt
    resume: bool = False  # a member has --resume, so the script's hyperparameters are used
    known_arguments: list[str] = field(default_factory=list)  # hashes, of all members so far
    # Generation of the checkpoints that are used; new for each start from scratch.
    generation: int = 0
    saved_steps: int = 0  # steps in the newest checkpoints before this attempt
    restarts: int = 0  # restarts after failed workers, since the command was given
    failures: int = 0  # failures in a row without progress, before this attempt
    failing_seconds: float = 0.0  # time from the first to the last of the failures in a row
    furthest: Position = Position()  # the furthest step of all earlier attempts
    culprit: str = ""  # the launcher whose workers were the only ones to fail last time
    culprit_failures: int = 0  # the attempts in a row in which only `culprit` has failed
    failed_after_seconds: float = 0.0  # how long the workers ran before the last failure
    unproven_steps: int = 0  # how many of `saved_steps` an earlier version of the script has made
    pause_seconds: float = 0.0  # pause before the workers start
    notifier: str = ""  # the launcher that tells the user of the end
    stopped_by: str = ""  # the host on which the user has stopped the job
    is_finished: bool = False  # the script has succeeded on all machines
    fatal_error: str = ""  # why the launchers give up
    first_id: str = ""  # random; a server that has lost the job gets a new one

    @property
    def members(self) -> list[str]:
        """The ids of the leases, in the order of the ranks."""
        return [lease_id for lease_id in self.slots if lease_id]

    @property
    def member_hosts(self) -> list[str]:
        return [host for host, lease_id in zip(self.hosts, self.slots, strict=True) if lease_id]

    @property
    def has_ended(self) -> bool:
        return self.is_finished or bool(self.fatal_error or self.stopped_by)


@dataclass(frozen=True)
class View:
    """The keys of the job, as one read has returned them."""

    attempt: Attempt
    leases: list[Machine]
    version: int = 0  # version of the key that holds the attempt

    @functools.cached_property
    def present(self) -> list[Machine]:
        """The members, the machines from another server, and the rest in the order of arrival.
        Spares are ignored."""
        machines = [m for m in self.leases if self.is_member(m) or not m.last.is_spare]
        if self.attempt.has_ended:
            machines = [machine for machine in machines if not self.is_member(machine)]
        return sorted(machines, key=lambda m: (not self.is_member(m), m.is_new, m.lease.arrival))

    @functools.cached_property
    def spares(self) -> list[Machine]:
        spares = [m for m in self.leases if m.last.is_spare and not self.is_member(m)]
        return sorted(spares, key=lambda machine: machine.lease.arrival)

    def candidates(self, is_grace_over: bool) -> list[Machine]:
        """Returns the machines that may get a rank in the next attempt.

        Spares wait for the grace, because a cable may come back. They have no checkpoint, or an
        old one, so they need a machine that has the run. Shards survive only one lost machine.
        """
        is_run_present = any(machine.last.generation for machine in self.present)
        if not (is_grace_over and is_run_present):
            return self.present
        is_sharded = any(machine.last.is_sharded for machine in self.present)
        return self.present + self.spares[: 1 if is_sharded else None]

    def concerns(self, machine: Machine) -> bool:
        """Returns whether the machine ends when this attempt ends the job."""
        if self.is_member(machine) or machine.last.is_spare:
            return True
        if not self.attempt.has_ended:
            return False
        # The machine was waiting for a rank when the job ended.
        if machine.lease.arrival < self.version:
            return True
        # A machine that was off at the end is started again by cron, and must not train alone.
        # But if a person has started any launcher, that person wants the run to continue.
        is_back_from_reboot = machine.command.is_restart and machine.is_new
        is_resumed_by_user = any(not other.command.is_restart for other in self.present)
        is_same_run = machine.last.generation == self.attempt.generation
        return is_back_from_reboot and is_same_run and not is_resumed_by_user

    @functools.cached_property
    def members(self) -> list[Machine]:
        return [machine for machine in self.present if self.is_member(machine)]

    @functools.cached_property
    def newcomers(self) -> list[Machine]:
        return [machine for machine in self.present if not self.is_member(machine)]

    @functools.cached_property
    def running(self) -> list[Machine]:
        """The machines whose launchers have started workers. Without any, the job is starting."""
        return [m for m in self.present if not m.is_new or self.is_member(m)]

    @functools.cached_property
    def entered(self) -> list[Machine]:
        """The members that have heard of the attempt, so that their `last` is about it."""
        return [machine for machine in self.members if machine.last.id == self.attempt.id]

    @functools.cached_property
    def failures(self) -> list[tuple[Cause, Machine]]:
        """How the workers of members have failed in this attempt, the first real failure first."""
        failures = [(m.last.failure, m) for m in self.entered if m.last.failure]
        return sorted(failures, key=lambda pair: (pair[0].is_symptom, pair[0].time))

    @functools.cached_property
    def is_complete(self) -> bool:
        """All members of the attempt are there."""
        return len(self.members) == len(self.attempt.members)

    @property
    def missing(self) -> dict[int, str]:
        """The ranks and hosts of members without a lease, unless the host has a new launcher."""
        if self.attempt.has_ended:
            return {}
        alive = {machine.id for machine in self.leases}
        returned = {machine.host for machine in self.newcomers}
        members = enumerate(zip(self.attempt.members, self.attempt.member_hosts, strict=True))
        return {
            rank: host
            for rank, (lease_id, host) in members
            if lease_id not in alive and host not in returned
        }

    def is_member(self, machine: Machine) -> bool:
        return machine.lease.id in self.attempt.slots

    def is_waiting(self, machine: Machine) -> bool:
        if not self.is_member(machine):
            return True
        return machine.last.id == self.attempt.id and machine.last.has_stopped

    def ahead_of(self, machine: Machine) -> list[Machine]:
        return list(itertools.takewhile(lambda other: other.id != machine.id, self.present))
