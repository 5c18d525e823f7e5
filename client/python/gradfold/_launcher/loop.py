"""Feeds the supervisor with events, and hands each of its actions to the thread that performs it.

    workers' socket, keys, peers ──▶ ┌────────┐ ──▶ agent: torchrun, in the main thread
    agent, disks, signals, ticks ──▶ │ step() │ ──▶ session: the lease, and the attempt's key
                                     └────────┘ ──▶ one thread for checkpoints, one for small files

This thread does no input or output. So no disk and no full pipe can delay a decision.
"""

import functools
import logging
import queue
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from gradfold._client.client import Client
from gradfold._launcher import threads
from gradfold._launcher.core import events
from gradfold._launcher.core.machine_record import MachineRecord
from gradfold._launcher.core.state import State
from gradfold._launcher.core.supervisor import step
from gradfold._launcher.network.peers import Peers
from gradfold._launcher.network.session import Session
from gradfold._launcher.publisher import Publisher
from gradfold._launcher.run_log import RunLog
from gradfold._launcher.storage.checkpoint_directory import MachineDirectory, encode_record
from gradfold._launcher.storage.disk import Disk
from gradfold._launcher.workers.processes import WorkerProcesses
from gradfold._launcher.workers.worker_socket import Inbox
from gradfold._runs.daemon import SILENCE_SECONDS
from gradfold._runs.run_directory import RunDirectory

if TYPE_CHECKING:
    from gradfold._launcher.workers.elastic_agent import ElasticAgent  # this module imports PyTorch

logger = logging.getLogger(__name__)

_TICK_SECONDS = 0.2
_LOG_SECONDS = 5.0  # the wait for the last lines


