"""The status of the run, which the dashboard, /metrics and `gradfold status` show."""

from gradfold._launcher.core import hangs, history_recorder
from gradfold._launcher.core.records import LEASE_SECONDS, View
from gradfold._launcher.core.state import Phase, State
from gradfold._monitoring import advice as advisor
from gradfold._monitoring import progress
from gradfold._monitoring.ranks import RankReport
from gradfold._monitoring.status import MachineReport, Status
from gradfold._monitoring.status import State as ShownState
from gradfold._util.formatting import duration

_QUIET_SECONDS = 30.0  # the status of a running job mentions it if no step was made for this long
_ADVICE_STEPS, _ADVICE_SECONDS = 4, 5.0  # the training that is needed before any advice
_FINAL_STATES: dict[Phase, ShownState] = {
    Phase.FINISHED: "finished",
    Phase.FAILED: "failed",
    Phase.INTERRUPTED: "stopped",
}


def own_report(state: State) -> MachineReport:
    """What the other machines show of this one."""
    own = state.history_recorder.progress
    file_step = state.checkpoints.newest_file_step(state.disk_generation, own.loop or 0)
    return MachineReport(state.me.host, state.rank, own, file_step)


def _reports(state: State) -> list[MachineReport]:
    others = [report for report in state.reports if report.rank != state.rank]
    return sorted([own_report(state), *others], key=lambda report: report.rank)


def status(state: State) -> Status:
    shown, reason = _describe(state)
    history, record = state.history_recorder.history, state.history_recorder
    is_lost = state.me.last.reason is not None and state.phase not in _FINAL_STATES
    has_reports = len(state.attempt.members) < 2 or state.now < state.reports_time + LEASE_SECONDS
    return Status(
        name=state.command.job_name,
        host=state.me.host,
        time=state.now,
        state=shown,
        reason=reason,
        progress=record.progress,
        machines=_reports(state) if state.attempt.id else [],
        history=history,
        useful_seconds=history.kept_seconds
        + (record.saved_seconds if is_lost else record.trained_seconds),
        directory=state.settings.directory,
        advice=advice(state) or "",
        has_news=state.view is not None and state.end is None and has_reports,
        ranks=_quiet_ranks(state),
        spares=[machine.host for machine in state.view.spares] if state.view else [],
    )


def _quiet_ranks(state: State) -> list[RankReport]:
    view, is_on = state.view, state.phase in (Phase.TRAINING, Phase.FINISHING)
    ranks = hangs.ranks_of(view.entered) if view and is_on else []
    return ranks if any(rank.stacks for rank in ranks) else []


def describe_spare(state: State, view: View) -> str:
    if not view.present:
        return (
            "this machine is a spare, and waits for one that has trained. "
            "--fresh starts from scratch"
        )
    hosts = ", ".join(sorted(m.host for m in view.present if m.id != state.me.id))
    grace = state.settings.grace
    return f"this machine is a spare for {hosts}. It replaces one that stays away for {grace:g} s"


def _describe(state: State) -> tuple[ShownState, str]:
    view, attempt, record = state.view, state.attempt, state.history_recorder
    if state.last_copy.warning and not state.last_copy.is_settled:
        return "waiting", state.last_copy.warning
    if state.end and state.phase in _FINAL_STATES:
        return _FINAL_STATES[state.phase], state.end.reason
    if state.me.last.is_spare and view:
        return "waiting", describe_spare(state, view)
    if not attempt.id:
        hosts, count = [m.host for m in view.present] if view else [], state.command.max_nodes
        if not 0 < len(hosts) < count:
            return "waiting", "the job starts"
        return "waiting", f"the job has {len(hosts)} of {count} machines: {', '.join(hosts)}"
    if lost := _lost_hosts(state):
        text = history_recorder.lost_contact(state.me.host, lost).text
        return "waiting", f"{text}. Another machine can replace a dead one"
    if view is None:
        return "waiting", "the server of the job does not answer"
    interruption = record.history.open_interruption
    is_resuming = (
        not record.trained_seconds and history_recorder.STEP_CURVE in record.history.curves
    )
    if interruption and state.phase is Phase.PAUSING:
        seconds = duration(max(state.phase_time + attempt.pause_seconds - state.now, 0))
        return "restarting", f"{interruption.cause.text.rstrip('.')}. The next try is in {seconds}"
    if ranks := _quiet_ranks(state):
        since = f"no step for {duration(state.now - state.hang_detector.since)}"
        shown: ShownState = "waiting" if state.hang_detector.idle_since else "running"
        return shown, f"{since}: {hangs.describe(ranks)}"
    if interruption and (state.me.last.reason or is_resuming):
        return "restarting", interruption.cause.text
    for report in _reports(state):
        wait = report.progress
        if wait.attempt == attempt.id and wait.waited_seconds:
            seconds = duration(wait.waited_seconds)
            return "waiting", f"{report.host} has waited {seconds} for {wait.waiting_for}"
    if record.step_time is None:
        return "running", "no step is complete yet"
    quiet = state.now - record.step_time
    if quiet > _QUIET_SECONDS + 3 * record.progress.cost.seconds:
        return "running", f"no step for {duration(quiet)}"
    return "running", ""


def _lost_hosts(state: State) -> list[str]:
    """Returns the members that the job waits for."""
    view = state.view
    if view is None:
        return [state.connection.owner] if state.connection and state.connection.owner else []
    if view.attempt.has_ended or len(view.present) >= len(state.attempt.members):
        return []
    return history_recorder.lost_hosts(state.attempt, [m.command.launcher for m in view.leases])


def is_measured(state: State) -> bool:
    """All machines have made enough steps for a judgement."""
    machines = [report.progress for report in _reports(state)]
    return len(machines) == len(state.attempt.members) and all(
        machine.attempt == state.attempt.id
        and not machine.foreign_backend
        and machine.measured_steps >= _ADVICE_STEPS
        and machine.trained_seconds >= _ADVICE_SECONDS
        for machine in machines
    )


def advice(state: State) -> str | None:
    """Returns None until all machines have measured enough steps, and "" if there is no advice."""
    if not (is_measured(state) and state.settings.wants_advice):
        return None
    machines = [report.progress for report in _reports(state)]
    settings = state.settings
    host = advisor.Host(state.command.workers, settings.cores, settings.chosen_threads)
    return advisor.advise(progress.with_stragglers(machines), host)
