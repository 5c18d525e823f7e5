"""Gives a forked rank the checkpoint store that a launcher would. Its snapshots are plain files."""

import os
import threading
from pathlib import Path

from _gradfold_startup import messages
from gradfold._checkpoint.storage.local_store import LocalStore
from gradfold._launcher.core import events
from gradfold._launcher.core.checkpoints import Checkpoints
from gradfold._launcher.core.workers import Workers
from gradfold._launcher.storage.disk import Disk
from gradfold._launcher.workers.worker_socket import Inbox


def directory(job, machine=0):
    """Deleting this directory loses the machine's disk and its memory."""
    return Path(os.environ["GRADFOLD_TEST_STORES"], job, f"machine-{machine}")


class Launcher:
    """Those parts of a launcher that answer a worker. It copies a snapshot only on request.

    Attributes:
        heard: All messages so far, and the newest reports of progress.
    """

    def __init__(self, store=None):
        self.workers, self.heard, self._store = Workers(os.uname().nodename), [], store
        self._inbox = Inbox(self._note)
        self.variables = {messages.VARIABLE: self._inbox.variable}

    def catch_up(self):
        """Returns when all messages have arrived that were sent before."""
        has_arrived = threading.Event()
        self._inbox.post_after_messages(has_arrived)
        assert has_arrived.wait(60)
        return self

    def write_snapshot(self):
        """Returns SnapshotWritten."""
        checkpoints = self._checkpoints()
        written = Disk(self._store).write_snapshot(events.WriteSnapshot())
        self._perform(checkpoints, checkpoints.on_written(written, now=0))
        return written

    def _checkpoints(self):
        return Checkpoints(None, Disk(self._store).scan())

    def _note(self, event):
        match event:
            case threading.Event():
                event.set()
            case events.ProgressReceived():
                self.heard.append(event.progress)
            case events.MessageReceived(attempt, rank, message, reply_to):
                self.heard.append(message)
                self._answer(attempt, rank, message, reply_to)
            case _:
                raise AssertionError(event)

    def _answer(self, attempt, rank, message, reply_to):
        if isinstance(message, messages.KeepSnapshot):
            self._inbox.answer(events.Reply(reply_to, self.write_snapshot().error))
        elif isinstance(message, messages.Commit):
            checkpoints = self._checkpoints()
            self._perform(checkpoints, checkpoints.commit(attempt, message, reply_to, 0))
        elif isinstance(message, messages.Complete):
            checkpoints = self._checkpoints()
            self._perform(checkpoints, checkpoints.complete(message.checkpoint, reply_to))
        elif (answer := self.workers.handle(rank, message, len(self.heard) / 1e6)) is not None:
            self._inbox.answer(events.Reply(reply_to, answer))

    def _perform(self, checkpoints, actions):
        disk = Disk(self._store)
        for action in actions:
            if isinstance(action, events.Reply):
                self._inbox.answer(action)
            elif isinstance(action, events.CommitFiles):
                self._perform(checkpoints, checkpoints.on_committed(disk.commit(action)))
            elif isinstance(action, events.DeleteFiles):
                disk.delete(action)
                self._perform(checkpoints, checkpoints.on_deleted())


def use(job):
    """Sets the variables of `gradfold run` for checkpoints, and returns the store."""
    store = LocalStore(directory(job, os.environ.get("GROUP_RANK", 0)))
    store.directory.mkdir(parents=True, exist_ok=True)
    for local_rank in range(int(os.environ.get("LOCAL_WORLD_SIZE", 1))):
        store.snapshots.append(store.directory / f"snapshot{local_rank}")
        store.snapshots[-1].touch()
    os.environ.setdefault("GRADFOLD_ATTEMPT_ID", "1")
    os.environ |= Launcher(store).variables | {"GRADFOLD_CHECKPOINTS": store.to_json()}
    return store
