"""The checkpoints on this machine: snapshots in the launcher's memory, and files.

Each local rank has one snapshot, which outlives its process. The launcher copies the snapshots to
files from time to time. A worker that writes its snapshot has that snapshot's lock for itself.

    JOB/MACHINE/generationG-loopL/stepS-CHECKPOINT-ARCHIVE.ckpt

A file gets that name only when it is complete and on the disk, and only from the launcher. Until
then, it lies in JOB/MACHINE/uncommitted/ATTEMPT. _launcher/core/checkpoints.py tells the rest.
"""

import contextlib
import fcntl
import json
import logging
import math
import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from _gradfold_startup.messages import MIRROR_OPTION, Checkpoint
from gradfold._checkpoint.storage.archive import Archive, DamagedArchive, is_blank
from gradfold._checkpoint.storage.manifest import Manifest
from gradfold._mirror.store import RESUMABLE
from gradfold._util.files import fsync_directory

logger = logging.getLogger(__name__)

UNCOMMITTED = "uncommitted"
_COMPLETE_MARK = "complete"  # a file that says: this loop must not start from scratch
_BEGUN_MARK = "begun"  # a file that says: all earlier loops have finished
CHANGED_MARK = "changed"  # a file that says: the weights have changed after the final checkpoint
LAST_MARK = "last"  # a file that says: later loops belong to an attempt that went another way
_LOCK_POLL_SECONDS = 0.01


class WriteError(Exception):
    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(f"cannot write to '{path}' on {os.uname().nodename}: {error.strerror}")


@contextlib.contextmanager
def locked(
    snapshots: Sequence[Path], timeout: float = math.inf, shared: bool = False
) -> Iterator[bool]:
    """Locks snapshots. Yields False if some are still locked by others after `timeout` seconds.

    shared: only keeps writers out. So the stop of the workers does not wait for a copy to a file"""
    deadline = time.monotonic() + timeout
    operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX

    def acquire(descriptor: int) -> bool:
        while True:
            try:
                fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
                return True
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    return False
                time.sleep(_LOCK_POLL_SECONDS)

    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(path, "rb")) for path in snapshots]
        for file in files:
            stack.callback(fcntl.flock, file, fcntl.LOCK_UN)  # a fork may have the file, too
        acquired = [acquire(file.fileno()) for file in files]
        yield all(acquired)


def saved_files(loop_directories: Iterable[Path]) -> list[Path]:
    """Returns the checkpoint files, and one file for each mirror that has a state."""
    patterns = "*.ckpt", f"mirror*/{RESUMABLE}"
    return [
        file for path in loop_directories for pattern in patterns for file in path.glob(pattern)
    ]


def position_of(path: Path) -> tuple[float, bool]:
    """Returns the step of a file by its name, and whether it is final. A directory has any step."""
    match = re.match(r"step(\d+)(-final)?-", path.name)
    return (int(match[1]), bool(match[2])) if match else (math.inf, False)


def commit(source: Path, path: Path) -> None:
    """Renames a file whose bytes are on the disk, so that a power cut does not undo that."""
    path.parent.mkdir(parents=True, exist_ok=True)
    source.rename(path)
    for directory in path.parents[:4]:  # the directories may be new, too
        fsync_directory(directory)


