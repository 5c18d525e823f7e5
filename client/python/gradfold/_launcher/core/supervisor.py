"""The one function that decides what a launcher does: an event comes in, and actions come out.

    JOINING ──▶ WAITING ──▶ PAUSING ──▶ STARTING ──▶ TRAINING ──▶ FINISHING
       ▲         │   ▲         │            │            │            │
       └─────────┘   │         ▼            ▼            ▼            ▼
                     └────────────────────── STOPPING ◀───────────────┘

    JOINING and WAITING ──▶ FINISHED, FAILED or INTERRUPTED

| phase     | the launcher                        | until                                        |
|-----------|-------------------------------------|----------------------------------------------|
| JOINING   | connects to the best server         | it has a lease there                         |
| WAITING   | waits for machines, and proposes an | an attempt has this machine, or the server   |
|           | attempt. A spare stays here         | is lost                                      |
| PAUSING   | lets a fault pass before a restart  | the pause of the attempt is over; mostly 0 s |
| STARTING  | prepares the disk, and meets the    | all members are about to start their workers |
|           | other members                       |                                              |
| TRAINING  | watches its workers and the others  | its workers have succeeded                   |
| FINISHING | waits for the others to succeed     | the job is marked as finished                |
| STOPPING  | has left the attempt                | no worker runs, and files are hashed again   |

A phase of an attempt also ends when there is a reason to leave the attempt. The end of the command
is one, so even a success passes through STOPPING and WAITING. That end is decided by a signal, by
the attempt's key, by the refusal of this machine, or by a crashed thread. In FINISHED, FAILED and
INTERRUPTED, the launcher writes its snapshot (`last_copy`). If its server coordinates, it also
waits until the others have heard the end.

Each step first applies the event (`event_handlers`). Then the function of the phase decides.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from logging import DEBUG, INFO, WARNING
from signal import SIGTERM

from gradfold._launcher.core import (
    admission,
    coordinator,
    event_handlers,
    hangs,
    last_copy,
    log_messages,
    membership,
    notifications,
    restart_policy,
)
from gradfold._launcher.core.coordinator import Connection
from gradfold._launcher.core.events import (
    Action,
    Connect,
    Disconnect,
    MarkEnd,
    MarkReady,
    PrepareDisk,
    Publish,
    SaveRecord,
    StartWorkers,
    StopWorkers,
    TimedEvent,
    WriteAttempt,
)
from gradfold._launcher.core.records import (
    LEASE_SECONDS,
    Attempt,
    LastAttempt,
    Machine,
    Position,
    View,
)
from gradfold._launcher.core.state import End, Phase, Start, State
from gradfold._launcher.core.workers import Workers
from gradfold._launcher.identity import different_files
from gradfold._monitoring.history import Cause, CauseKind
from gradfold._util.exit_status import ExitStatus

_REWRITE_SECONDS = 1.0  # an attempt is written again if its key has not changed after this time
# After a success, how long to wait for a silent server to tell the other machines.
_LAST_SECONDS = 60.0
_BROKEN_LINK_SECONDS = 15.0  # a shorter outage is only a pause
# PyTorch calls no hook in a compiled optimizer. A script that runs so long trains in any case.
_STARTUP_SECONDS = 600.0


def step(state: State, event: TimedEvent) -> list[Action]:
    """Changes the state, and returns what must be done. None of the actions may block."""
    state.now, state.actions = event.time, []
    state.history_recorder.advance(event.time)
    event_handlers.handle(state, event.what)
    while (phase := _DECISIONS[state.phase](state)) is not state.phase:
        state.phase, state.phase_time = phase, state.now

    view = state.view
    is_safe = state.phase in (Phase.TRAINING, Phase.FINISHING) and view and view.is_complete
    state.actions += state.checkpoints.decide(state.now, not is_safe, state.model_bytes)
    state.actions += state.sources.decide()
    _record_saved_steps(state)
    last_copy.follow(state)
    notifications.follow(state)
    if not state.end:
        state.actions += state.history_recorder.decide()
        _mark_ready(state)
        _record_last_attempt(state)
    _publish(state)
    return state.actions


# -- The phases. Each function returns the next phase, or its own ---------------------------------


def _joining(state: State) -> Phase:
    if state.end:
        return _end(state, state.end)
    if state.connection and state.connection.loss:
        _disconnect(state)
    if state.connection:
        return Phase.JOINING if state.connection.opened_at is None else Phase.WAITING
    server = coordinator.best_server(state.servers, state.command.max_nodes)
    if server and state.now >= state.connect_time:
        state.connection_count += 1
        state.connection = Connection(state.connection_count, server, content_at=state.now)
        state.actions.append(Connect(state.connection_count, server))
    return Phase.JOINING


def _waiting(state: State) -> Phase:
    if state.end:
        return _end(state, state.end)
    connection = state.connection
    assert connection and connection.opened_at is not None
    if connection.loss:
        return Phase.JOINING
    view, me = connection.view, state.me
    if view is None:
        return Phase.WAITING
    if view.is_member(me) and view.attempt.id != state.attempt.id:
        _enter(state, connection, view)
        return Phase.PAUSING
    has_waited = state.now > connection.opened_at + LEASE_SECONDS
    if state.sources.is_current and (refusal := admission.refusal(view, me, has_waited)):
        needs_user = bool(me.command.objection) or view.is_member(me)
        may_pass = me.command.is_restart and not needs_user
        state.end = End(Phase.FAILED, refusal, ExitStatus.FAILED, may_pass=may_pass)
        return _end(state, state.end)
    if not me.last.is_spare and admission.is_one_too_many(view, me):
        log_messages.warn_of_unused_checkpoint(state, view)
        _become_spare(state)
    broken = restart_policy.broken_member(view, me.command)
    if broken and broken.id == me.id:
        _give_way(state, connection, view)
        return Phase.JOINING
    members = membership.next_members(view, me.command, state.is_grace_over)
    if any(machine.id == me.id for machine in members):
        _write_attempt(state, view, membership.next_attempt(view, me, members, state.now))
    elif not members or me.last.is_spare:
        log_messages.report_missing(state, view)
    return Phase.WAITING


def _become_spare(state: State) -> None:
    state.change_last(is_spare=True)
    state.record = replace(state.record, is_spare=True, finished_at=None)
    state.actions.append(SaveRecord(state.record))


def _give_way(state: State, connection: Connection, view: View) -> None:
    """Gives up this machine's rank. With a new lease, it is the last in the line of spares."""
    text = (
        f"{state.me.host} has failed alone {restart_policy.MAX_FAILURES} times, so the spare "
        f"{view.spares[0].host} takes its place. The last time, {view.failures[0][0].text}"
    )
    state.log(WARNING, text)
    notifications.tell(state, f"continues: {text}")
    connection.loss = Cause(CauseKind.CONSEQUENCE, text)
    _become_spare(state)


