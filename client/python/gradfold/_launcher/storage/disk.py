"""Performs the actions on checkpoint files that core/checkpoints.py has decided.

No other code commits or deletes such a file while a launcher runs. One thread calls the methods.
"""

import contextlib
import logging
import math
import os
import re
import shutil
import time
from collections.abc import Iterable
from pathlib import Path

from _gradfold_startup.messages import Checkpoint
from _gradfold_startup.stacks import memfd_create
from gradfold._checkpoint.storage.archive import Archive, DamagedArchive, make_blank, write_at
from gradfold._checkpoint.storage.local_store import (
    UNCOMMITTED,
    LocalStore,
    NewFile,
    WriteError,
    commit,
    locked,
)
from gradfold._launcher.core import events
from gradfold._mirror.store import RESUMABLE

logger = logging.getLogger(__name__)

LOCK_SECONDS = 30.0  # a worker that needs longer for a snapshot hangs
_COPY_BYTES = 4 << 20
_OWN_FILES = "launcher"  # replaces an attempt's id in the paths of uncommitted copies of snapshots


def create_snapshots(count: int) -> list[Path]:
    """Returns memory that outlives the workers. /dev/shm would be too small in Docker."""
    # In a PID namespace, getpid() may name a different process.
    process = Path("/proc/self").resolve()
    return [process / f"fd/{memfd_create('gradfold-snapshot')}" for _ in range(count)]


