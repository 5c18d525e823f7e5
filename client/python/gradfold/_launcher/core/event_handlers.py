"""Applies each event to the state. What concerns an attempt is decided later, by `supervisor`."""

from dataclasses import replace
from logging import DEBUG, INFO, WARNING
from signal import SIGINT, Signals

from _gradfold_startup import messages
from gradfold._launcher.core import coordinator, events, log_messages, notifications
from gradfold._launcher.core.coordinator import Connection
from gradfold._launcher.core.events import DeleteUncommitted, Reply, SaveRecord
from gradfold._launcher.core.history_recorder import lost_contact
from gradfold._launcher.core.records import Lease, Position, View
from gradfold._launcher.core.state import End, Phase, State
from gradfold._monitoring import progress
from gradfold._monitoring.history import Cause, CauseKind
from gradfold._util.exit_status import ExitStatus

NO_SERVER = "the server of the job does not answer"
_RECONNECT_SECONDS = 0.1


def handle(state: State, event: events.Event) -> None:
    match event:
        case events.Tick():
            _consider_moving(state)
            log_messages.explain_how_to_join(state)
        case events.Crashed(text, status, may_pass):
            state.end = state.end or End(Phase.FAILED, text, status, may_pass=may_pass)
        case events.SignalReceived():
            _handle_signal(state, event)
        case _:
            _handle_network_event(state, event)
            _handle_worker_event(state, event)
            _handle_disk_event(state, event)


def _handle_signal(state: State, event: events.SignalReceived) -> None:
    if event.number == SIGINT:
        state.interrupts += 1
    if not state.end:
        host = state.me.host
        reason = _stopped_on(host) if event.is_for_job else f"{host} has got a signal"
        state.end = End(Phase.INTERRUPTED, reason, None, event.is_for_job, event.number)
    elif event.number == SIGINT:
        _handle_interrupt_while_ending(state)


def _handle_interrupt_while_ending(state: State) -> None:
    if state.last_copy.warning and state.interrupts > 1:
        state.last_copy.is_abandoned = True
    elif state.last_copy.warning:
        state.log(WARNING, "a second Ctrl-C abandons the checkpoint")
    else:
        text = "the workers stop, and the checkpoint is written"
        state.log(WARNING, f"{text}. More Ctrl-C would abandon it", once="impatience")


def _handle_network_event(state: State, event: events.Event) -> None:
    """Applies an event of the servers or of the other machines. Ignores all other events."""
    match event:
        case events.Connected() | events.KeysRead() | events.ServerSilent() | events.JobLost():
            if state.connection and state.connection.number == event.connection:
                _handle_server_event(state, state.connection, event)
        case events.ServersSeen(servers):
            state.servers = servers
            _consider_moving(state)
        case events.LinksProbed():
            state.start.links = event
            if not event.coordinator_error:
                state.said.discard("network")
        case events.ReportsRead(reports):
            state.reports_time = state.now
            if not state.end or len(reports) >= len(state.reports):  # some may have left already
                state.reports = reports
            log_messages.advise(state)
            log_messages.name_stragglers(state)
        case events.MachinesMet(histories):
            state.start.have_met = True
            state.history_recorder.adopt(histories)
            state.reset_hang_detector(usual_seconds=None)


def _handle_worker_event(state: State, event: events.Event) -> None:
    """Applies an event of this machine's workers. Ignores all other events."""
    match event:
        case events.ProgressReceived(attempt, local_rank, reported):
            if attempt == state.attempt.id:
                state.workers.on_progress(local_rank, reported, state.now)
                _handle_progress(state)
        case events.MessageReceived():
            _handle_message(state, event)
        case events.WorkersSampled(attempt, usages) if attempt == state.attempt.id:
            state.hang_detector.on_sampled(state.now, usages)
        case events.StacksTaken(attempt, stacks) if attempt == state.attempt.id:
            state.hang_detector.on_stacks(stacks)
        case events.ProcessesSignalled(number, names):
            state.log(INFO, f"sending {Signals(number).name} to {names}")
        case events.OutputLost(path):
            state.start.has_dead_output = state.start.is_ordered
            state.log(WARNING, f"the terminal or pipe is closed. The output goes to '{path}'")
        case events.WorkersEnded():
            state.start.ended = event
            state.actions.append(DeleteUncommitted(state.attempt.id))
            if event.server_error and state.connection:
                text = f"the server is lost: {event.server_error}"
                state.connection.loss = state.connection.loss or Cause(CauseKind.SILENCE, text)