def _pausing(state: State) -> Phase:
    state.start.time = state.now
    if _must_leave(state):
        return Phase.STOPPING
    is_over = state.now >= state.phase_time + state.attempt.pause_seconds
    return Phase.STARTING if is_over else Phase.PAUSING


def _starting(state: State) -> Phase:
    if _must_leave(state):
        return Phase.STOPPING
    if not state.start.is_ordered and _is_disk_ready(state):
        _start_workers(state)
    return Phase.TRAINING if state.start.have_met else Phase.STARTING


def _training(state: State) -> Phase:
    _watch_ranks(state)
    if _must_leave(state):
        return Phase.STOPPING
    if state.now > state.phase_time + _STARTUP_SECONDS and not state.me.last.has_trained:
        state.change_last(has_trained=True)
    ended = state.start.ended
    if ended and ended.has_succeeded and state.sources.is_current:
        state.change_last(has_succeeded=True)
        return Phase.FINISHING
    return Phase.TRAINING


def _finishing(state: State) -> Phase:
    """Waits until all members have succeeded, and then marks the job as finished.

    A machine may be switched off after its success, even the coordinator.
    """
    has_succeeded = {state.me.id, *state.start.succeeded}.issuperset(state.attempt.members)
    is_server_gone = state.view is None and state.now > state.phase_time + _LAST_SECONDS
    if has_succeeded and is_server_gone:
        state.end = state.end or End(Phase.FINISHED, is_of_job=True)
    _watch_ranks(state)
    if _must_leave(state):
        return Phase.STOPPING
    if has_succeeded and (view := state.view):
        _write_attempt(state, view, replace(view.attempt, is_finished=True))
    return Phase.FINISHING


