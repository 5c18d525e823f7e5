"""When the command of --notify runs. All machines may have it, and one runs it for the job.

The owner hears once that the run has not passed its furthest step: five minutes after a fault, five
minutes beyond the longest time between two steps so far, or at the third failure. Each machine
tells of its own disk.

At the end, the attempt's key names that machine. During a wait, it is the first one that the others
have last seen. A machine that is cut off from all others cannot know better, and runs it, too.
"""

from gradfold._launcher.core import run_status
from gradfold._launcher.core.events import Notify
from gradfold._launcher.core.records import Attempt, View
from gradfold._launcher.core.restart_policy import MAX_FAILURES
from gradfold._launcher.core.state import Phase, State
from gradfold._runs.notify import WAIT_SECONDS
from gradfold._util.formatting import duration


def choose(view: View, attempt: Attempt) -> str:
    """Returns the launcher that reports the end of the job."""
    machines = [m for m in view.leases if m.id in attempt.slots or m.last.is_spare]
    able = [machine for machine in machines if machine.command.can_notify]
    first = max(able, key=lambda m: (m.lease.acknowledged, -m.lease.arrival), default=None)
    return first.command.launcher if first else ""


def tell(state: State, text: str) -> None:
    """Runs this machine's --notify command with the message "job 'NAME' TEXT"."""
    if state.command.can_notify:
        state.actions.append(Notify(f"job '{state.command.job_name}' {text}"))


def _announce_end(state: State) -> None:
    end, command = state.end, state.command
    assert end
    if state.has_announced_end:
        return
    state.has_announced_end = True
    is_crash_without_restart = end.may_pass and not state.settings.is_detached
    ends_only_machine = command.max_nodes == 1 and (end.is_final or is_crash_without_restart)
    refuses_automatic_start = command.is_restart and end.is_final and not end.is_of_job
    is_chosen = end.is_of_job and state.wait.end_notifier == command.launcher
    if ends_only_machine or refuses_automatic_start or is_chosen or state.last_copy.is_lost:
        verb = {Phase.FINISHED: "has finished", Phase.FAILED: "has given up"}.get(end.phase)
        tell(state, f"{verb or 'has stopped'} {run_status.status(state).detail}")


def on_advance(state: State) -> None:
    """The run has passed its furthest step, so the clock begins again."""
    wait = state.wait
    if wait.advance_time and wait.since is None:
        wait.usual_seconds = max(wait.usual_seconds, state.now - wait.advance_time)
    wait.advance_time = state.now
    _end_wait(state)


def _end_wait(state: State) -> None:
    state.wait.since = None
    if state.me.last.has_notified:
        state.change_last(has_notified=False)


def follow(state: State) -> None:
    if state.view:
        machines = state.view.present + state.view.spares
        state.wait.notifiers = [machine for machine in machines if machine.command.can_notify]
    if state.is_over:
        _announce_end(state)
    elif not state.end:
        _follow_steps(state)
        _follow_disk(state)


def _follow_steps(state: State) -> None:
    wait, me = state.wait, state.me
    if me.last.is_spare:
        wait.advance_time = None
    elif wait.advance_time is None and state.attempt.saved_steps:  # so the script reports steps
        wait.advance_time = state.now
    if _is_stalled(state):
        wait.since = wait.since or state.now
    elif wait.advance_time is None and _has_gone_on(state):
        _end_wait(state)
    is_known = any(machine.last.has_notified for machine in wait.notifiers)
    if wait.since and is_known and me.is_new and not me.last.has_notified:
        state.change_last(has_notified=True)
    if not state.me.last.has_notified and (trouble := _describe_trouble(state)):
        state.change_last(has_notified=True)
        if _is_chosen(state):
            tell(state, f"{trouble} {run_status.status(state).detail}")


def _describe_trouble(state: State) -> str:
    """Returns what the owner must hear now, or ""."""
    wait, failures = state.wait, state.me.last.failures
    if wait.advance_time and failures >= MAX_FAILURES:
        return f"has failed {failures} times in one place, and restarts"
    if wait.since and state.now >= wait.since + WAIT_SECONDS:
        return f"has waited for {duration(state.now - wait.since)}"
    if wait.advance_time and state.now >= wait.advance_time + wait.usual_seconds + WAIT_SECONDS:
        return f"has waited for {duration(state.now - wait.advance_time)}"
    return ""


def _follow_disk(state: State) -> None:
    wait, checkpoints = state.wait, state.checkpoints
    if not (checkpoints.is_busy and wait.disk_time):
        wait.disk_time = state.now
    problem = checkpoints.error
    if state.now > wait.disk_time + checkpoints.write_seconds + WAIT_SECONDS:
        problem = f"the disk of '{state.settings.directory}' on {state.me.host} does not answer"
    if problem and not wait.has_told_of_disk:
        tell(state, f"continues, but cannot write its checkpoints: {problem}")
    wait.has_told_of_disk = bool(problem)


def _is_stalled(state: State) -> bool:
    view = state.view
    if view is None or not (view.members and view.is_complete):
        return True
    if state.phase in (Phase.TRAINING, Phase.FINISHING):
        return state.hang_detector.idle_since is not None
    return not state.me.last.is_spare


def _has_gone_on(state: State) -> bool:
    """Returns whether the wait of a script that reports no steps is over.

    Attempts that fail before a step belong to one wait.
    """
    return state.me.last.is_spare or state.history_recorder.history.open_interruption is None


def _is_chosen(state: State) -> bool:
    notifiers = state.wait.notifiers
    if state.view is None:
        if state.settings.has_peers and all(server.reached_by < 2 for server in state.servers):
            return True
        notifiers = [machine for machine in notifiers if not machine.lease.owns_server]
    return not notifiers or notifiers[0].command.launcher == state.command.launcher