def _handle_disk_event(state: State, event: events.Event) -> None:
    """Applies an event of the disk or of the mirror. Ignores all other events."""
    match event:
        case events.FilesHashed(hashes):
            state.sources.on_hashed(hashes)
            _record_files(state)
        case events.DiskPrepared():
            state.preparations -= 1
        case events.SnapshotWritten():
            state.actions += state.checkpoints.on_written(event, state.now)
            state.history_recorder.on_files(event.files.values())
        case events.FilesCommitted():
            state.actions += state.checkpoints.on_committed(event)
            state.history_recorder.on_files(event.files.values())
        case events.FilesDeleted():
            state.actions += state.checkpoints.on_deleted()
        case events.MirrorCommitted(files):
            state.checkpoints.files |= files
        case events.MirrorWorked():
            state.mirror_time = state.now


# -- Servers --------------------------------------------------------------------------------------


def _consider_moving(state: State) -> None:
    connection = state.connection
    if connection and connection.opened_at is not None and not connection.loss:
        servers = state.servers
        connection.loss = coordinator.reason_to_move(connection, servers, state.command, state.now)


def _handle_server_event(state: State, connection: Connection, event: object) -> None:
    address = connection.server.address
    match event:
        case events.Connected(_, lease_id, arrival):
            connection.opened_at = connection.content_at = state.now
            connection.newest_arrival = arrival
            is_own, files = address == state.settings.own_address, state.sources.identity.files
            state.me = replace(state.me, lease=Lease(lease_id, arrival, arrival, is_own, files))
        case events.ServerSilent(_, error) if connection.opened_at is None:
            level = DEBUG if state.settings.has_peers else INFO
            state.log(level, f"waiting for the server at {address}: {error}")
            connection.loss = Cause(CauseKind.SILENCE, NO_SERVER)
            state.connect_time = state.now + _RECONNECT_SECONDS
        case events.ServerSilent(_, error, is_stranger):
            if (connection.view or is_stranger) and not state.end:
                server = f"the server of {connection.owner}" if connection.owner else "the server"
                log_messages.report(state, f"waiting for {server} at {address}: {error}")
            if connection.view and not state.end:
                _handle_silence(state, connection)
            connection.view = None
        case events.KeysRead(_, view) if connection.first_id in ("", view.attempt.first_id):
            _handle_view(state, connection, view)
        case _:  # a worker that connects to an empty server creates the job again
            text = f"the server at {address} has come back without the job"
            connection.loss = connection.loss or Cause(CauseKind.EMPTY_SERVER, text)
            connection.view = None
            state.history_recorder.on_contact()


def _handle_silence(state: State, connection: Connection) -> None:
    if not connection.first_id:  # the attempt has ended before, at another server
        return
    if connection.owner is None:
        state.history_recorder.interrupt(Cause(CauseKind.SILENCE, NO_SERVER))
    else:
        state.history_recorder.interrupt(lost_contact(state.me.host, [connection.owner]))


def _handle_view(state: State, connection: Connection, view: View) -> None:
    me, before = state.me, connection.view
    if before is None or [m.id for m in view.leases] != [m.id for m in before.leases]:
        connection.stable_since = state.now
    connection.view, state.wait.end_notifier = view, view.attempt.notifier
    for machine in view.leases:
        if machine.lease.arrival > connection.newest_arrival:
            connection.newest_arrival = machine.lease.arrival
            state.sources.reread()
        if machine.lease.owns_server and machine.id != me.id:
            connection.owner = machine.host
        if me.is_new:  # the others compare this machine's copies of their files
            state.sources.add(machine.lease.files)
        if machine.id != me.id and machine.last.generation == me.last.generation:
            last_copy = state.last_copy
            last_copy.filed_elsewhere = max(last_copy.filed_elsewhere, machine.last.filed)
    if view.attempt.id == state.attempt.id:
        state.start.succeeded |= {m.id for m in view.entered if m.last.has_succeeded}
    if state.end:
        return
    # A lease that has expired during a silence is back only with the next renewal.
    if connection.first_id and any(machine.id == me.id for machine in view.leases):
        state.history_recorder.on_view(view)
    if view.concerns(me) and view.attempt.is_finished:
        state.end = End(Phase.FINISHED, is_of_job=True)
    elif view.concerns(me) and view.attempt.fatal_error:
        state.end = End(Phase.FAILED, view.attempt.fatal_error, ExitStatus.FAILED, is_of_job=True)
    elif view.concerns(me) and view.attempt.stopped_by:
        state.end = End(Phase.INTERRUPTED, _stopped_on(view.attempt.stopped_by), is_of_job=True)