def _stopping(state: State) -> Phase:
    waits_for_hashes = not state.sources.is_current and not state.end
    if state.start.is_running or waits_for_hashes:
        return Phase.STOPPING
    if not state.end:
        ended = state.start.ended
        if ended and ended.failed_rank is not None:  # torchrun saw that before it got the order
            failure = state.workers.failure(state.now, ended.failed_rank, ended.exit_code)
            _record_failure(state, failure)
        saved_steps = state.checkpoints.saved_steps(state.attempt.generation)
        last = state.me.last
        has_own_failure = last.failure is not None and not last.failure.is_symptom
        is_false_start = has_own_failure and not last.has_trained
        state.change_last(
            has_stopped=True,
            saved_steps=saved_steps,
            furthest=state.furthest,
            false_starts=last.false_starts + is_false_start,
            quiet=None,
        )
    return Phase.WAITING


def _ended(state: State) -> Phase:
    """Tells the other machines of the end, and disconnects.

    The server of a launcher ends with it, so it stays until the others have read the end.
    """
    end, view = state.end, state.view
    is_late = state.now > state.phase_time + 2 * LEASE_SECONDS
    is_stopped_here = end is not None and end.is_of_job and bool(end.signal)  # `gradfold stop`
    if is_stopped_here and view and not is_late:
        is_job_running = bool(view.attempt.id) and not view.attempt.has_ended
        if is_job_running and view.concerns(state.me):
            _write_attempt(state, view, replace(view.attempt, stopped_by=state.me.host))
            return state.phase
    if state.connection:
        is_owner = state.me.lease.owns_server
        has_end = view is not None and view.attempt.has_ended and view.concerns(state.me)
        has_readers = view is not None and any(
            view.concerns(machine) and machine.id != state.me.id for machine in view.leases
        )
        has_written_end = state.connection.written[1] >= state.phase_time
        is_needed = is_owner and (has_end or has_written_end)
        if not (is_needed and has_readers) or is_late:
            _disconnect(state)
    return state.phase


_DECISIONS: dict[Phase, Callable[[State], Phase]] = {
    Phase.JOINING: _joining,
    Phase.WAITING: _waiting,
    Phase.PAUSING: _pausing,
    Phase.STARTING: _starting,
    Phase.TRAINING: _training,
    Phase.FINISHING: _finishing,
    Phase.STOPPING: _stopping,
    Phase.FINISHED: _ended,
    Phase.FAILED: _ended,
    Phase.INTERRUPTED: _ended,
}


def _record_saved_steps(state: State) -> None:
    """Tells the other machines and the next launcher which steps are in files."""
    checkpoints, generation = state.checkpoints, state.attempt.generation
    newest = checkpoints.newest_complete
    if newest and newest.generation == generation:
        filed = Position(newest.loop, newest.step)
        if filed > state.me.last.filed:
            state.change_last(filed=filed)
    steps = checkpoints.saved_steps(generation, with_snapshot=False)
    if generation and generation == state.record.generation and steps > state.record.saved_steps:
        state.record = replace(state.record, saved_steps=steps)
        state.actions.append(SaveRecord(state.record))


def _record_last_attempt(state: State) -> None:
    """Saves on the disk whether the script may start again.

    An automatic start must not repeat the script from its first step.
    """
    last = state.me.last
    may_restart = last.is_checkpointing or bool(state.command.max_restarts)
    is_last = last.has_trained and not may_restart
    if state.has_started_workers and is_last != state.record.is_last_attempt:
        state.record = replace(state.record, is_last_attempt=is_last)
        state.actions.append(SaveRecord(state.record))


def _mark_ready(state: State) -> None:
    """Lets `gradfold run --detach` return, once this machine is admitted or has waited.

    Most refusals have come by then, so the user sees them at the terminal.
    """
    state.first_time = state.first_time or state.now
    has_waited = state.now > state.first_time + LEASE_SECONDS + 2
    is_admitted = bool(state.attempt.id) or state.me.last.is_spare
    if not state.has_marked_ready and (is_admitted or has_waited):
        state.has_marked_ready = True
        state.actions.append(MarkReady())


# -- Entering an attempt --------------------------------------------------------------------------


