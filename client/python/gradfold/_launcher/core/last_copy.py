"""Keeps the launcher alive while its memory has the only copy of the newest checkpoint.

1. When the command ends, the launcher writes its snapshot. If that succeeds, it exits.
2. If the write fails or stalls, and no other machine is known to have that step on its disk, the
   launcher says so, notifies, and tries again.
3. A second Ctrl-C ends that wait, and so does an hour. The command then fails.

A job counts as finished in the machine's record only after step 1 or 2 has succeeded.
"""

from dataclasses import replace
from logging import INFO, WARNING

from gradfold._launcher.core import notifications
from gradfold._launcher.core.events import SaveRecord
from gradfold._launcher.core.records import Position
from gradfold._launcher.core.state import Phase, State
from gradfold._util.exit_status import ExitStatus
from gradfold._util.formatting import duration

LIMIT_SECONDS = 3600.0
_RETRY_SECONDS = 5.0
_STALL_SECONDS = 90.0  # the user gets a message about a write that has not ended after this time


def follow(state: State) -> None:
    """Decides when a command that has ended may exit, and with which status."""
    end, last_copy, checkpoints = state.end, state.last_copy, state.checkpoints
    if end is None or state.phase is not end.phase or last_copy.is_settled:
        return
    is_late = state.now > state.phase_time + LIMIT_SECONDS
    if step := _step_only_in_memory(state):
        if is_late or last_copy.is_abandoned:
            _fail(state, f"the checkpoint of step {step} is lost: {_problem(state)}")
        elif checkpoints.error or state.now > state.phase_time + _STALL_SECONDS:
            _keep_trying(state, step)
    elif is_late or not checkpoints.is_busy:
        _settle(state)


def _is_on_a_disk(state: State, position: Position) -> bool:
    return position <= max(state.me.last.filed, state.last_copy.filed_elsewhere)


def _step_only_in_memory(state: State) -> int | None:
    """Returns the step of the snapshot if no disk is known to have that step, or None.

    The result is None for a machine that leaves a running job, because the others have snapshots.
    """
    assert state.end
    snapshot = state.checkpoints.unsaved_snapshot
    is_last = state.end.is_of_job or state.command.max_nodes == 1
    if snapshot is None or not is_last or state.me.last.is_spare:
        return None
    return None if _is_on_a_disk(state, Position(snapshot.loop, snapshot.step)) else snapshot.step


def _problem(state: State) -> str:
    return state.checkpoints.error or f"the disk of '{state.settings.directory}' does not answer"


def _keep_trying(state: State, step: int) -> None:
    last_copy = state.last_copy
    if not last_copy.warning:
        last_copy.warning = (
            f"the checkpoint of step {step} is only in the memory of {state.me.host}: "
            f"{_problem(state)}. The launcher tries again for {duration(LIMIT_SECONDS)}. Free some "
            "space on that disk, or press Ctrl-C twice to abandon the checkpoint"
        )
        state.log(WARNING, last_copy.warning)
        notifications.tell(state, f"needs you: {last_copy.warning}")
    if state.now >= last_copy.retry_time:
        last_copy.retry_time = state.now + _RETRY_SECONDS
        state.checkpoints.retry()


def _settle(state: State) -> None:
    assert state.end
    if state.last_copy.warning:
        state.log(INFO, "the newest checkpoint is on a disk now")
    if state.end.phase is Phase.FINISHED and not state.me.last.is_spare:
        failed = state.workers.failed_final_save
        if failed and not _is_on_a_disk(state, Position(failed.loop, failed.step)):
            _fail(state, f"the script has ended, but its last checkpoint is lost: {failed.text}")
            return
        state.record = replace(state.record, finished_at=state.now)
        state.actions.append(SaveRecord(state.record))
    state.last_copy.is_settled = True


def _fail(state: State, reason: str) -> None:
    assert state.end
    reason += ". Files that the script has saved itself are not affected"
    if state.end.phase is Phase.FAILED:
        reason = f"{state.end.reason}. And {reason}"
    state.end = replace(state.end, phase=Phase.FAILED, reason=reason, status=ExitStatus.FILE)
    state.phase = Phase.FAILED
    state.last_copy.is_settled = state.last_copy.is_lost = True
