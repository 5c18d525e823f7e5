"""Decides which machines take part in an attempt. These functions use no server and no clock.

1. Each launcher describes its `Machine` in a key with a lease. One more key has the newest
   `Attempt`.
2. A machine waits if it is no member of the attempt, or has left it. When enough machines wait, any
   of them writes the next attempt. Members keep their ranks, and so do machines that return.
3. Members leave an attempt when one of them has left it, or when a new machine can take a free
   slot. A missing member alone causes no restart, because its network may come back.
4. A killed launcher keeps its lease for some seconds. So a machine counts as alive only when it has
   acknowledged the newest arrival.
5. A new machine that differs from the others, or whose workers fail to start, is turned away.
6. The job ends when the script has succeeded, has failed too often, or has rejected the checkpoint.
   A script without automatic checkpoints is not restarted: it might overwrite its own checkpoints.
"""

import itertools
import os
import re
import zlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from gradfold._launcher.errors import LaunchError
from gradfold._launcher.identity import describe_arguments, different_files, list_files

MAX_FAILURES = 3  # in a row without progress, unless --max-restarts is given
_EARLY_CHECKPOINTS = 2  # each attempt saves after its first two steps, which is no progress
LONG_ATTEMPT_SECONDS = 600.0  # a script that runs so long may make progress without a checkpoint
NO_RESTART = "the script has begun no automatic checkpoints, so a restart needs --max-restarts"


@dataclass(frozen=True)
class Machine:
    host: str
    workers: int
    min_nodes: int
    max_nodes: int
    id: str = ""  # new for each arrival at a server
    job_name: str = ""  # for messages
    gpus: int = 0  # that PyTorch has found at the start of the launcher
    node_rank: int | None = None
    max_restarts: int | None = None
    fresh: bool = False  # --fresh, until the first attempt of this machine
    resume: bool = False  # --resume
    objection: str = ""  # why the checkpoint of this machine needs --resume or --fresh
    shared_options: dict[str, str] = field(default_factory=dict)  # see RunOptions.shared()
    script: str = ""  # like the next two fields, see Identity
    arguments: list[str] = field(default_factory=list)
    files: dict[str, str] = field(default_factory=dict)
    is_checkpointing: bool = False  # workers of this launcher have begun automatic checkpoints
    has_trained: bool = False  # workers of this launcher have made a step
    arrival: int = 0  # a number that rises with each arrival at the job
    acknowledged: int = 0  # the highest `arrival` that this machine has seen
    left_attempt: str = ""  # the id of the last attempt whose workers this machine has stopped
    failure: str = ""  # how a worker of this machine failed in `left_attempt`
    failed_at: float = 0.0  # seconds since 1970
    is_consequence: bool = False  # the worker has only waited for another one
    runtime_seconds: float = 0.0  # of the workers of `left_attempt`
    fatal_error: str = ""  # why a worker of `left_attempt` asks for no further attempt
    saved_steps: int = 0  # in the checkpoints of this machine, when it stopped its workers

    # The server may be new, so a machine brings these values of its last attempt along.
    slot: int | None = None
    generation: int = 0  # 0 if the machine has had no attempt, and has no checkpoint
    attempts: int = 0  # the attempt's number; 0 if this launcher has had none
    first_attempt: int = 0  # the number of this launcher's first one
    restarts: int = 0
    failures: int = 0
    known_arguments: list[str] = field(default_factory=list)  # hashes, of all members so far


