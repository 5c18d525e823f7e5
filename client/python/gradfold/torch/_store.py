"""The store: bytes on the server, which other processes can read: the states of trainings.

1. Each version is a part of the job, with one worker and one round. The process that creates the
   part sends the bytes in chunks, and a table with the size of each chunk.
2. A version is complete after the final push. If its writer makes no progress, another process
   closes the round. The version is then abandoned: it can never be complete.
3. At the start, processes often have equal weights. So the table has hashes then, and a reader
   pulls only the chunks that differ from its own state.
4. The bytes come as pieces that show the tensors of the training. Only the thread of the caller
   reads them, and copies each chunk. So no later step can change a version. With store_later(),
   the caller must take care of that.
5. The server moves each chunk from its staging to the sums at once, so it never has a version
   twice. The writer waits for that: it pulls a node without elements that it pushes with the chunk.
"""

import collections
import contextlib
import functools
import hashlib
import itertools
import math
import queue
import threading
import time
from typing import Any, Callable, Deque, Iterable, Iterator, List, Optional, Tuple

import numpy as np
from numpy.typing import NDArray

from .. import errors
from .._client import Client
from .._job import Job, Node, Part
from .._log import warn
from .._operation import Operation
from ._parts import Series
from ._patience import POLL, Patience, completes
from ._state import Pieces, size_of

CHUNK = 1 << 22  # bytes in one push: an interrupted transfer repeats only these
_WORD = 8  # bytes in an element of a node
UNDER_WAY = 5  # chunks that travel at the same time
_PAUSE_SECONDS = 5.0  # the longest wait for the server, instead of a copy of a state
_LAST_CHUNKS = 2  # so many chunks are copied without a wait
_LINK_COST = 0.1  # the part of the time in which optional states may use the link
_SILENT_SECONDS = 5.0  # a first writer without progress for so long counts as dead
_SLOWEST = 125_000  # bytes a second: the first writer also gets the time for a chunk at this rate


def _chunks(data: Pieces) -> List[Pieces]:
    """Divides bytes into chunks, without a copy."""
    chunks: List[Pieces] = []
    room = 0
    for piece in data:
        while piece.size:
            if room == 0:
                chunks.append([])
                room = CHUNK
            taken, piece = piece[:room], piece[room:]
            chunks[-1].append(taken)
            room -= taken.size
    return chunks


def _hashed(data: Pieces) -> List[Tuple[Pieces, int]]:
    """Returns the chunks of a state with their hashes. The first tensor begins a chunk."""
    chunks = _chunks(data[:1]) + _chunks(data[1:])
    digests = (hashlib.sha256(np.concatenate(chunk).data).digest() for chunk in chunks)
    return [(chunk, int.from_bytes(digest[:_WORD], "little", signed=True))
            for chunk, digest in zip(chunks, digests)]


def _words(chunk: NDArray[Any]) -> NDArray[Any]:
    """The bytes as integers, because sums of integers keep all bits."""
    return (np.pad(chunk, (0, -chunk.size % _WORD)) if chunk.size % _WORD else chunk).view(np.int64)


def _is_complete(version: Job) -> bool:
    return version.open_round > 0 and bool(version.rounds[0].final_workers)


def _require(part: Part, condition: bool) -> None:
    if not condition:
        raise errors.ProtocolError(f"cannot load the state of job '{part.job}': gradfold.torch did "
                                   "not write it")


