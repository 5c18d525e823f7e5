"""Bytes on the server, which other processes can read: the states of trainings."""

import collections
import contextlib
import itertools
import logging
import threading
import time
from typing import Callable, Iterable, Optional, Tuple

import numpy as np

from .. import errors
from .._client import Client
from .._job import Job, Node, Part
from .._operation import Operation
from ._parts import Series
from ._patience import Patience

CHUNK = 1 << 22  # bytes in one push: an interrupted transfer repeats only these
_WORD = 8
_UNDER_WAY = 4  # chunks
_POLL = 0.02
_log = logging.getLogger("gradfold")


class Register:
    """Keeps versions of some bytes on the server. Each version is a part of a job, with one worker
    and one round. The process that creates the part sends the bytes.

    patience:   seconds without progress until a transfer fails
    beat:       is called every second of a transfer
    durability: as for Client.create_job()
    """

    def __init__(self, client: Client, versions: Series, patience: float = 300.0,
                 beat: Callable[[], None] = lambda: None, durability: str = "server"):
        self._client, self._versions, self._patience = client, versions, patience
        self.expendable = False  # of the next versions, as for Client.create_job()
        self._beat, self._durability = beat, durability
        self._storing: Optional[threading.Thread] = None
        self._stored = -1  # the last version of store()

    # -- One version ------------------------------------------------------------------------------

    def send(self, version: int, data: bytes) -> bool:
        """Returns False if another process sends this version."""
        length = len(data)
        sizes = [min(CHUNK, length - at) for at in range(0, length, CHUNK)]
        nodes = [Node("", (), "i64"), *(Node("", (-(-size // _WORD),), "i64") for size in sizes)]
        try:
            job = self._client.create_job(self._versions[version], nodes, 1, retain_rounds=1,
                                          helper=True, durability=self._durability,
                                          expendable=self.expendable)
        except errors.AlreadyExists:
            return False
        if not job.created:
            return False
        with contextlib.suppress(errors.NotFound):  # deleted: the bytes are outdated
            self._run("sends", length, (self._push(job, i, data) for i in range(len(nodes))))
        return True

    def _push(self, job: Job, i: int, data: bytes) -> Operation:
        if i == 0:
            words = np.array(len(data))
        else:
            part = np.frombuffer(data, np.uint8)[(i - 1) * CHUNK:i * CHUNK]
            if part.size % _WORD:
                part = np.concatenate([part, np.zeros(-part.size % _WORD, np.uint8)])
            words = part.view(np.int64)  # sums of integers keep all bits
        return self._client.push_async(job, 0, 0, i, {i: words}, final=i == len(job.nodes) - 1,
                                       timeout=self._patience)

    def _run(self, does: str, length: int, operations: Iterable[Operation]) -> None:
        """Runs operations, a few at a time. If one fails, cancels the others."""
        complete, under_way, patience = 0, collections.deque(), Patience(self._patience)

        try:
            for operation in itertools.chain(operations, [None] * _UNDER_WAY):
                under_way.append(operation)
                while len(under_way) > _UNDER_WAY:
                    try:
                        under_way[0].wait(1.0)
                        under_way.popleft()
                        complete += 1
                    except errors.DeadlineExceeded:  # the operation has failed, and not only wait()
                        raise
                    except TimeoutError:
                        self._beat()
                        patience.report("this process %s the state of a training: %d of %d MB",
                                        does, complete * CHUNK // 10**6, length // 10**6)
        finally:
            for operation in filter(None, under_way):
                operation.cancel()

    def receive(self, version: int) -> Optional[np.ndarray]:
        """Returns the bytes of a version. Returns None if they are not complete."""
        part = self._versions[version]
        with contextlib.suppress(errors.NotFound):
            if self._client.describe(part).open_round > 0:
                length = int(self._client.pull(part, 0, [0])[0])
                data = np.empty(-(-length // _WORD), np.int64)
                chunks = np.split(data, range(CHUNK // _WORD, len(data), CHUNK // _WORD))
                self._run("reads", length, (
                    self._client.pull_async(part, 0, {i + 1: chunk}, timeout=self._patience)
                    for i, chunk in enumerate(chunks) if chunk.size))
                return data.view(np.uint8)[:length]
        return None

    def received(self, version: int) -> int:
        """The number of bytes that have arrived at the server."""
        with contextlib.suppress(errors.NotFound):
            return self._client.describe(self._versions[version]).rounds[-1].bytes
        return 0

    # -- The newest version -----------------------------------------------------------------------

    def write(self, version: int, data: bytes) -> bool:
        """Deletes all versions but the newest complete one, and sends the next one."""
        complete = False
        for old, job in self._versions.describe(self._client):
            if complete:
                self._versions.delete(self._client, old)
            complete = complete or job.open_round > 0
        return self.send(version, data)

    def store(self, version: int, data: bytes) -> None:
        """Writes a version in a thread, unless the last one is still being written. A failure is
        logged, because the training can go on without the new version."""
        if not self.busy:
            self._stored = version
            self._storing = threading.Thread(target=self._store, args=(version, data), daemon=True)
            self._storing.start()

    def _store(self, version: int, data: bytes) -> None:
        try:
            self.write(version, data)
        except (errors.Cancelled, RuntimeError):  # the client is closed: this process leaves
            pass
        except errors.Error as error:
            _log.warning("gradfold: cannot store the state of job '%s', which new processes need: "
                         "%s", self._versions[version].job, error)

    @property
    def busy(self) -> bool:
        """True while store() has not ended."""
        return self._storing is not None and self._storing.is_alive()

    def finish(self, seconds: Optional[float] = None) -> None:
        """Waits until store() has ended, at most this long."""
        if self._storing is not None:
            self._storing.join(seconds)

    def withdraw(self) -> None:
        """Deletes the last version of store(). It may have come after the job was deleted."""
        self.finish()
        with contextlib.suppress(errors.Error):
            self._versions.delete(self._client, self._stored)

    def read(self, after: int = -1) -> Optional[Tuple[int, np.ndarray]]:
        """Returns the newest complete version and its bytes. Returns None if there is none after
        the version `after`."""
        for version in self._versions.numbers(self._client):
            data = self.receive(version) if version > after else None
            if data is not None:
                return version, data
        return None

    def first(self, make: Callable[[], bytes]) -> Tuple[int, np.ndarray]:
        """Returns the result of read(). If there is no version, writes make() as version 0 first.
        Another process that writes version 0 must make progress."""
        patience, data = Patience(self._patience), None
        while True:
            found = self.read()
            if found is not None:
                return found
            if data is None:
                data = make()
            if self.write(0, data):
                continue
            written = self.received(0)
            patience.see(written)
            patience.report("another process sends the state of the training: %d of about %d MB",
                            written // 10**6, len(data) // 10**6)
            if patience.is_over:
                self._versions.delete(self._client, 0)
                patience = Patience(self._patience)  # for the next one who writes
            time.sleep(_POLL)

    def next(self, version: int, trained: Part) -> Tuple[int, np.ndarray]:
        """Waits for a newer version, as long as other processes make rounds of the part `trained`.
        Raises NotFound if there is no such part."""
        patience, told = Patience(self._patience), False
        while True:
            patience.see(self._client.describe(trained).open_round)
            found = self.read(after=version)
            if found is not None:
                return found
            if not told:
                told = True
                _log.warning("gradfold: this process waits for the next state of job '%s': the "
                             "newest one is too old", trained.job)
            if patience.is_over:
                raise errors.DeadlineExceeded(
                    f"cannot join job '{trained.job}': its newest state is of round {version}, "
                    "later sums are deleted, and no process trains. Start a new job from a "
                    "checkpoint")
            time.sleep(0.1)
