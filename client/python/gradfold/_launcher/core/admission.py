"""Whether a machine may join the job. It is compared with those that are ahead of it."""

import os.path
import zlib

from gradfold._launcher.core import restart_policy
from gradfold._launcher.core.records import Machine, View
from gradfold._launcher.identity import describe_arguments, different_files, list_files


def refusal(view: View, me: Machine, has_waited: bool) -> str | None:
    """Returns why a machine that waits for an attempt must give up, if it must.

    Args:
        has_waited: The machines of a running job would have shown themselves by now.
    """
    prefix = f"cannot join job '{me.command.job_name}'"
    if not view.is_member(me):
        ahead = [m for m in view.ahead_of(me) if m.lease.acknowledged >= me.lease.arrival]
        for other in ahead:
            if conflict := _conflict(view, me, other):
                return f"{prefix}: {conflict}"
        hosts = [machine.host for machine in ahead if view.is_member(machine)]
        if len(hosts) >= me.command.max_nodes == 1:  # a spare could get no checkpoint
            return f"{prefix}: it runs on {hosts[0]}. Stop it there, or use a different --job"
        is_complete = hosts and len(hosts) == len(view.attempt.members)
        if is_complete and restart_policy.is_last_attempt(view, me.command):
            return f"{prefix} without a restart: {restart_policy.NO_RESTART}"
    if _objects(view, me) and (has_waited or len(view.present) >= me.command.max_nodes):
        return me.command.objection
    if any(machine.id == me.id for machine in restart_policy.failed_newcomers(view, me.command)):
        return f"{prefix}, whose other machines stay: {view.failures[0][0].text}"
    return None


def is_one_too_many(view: View, me: Machine) -> bool:
    """Returns whether the job is full, so that this machine becomes a spare.

    A killed launcher still has its lease, but acknowledges nothing.
    """
    ahead = [m for m in view.ahead_of(me) if m.lease.acknowledged >= me.lease.arrival]
    return not view.is_member(me) and sum(map(view.is_member, ahead)) >= me.command.max_nodes > 1


def _objects(view: View, machine: Machine) -> bool:
    """Returns whether the machine's checkpoint needs --resume or --fresh.

    If the job runs, the machine only rejoins it, and the others have decided to resume.
    """
    return bool(machine.is_new and machine.command.objection and not view.running)


def is_compatible(view: View, machine: Machine) -> bool:
    if view.is_member(machine):
        return True
    if _objects(view, machine):
        return False
    ahead = view.ahead_of(machine)
    own_files = machine.lease.files.keys()
    if machine.is_new and any(other.lease.files.keys() - own_files for other in ahead):
        return False  # the machine has not examined those files yet
    return not any(_conflict(view, machine, other) for other in ahead)


def _options_of(view: View, machine: Machine) -> dict[str, str]:
    """The options that must be equal. A running job ignores --fresh."""
    command = machine.command
    if view.running:
        return command.shared_options
    return command.shared_options | {"--fresh": "--fresh" if command.fresh else "no --fresh"}


def _conflict(view: View, machine: Machine, other: Machine) -> str | None:
    """Returns why a machine cannot join one that is ahead of it, in the words of the former."""
    theirs = _options_of(view, other)
    for name, mine in _options_of(view, machine).items():
        if theirs.get(name) != mine:
            return (
                f"{other.host} has {theirs.get(name)}, and this machine has {mine}. Use the same "
                f"{'options' if name.startswith('-') else name} on all machines"
            )
    command = machine.command
    if command.node_rank is not None and command.node_rank == other.command.node_rank:
        return f"{other.host} has --node-rank {command.node_rank}, too"
    if not machine.is_new:
        return None
    if other.is_new and not view.is_member(other):  # else the attempt would end the job for good
        return (command.is_restart and compare_code(machine, other)) or None
    if _has_other_run(machine, other):
        return (
            f"this machine has a checkpoint of a different run than {other.host}. Add --fresh to "
            "join anyway. To resume this machine's run, stop the others and use `gradfold "
            "checkpoints --delete` there"
        )
    if difference := compare_code(machine, other):
        return difference
    known = [*view.attempt.known_arguments, *other.last.known_arguments, hash_of_arguments(other)]
    if not command.resume and hash_of_arguments(machine) not in known:
        return (
            f"{other.host} has {describe_arguments(other.command.arguments, command.arguments)}. "
            "Use the same arguments, or add --resume if they may differ"
        )
    return None


def _has_other_run(newcomer: Machine, member: Machine) -> bool:
    """An elastic job may have started from scratch only because this newcomer was late."""
    has_range = member.command.min_nodes < member.command.max_nodes
    is_undecided = not (member.is_new or newcomer.command.fresh)
    generation = newcomer.last.generation
    return has_range and is_undecided and generation not in (0, member.last.generation)


def hash_of_arguments(machine: Machine) -> str:
    return f"{zlib.crc32(repr(machine.command.arguments).encode()):x}"


def compare_code(first: Machine, second: Machine) -> str:
    """Returns a difference with which two machines cannot start together, or ""."""
    scripts = first.command.script, second.command.script
    if scripts[0] != scripts[1]:
        return f"{first.host} runs {scripts[0]}, but {second.host} runs {scripts[1]}"
    names = binding_files(different_files(first.lease.files, second.lease.files), first)
    return describe_files(names, first, second) if names else ""


def binding_files(names: list[str], machine: Machine) -> list[str]:
    """Returns the files that must be equal on all machines.

    A JSON file that no argument names may have the results that only machine 0 writes.
    """
    arguments = " ".join(machine.command.arguments)
    return [n for n in names if not n.endswith(".json") or os.path.basename(n) in arguments]


def describe_files(names: list[str], first: Machine, second: Machine) -> str:
    return (
        f"{list_files(names)} {'differs' if len(names) == 1 else 'differ'} between {first.host} "
        f"and {second.host}. Copy the same files to all machines"
    )