class Disk:
    def __init__(self, store: LocalStore) -> None:
        self._store = store

    def scan(self) -> dict[str, Checkpoint]:
        """Returns the committed files by their paths."""
        files = {}
        for path in self._store.directory.glob("generation*-loop*/*.ckpt"):
            try:
                files[str(path)] = Archive(path).manifest.summary
            except (DamagedArchive, OSError) as error:  # the workers report these
                if checkpoint := _from_name(path, is_damaged=isinstance(error, DamagedArchive)):
                    files[str(path)] = checkpoint
        for path in self._store.directory.glob(f"generation*-loop*/mirror*/{RESUMABLE}"):
            with contextlib.suppress(OSError, ValueError):
                generation, loop = map(int, re.findall(r"\d+", path.parent.parent.name))
                if step := int(path.read_bytes()):
                    store = path.parent
                    files[str(store)] = Checkpoint(store.name, generation, loop, step, 0, False)
        return files

    def tidy(self, files: dict[str, Checkpoint]) -> None:
        """Deletes what an earlier launcher has left. Takes the result of scan()."""
        store = self._store
        shutil.rmtree(store.directory / UNCOMMITTED, ignore_errors=True)
        needed = {store.replay_record(checkpoint) for checkpoint in files.values()}
        for path in set(store.replay_records()) - needed:
            _delete(path)

    def prepare(self, action: events.PrepareDisk) -> events.DiskPrepared:
        store = self._store
        if action.forgets_steps:
            for path in store.replay_records():
                _delete(path)
        if action.generation != store.generation:
            with locked(store.snapshots, LOCK_SECONDS):
                for path in store.snapshots:
                    make_blank(path)
            store.generation = action.generation
            with contextlib.suppress(OSError):  # the first file reports a full disk
                store.loop_directory(0).mkdir(exist_ok=True)
        return events.DiskPrepared()

    def write_snapshot(self, action: events.WriteSnapshot) -> events.SnapshotWritten:
        """The older files stay, whatever happens."""
        try:
            with locked(self._store.snapshots, LOCK_SECONDS, shared=True) as is_locked:
                if is_locked:
                    return self._copy_snapshots(action.model_bytes)
            error = "cannot write the snapshot to a file: a worker hangs while it saves"
        except OSError as problem:
            error = str(WriteError(self._store.directory, problem))
        except Exception as problem:  # the training continues, and so do later writes
            logger.debug("cannot write the snapshot", exc_info=True)
            error = f"cannot write the snapshot to a file: {problem!r}"
        return events.SnapshotWritten({}, error=error)

    def _copy_snapshots(self, model_bytes: int) -> events.SnapshotWritten:
        store, start_time = self._store, time.monotonic()
        snapshots = store.complete_snapshots()
        if not snapshots or not store.can_resume(snapshots[0].manifest):
            return events.SnapshotWritten({})
        checkpoint = snapshots[0].manifest.summary
        size = sum(snapshot.size for snapshot in snapshots)
        reserve = min(model_bytes, size)  # a script mostly leaves out frozen weights, too
        is_written = store.path_of(checkpoint, snapshots[0].id).exists()
        if reserve and not is_written and self._free_bytes() < size + reserve:
            return events.SnapshotWritten({}, error=self._no_room(reserve))
        with contextlib.ExitStack() as stack:
            copies: dict[Path, NewFile] = {}
            size_bytes = 0
            for snapshot in snapshots:
                path = store.path_of(checkpoint, snapshot.id)
                if snapshot.manifest.id == checkpoint.id and not path.exists():
                    copy = NewFile(store.uncommitted_directory(_OWN_FILES))
                    copies[path] = stack.enter_context(contextlib.closing(copy))
                    _copy(snapshot, copy)
                    size_bytes += snapshot.size
            for path, copy in copies.items():
                copy.commit(path)
        files = {str(path): checkpoint for path in copies}
        return events.SnapshotWritten(files, size_bytes, time.monotonic() - start_time)

    def _free_bytes(self) -> float:
        usage = shutil.disk_usage(self._store.directory)
        return usage.free if usage.total else math.inf  # some file systems do not tell

    def _no_room(self, reserve: int) -> str:
        problem = OSError(0, f"No space left beside {reserve / 1e6:.1f} MB for the script's model")
        return str(WriteError(self._store.directory, problem))

    def commit(self, action: events.CommitFiles) -> events.FilesCommitted:
        store, checkpoint = self._store, action.checkpoint
        files: dict[str, Checkpoint] = {}
        try:
            if not all(f"{checkpoint.id}{archive_id}".isalnum() for archive_id in action.archives):
                return events.FilesCommitted(
                    files, "cannot commit a checkpoint file with an invalid id"
                )
            sources = [store.uncommitted_directory(action.attempt) / id for id in action.archives]
            reserve = min(action.model_bytes, _size_of(sources))
            older = store.loop_directory(checkpoint.loop).glob("*.ckpt")
            is_short_of_room = self._free_bytes() < reserve
            if is_short_of_room and self._free_bytes() + _size_of(older) < reserve:
                return events.FilesCommitted(files, self._no_room(reserve))
            for source in sources:
                path = store.path_of(checkpoint, source.name)
                commit(source, path)
                files[str(path)] = checkpoint
        except OSError as error:
            directory = store.loop_directory(checkpoint.loop)
            return events.FilesCommitted(files, str(WriteError(directory, error)))
        except Exception as error:  # the worker and the supervisor wait for an answer
            return events.FilesCommitted(files, f"cannot commit a file: {error!r}")
        return events.FilesCommitted(files, is_short_of_room=is_short_of_room)

    def delete(self, action: events.DeleteFiles) -> events.FilesDeleted:
        for path, checkpoint in action.files.items():
            _delete(Path(path))
            _delete(self._store.replay_record(checkpoint))
        if not action.successor.is_final:  # a loop of one step has no other one, and repeats it
            with contextlib.suppress(OSError, ValueError):  # the next file reports a full disk
                self._store.complete_mark(action.successor).touch()
        return events.FilesDeleted()

    def delete_uncommitted(self, action: events.DeleteUncommitted) -> None:
        shutil.rmtree(self._store.uncommitted_directory(action.attempt), ignore_errors=True)


def _from_name(path: Path, is_damaged: bool) -> Checkpoint | None:
    """Describes a file that cannot be opened.

    Any checkpoint replaces a damaged file. One that is only unreadable may come back, so it stays
    until the run has passed its step.
    """
    name = f"{path.parent.name}/{path.name}"
    if not (numbers := re.match(r"generation(\d+)-loop(\d+)/step(\d+)", name)):
        return None
    generation, loop, step = map(int, numbers.groups())
    if is_damaged:
        return Checkpoint("", generation, loop, -1, -1, False)
    # A checkpoint that is marked as final yields only to a later step.
    return Checkpoint("", generation, loop, step, step, True)


def _size_of(paths: Iterable[Path]) -> int:
    return sum(path.stat().st_size for path in paths)


def _delete(path: Path) -> None:
    with contextlib.suppress(OSError, ValueError):  # NFS keeps a file that is still open
        path.unlink()


def _copy(snapshot: Archive, target: NewFile) -> None:
    with open(snapshot.path, "rb") as source:
        for offset in range(0, snapshot.size, _COPY_BYTES):
            data = source.read(min(_COPY_BYTES, snapshot.size - offset))
            write_at(target.descriptor, data, offset)
    os.fsync(target.descriptor)