def _enter(state: State, connection: Connection, view: View) -> None:
    attempt, before = view.attempt, state.me.last
    log_messages.announce_attempt(state, view)
    connection.first_id = attempt.first_id
    is_same_run = attempt.generation == state.attempt.generation
    state.furthest = max(state.furthest, attempt.furthest) if is_same_run else attempt.furthest
    if not is_same_run:
        state.last_copy.filed_elsewhere = Position()
    state.attempt, state.start = attempt, Start(state.now)
    state.workers, state.reports = Workers(state.me.host), []
    state.history_recorder.begin_attempt(attempt)
    last = LastAttempt(
        id=attempt.id,
        number=attempt.number,
        first_number=before.first_number or attempt.number,
        slot=attempt.slots.index(state.me.id),
        generation=attempt.generation,
        restarts=attempt.restarts,
        failures=attempt.failures,
        failing_seconds=attempt.failing_seconds,
        furthest=state.furthest,
        filed=before.filed if is_same_run else Position(),
        unproven_steps=attempt.unproven_steps,
        idle_limit=hangs.longest(
            [machine.last.idle_limit for machine in (state.me, *view.members)]
        ),
        has_notified=before.has_notified,
        false_starts=before.false_starts,
        resume=attempt.resume,
        known_arguments=attempt.known_arguments,
        is_checkpointing=before.is_checkpointing,
        is_sharded=before.is_sharded,
        has_trained=before.has_trained,
        saved_steps=state.checkpoints.saved_steps(attempt.generation),
    )
    state.me = replace(state.me, last=last)
    state.history_recorder.on_view(view)


def _is_disk_ready(state: State) -> bool:
    """Prepares the disk for the attempt if necessary, and returns whether that is done.

    A restart of the same run does not wait for the disk.
    """
    attempt, checkpoints = state.attempt, state.checkpoints
    forgets_steps = state.command.resume and state.has_unapplied_changes
    is_other_run = attempt.generation != state.disk_generation
    if is_other_run or forgets_steps:
        is_asked_for = attempt.fresh or forgets_steps
        if checkpoints.saved_steps(state.disk_generation) and not is_asked_for:
            directory = state.settings.directory
            state.log(WARNING, f"ignoring the checkpoint of a different run in '{directory}'")
        if forgets_steps:
            changes = "; ".join(state.settings.changes)
            state.log(INFO, f"resuming because of --resume, although {changes}")
            state.has_unapplied_changes = False
        state.actions += checkpoints.decide(state.now, is_urgent=True)
        if is_other_run:
            checkpoints.forget_snapshot()
        set_aside = state.record if attempt.fresh else None
        state.actions.append(PrepareDisk(attempt.generation, set_aside, forgets_steps))
        state.disk_generation = attempt.generation
        state.preparations += 1
    return state.preparations == 0


def _start_workers(state: State) -> None:
    assert state.connection
    record, settings, identity = state.record, state.settings, state.sources.identity
    is_first = not state.has_started_workers
    state.has_started_workers = True
    if is_first:
        record = replace(record, identity=identity, default_name=settings.default_name)
    elif changes := identity.changes_since(record.identity):
        state.log(WARNING, f"{changes[0]} since the command was given. The job continues")
    if record.generation != state.attempt.generation:
        record = replace(record, generation=state.attempt.generation, saved_steps=0)
    if state.attempt.fresh:
        record = replace(record, fresh_generation=state.attempt.generation)
    if settings.has_peers:
        by_id = {server.id: server.address for server in reversed(state.servers)}
        record = replace(record, peers=sorted(set(by_id.values()) - {settings.own_address or ""}))
    state.record = replace(record, slot=state.me.last.slot, is_spare=False, finished_at=None)
    state.record = replace(state.record, size=len(state.attempt.members), gpus=state.command.gpus)
    members = state.view.members if state.view else []
    start = StartWorkers(
        state.attempt,
        state.rank,
        state.connection.server.address,
        state.history_recorder.history.copy(),
        has_gap=state.history_recorder.has_gap,
        others_have_gpus=any(machine.command.gpus for machine in members),
    )
    state.actions += [SaveRecord(state.record), start]
    state.start.is_ordered = True


# -- Hangs ----------------------------------------------------------------------------------------


def _watch_ranks(state: State) -> None:
    detector, is_running = state.hang_detector, state.start.is_running
    if is_running:
        state.actions += detector.decide(state.now)
    is_saving = state.checkpoints.is_busy or state.now < state.mirror_time + hangs.WINDOW_SECONDS
    quiet = detector.own_stall_report(state.now, is_running, is_saving)
    if quiet and is_running:
        has_checkpoint = state.checkpoints.has_automatic(state.attempt.generation)
        is_past_loop = state.workers.is_past_loop
        quiet = replace(quiet, has_checkpoint=has_checkpoint, is_past_loop=is_past_loop)
    if quiet != state.me.last.quiet:
        state.change_last(quiet=quiet)
    members = _watched_members(state)
    state.learn_idle_time(detector.follow(state.now, members))
    if members:
        state.actions += detector.report(state.now, members, _idle_seconds(state, members))