@dataclass(frozen=True)
class Attempt:
    """One start of all workers on all machines."""

    id: str = ""  # empty before the first attempt of a job
    number: int = 0
    slots: list[str | None] = field(default_factory=list)  # the ids of machines; None is free
    hosts: list[str] = field(default_factory=list)  # the last host in each slot
    world_size: int = 0
    fresh: bool = False  # the job starts from scratch with this attempt
    resume: bool = False  # a member has --resume, so the script's hyperparameters count
    known_arguments: list[str] = field(default_factory=list)  # hashes, of all members so far
    generation: int = 0  # of the checkpoints that count; new for each start from scratch
    saved_steps: int = 0  # in the newest checkpoints before this attempt
    restarts: int = 0  # after failed workers, since the command was given
    failures: int = 0  # in a row before this attempt, without progress
    failed_after_seconds: float = 0.0  # how long the workers ran before the last failure
    is_finished: bool = False  # the script has succeeded on all machines
    fatal_error: str = ""  # why the launchers give up
    first_id: str = ""  # random; a server that has lost the job gets another one

    @property
    def members(self) -> list[str]:
        """The ids of the machines, in the order of their ranks."""
        return [machine_id for machine_id in self.slots if machine_id]

    @property
    def has_ended(self) -> bool:
        return self.is_finished or bool(self.fatal_error)


@dataclass(frozen=True)
class View:
    """What one machine sees of the job."""

    me: Machine
    attempt: Attempt
    leases: list[Machine]
    version: int = 0  # of the key of the attempt

    @property
    def present(self) -> list[Machine]:
        """The members, the machines from another server, and the rest in the order of arrival."""
        machines = self.leases
        if self.attempt.has_ended:
            machines = [machine for machine in machines if not self.is_member(machine)]
        return sorted(machines, key=lambda m: (not self.is_member(m), not m.attempts, m.arrival))

    @property
    def running(self) -> list[Machine]:
        """The machines whose launchers have started workers. Without any, the job is starting."""
        return [m for m in self.present if m.attempts or self.is_member(m)]

    @property
    def may_restart(self) -> bool:
        """The user allows restarts, or they resume from an automatic checkpoint."""
        if self.me.max_restarts or any(machine.is_checkpointing for machine in self.running):
            return True
        return self.attempt.saved_steps > 0 and not any(m.has_trained for m in self.running)

    @property
    def is_last_attempt(self) -> bool:
        """Until a script has trained, a change of the machines may restart it in any case."""
        return not self.may_restart and any(machine.has_trained for machine in self.running)

    @property
    def failed(self) -> list[Machine]:
        """The members whose workers have failed in this attempt, the first real failure first."""
        machines = [m for m in self.members if m.failure and self.is_waiting(m)]
        return sorted(machines, key=lambda machine: (machine.is_consequence, machine.failed_at))

    @property
    def members(self) -> list[Machine]:
        return [machine for machine in self.present if self.is_member(machine)]

    @property
    def newcomers(self) -> list[Machine]:
        return [machine for machine in self.present if not self.is_member(machine)]

    @property
    def missing(self) -> dict[int, str]:
        """The ranks and hosts of members without a lease, unless the host has a new launcher."""
        if self.attempt.has_ended:
            return {}
        alive = {machine.id for machine in self.leases}
        returned = {machine.host for machine in self.newcomers}
        return {
            self.attempt.members.index(machine_id): host
            for machine_id, host in zip(self.attempt.slots, self.attempt.hosts, strict=True)
            if machine_id and machine_id not in alive and host not in returned
        }

    def is_member(self, machine: Machine) -> bool:
        return machine.id in self.attempt.slots

    def is_waiting(self, machine: Machine) -> bool:
        return not self.is_member(machine) or machine.left_attempt == self.attempt.id

    def options_of(self, machine: Machine) -> dict[str, str]:
        """The options that must be equal. A running job ignores --fresh."""
        if self.running:
            return machine.shared_options
        return machine.shared_options | {"--fresh": "--fresh" if machine.fresh else "no --fresh"}

    def ahead_of(self, machine: Machine) -> list[Machine]:
        return list(itertools.takewhile(lambda other: other.id != machine.id, self.present))

    def is_compatible(self, machine: Machine) -> bool:
        if machine.objection and not self.running:
            return False
        ahead = self.ahead_of(machine)
        is_new = not (machine.attempts or self.is_member(machine))
        if is_new and any(other.files.keys() - machine.files.keys() for other in ahead):
            return False  # it has yet to look at those files
        return not any(self.conflict(machine, other) for other in ahead)

    def conflict(self, machine: Machine, other: Machine) -> str | None:
        """Returns why a machine cannot join one that is ahead of it, in the words of the former."""
        if self.is_member(machine):
            return None
        for name, mine in self.options_of(machine).items():
            if (theirs := self.options_of(other).get(name)) != mine:
                return (
                    f"{other.host} has {theirs}, and this machine has {mine}. Use the same "
                    "options on all machines"
                )
        if _claim_one_rank(machine, other):
            return f"{other.host} has --node-rank {machine.node_rank}, too"
        if machine.attempts or other not in self.running:
            return None
        if _has_other_run(machine, other):
            return (
                f"this machine has a checkpoint of another run than {other.host}. Add --fresh to "
                "join anyway. To resume this machine's run, stop the others and use `gradfold "
                "checkpoints --delete` there"
            )
        if difference := _compare_code(machine, other):
            return difference
        known = [*self.attempt.known_arguments, *other.known_arguments, _hash_of_arguments(other)]
        if not machine.resume and _hash_of_arguments(machine) not in known:
            return (
                f"{other.host} has {describe_arguments(other.arguments, machine.arguments)}. Use "
                "the same arguments, or add --resume if they may differ"
            )
        return None


