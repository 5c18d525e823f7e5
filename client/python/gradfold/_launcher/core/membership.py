"""Who takes part in an attempt, with which rank, and when the members leave it.

Members keep their ranks, and so do machines that return. They leave an attempt when one of them has
left it, or when a new machine can take a free slot. A missing member alone causes no restart,
because its network may come back. For the same reason, a spare takes its slot only after --grace.
"""

import itertools
import re
from collections.abc import Callable
from dataclasses import replace

from gradfold._launcher.core import admission, restart_policy
from gradfold._launcher.core.records import Attempt, Command, LastAttempt, Machine, Position, View
from gradfold._monitoring.history import Cause, CauseKind


def reason_to_leave(view: View, command: Command, is_grace_over: bool) -> Cause | None:
    """Returns why a member must stop its workers now, if it must.

    Args:
        is_grace_over: No machine has come or gone for the time of --grace.
    """
    if view.failures:
        return view.failures[0][0]
    count = len(view.members)
    if count < command.max_nodes:
        others = [m for m in view.candidates(is_grace_over) if not view.is_member(m)]
        new = [machine for machine in others if admission.is_compatible(view, machine)]
        is_closed = view.is_complete and restart_policy.is_last_attempt(view, command)
        are_enough = count + len(new) >= command.min_nodes
        if new and are_enough and not is_closed:
            if new[0].last.is_spare and (lost := list(view.missing.values())):
                text = f"{', '.join(lost)} did not come back, and {new[0].host} takes over"
                return Cause(CauseKind.MACHINE, text, lost)
            return Cause(CauseKind.NEWCOMER, f"{new[0].host} has joined", [new[0].host])
    can_go_on_without_missing = count >= command.min_nodes and is_grace_over
    if not view.is_complete and can_go_on_without_missing:
        if lost := list(view.missing.values()):
            return Cause(CauseKind.MACHINE, f"{', '.join(lost)} did not come back", lost)
        return Cause(CauseKind.CONSEQUENCE, "a machine has not come back in time")
    return next((machine.last.reason for machine in view.entered if machine.last.reason), None)


def next_members(view: View, command: Command, is_grace_over: bool) -> list[Machine]:
    """Returns the members of the next attempt, or [] if it is too early for that attempt."""
    candidates = view.candidates(is_grace_over)[: command.max_nodes]
    if not all(map(view.is_waiting, candidates)):
        return []
    if restart_policy.is_last_attempt(view, command):  # the attempt only tells all of the end
        return candidates
    if is_grace_over:
        needed = command.min_nodes
    elif view.members:
        needed = len(view.attempt.members)
    else:
        needed = command.max_nodes
    are_all_automatic = all(machine.command.is_restart for machine in candidates)
    if candidates and are_all_automatic and not view.running:
        # The missing machines may have finished or stopped the job while these were away.
        latest = max(view.present, key=lambda m: (m.last.generation, m.last.saved_steps))
        needed = max(needed, latest.command.last_size)
    if len(candidates) < needed or restart_policy.failed_newcomers(view, command):
        return []
    if restart_policy.broken_member(view, command):
        return []
    newest = max(machine.lease.arrival for machine in view.present + candidates)
    for machine in candidates:
        is_known_alive = machine.lease.acknowledged >= newest
        if not is_known_alive or not admission.is_compatible(view, machine):
            return []
    return candidates