def _watched_members(state: State) -> list[Machine] | None:
    """Returns all members, if they are there and their workers are meant to run."""
    view = state.view
    if not (view and state.start.have_met and view.attempt.id == state.attempt.id):
        return None
    members = [state.me if machine.id == state.me.id else machine for machine in view.entered]
    have_all_entered = len(members) == len(state.attempt.members)
    has_any_left = any(machine.last.reason for machine in members)
    return members if have_all_entered and not has_any_left else None


def _idle_seconds(state: State, members: list[Machine]) -> float:
    limit = hangs.longest([machine.last.idle_limit for machine in (state.me, *members)])
    return hangs.seconds_of(limit, state.history_recorder.history.position)


def _hang(state: State) -> Cause | None:
    members = _watched_members(state)
    if not members:
        return None
    group_timeout = max(machine.last.idle_limit.group_timeout for machine in members)
    limit = group_timeout or _idle_seconds(state, members)
    if state.command.max_restarts == 0:
        limit = math.inf
    cause = state.hang_detector.hang_cause(state.now, members, limit)
    if cause and cause.kind is CauseKind.TIMEOUT:  # only --hang-timeout counts as a failure
        return _record_failure(state, cause)
    return cause


# -- Leaving an attempt ---------------------------------------------------------------------------


def _must_leave(state: State) -> bool:
    """Returns whether this machine leaves the attempt. If so, says why and stops the workers."""
    if not state.end:
        reason = _reason_to_leave(state)
        if reason is None:
            return False
        assert state.connection
        if state.connection.loss:
            state.log(WARNING, f"{reason.text}. All workers restart from the checkpoint")
        else:
            state.log(WARNING, f"{reason.text.rstrip('.')}. All workers stop")
        state.change_last(reason=reason, runtime_seconds=state.now - state.start.time)
        if not state.me.last.failure:  # a worker that is still ending may have reported its own
            is_checkpointing = state.me.last.is_checkpointing
            own = state.workers.failure(state.now) or state.workers.stop_signal(is_checkpointing)
            _record_failure(state, own)
        if reason.kind is CauseKind.HANG:  # then each machine knows when the job is past that step
            position = state.history_recorder.history.position
            seconds, limit = _idle_seconds(state, []), state.me.last.idle_limit
            state.change_last(idle_limit=limit._replace(seconds=seconds, position=position))
        state.history_recorder.interrupt(reason)
        state.sources.reread()
    if state.start.is_running:
        end = state.end
        is_from_outside = end is not None and end.phase is Phase.INTERRUPTED
        state.actions.append(StopWorkers((end and end.signal) or SIGTERM, is_from_outside))
    return True


def _reason_to_leave(state: State) -> Cause | None:
    connection, ended = state.connection, state.start.ended
    assert connection
    if ended and ended.failed_rank is not None:
        failure = state.workers.failure(state.now, ended.failed_rank, ended.exit_code)
        return _record_failure(state, failure)
    if ended and (failure := state.workers.stop_signal(state.me.last.is_checkpointing)):
        return _record_failure(state, failure)
    if connection.loss:
        return connection.loss
    view = connection.view
    if view is None:
        return None
    if view.attempt.id != state.attempt.id:
        return Cause(CauseKind.CONSEQUENCE, "the other machines continued without this one")
    if difference := _compare_files(state, view):
        return _record_failure(state, difference)
    if reason := membership.reason_to_leave(view, state.command, state.is_grace_over):
        return reason
    if hang := _hang(state):
        return hang
    log_messages.report_missing(state, view)
    is_settled = view.is_complete and state.now > connection.stable_since + _BROKEN_LINK_SECONDS
    return _broken_link(state) if is_settled else None  # otherwise the leases show the cause


def _record_failure(state: State, failure: Cause | None) -> Cause | None:
    if failure and failure.kind is CauseKind.WORKER and state.start.has_dead_output:
        text = f"the terminal or pipe on {state.me.host} is closed, and {failure.text}"
        failure = replace(failure, kind=CauseKind.OUTPUT, text=text)
    if failure:
        state.change_last(failure=failure)
        state.history_recorder.interrupt(failure)
    return failure