def _compare_code(first: Machine, second: Machine) -> str:
    if first.script != second.script:
        return f"{first.host} runs {first.script}, but {second.host} runs {second.script}"
    names = binding_files(different_files(first.files, second.files), first)
    return describe_files(names, first, second) if names else ""


def binding_files(names: list[str], machine: Machine) -> list[str]:
    """A JSON file that no argument names may have the results that only machine 0 writes."""
    arguments = " ".join(machine.arguments)
    return [n for n in names if not n.endswith(".json") or os.path.basename(n) in arguments]


def describe_files(names: list[str], first: Machine, second: Machine) -> str:
    return (
        f"{list_files(names)} {'differs' if len(names) == 1 else 'differ'} between {first.host} "
        f"and {second.host}. Copy the same files to all machines"
    )


def _hash_of_arguments(machine: Machine) -> str:
    return f"{zlib.crc32(repr(machine.arguments).encode()):x}"


def _claim_one_rank(machine: Machine, other: Machine) -> bool:
    return machine.node_rank is not None and machine.node_rank == other.node_rank


def _has_other_run(newcomer: Machine, member: Machine) -> bool:
    """An elastic job may have started from scratch only because this newcomer was late."""
    is_elastic = member.min_nodes < member.max_nodes
    is_undecided = member.attempts > 0 and not (newcomer.attempts or newcomer.fresh)
    return is_elastic and is_undecided and newcomer.generation not in (0, member.generation)


def check_admission(view: View, job: str) -> None:
    """Raises LaunchError if this machine, which is no member, cannot join the job."""
    me, prefix = view.me, f"cannot join job '{job}'"
    ahead = [machine for machine in view.ahead_of(me) if machine.acknowledged >= me.arrival]
    for other in ahead:
        if conflict := view.conflict(me, other):
            raise LaunchError(f"{prefix}: {conflict}")
    hosts = [machine.host for machine in ahead if view.is_member(machine)]
    if len(hosts) >= me.max_nodes:
        raise LaunchError(
            f"{prefix}: it has all its machines ({', '.join(hosts)}). Stop one of them first, or "
            "use another --job"
        )
    if view.is_last_attempt and hosts and len(hosts) == len(view.attempt.members):
        raise LaunchError(f"{prefix} without a restart: {NO_RESTART}")


def failed_newcomers(view: View) -> list[Machine]:
    """Returns the new members that must go, because the job cannot start with them."""
    members = view.members
    is_complete = len(members) == len(view.attempt.members)
    if not (view.failed and is_complete and all(map(view.is_waiting, members))):
        return []
    oldest = min(machine.first_attempt for machine in members)
    new = [m for m in members if m.first_attempt > oldest and not m.has_trained]
    causes = [machine for machine in view.failed if not machine.is_consequence]
    if causes and all(machine in new for machine in causes):
        return causes
    # The others may have failed only because of the new world size.
    can_go_on = not causes or len(members) - len(new) >= view.me.min_nodes
    return new if can_go_on and _count_failure(view, _saved_steps(members)).fatal_error else []


