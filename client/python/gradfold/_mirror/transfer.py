"""The launchers of an attempt exchange records and files. Every method is a collective call."""

import collections
import itertools
import math
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from gradfold import errors
from gradfold._client.communicator import Call, Collective, Communicator, Segment
from gradfold._mirror.manifest import File
from gradfold._mirror.store import Store
from gradfold._util import records

Record = TypeVar("Record")
Pair = tuple[int, int]  # the ranks of a source and a target
_Batch = list[tuple[File, int, int]]  # files, with an offset and a length in each

# The collectives of the training wait behind these bytes: 34 ms at 1 Gbit/s.
_ROUND_BYTES = 4 << 20
_INLINE_BYTES = 504  # a record up to this size needs only one collective
_POLL_SECONDS = 0.2


class Stopped(Exception):
    """The attempt has ended."""


class MirrorError(Exception):
    """Is raised on all machines, with the problem of the first one."""


@dataclass(frozen=True)
class _Outcome:
    problem: str = ""


class Transfer:
    """Methods raise Stopped after `stop`, and errors.Error if a server or a machine is lost.

    Args:
        communicator: With one rank for each machine. None if there is only one machine.
        on_progress: Is called with the bytes of a transfer that have moved, and with all its bytes.
    """

    def __init__(
        self,
        communicator: Communicator | None,
        stop: threading.Event,
        on_progress: Callable[[int, int], None],
    ) -> None:
        self._communicator, self._stop, self._on_progress = communicator, stop, on_progress
        self.rank = communicator.rank if communicator else 0
        self.count = communicator.world_size if communicator else 1

    def gather(self, record: Record) -> list[Record]:
        """Returns a dataclass from each machine, by rank."""
        data = records.encode(record)
        rows = self._all_gather(len(data).to_bytes(8, "little") + data, 8 + _INLINE_BYTES)
        sizes = [int.from_bytes(row[:8], "little") for row in rows]
        rows = [row[8:] for row in rows]
        if max(sizes) > _INLINE_BYTES:
            rows = self._all_gather(data, max(sizes))
        return [records.decode(type(record), row[:size]) for row, size in zip(rows, sizes)]

    def _all_gather(self, data: bytes, size: int) -> list[bytes]:
        own = np.frombuffer(data[:size].ljust(size), np.uint8)
        if self._communicator is None:
            return [own.tobytes()]
        rows = np.empty((self.count, size), np.uint8)
        self._wait(self._communicator.all_gather(rows, own))
        return [row.tobytes() for row in rows]

    def together(self, function: Callable[[], object]) -> None:
        """Raises MirrorError on all machines if the function raises OSError on any."""
        problem = ""
        try:
            function()
        except OSError as error:
            place = f" ('{error.filename}')" if error.filename else ""
            problem = f"on {socket.gethostname()}, {error.strerror or error}{place}"
        for outcome in self.gather(_Outcome(problem)):
            if outcome.problem:
                raise MirrorError(outcome.problem)

    def transfer(self, files: Mapping[Pair, Sequence[File]], store: Store) -> None:
        """Copies blobs from store to store. Raises MirrorError."""
        failures: list[OSError] = []  # the other machines need this one in all their rounds
        busiest = max(collections.Counter(itertools.chain(*files)).values(), default=1)
        queues = [_batches(queue, 2 * _ROUND_BYTES // max(busiest, 2)) for queue in files.values()]
        moved, total = 0, sum(file.size for queue in files.values() for file in queue)
        for batches in itertools.zip_longest(*queues):
            segments, buffers = [], []
            for (source, target), batch in zip(files, batches, strict=True):
                size = sum(length for _, _, length in batch or [])
                buffer = np.empty(size if self.rank in (source, target) else 0, np.uint8)
                if self.rank == source and not failures:
                    failures += _attempt(_read, store, batch or [], buffer)
                address = buffer.ctypes.data
                segments.append(Segment(source, target, size, address, address))
                buffers.append(buffer)
                moved += size
            assert self._communicator
            call = Call("the copy of a mirrored directory", math.inf)
            self._wait(self._communicator.exchange_at(segments, None, buffers, call))
            for (_, target), batch, buffer in zip(files, batches, buffers, strict=True):
                if self.rank == target and not failures:
                    failures += _attempt(_write, store, batch or [], buffer)
            self._on_progress(moved, total)

        def raise_failure() -> None:
            if failures:
                raise failures[0]

        def seal() -> None:
            for (_, target), queue in files.items():
                for file in queue if target == self.rank else []:
                    store.seal(file)
                    if not store.is_intact(file):
                        raise OSError(f"the copy of '{file.path}' has a wrong checksum")
                    self._on_progress(total, total)

        self.together(raise_failure)  # a source that could not read has sent different bytes
        self.together(seal)

    def _wait(self, collective: Collective) -> None:
        while not self._stop.is_set():
            try:
                return collective.wait(_POLL_SECONDS)
            except errors.Pending:
                continue
        raise Stopped


def _batches(files: Sequence[File], max_bytes: int) -> Iterator[_Batch]:
    batch: _Batch = []
    free = max_bytes
    for file in files:
        offset = 0
        while True:  # an empty file has one part, too
            length = min(free, file.size - offset)
            batch.append((file, offset, length))
            offset, free = offset + length, free - length
            if free == 0:
                yield batch
                batch, free = [], max_bytes
            if offset == file.size:
                break
    if batch:
        yield batch


def _attempt(
    function: Callable[[Store, _Batch, memoryview], None],
    store: Store,
    batch: _Batch,
    buffer: NDArray[np.uint8],
) -> list[OSError]:
    try:
        function(store, batch, buffer.data)
    except OSError as error:
        return [error]
    return []


def _read(store: Store, batch: _Batch, buffer: memoryview) -> None:
    for file, offset, length in batch:
        with open(store.blob_of(file), "rb") as blob:
            blob.seek(offset)
            if blob.readinto(buffer[:length]) != length or not store.has(file):
                raise OSError(f"'{file.path}' has changed before it was copied")
        buffer = buffer[length:]


def _write(store: Store, batch: _Batch, buffer: memoryview) -> None:
    for file, offset, length in batch:
        if offset == 0:
            # The old file may be a link to a different file.
            store.blob_of(file).unlink(missing_ok=True)
        with open(store.blob_of(file), "ab") as blob:
            blob.write(buffer[:length])
        buffer = buffer[length:]