def _compare_files(state: State, view: View) -> Cause | None:
    """Returns a refusal if the script's files differ between members of a first attempt.

    The workers report most files only when they run. An automatic restart resumes anyway.
    """
    me, start = state.me, state.start
    if start.compared_in[0] is view and start.compared_in[1] is me.lease.files:
        return None
    start.compared_in = view, me.lease.files
    for other in view.entered:
        launcher = other.command.launcher
        names = different_files(me.lease.files, other.lease.files) if other.id != me.id else []
        names = [name for name in names if (launcher, name) not in start.compared]
        if not names:
            continue
        start.compared.update((launcher, name) for name in names)
        text = admission.describe_files(names, me, other)
        is_first = state.attempt.number == me.last.first_number == other.last.first_number
        if is_first and admission.binding_files(names, me):
            return Cause(CauseKind.REFUSAL, text, [me.host, other.host], state.now)
        state.log(WARNING, text)
    return None


def _broken_link(state: State) -> Cause | None:
    links = state.start.links
    if links is None:
        return None
    if links.coordinator_error:
        assert state.connection
        text = f"waiting for the network to {state.connection.server.address}"
        state.log(WARNING, f"{text}: {links.coordinator_error}", once="network")
    for rank, (address, seconds) in links.silent.items():
        if seconds > _BROKEN_LINK_SECONDS:
            text = f"{state.me.host} can no longer reach machine {rank} at {address}"
            return Cause(CauseKind.LINK, text, [state.me.host, state.attempt.member_hosts[rank]])
    return None


# -- The end --------------------------------------------------------------------------------------


def _end(state: State, end: End) -> Phase:
    view, history_recorder = state.view, state.history_recorder
    if end.is_of_job and state.me.last.is_spare:  # a spare machine has no part in the result
        state.actions.append(SaveRecord(replace(state.record, is_spare=False)))
    elif end.phase is Phase.FINISHED:
        log_messages.warn_if_alone(state)
    elif end.phase is Phase.INTERRUPTED:
        history_recorder.interrupt(Cause(CauseKind.SIGNAL, end.reason, [state.me.host], state.now))
        leaves_others_behind = view and not view.attempt.has_ended and not end.is_of_job
        if view and view.is_member(state.me) and leaves_others_behind:
            _end_job_without_restarts(state, view)
    # The interruption may have only a symptom as its cause so far.
    elif history_recorder.is_interrupted:
        history_recorder.interrupt(Cause(CauseKind.REFUSAL, end.reason, [], state.now))
    if end.is_final:
        state.actions.append(MarkEnd())
    state.checkpoints.retry()
    state.actions += history_recorder.close(has_finished=end.phase is Phase.FINISHED)
    return end.phase


def _end_job_without_restarts(state: State, view: View) -> None:
    """Ends the job after a signal, if the script cannot restart.

    The other machines would wait in vain for this one to come back.
    """
    last, command = state.me.last, state.command
    may_restart = last.is_checkpointing or restart_policy.may_restart(view, command)
    has_job_trained = last.has_trained or restart_policy.is_last_attempt(view, command)
    if has_job_trained and not may_restart:
        reason = f"{restart_policy.NO_RESTART}. {command.host} was stopped by a signal"
        assert state.connection
        state.connection.written = (-1, 0.0)
        _write_attempt(state, view, replace(view.attempt, fatal_error=reason))


# -- The keys -------------------------------------------------------------------------------------


def _write_attempt(state: State, view: View, attempt: Attempt) -> None:
    assert state.connection
    version, time = state.connection.written
    if version != view.version or state.now > time + _REWRITE_SECONDS:
        state.connection.written = view.version, state.now
        if attempt.has_ended:
            attempt = replace(attempt, notifier=notifications.choose(view, attempt))
        state.actions.append(WriteAttempt(attempt, view.version))


def _publish(state: State) -> None:
    """Sets this machine's key if its content has changed.

    A new machine is compared with the files that a restart would read. So this machine
    acknowledges an arrival only when it has hashed its files again.
    """
    connection, lease, files = state.connection, state.me.lease, state.sources.identity.files
    if connection is None or connection.opened_at is None:
        return
    if state.sources.is_current:
        acknowledged = max(lease.acknowledged, connection.newest_arrival)
        if acknowledged != lease.acknowledged or files != lease.files:
            state.change_lease(acknowledged=acknowledged, files=files)
    if state.me is not connection.published:
        connection.published = state.me
        state.actions.append(Publish(state.me))


def _disconnect(state: State) -> None:
    assert state.connection
    if state.connection.loss:
        state.log(DEBUG, state.connection.loss.text)
    has_finished = state.phase is Phase.FINISHED
    state.actions.append(Disconnect(state.attempt.id if has_finished else ""))
    state.connection, state.waiting_for = None, ""