def _saved_steps(members: list[Machine]) -> int:
    return max(machine.saved_steps for machine in members)


def reason_to_leave(view: View, is_grace_over: bool) -> str | None:
    """Returns why a member must stop its workers now, if it must.

    Args:
        is_grace_over: No machine has come or gone for the time of --grace.
    """
    stopped = [machine for machine in view.members if view.is_waiting(machine)]
    if view.failed:
        return view.failed[0].failure
    newcomers = [machine for machine in view.newcomers if view.is_compatible(machine)]
    count = len(view.members)
    if view.is_last_attempt and count == len(view.attempt.members):
        newcomers = []
    if newcomers and count < view.me.max_nodes and count + len(newcomers) >= view.me.min_nodes:
        return f"{newcomers[0].host} has joined"
    if view.me.min_nodes <= count < len(view.attempt.members) and is_grace_over:
        return f"{', '.join(view.missing.values())} did not come back"
    if stopped:
        return f"{stopped[0].host} has stopped its workers"
    return None


def next_members(view: View, is_grace_over: bool) -> list[Machine]:
    """Returns the members of the next attempt, or [] if it is too early for that attempt."""
    candidates = view.present[: view.me.max_nodes]
    if view.is_last_attempt:  # the result only tells all machines that the job has ended
        return candidates if all(map(view.is_waiting, candidates)) else []
    if failed_newcomers(view):
        return []
    newest = max((machine.arrival for machine in view.present), default=0)
    for machine in candidates:
        is_alive = machine.acknowledged >= newest
        if not (is_alive and view.is_waiting(machine) and view.is_compatible(machine)):
            return []
    if is_grace_over:
        needed = view.me.min_nodes
    elif view.members:
        needed = len(view.attempt.members)
    else:
        needed = view.me.max_nodes
    return candidates if len(candidates) >= needed else []


def next_attempt(view: View, members: list[Machine], nonce: str, now: int) -> Attempt:
    """Returns the attempt after that of the view, or that attempt with a fatal error.

    Args:
        nonce: A random string.
        now: Microseconds since 1970. The initial random seeds of a new run depend on it.
    """
    last, newest = view.attempt, max(members, key=lambda machine: machine.attempts)
    saved_steps = _saved_steps(members)
    if view.members:
        counted = _count_failure(view, saved_steps)
    else:
        counted = Attempt(restarts=newest.restarts, failures=newest.failures)
    if view.is_last_attempt and not counted.fatal_error:
        counted = replace(counted, fatal_error=f"{NO_RESTART}. {_describe_interruption(view)}")
    if not view.running:  # no machine is known to be the right one, so all give up
        differences = (_compare_code(*pair) for pair in itertools.combinations(members, 2))
        counted = replace(counted, fatal_error=next(filter(None, differences), ""))

    fresh = view.me.fresh and not newest.attempts
    try:
        generation = _choose_generation(members, fresh, now)
    except LaunchError as conflict:
        generation, counted = 0, replace(counted, fatal_error=str(conflict))

    slots = _assign_slots(last, members)
    hosts = dict(enumerate(last.hosts))
    arguments = {*newest.known_arguments, *map(_hash_of_arguments, members)}
    number = max(last.number, newest.attempts) + 1
    return replace(
        counted,
        id=f"{number}-{nonce}",
        number=number,
        first_id=last.first_id or nonce,
        slots=[machine.id if machine else None for machine in slots],
        hosts=[machine.host if machine else hosts.get(i, "") for i, machine in enumerate(slots)],
        world_size=sum(machine.workers for machine in members),
        fresh=fresh,
        resume=any(machine.resume for machine in view.running or members),
        known_arguments=sorted(arguments),
        generation=generation,
        saved_steps=0 if fresh else saved_steps,
    )