class Store:
    """Keeps versions of some bytes on the server.

    patience:   seconds without progress until a transfer fails
    beat:       is called every second of a transfer
    durability: as for Client.create_job()
    """

    def __init__(self, client: Client, versions: Series, patience: float = 300.0,
                 beat: Callable[[], None] = lambda: None, durability: str = "server"):
        self._client, self._versions, self._patience = client, versions, patience
        self.expendable = False  # True: the server may delete the next versions for their memory
        self.reserve_bytes = 0  # of the next versions, as for Client.create_job()
        self._beat, self._durability = beat, durability
        self._storing: Optional[threading.Thread] = None
        self._stored: Optional[int] = None  # the last version of store()
        self._rested = 0.0  # the time from which the next store() is cheap

    # -- One version ------------------------------------------------------------------------------

    def send(self, version: int, data: Pieces, hashes: bool = False) -> bool:
        """Returns False if another process sends this version.

        hashes: the bytes come from pieces(), and readers may have the same tensors"""
        chunks = _hashed(data) if hashes else [(chunk, 0) for chunk in _chunks(data)]
        return self._send(version, [(size_of(chunk), found) for chunk, found in chunks],
                          (np.concatenate(chunk) for chunk, _ in chunks))

    def _send(self, version: int, rows: List[Tuple[int, int]],
              chunks: Iterable[NDArray[Any]]) -> bool:
        """rows: the size and the hash of each chunk. If chunks are missing, the version stays
        incomplete."""
        table = np.array(rows, np.int64).reshape(-1, 2)
        shapes = [table.shape, *((-(-size // _WORD),) for size, _ in rows)]
        nodes = [Node("", shape, "i64", expected=1) for shape in shapes + [(0,)] * len(shapes)]
        arrays = itertools.chain([table], map(_words, chunks))
        empty = np.empty(0, np.int64)
        under_way = min(_WORD * sum(map(math.prod, shapes)), UNDER_WAY * CHUNK)
        try:
            job = self._client.create_job(
                self._versions[version], nodes, 1, retain_rounds=1, helper=True,
                durability=self._durability, expendable=self.expendable, round_bytes=under_way,
                reserve_bytes=self.reserve_bytes)
        except errors.AlreadyExists:
            return False
        if not job.created:
            return False
        with contextlib.suppress(errors.NotFound, errors.StaleRound):  # outdated, or abandoned
            self._transfer("sends", int(table[:, 0].sum()), (
                self._client.push_pull_async(
                    job, 0, 0, i, {i: array, len(shapes) + i: empty}, [len(shapes) + i],
                    final=i == len(rows), timeout=self._patience)
                for i, array in enumerate(arrays)))
        return True

    def _transfer(self, does: str, length: int, operations: Iterator[Operation[Any]]) -> None:
        """Runs operations, a few at a time. If one fails, cancels the others."""
        under_way: Deque[Operation[Any]] = collections.deque()
        patience = Patience(self._patience)
        try:
            for complete in itertools.count():
                under_way.extend(itertools.islice(operations, UNDER_WAY - len(under_way)))
                if not under_way:
                    return
                while not completes(under_way[0], 1.0):
                    self._beat()
                    patience.report(f"this process {does} the state of a training: "
                                    f"{complete * CHUNK // 10**6} of {length // 10**6} MB")
                under_way.popleft().wait()
        finally:
            for operation in under_way:
                operation.cancel()

    def receive(self, version: int,
                own: Optional[Callable[[], Pieces]] = None) -> Optional[NDArray[Any]]:
        """Returns the bytes of a version. Returns None if they are not complete.

        own: returns the state of this process, whose chunks need not travel"""
        part = self._versions[version]
        with contextlib.suppress(errors.NotFound):
            job = self._client.describe(part)
            if _is_complete(job):
                # Only nodes with sums count for the server's memory. Others can have any size.
                _require(part, all(node.requires_grad and node.dtype == "i64" for node in job.nodes)
                         and any(node.shape[1:] == (2,) and node.shape[0] < len(job.nodes)
                                 for node in job.nodes[:1]))
                sizes, hashes = self._client.pull(job, 0, [0])[0].T
                shapes = [(-(-size // _WORD),) for size in sizes.tolist()]
                _require(part, shapes == [node.shape for node in job.nodes[1:len(sizes) + 1]]
                         and not (sizes[:-1] % _WORD).any() and bool((sizes > 0).all()))
                length, known, missing = int(sizes.sum()), {}, []
                if own and hashes.any():
                    known = {found: chunk for chunk, found in _hashed(own())}
                data = np.empty(-(-length // _WORD), np.int64)
                chunks = np.split(data, sizes.cumsum()[:-1] // _WORD)
                for node, (chunk, found) in enumerate(zip(chunks, hashes.tolist()), 1):
                    if found in known:
                        chunk[:] = _words(np.concatenate(known[found]))
                    else:
                        missing.append({node: chunk})
                self._transfer("reads", length, (
                    self._client.pull_async(part, 0, into, timeout=self._patience)
                    for into in missing))
                return data.view(np.uint8)[:length]
        return None

    def is_complete(self, version: int) -> bool:
        """True if readers can get the version."""
        with contextlib.suppress(errors.NotFound):
            return _is_complete(self._client.describe(self._versions[version]))
        return False

    def received(self, version: int) -> int:
        """The number of bytes that have arrived at the server."""
        with contextlib.suppress(errors.NotFound):
            return self._client.describe(self._versions[version]).rounds[-1].bytes
        return 0

    # -- The newest version -----------------------------------------------------------------------

    def write(self, version: int, data: Pieces) -> bool:
        """Deletes all versions but the newest complete one, and sends the next one."""
        self._delete_old()
        return self.send(version, data)

    def _delete_old(self) -> None:
        complete = False
        for old, job in self._versions.describe(self._client):
            if complete:
                self._versions.delete(self._client, old)
            complete = complete or _is_complete(job)

    def _delete_incomplete(self, before: int) -> bool:
        """Deletes the older versions that killed processes may have left, because they hold the
        memory of the next one. Returns False if there is none."""
        found = [old for old, job in self._versions.describe(self._client)
                 if old < before and not _is_complete(job)]
        for old in found:
            self._versions.delete(self._client, old)
        return bool(found)

    def store(self, version: int, data: Pieces, patience: float = 0.0) -> None:
        """Writes a version in a thread, unless the last one is still being written. A failure is
        logged, because the training can go on without the new version. The bytes may change when
        this method has returned.

        patience: seconds for which other processes wait for this one. The caller waits for the
        thread a quarter of that time, and a few seconds at most. It copies only what is left then.
        """
        if self.busy:
            return
        left = collections.deque(_chunks(data))
        copies: queue.SimpleQueue[Any] = queue.SimpleQueue()
        sizes = [size_of(chunk) for chunk in left]
        # None ends the chunks: an exception in the caller leaves the version incomplete.
        chunks = itertools.takewhile(lambda chunk: chunk is not None, (copies.get() for _ in sizes))
        self._stored = version
        self._storing = threading.Thread(target=self._store, args=(version, sizes, chunks),
                                         daemon=True)
        end = time.monotonic() + min(_PAUSE_SECONDS, patience / 4)
        try:
            self._storing.start()
            while len(left) > _LAST_CHUNKS and self.busy and time.monotonic() < end:
                if copies.empty():
                    copies.put(np.concatenate(left.popleft()))
                else:
                    self.finish(0.001)
            if left and self.busy:  # one large array goes back to the system, many small ones not
                for [chunk] in _chunks([np.concatenate([*itertools.chain(*left)])]):
                    copies.put(chunk)
        finally:
            copies.put(None)

    def store_later(self, version: int, make: Callable[[], Pieces]) -> None:
        """Like store(), but the caller neither waits nor copies. The thread calls make(), whose
        bytes must not change while the store is busy."""
        def work() -> None:
            chunks = _chunks(make())
            self._store(version, [size_of(chunk) for chunk in chunks], map(np.concatenate, chunks))

        if not self.busy:
            self._stored, self._storing = version, threading.Thread(target=work, daemon=True)
            self._storing.start()

    def _store(self, version: int, sizes: List[int], chunks: Iterable[NDArray[Any]]) -> None:
        began = time.monotonic()
        try:
            self._delete_old()
            rows = [(size, 0) for size in sizes]
            try:
                self._send(version, rows, chunks)
            except errors.ResourceExhausted:
                if not self._delete_incomplete(version):
                    raise
                self._send(version, rows, chunks)
            if self.expendable:  # only a new start reads these versions, and it needs the newest
                self._delete_old()
            self._rested = began + (time.monotonic() - began) / _LINK_COST
        except (errors.Cancelled, RuntimeError):  # the client is closed: this process leaves
            pass
        except errors.Error as error:
            warn(f"cannot store the state of job '{self._versions[version].job}', which new "
                 f"processes need: {error}")

    @property
    def busy(self) -> bool:
        """True while store() has not ended."""
        return self._storing is not None and self._storing.is_alive()

    @property
    def is_cheap(self) -> bool:
        """True if store() would keep the link busy for at most a tenth of the time."""
        return not self.busy and time.monotonic() > self._rested

    def finish(self, seconds: Optional[float] = None) -> None:
        """Waits until store() has ended, at most this long."""
        if self._storing is not None:
            self._storing.join(seconds)

    def withdraw(self) -> None:
        """Deletes the last version of store(). It may have come after the job was deleted."""
        self.finish()
        if self._stored is not None:
            with contextlib.suppress(errors.Error):
                self._versions.delete(self._client, self._stored)

    def read(self, after: int = -1, own: Optional[Callable[[], Pieces]] = None
             ) -> Optional[Tuple[int, NDArray[Any]]]:
        """Returns the newest complete version and its bytes. Returns None if there is none after
        the version `after`. own: as for receive()"""
        for number in self._versions.numbers(self._client):
            version = max(number, 0)
            data = self.receive(number, own) if version > after else None
            if data is not None:
                return version, data
        return None

    def first(self, make: Callable[[], Pieces]) -> Tuple[int, NDArray[Any]]:
        """Returns the result of read(). If there is no version, writes make() as version 0 first.

        After version 0 was abandoned, the next attempts have the numbers -1, -2 and so on. Each
        gets twice the time. At most one attempt is complete, so all processes read the same one."""
        own, attempt = functools.lru_cache(None)(make), 0
        while True:
            found = self.read(own=own)
            if found is not None:
                return found
            self.send(-attempt, own(), hashes=True)
            with contextlib.suppress(errors.NotFound):  # a newer version has replaced the attempt
                if not self._await_writer(attempt, size_of(own())):
                    attempt += 1

    def _await_writer(self, attempt: int, length: int) -> bool:
        """Waits until an attempt is complete. Returns False if it is abandoned."""
        seconds = (_SILENT_SECONDS + min(length, CHUNK) / _SLOWEST) * 2**attempt
        part, patience = self._versions[-attempt], Patience(min(seconds, self._patience))
        while True:
            found = self._client.describe(part)
            if found.open_round > 0:
                return _is_complete(found)
            patience.see(found.rounds[0].bytes)
            patience.report("another process sends the state of the training: "
                            f"{found.rounds[0].bytes // 10**6} of about {length // 10**6} MB")
            if patience.is_over:
                self._client.close_round(part, 0)
            time.sleep(POLL)

    def next(self, version: int, trained: Part) -> Tuple[int, NDArray[Any]]:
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
                warn(f"this process waits for the next state of job '{trained.job}': the newest "
                     "one is too old")
            if patience.is_over:
                raise errors.DeadlineExceeded(
                    f"cannot join job '{trained.job}': its newest state is of round {version}, "
                    "later sums are deleted, and no process trains. Start a new job from a "
                    "checkpoint")
            time.sleep(0.1)
