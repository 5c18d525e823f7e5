"""When the command of --notify runs. All machines may have it, and one runs it for the job.

At the end, the attempt's key names that machine. During a wait, it is the first one that the others
have last seen. A machine that is cut off from all others cannot know better, and runs it, too.
"""

from gradfold._launcher.core import run_status
from gradfold._launcher.core.events import Notify
from gradfold._launcher.core.records import Attempt, View
from gradfold._launcher.core.state import Phase, State
from gradfold._runs.notify import WAIT_SECONDS
from gradfold._util.formatting import duration


def choose(view: View, attempt: Attempt) -> str:
    """Returns the launcher that reports the end of the job."""
    machines = [m for m in view.leases if m.id in attempt.slots or m.last.is_spare]
    able = [machine for machine in machines if machine.command.can_notify]
    first = max(able, key=lambda m: (m.lease.acknowledged, -m.lease.arrival), default=None)
    return first.command.launcher if first else ""


def announce_end(state: State) -> None:
    end, command = state.end, state.command
    assert end
    if state.has_announced_end or not command.can_notify:
        return
    state.has_announced_end = True
    is_crash_without_restart = end.may_pass and not state.settings.is_detached
    ends_only_machine = command.max_nodes == 1 and (end.is_final or is_crash_without_restart)
    is_chosen = end.is_of_job and state.wait.end_notifier == command.launcher
    if ends_only_machine or is_chosen:
        status = run_status.status(state)
        verb = {Phase.FINISHED: "has finished", Phase.FAILED: "has given up"}.get(end.phase)
        state.actions.append(Notify(f"job '{status.name}' {verb or 'has stopped'} {status.detail}"))


def follow(state: State) -> None:
    wait, view, me = state.wait, state.view, state.me
    if view:
        wait.notifiers = [m for m in view.present + view.spares if m.command.can_notify]
    if state.end or not _is_stalled(state):
        if _has_gone_on(state):
            wait.since = None
            if me.last.has_notified:
                state.change_last(has_notified=False)
        return
    wait.since = wait.since or state.now
    is_known = any(machine.last.has_notified for machine in wait.notifiers)
    if is_known and me.is_new and not me.last.has_notified:
        state.change_last(has_notified=True)
    if state.me.last.has_notified or state.now < wait.since + WAIT_SECONDS:
        return
    state.change_last(has_notified=True)
    if me.command.can_notify and _is_chosen(state):
        status, seconds = run_status.status(state), duration(state.now - wait.since)
        state.actions.append(
            Notify(f"job '{status.name}' has waited for {seconds} {status.detail}")
        )


def _is_stalled(state: State) -> bool:
    view = state.view
    if view is None or not (view.members and view.is_complete):
        return True
    if state.phase in (Phase.TRAINING, Phase.FINISHING):
        return state.hang_detector.idle_since is not None
    return not state.me.last.is_spare


def _has_gone_on(state: State) -> bool:
    """Returns whether the wait is over.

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