def next_attempt(view: View, me: Machine, members: list[Machine], now: float) -> Attempt:
    """Returns the attempt after that of the view, which may have a fatal error.

    Args:
        now: Seconds since 1970. The initial random seeds of a new run depend on it.
    """
    last, newest = view.attempt, max(members, key=lambda machine: machine.last.number).last
    counted = restart_policy.judge(view, me.command, members)
    if not view.running:  # no machine is known to be the right one, so all give up
        pairs = itertools.combinations(members, 2)
        differences = itertools.starmap(admission.compare_code, pairs)
        counted = replace(counted, fatal_error=next(filter(None, differences), ""))

    fresh = me.command.fresh and not newest.number
    generation = _choose_generation(members, fresh, int(now * 1e6))
    if generation is None:
        counted = replace(counted, fatal_error=_describe_runs(members))
    elif not (fresh or view.running) and (loss := _describe_lost_run(members)):
        counted = replace(counted, fatal_error=loss)
    reached = [m.last.furthest for m in members if m.last.generation == generation]

    slots = _assign_slots(last, members)
    hosts = dict(enumerate(last.hosts))
    arguments = {*newest.known_arguments, *map(admission.hash_of_arguments, members)}
    number, nonce = max(last.number, newest.number) + 1, me.id[:8]
    deciders = view.running or members
    return replace(
        counted,
        id=f"{number}-{nonce}",
        number=number,
        first_id=last.first_id or nonce,
        slots=[machine.id if machine else None for machine in slots],
        hosts=[machine.host if machine else hosts.get(i, "") for i, machine in enumerate(slots)],
        launchers=[machine.command.launcher for machine in slots if machine],
        world_size=sum(machine.command.workers for machine in members),
        fresh=fresh,
        resume=any(m.command.resume if m.is_new else m.last.resume for m in deciders),
        known_arguments=sorted(arguments),
        generation=generation or 0,
        furthest=max(reached, default=Position()),
        unproven_steps=0 if fresh else _unproven_steps(view, members, newest),
        saved_steps=0 if fresh else restart_policy.saved_steps(members),
    )


def _unproven_steps(view: View, members: list[Machine], newest: LastAttempt) -> int:
    if not view.running and any(machine.command.has_changes for machine in members):
        return restart_policy.saved_steps(members)
    return newest.unproven_steps


def _choose_generation(members: list[Machine], fresh: bool, now_us: int) -> int | None:
    """Decides which run resumes. Returns None if only the user can know.

    A machine may bring checkpoints of a different run with this name: --fresh cannot delete the
    files of an absent machine. Their steps say nothing, however high they are.
    """
    members = [machine for machine in members if not machine.last.is_spare]
    if running := [machine.last for machine in members if not machine.is_new]:
        return max(running, key=lambda last: last.saved_steps).generation
    saved = [machine.last.generation for machine in members if machine.last.generation]
    if fresh or not saved:
        return max(now_us, max(saved, default=0) + 1)
    return max(saved) if 2 * saved.count(max(saved)) > len(saved) else None


def _describe_lost_run(members: list[Machine]) -> str:
    """Returns an error if a record has saved steps, but no machine has a file. Otherwise ""."""
    witness = max(members, key=lambda machine: machine.command.recorded_steps)
    if not witness.command.recorded_steps or any(machine.last.generation for machine in members):
        return ""
    return (
        f"{witness.host} had a checkpoint of step {witness.command.recorded_steps}, but its files "
        "are gone. Bring back their disk and give the command again, or add --fresh to start from "
        "scratch"
    )


def _describe_runs(members: list[Machine]) -> str:
    newest = max(machine.last.generation for machine in members)
    hosts = ", ".join(machine.host for machine in members if machine.last.generation == newest)
    return (
        f"the machines have checkpoints of different runs, and the newest run is that on {hosts}. "
        "Delete the unwanted ones with `gradfold checkpoints --delete`, or use --fresh"
    )


def _assign_slots(last: Attempt, members: list[Machine]) -> list[Machine | None]:
    """A machine gets its --node-rank, else its old slot, else its host's, else the first free."""
    claimed = [max(m.command.node_rank or 0, m.last.slot or 0) + 1 for m in members]
    count = min(max(len(last.slots), len(members), *claimed), members[0].command.max_nodes)
    slots: list[Machine | None] = [None] * count
    claims: list[Callable[[Machine, int], bool]] = [
        lambda machine, slot: machine.command.node_rank == slot,
        lambda machine, slot: machine.id in last.slots[slot : slot + 1],
        lambda machine, slot: machine.last.slot == slot and not machine.is_new,
        lambda machine, slot: machine.last.slot == slot,
        lambda machine, slot: machine.host in last.hosts[slot : slot + 1],
        lambda machine, slot: True,
    ]
    unassigned = sorted(members, key=lambda m: (_natural(m.host), m.lease.arrival))
    for has_claim in claims:
        for slot in range(count):
            if slots[slot] is None:
                slots[slot] = next((m for m in unassigned if has_claim(m, slot)), None)
                unassigned = [machine for machine in unassigned if machine is not slots[slot]]
    return slots


def _natural(host: str) -> str:
    """Returns a key that sorts node9 before node10."""
    return re.sub(r"\d+", lambda digits: digits[0].zfill(9), host)
