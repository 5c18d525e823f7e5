"""Whether a job gets another attempt.

One clock decides: the time since the run has last passed its furthest step. The job gives up when
it has failed at least three times, and for an hour, without passing that step. The pauses between
the attempts get longer, because the script's data or its network may come back.

A script that has reported no step gets three attempts without a new checkpoint, or an hour of them
if it has a checkpoint from an earlier command. A rejected checkpoint ends the job at once.

A lost machine, an idle hang or a closed terminal never counts as a failure. A script without
automatic checkpoints is not restarted once it trains: from step 0, it might overwrite its own
checkpoints.
"""

from dataclasses import replace

from gradfold._launcher.core.records import Attempt, Command, Machine, Position, View
from gradfold._monitoring.history import CauseKind

MAX_FAILURES = 3  # limit of failures in a row without progress, unless --max-restarts is given
PAUSES = (0, 10, 30, *[60] * 5, *[300] * 11)  # seconds after each failure in a row; an hour in all
GIVE_UP_SECONDS = 3600.0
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
        counted = Attempt(
            restarts=newest.restarts,
            failures=newest.failures,
            failing_seconds=newest.failing_seconds,
        )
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
    reports_steps = any(machine.last.furthest != Position() for machine in view.members)
    if reports_steps:
        has_advanced = any(machine.last.has_advanced for machine in view.entered)
    else:
        has_advanced = steps > attempt.saved_steps + _EARLY_CHECKPOINTS
    if has_advanced:
        attempt = replace(attempt, failures=0, failing_seconds=0.0)
    if not view.is_complete:  # a lost machine is the cause
        return replace(attempt, culprit="", culprit_failures=0)
    if not view.failures:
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

    seconds = machine.last.runtime_seconds
    failing_seconds = 0.0
    if attempt.failures:
        failing_seconds = attempt.failing_seconds + view.attempt.pause_seconds + seconds
    if reports_steps:
        failures, pauses = attempt.failures + 1, PAUSES
        is_hopeless = failures >= MAX_FAILURES and failing_seconds >= GIVE_UP_SECONDS
    else:
        failures, pauses = _count_without_steps(attempt, seconds, steps)
        is_hopeless = failures > len(pauses)
    if limit is None and is_hopeless:
        message = f"the script has failed {failures} times without progress"
        return replace(attempt, fatal_error=f"{message}. The last time, {cause.text}")
    if limit is not None and attempt.restarts >= limit:
        message = f"--max-restarts {limit} allows no further restart"
        return replace(attempt, fatal_error=f"{message}. The cause: {cause.text}")
    culprit, culprit_failures = _lone_culprit(view)
    return replace(
        attempt,
        restarts=attempt.restarts + 1,
        failures=failures,
        failing_seconds=failing_seconds,
        culprit=culprit.command.launcher if culprit else "",
        culprit_failures=culprit_failures,
        failed_after_seconds=seconds,
        pause_seconds=pauses[min(failures, len(pauses)) - 1] if limit is None else 0.0,
    )


def _count_without_steps(
    attempt: Attempt, seconds: float, steps: int
) -> tuple[int, tuple[int, ...]]:
    """Returns the failures in a row of a script that has reported no step, and their pauses.

    Args:
        seconds: For which the workers have run.
        steps: In the newest checkpoints.
    """
    # A bug in a script that starts from scratch comes again after the same time.
    is_repeated = abs(seconds - attempt.failed_after_seconds) <= seconds / 10
    failures = attempt.failures + 1 if seconds < LONG_ATTEMPT_SECONDS or is_repeated else 1
    has_worked = steps > attempt.unproven_steps + MAX_FAILURES * _EARLY_CHECKPOINTS
    return failures, PAUSES if has_worked else (0,) * (MAX_FAILURES - 1)


def _lone_culprit(view: View) -> tuple[Machine | None, int]:
    """Returns the only machine whose workers have failed, and how often in a row it was that."""
    culprits = [(cause, machine) for cause, machine in view.failures if not cause.is_symptom]
    if len(culprits) != 1 or culprits[0][0].kind is not CauseKind.WORKER:
        return None, 0
    machine = culprits[0][1]
    is_same = machine.command.launcher == view.attempt.culprit
    return machine, view.attempt.culprit_failures + 1 if is_same else 1


def broken_member(view: View, command: Command) -> Machine | None:
    """Returns the member that must give its place to a spare, because it fails alone.

    A broken GPU looks like that. A bug of one rank does, too, and then fails on the spare.
    """
    have_all_stopped = view.is_complete and all(map(view.is_waiting, view.members))
    has_restarts_left = command.max_restarts is None or view.attempt.restarts < command.max_restarts
    can_be_replaced = bool(view.spares) and len(view.members) > 1 and may_restart(view, command)
    if not (have_all_stopped and has_restarts_left and can_be_replaced):
        return None
    machine, count = _lone_culprit(view)
    is_late = view.attempt.failing_seconds >= GIVE_UP_SECONDS
    return machine if count >= MAX_FAILURES and not is_late else None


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