class NewFile:
    """A file that appears only through commit(). Call close() in any case. Raises OSError."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._path = directory / f"{secrets.token_hex(4)}.partial"
        self.descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o666)

    def commit(self, path: Path) -> None:
        os.fsync(self.descriptor)
        commit(self._path, path)

    def close(self) -> None:
        os.close(self.descriptor)
        self._path.unlink(missing_ok=True)


class ArchiveSet:
    """Finds intact blobs in several archives, and logs what is damaged.

    A file of a later release is not damaged: add() raises UnknownFormat.

    Attributes:
        damage: A message for each damaged file so far.
        unreadable: Likewise for each path with an error that may pass, as of a file server.
    """

    def __init__(self) -> None:
        self.archives: dict[Path, Archive] = {}
        self.damage: dict[Path, str] = {}
        self.unreadable: dict[Path, str] = {}
        # Verified archives by checkpoint and blob.
        self._verified: dict[tuple[str, str], Archive] = {}

    def add(self, path: Path) -> None:
        if path in self.archives:
            return
        self.unreadable.pop(path, None)
        try:
            self.archives[path] = Archive(path)
        except FileNotFoundError:
            logger.debug("'%s' was replaced by a newer checkpoint", path)
        except DamagedArchive as error:
            self._report(path, str(error))
        except OSError as error:
            self.note_unreadable(path, error)

    def note_unreadable(self, path: Path, error: OSError) -> None:
        self.unreadable[path] = f"cannot read '{path}' on {os.uname().nodename}: {error.strerror}"

    @property
    def manifests(self) -> list[Manifest]:
        return list({a.manifest.id: a.manifest for a in self.archives.values()}.values())

    def find(self, manifest: Manifest, name: str) -> Archive | None:
        """Returns an archive of the checkpoint in which the blob has the right checksum."""
        key = manifest.id, name
        for archive in self.archives.values():
            if key in self._verified:
                break
            if archive.manifest.id == manifest.id and name in archive.offsets:
                try:
                    archive.verify(name)
                    self._verified[key] = archive
                except DamagedArchive as error:
                    self._report(archive.path, str(error))
        return self._verified.get(key)

    def has_all(self, manifest: Manifest, names: Iterable[str]) -> bool:
        return all(self.find(manifest, name) for name in names)

    def donor(self, manifest: Manifest, preferred: int = 0) -> int | None:
        """Returns a machine whose whole replica is in these archives."""
        machines = sorted({rank.machine for rank in manifest.ranks}, key=lambda m: m != preferred)
        return next((m for m in machines if self.has_all(manifest, manifest.replica_of(m))), None)

    def require(self, manifest: Manifest, name: str) -> Archive:
        """Like find(), but raises ValueError."""
        archive = self.find(manifest, name)
        if archive is None:
            raise ValueError(next(iter(self.damage.values()), "a tensor is in none of the files"))
        return archive

    def _report(self, path: Path, message: str) -> None:
        if path not in self.damage:
            self.damage[path] = message
            logger.warning("%s", message)


@dataclass
class LocalStore:
    """The launcher makes this object, and passes it to its workers as JSON.

    Attributes:
        directory: Only this machine writes there. The parent is the directory of the job.
        generation: Identifies the run. Checkpoints of other runs are ignored, and stay.
        is_shared: The directories of other machines are read, too.
        snapshots: One for each local rank. Without snapshots, workers write files.
    """

    directory: Path
    generation: int = 0
    is_shared: bool = False
    snapshots: list[Path] = field(default_factory=list)

    def to_json(self) -> str:
        return json.dumps(vars(self), default=str)

    @classmethod
    def from_json(cls, string: str) -> "LocalStore":
        store = cls(**json.loads(string))
        store.directory = Path(store.directory)
        # A worker under another user or in a sandbox cannot open the launcher's memory.
        store.snapshots = [Path(path) for path in store.snapshots if os.access(path, os.W_OK)]
        return store

    @property
    def job(self) -> str:
        return self.directory.parent.name

    def loop_directory(self, loop: int) -> Path:
        return self.directory / f"generation{self.generation}-loop{loop}"

    def mirror_directory(self, loop: int) -> Path:
        """The store of a Trainer's mirror, or of that of --mirror."""
        if loop == MIRROR_OPTION:
            return self.loop_directory(0) / "mirror"
        return self.loop_directory(loop) / "mirror-of-trainer"

    def _directory_of(self, checkpoint: Checkpoint) -> Path:
        return self.directory / f"generation{checkpoint.generation}-loop{checkpoint.loop}"

    def path_of(self, checkpoint: Checkpoint, archive_id: str) -> Path:
        kind = "-final" if checkpoint.is_final else ""
        name = f"step{checkpoint.step}{kind}-{checkpoint.id}-{archive_id}.ckpt"
        return self._directory_of(checkpoint) / name

    def uncommitted_directory(self, attempt_id: str) -> Path:
        return self.directory / UNCOMMITTED / (attempt_id or "none")

    def complete_mark(self, checkpoint: Checkpoint) -> Path:
        return self._directory_of(checkpoint) / _COMPLETE_MARK

    def replay_record(self, checkpoint: Checkpoint) -> Path:
        """The file that describes the step after a checkpoint. See ReplayCheck."""
        return self.path_of(checkpoint, "next").with_suffix(".json")

    def replay_records(self) -> list[Path]:
        return list(self.directory.glob("generation*/*-next.json"))

    def delete_replay_record(self, checkpoint: Checkpoint) -> None:
        """Is called when a newer checkpoint exists. The record of a checkpoint file stays."""
        record = self.replay_record(checkpoint)
        if not any(record.parent.glob(self.path_of(checkpoint, "*").name)):
            with contextlib.suppress(OSError):
                record.unlink()

    def complete_snapshots(self) -> list[Archive]:
        archives = []
        for path in self.snapshots:
            with contextlib.suppress(DamagedArchive):  # blank, or being written
                archives.append(Archive(path))
        return [archive for archive in archives if archive.manifest.generation == self.generation]

    def has_torn_snapshot(self) -> bool:
        used = [path for path in self.snapshots if not is_blank(path)]
        return len(used) > len(self.complete_snapshots())

    def scan(self, loop: int, archives: ArchiveSet) -> None:
        """Adds all archives of a loop, those that are fastest to read first."""
        paths = [a.path for a in self.complete_snapshots() if a.manifest.loop == loop]
        directory = self.loop_directory(loop)
        try:  # glob() would hide an error
            paths += [path for path in directory.iterdir() if path.suffix == ".ckpt"]
        except (FileNotFoundError, NotADirectoryError):
            pass
        except OSError as error:
            archives.note_unreadable(directory, error)
        paths += self._glob(f"{self.loop_directory(loop).name}/*.ckpt")
        for path in paths:
            archives.add(path)

    def mark_begun(self, loop: int) -> None:
        """Tells later attempts that the script has come to this loop. Raises OSError."""
        self.loop_directory(loop).mkdir(exist_ok=True)
        if loop > 0:
            (self.loop_directory(loop) / _BEGUN_MARK).touch()
            (self.loop_directory(loop - 1) / LAST_MARK).unlink(missing_ok=True)

    def mark_last(self, loop: int) -> None:
        """Notes that a training has only now come to its end. Raises OSError.

        An earlier attempt may have left it by an error, and begun another, as auto_find_batch_size
        does. The mark stays until this attempt or a later one begins the next loop.
        """
        if self.has_begun_later_loop(loop):
            (self.loop_directory(loop) / LAST_MARK).touch()

    def has_begun_later_loop(self, loop: int) -> bool:
        marks = self._glob(f"generation{self.generation}-loop*/{_BEGUN_MARK}")
        return any(int(mark.parent.name.rpartition("loop")[2]) > loop for mark in marks)

    def had_complete_file(self, loop: int) -> bool:
        return bool(self._glob(f"{self.loop_directory(loop).name}/{_COMPLETE_MARK}"))

    def saved_generations(self) -> set[int]:
        """Returns the runs that have a file."""
        directories = [path for path in self._glob("generation*-loop*") if saved_files([path])]
        return {int(n) for path in directories for n in re.findall(r"generation(\d+)", path.name)}

    def _glob(self, pattern: str) -> list[Path]:
        machines = "*" if self.is_shared else self.directory.name
        return list(self.directory.parent.glob(f"{machines}/{pattern}"))

    def can_resume(self, manifest: Manifest) -> bool:
        """Returns False if a local rank has not written its part, or if a checksum is wrong."""
        archives = ArchiveSet()
        self.scan(manifest.loop, archives)
        has_states = all(archives.has_all(manifest, rank.state) for rank in manifest.ranks)
        return has_states and archives.donor(manifest) is not None