class Loop:
    """Runs the supervisor in the caller's thread.

    Args:
        events_queue: To which all threads post.
        connect: Returns a client for the keys of the job at an address, or raises errors.Error.
        detached: The files of the run, if the daemon has started this launcher.
    """

    def __init__(
        self,
        state: State,
        events_queue: "queue.SimpleQueue[events.Event]",
        job: str,
        connect: Callable[[str], Client],
        peers: Peers | None,
        agent: "ElasticAgent",
        inbox: Inbox,
        disk: Disk,
        directory: MachineDirectory,
        publisher: Publisher,
        run_log: RunLog,
        detached: RunDirectory | None,
    ) -> None:
        self._state, self._queue, self._job, self._connect = state, events_queue, job, connect
        self._peers, self._agent, self._inbox = peers, agent, inbox
        self._disk, self._directory, self._publisher = disk, directory, publisher
        self._checkpoint_thread = threads.TaskThread(events_queue.put, "checkpoints")
        self._file_thread = threads.TaskThread(events_queue.put, "small files")
        self._hash_thread = threads.TaskThread(events_queue.put, "hashes")
        self._hint_thread = threads.TaskThread(events_queue.put, "hints")
        self._log_thread = threads.TaskThread(events_queue.put, "log")
        self._process_thread = threads.TaskThread(events_queue.put, "processes")
        self._notify_thread = threads.TaskThread(events_queue.put, "notify")
        self._run_log, self._processes = run_log, WorkerProcesses()
        self._detached = detached
        self._session: Session | None = None
        self._epoch = time.time() - time.monotonic()

    def run(self) -> None:
        """Returns when the command has ended."""
        threads.start(self._queue.put, "ticks", self._post_ticks)
        try:
            self._take_turns()
        except Exception as error:  # the workers must still stop, and the snapshot be written
            self._queue.put(threads.crash_of(error))
            self._take_turns()
        finally:
            if not self._state.is_over:  # the last resort after a second exception
                self._perform(events.WriteSnapshot())
                self._checkpoint_thread.wait_until_idle()
            self._run_log.end_heartbeat()
        if self._session:
            self._session.wait()
        self._file_thread.wait_until_idle(SILENCE_SECONDS)
        self._log_thread.wait_until_idle(_LOG_SECONDS)
        self._publisher.follow(self._state, must_show=True)
        self._notify_thread.wait_until_idle()

    def _take_turns(self) -> None:
        while not self._state.is_over:
            what, phase = self._next_event(), self._state.phase
            actions = step(self._state, events.TimedEvent(self._epoch + time.monotonic(), what))
            for action in actions:
                self._perform(action)
            if self._peers:
                self._peers.choice = self._state.choice
            self._publisher.follow(self._state, must_show=self._state.phase is not phase)

    def _post_ticks(self) -> None:
        """SimpleQueue.get() with a timeout has hung for ever in Python 3.11, so none is used."""
        while not self._state.is_over:
            self._queue.put(events.Tick())
            time.sleep(_TICK_SECONDS)

    def _next_event(self) -> events.Event:
        if not isinstance(event := self._queue.get(), events.Tick):
            return event
        self._run_log.send_heartbeat()
        for thread in (self._hash_thread, self._process_thread):
            thread.replace_if_silent()
        if lost := self._run_log.replace_closed_output():
            return lost
        if self._peers and (servers := self._peers.reachable()) != self._state.servers:
            return events.ServersSeen(servers)
        return event

    def _perform(self, action: events.Action) -> None:
        session, disk, directory = self._session, self._disk, self._directory
        on_disk = self._checkpoint_thread.submit
        match action:
            case events.Log(level, text):
                self._log_thread.submit(functools.partial(logger.log, level, "%s", text))
            case events.Notify():
                self._notify_thread.submit(functools.partial(self._run_log.notify, action))
            case events.MarkReady():
                if self._detached:
                    self._file_thread.submit(self._detached.mark_ready)
            case events.MarkEnd():
                if self._detached:
                    self._file_thread.submit(self._detached.end)

            case events.Connect(number, server):
                connect = functools.partial(self._connect, server.address)
                has_peers = self._state.settings.has_peers
                self._session = Session(self._queue.put, number, self._job, connect, has_peers)
            case events.Publish() if session:
                session.publish(action)
            case events.WriteAttempt() if session:
                session.write_attempt(action)
            case events.Disconnect() if session:
                session.disconnect(action)
            case events.ExplainHowToJoin(is_first_attempt) if self._peers:
                explain = functools.partial(self._peers.explain_how_to_join, is_first_attempt)
                self._hint_thread.submit(explain, topic="join")

            case events.StartWorkers():
                self._agent.start(action)
            case events.StopWorkers():
                self._agent.stop(action)
            case events.SampleWorkers():
                self._process_thread.submit(functools.partial(self._processes.sample, action))
            case events.TakeStacks():
                self._process_thread.submit(functools.partial(self._processes.take_stacks, action))
            case events.Reply():
                self._inbox.answer(action)
            case events.AskMirror():
                self._agent.ask_mirror(action)

            case events.PrepareDisk():
                on_disk(functools.partial(self._prepare_disk, action))
            case events.WriteSnapshot():
                on_disk(functools.partial(disk.write_snapshot, action))
            case events.CommitFiles():
                on_disk(functools.partial(disk.commit, action))
            case events.DeleteFiles():
                on_disk(functools.partial(disk.delete, action))
            case events.DeleteUncommitted():
                on_disk(functools.partial(disk.delete_uncommitted, action))

            case events.SaveRecord(record):
                self._file_thread.submit(lambda: self._save_record(record), topic="record")
            case events.SaveHistory(history):
                self._file_thread.submit(lambda: directory.save_history(history), topic="history")
            case events.HashFiles(names):
                identity = self._state.sources.identity
                self._hash_thread.submit(lambda: events.FilesHashed(identity.hashes_of(names)))

    def _save_record(self, record: MachineRecord) -> None:
        """The first record is that of an attempt or of a spare. No later start is the first."""
        self._directory.save(record)
        self._run_log.copy_record(encode_record(record))
        if self._detached:
            self._detached.mark_started()

    def _prepare_disk(self, action: events.PrepareDisk) -> events.DiskPrepared:
        if action.set_aside:
            self._directory.set_aside(action.generation, action.set_aside)
        return self._disk.prepare(action)