def _describe_interruption(view: View) -> str:
    lost = [
        host
        for machine_id, host in zip(view.attempt.slots, view.attempt.hosts, strict=True)
        if machine_id and all(machine.id != machine_id for machine in view.members)
    ]
    causes = [machine.failure for machine in view.failed if not machine.is_consequence]
    if causes:
        return f"The cause: {causes[0]}"
    return f"The job has lost {', '.join(lost) or 'a server, or the network'}"


def _choose_generation(members: list[Machine], fresh: bool, now: int) -> int:
    """Decides which run goes on. Raises LaunchError if only the user can know.

    A machine may bring checkpoints of another run with this name: --fresh cannot delete the files
    of an absent machine. Their steps say nothing, however high they are.
    """
    if running := [machine for machine in members if machine.attempts]:
        return max(running, key=lambda machine: machine.saved_steps).generation
    saved = [machine.generation for machine in members if machine.generation]
    if fresh or not saved:
        return max(now, max(saved, default=0) + 1)
    if 2 * saved.count(max(saved)) > len(saved):
        return max(saved)
    newer = ", ".join(machine.host for machine in members if machine.generation == max(saved))
    raise LaunchError(
        f"the machines have checkpoints of different runs, and the newest run is that on {newer}. "
        "Delete the unwanted ones with `gradfold checkpoints --delete`, or use --fresh"
    )


def _count_failure(view: View, saved_steps: int) -> Attempt:
    """Returns the attempt of the view with new counts, and with a fatal error if they are high."""
    attempt = view.attempt
    if saved_steps > attempt.saved_steps + _EARLY_CHECKPOINTS:
        attempt = replace(attempt, failures=0)
    if not view.failed or len(view.members) < len(attempt.members):  # a lost machine is the cause
        return attempt
    for machine in view.failed:
        if machine.fatal_error:
            return replace(attempt, fatal_error=machine.fatal_error)
    failed = view.failed[0]
    if view.me.max_restarts is None and not view.may_restart:
        return replace(attempt, fatal_error=f"{NO_RESTART}. The cause: {failed.failure}")

    # A bug in a script that starts from scratch comes again after the same time.
    seconds = failed.runtime_seconds
    is_repeated = abs(seconds - attempt.failed_after_seconds) <= seconds / 10
    failures = attempt.failures + 1 if seconds < LONG_ATTEMPT_SECONDS or is_repeated else 1
    max_restarts = view.me.max_restarts
    if max_restarts is None and failures >= MAX_FAILURES:
        message = f"the script has failed {failures} times without progress"
        return replace(attempt, fatal_error=f"{message}. The last time, {failed.failure}")
    if max_restarts is not None and attempt.restarts >= max_restarts:
        message = f"--max-restarts {max_restarts} allows no further restart"
        return replace(attempt, fatal_error=f"{message}. The cause: {failed.failure}")
    return replace(
        attempt, restarts=attempt.restarts + 1, failures=failures, failed_after_seconds=seconds
    )


def _assign_slots(last: Attempt, members: list[Machine]) -> list[Machine | None]:
    """A machine gets its --node-rank, else its old slot, else its host's, else the first free."""
    claimed = [max(machine.node_rank or 0, machine.slot or 0) + 1 for machine in members]
    count = min(max(len(last.slots), len(members), *claimed), members[0].max_nodes)
    slots: list[Machine | None] = [None] * count
    claims: list[Callable[[Machine, int], bool]] = [
        lambda machine, slot: machine.node_rank == slot,
        lambda machine, slot: machine.id in last.slots[slot : slot + 1],
        lambda machine, slot: machine.slot == slot and machine.attempts > 0,
        lambda machine, slot: machine.slot == slot,
        lambda machine, slot: machine.host in last.hosts[slot : slot + 1],
        lambda machine, slot: True,
    ]
    unassigned = sorted(members, key=lambda machine: (_natural(machine.host), machine.arrival))
    for has_claim in claims:
        for slot in range(count):
            claimants = [machine for machine in unassigned if has_claim(machine, slot)]
            if claimants and slots[slot] is None:
                slots[slot] = claimants[0]
                unassigned.remove(claimants[0])
    return slots


def _natural(host: str) -> str:
    """Returns a key that sorts node9 before node10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(9), host)