def _stopped_on(host: str) -> str:
    return f"the job was stopped on {host}"


# -- Workers --------------------------------------------------------------------------------------


def _handle_progress(state: State) -> None:
    if 0 in state.workers.progress:
        view = state.view
        is_undisturbed = state.phase is Phase.TRAINING and view is not None and view.is_complete
        own, before = (
            progress.of_machine(state.workers.progress),
            state.history_recorder.trained_seconds,
        )
        state.actions += state.history_recorder.on_progress(own, is_undisturbed)
        if own.trained_seconds != before:
            state.learn_idle_time(state.hang_detector.idle_time(state.now))
            state.reset_hang_detector(own.step_seconds)
            _handle_step(state, own)


def _handle_step(state: State, own: progress.Progress) -> None:
    """Records progress if the step is beyond the run's furthest step.

    A script without a checkpointed loop counts from 0 in each attempt, so each of its steps counts.
    """
    furthest = state.furthest
    if own.loop is None:
        if furthest == Position():
            notifications.on_advance(state)
    elif own.step > 0 and (position := Position(own.loop, own.step)) > furthest:
        state.furthest = position
        notifications.on_advance(state)
        if not state.me.last.has_advanced:
            state.change_last(furthest=position, has_advanced=True, failures=0, failing_seconds=0.0)


def _handle_message(state: State, event: events.MessageReceived) -> None:
    message, reply_to, checkpoints = event.message, event.reply_to, state.checkpoints
    if event.attempt != state.attempt.id or not state.start.is_running:
        if reply_to:  # a process that has outlived its attempt must change nothing
            is_about_files = isinstance(
                message,
                (messages.Commit, messages.Complete, messages.KeepSnapshot, messages.OpenMirror),
            )
            state.actions.append(Reply(reply_to, "its attempt has ended" if is_about_files else 0))
        return
    if (reply := state.workers.handle(event.rank, message, state.now)) is not None and reply_to:
        state.actions.append(Reply(reply_to, reply))
    match message:
        case messages.SnapshotSaved(checkpoint):
            checkpoints.on_snapshot(checkpoint)
        case messages.SaveFailed(text):
            checkpoints.error = text
        case messages.TimeoutRaised(seconds) if seconds > state.me.last.idle_limit.group_timeout:
            state.change_last(idle_limit=state.me.last.idle_limit._replace(group_timeout=seconds))
        case messages.Waiting(is_moving) if event.rank.isdecimal():
            state.hang_detector.on_waiting(state.now, int(event.rank), is_moving)
        case messages.Commit() if reply_to:
            state.actions += checkpoints.commit(event.attempt, message, reply_to, state.model_bytes)
            if not (message.is_complete or state.me.last.is_sharded):
                state.change_last(is_sharded=True)
        case messages.Complete(checkpoint):
            state.actions += checkpoints.complete(checkpoint, reply_to)
        case messages.KeepSnapshot() if reply_to:
            checkpoints.keep_snapshot(reply_to)
        case messages.OpenMirror() | messages.ScanPoint() | messages.CloseMirror() if reply_to:
            state.actions.append(events.AskMirror(message, reply_to))
        case messages.FileRead() | messages.FileWritten():
            state.sources.handle(message)
            _record_files(state)
        case messages.LoopBegun() if not state.me.last.is_checkpointing:
            state.change_last(is_checkpointing=True)
        case messages.TrainingBegun():
            log_messages.warn_if_alone(state)
            if not state.me.last.has_trained:
                state.change_last(has_trained=True)
        case messages.GroupCreated(size, machines):
            state.said.add("alone")
            if machines is not None and machines < len(state.attempt.members):
                state.log(WARNING, log_messages.apart(size, machines, state.attempt), once="apart")


def _record_files(state: State) -> None:
    """Adds the hashes of newly read files to the machine's record.

    The record keeps the hashes with which the command has begun.
    """
    if state.has_started_workers:
        first = state.record.identity.files
        current = state.sources.identity.files
        files = {name: first.get(name) or digest for name, digest in current.items()}
        if files != first:
            identity = replace(state.record.identity, files=files)
            state.record = replace(state.record, identity=identity)
            state.actions.append(SaveRecord(state.record))
