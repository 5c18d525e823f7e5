"""Whether a job gets another attempt.

The job ends when the script has failed too often, or has rejected the checkpoint. A script that has
made progress is probably right, and its data or its network may come back: it is tried for an hour,
with longer and longer pauses. A lost machine, an idle hang or a closed terminal never counts as a
failure. A script without automatic checkpoints is not restarted once it trains: from step 0, it
might overwrite its own checkpoints.
"""

from dataclasses import replace

from gradfold._launcher.core.records import Attempt, Command, Machine, View
from gradfold._monitoring.history import CauseKind

MAX_FAILURES = 3  # in a row without progress, unless --max-restarts is given
PAUSES = (0, 10, 30, *[60] * 5, *[300] * 11)  # seconds after each failure in a row; an hour in all
LONG_ATTEMPT_SECONDS = 600.0  # a script that runs so long may make progress without a checkpoint
NO_RESTART = "the script has begun no automatic checkpoints, so a restart needs --max-restarts"
_PLANNED = {CauseKind.NEWCOMER, CauseKind.MACHINE, CauseKind.LINK, CauseKind.HANG}  # stops
_EARLY_CHECKPOINTS = 2  # each attempt saves after its first two steps, which is no progress


def may_restart(view: View, command: Command) -> bool:
    """True if the user allows restarts, or if they resume from an automatic checkpoint."""
    if command.max_restarts or any(machine.last.is_checkpointing for machine in view.running):
        return True
    return view.attempt.saved_steps > 0 and not _has_trained(view)


def is_last_attempt(view: View, command: Command) -> bool:
    """Returns whether no attempt may follow the current one.

    Until a script has trained, a change of the machines may restart it in any case.
    """
    return not may_restart(view, command) and _has_trained(view)


def _has_trained(view: View) -> bool:
    return any(machine.last.has_trained for machine in view.running)


def saved_steps(machines: list[Machine]) -> int:
    return max(machine.last.saved_steps for machine in machines)


def judge(view: View, command: Command, members: list[Machine]) -> Attempt:
    """Returns an attempt with the counts for the next one, or with a fatal error.

    Args:
        members: Of the next attempt.
    """
    if view.members:
        counted = _count_failure(view, command, saved_steps(members))
    else:
        newest = max(members, key=lambda machine: machine.last.number).last
        counted = Attempt(restarts=newest.restarts, failures=newest.failures)
    if is_last_attempt(view, command) and not counted.fatal_error:
        return replace(counted, fatal_error=f"{NO_RESTART}. {_describe_interruption(view)}")
    return counted


def _describe_interruption(view: View) -> str:
    if view.failures and not view.failures[0][0].is_symptom:
        return f"The cause: {view.failures[0][0].text}"
    present = {machine.id for machine in view.members}
    members = zip(view.attempt.members, view.attempt.member_hosts, strict=True)
    lost = [host for lease_id, host in members if lease_id not in present]
    return f"The job has lost {', '.join(lost) or 'a server, or the network'}"


def _count_failure(view: View, command: Command, steps: int) -> Attempt:
    """Returns the attempt of the view with new counts, and with a fatal error if they are high."""
    attempt = replace(view.attempt, pause_seconds=0.0)
    if steps > attempt.saved_steps + _EARLY_CHECKPOINTS:
        attempt = replace(attempt, failures=0)
    if not (view.failures and view.is_complete):  # a lost machine is the cause
        return attempt
    for cause, _ in view.failures:
        if cause.kind is CauseKind.REFUSAL:
            return replace(attempt, fatal_error=cause.text)
    cause, machine = view.failures[0]
    reasons = {member.last.reason.kind for member in view.entered if member.last.reason}
    if cause.is_symptom and reasons & _PLANNED:  # a worker has noticed the stop of another one
        return attempt
    if cause.kind is CauseKind.OUTPUT:
        return attempt
    limit = command.max_restarts
    if limit is None and not may_restart(view, command):
        return replace(attempt, fatal_error=f"{NO_RESTART}. The cause: {cause.text}")

    # A bug in a script that starts from scratch comes again after the same time.
    seconds = machine.last.runtime_seconds
    is_repeated = abs(seconds - attempt.failed_after_seconds) <= seconds / 10
    failures = attempt.failures + 1 if seconds < LONG_ATTEMPT_SECONDS or is_repeated else 1
    has_worked = steps > attempt.unproven_steps + MAX_FAILURES * _EARLY_CHECKPOINTS
    pauses = PAUSES if has_worked else (0,) * (MAX_FAILURES - 1)
    if limit is None and failures > len(pauses):
        message = f"the script has failed {failures} times without progress"
        return replace(attempt, fatal_error=f"{message}. The last time, {cause.text}")
    if limit is not None and attempt.restarts >= limit:
        message = f"--max-restarts {limit} allows no further restart"
        return replace(attempt, fatal_error=f"{message}. The cause: {cause.text}")
    return replace(
        attempt,
        restarts=attempt.restarts + 1,
        failures=failures,
        failed_after_seconds=seconds,
        pause_seconds=pauses[failures - 1] if limit is None else 0.0,
    )


def failed_newcomers(view: View, command: Command) -> list[Machine]:
    """Returns the new members that must go, because the job cannot start with them.

    Their fault may pass, like that of others. So they go early only if the job can do without them.
    """
    members = view.members
    if not (view.failures and view.is_complete and all(map(view.is_waiting, members))):
        return []
    oldest = min(machine.last.first_number for machine in members)
    new = [m for m in members if m.last.first_number > oldest and not m.last.has_trained]
    culprits = [machine for cause, machine in view.failures if not cause.is_symptom]
    is_fatal = _count_failure(view, command, saved_steps(members)).fatal_error
    if culprits and all(machine in new for machine in culprits):
        is_needed = len(members) - len(culprits) + len(view.spares) < command.min_nodes
        is_hopeless = all(machine.last.false_starts >= MAX_FAILURES for machine in culprits)
        return culprits if is_fatal or (is_hopeless and not is_needed) else []
    # The others may have failed only because of the new world size.
    can_go_on = not culprits or len(members) - len(new) >= command.min_nodes
    return new if can_go_on and is_fatal else []
