"""The launcher's part of checkpointing: it owns the snapshots, and copies them to files."""

import contextlib
import logging
import os
import threading
import time
from pathlib import Path

from gradfold._checkpoint.archive import make_blank
from gradfold._checkpoint.local_store import LocalStore, WriteError, locked

logger = logging.getLogger(__name__)

_MIN_INTERVAL_SECONDS = 60.0
_BYTES_PER_SECOND = 20e6  # the default limit of the average write rate, which spares the SSD
_POLL_SECONDS = 0.2
_LOCK_SECONDS = 30.0  # a worker that needs longer for a snapshot hangs


class Snapshots:
    """Creates the snapshots of a store, and copies them to files, for the last time in close().

    The first snapshot goes to a file at once. Snapshots are memfds: /dev/shm is small in Docker.

    Args:
        count: The number of local ranks.
        interval: Seconds between two files, or None to choose by their size.
    """

    def __init__(self, store: LocalStore, count: int, interval: float | None) -> None:
        self.store = store
        self._interval = interval
        self._descriptors = [os.memfd_create("gradfold-snapshot") for _ in range(count)]
        process = Path("/proc/self").resolve()  # in a PID namespace, getpid() may name another
        store.snapshots = [process / f"fd/{fd}" for fd in self._descriptors]
        self._seen = self._stamp()
        self._due = 0.0  # the earliest time for the next file
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._keep_persisting, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._persist()
        for descriptor in self._descriptors:
            os.close(descriptor)

    def untouched(self) -> contextlib.AbstractContextManager[bool]:
        """In this block, no worker writes a snapshot. So stopping the workers tears none."""
        return locked(self.store.snapshots, _LOCK_SECONDS)

    def set_generation(self, generation: int, is_fresh: bool) -> None:
        """Is called before each attempt, while no worker runs."""
        store = self.store
        if generation == store.generation:
            return
        if store.saved_steps() and not is_fresh:
            self._persist()
            logger.warning(
                "ignoring the checkpoint of another run in '%s'", store.loop_directory(0)
            )
        with self.untouched():
            for path in store.snapshots:
                make_blank(path)
            store.generation = generation
            with contextlib.suppress(OSError):  # the first file reports a full disk
                store.loop_directory(0).mkdir(exist_ok=True)
                os.utime(store.loop_directory(0))  # see saved_generation()

    def hurry(self) -> None:
        """Writes the snapshot soon, because it may be the last copy."""
        self._due = 0.0

    def _stamp(self) -> list[bytes]:
        """Returns the headers, which change with each snapshot."""
        return [os.pread(descriptor, 64, 0) for descriptor in self._descriptors]

    def _keep_persisting(self) -> None:
        while not self._closed.wait(_POLL_SECONDS):
            is_new = time.monotonic() >= self._due and self._stamp() != self._seen
            if is_new and self.store.complete_snapshots():
                self._persist()

    def _persist(self) -> None:
        with self.untouched() as is_locked:
            if not is_locked:
                logger.warning("cannot write the snapshot to a file: a worker hangs while it saves")
                return
            self._seen = self._stamp()
            try:
                if size := self.store.persist():
                    self._pause(size)
            except WriteError as error:
                logger.warning("%s. The newest checkpoint of this machine is only in memory", error)
                self._pause(0)

    def _pause(self, written_bytes: int) -> None:
        default = max(_MIN_INTERVAL_SECONDS, written_bytes / _BYTES_PER_SECOND)
        self._due = time.monotonic() + (self._interval or default)
