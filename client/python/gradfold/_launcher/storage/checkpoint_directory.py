"""The directories in which launchers keep checkpoints: ROOT/JOB/MACHINE.

A launcher locks one machine directory for as long as it runs. So launchers that share a host, a
home directory or a volume never write to the same one.
"""

import contextlib
import fcntl
import hashlib
import itertools
import json
import logging
import os
import secrets
import shutil
import socket
from pathlib import Path

from gradfold._checkpoint.storage.archive import Archive, DamagedArchive, OlderFormat
from gradfold._checkpoint.storage.local_store import LocalStore, NewFile, saved_files
from gradfold._launcher.core.machine_record import MachineRecord
from gradfold._launcher.identity import Identity
from gradfold._mirror.store import LISTING
from gradfold._monitoring.history import History
from gradfold._util import records
from gradfold._util.files import state_home

logger = logging.getLogger(__name__)

SECRET_FILE = "secret"  # file in the directory of a job, in the default root only
PREVIOUS = ".previous"  # suffix of a job's name, for the run that --fresh has set aside
_NOTABLE_BYTES = 10**9
_LOCK_FILE = "lock"
_RECORD_FILE = "machine.json"
_HISTORY_FILE = "history.json"  # file in the directory of a run's first loop


def default_root() -> Path:
    return state_home() / "gradfold-checkpoints"


def _root_links() -> Path:
    """Returns the directory that has a link to each root that --checkpoint-dir has named."""
    return state_home() / "gradfold-checkpoint-dirs"


def remember_root(root: Path) -> None:
    """Lets `gradfold checkpoints` find the jobs in a root other than the default one."""
    with contextlib.suppress(OSError):  # the link exists, or there is no home directory
        root = root.resolve()
        _root_links().mkdir(0o700, parents=True, exist_ok=True)
        (_root_links() / hashlib.sha256(bytes(root)).hexdigest()[:16]).symlink_to(root)


def known_roots() -> list[Path]:
    """Returns the default root, and then the remembered roots that can be read now."""
    roots = {link.resolve() for link in _root_links().glob("*") if os.access(link, os.R_OK)}
    return [default_root(), *sorted(roots - {default_root().resolve()})]


def encode_record(record: MachineRecord) -> str:
    return json.dumps(record, default=vars)


def read_record(directory: Path) -> MachineRecord:
    """Reads the record in a machine's directory, or the copy in that of a detached run."""
    try:
        fields = json.loads((directory / _RECORD_FILE).read_bytes())
        return MachineRecord(**fields | {"identity": Identity(**fields.get("identity", {}))})
    except (AttributeError, OSError, TypeError, ValueError) as error:
        logger.debug("cannot read the record in '%s': %s", directory, error)
        return MachineRecord()


class MachineDirectory:
    """Locks a directory until close(). Raises BlockingIOError if a launcher uses it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.record = read_record(path)
        self._lock = os.open(path / _LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o666)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            # On a file system without locks, a directory belongs to the host that has made it.
            is_foreign = self.record.host not in ("", socket.gethostname())
            if isinstance(error, BlockingIOError) or is_foreign:
                self.close()
                raise BlockingIOError(f"a launcher on {self.record.host} uses '{path}'") from None

    def close(self) -> None:
        os.close(self._lock)

    def save(self, record: MachineRecord) -> None:
        try:
            _write(self.path / _RECORD_FILE, encode_record(record).encode(), self.path)
        except OSError as error:
            logger.warning("cannot write to '%s': %s", self.path, error.strerror)

    def _history_path(self, generation: int) -> Path:
        return LocalStore(self.path, generation).loop_directory(0) / _HISTORY_FILE

    def read_history(self, generation: int) -> History:
        try:
            return records.decode(History, self._history_path(generation).read_bytes())
        except (OSError, ValueError) as error:
            logger.debug("cannot read the history in '%s': %s", self.path, error)
            return History(generation)

    def save_history(self, history: History) -> None:
        try:
            _write(self._history_path(history.generation), records.encode(history), self.path)
        except OSError as error:  # the checkpoints report a full disk
            logger.debug("cannot write the history to '%s': %s", self.path, error)

    def set_aside(self, generation: int, record: MachineRecord) -> None:
        """Makes the checkpoints of other runs a job of their own, under a name that is free."""
        runs = [
            path
            for path in self.path.glob("generation*")
            if not path.match(f"generation{generation}-*") and saved_files([path])
        ]
        if not runs:
            return
        job = self.path.parent.with_name(self.path.parent.name + PREVIOUS)
        numbers = itertools.count(2)
        while any((job / self.path.name).glob("generation*")):
            job = job.with_name(f"{self.path.parent.name}{PREVIOUS}-{next(numbers)}")
        target = job / self.path.name
        try:
            target.mkdir(parents=True, exist_ok=True)
            with contextlib.closing(MachineDirectory(target)) as previous:
                for path in runs:
                    # The old run must not adopt what the new run writes with --mirror.
                    for listing in path.glob(f"*/{LISTING}"):
                        listing.unlink()
                    path.rename(target / path.name)
                previous.save(record)
        except OSError as error:
            logger.warning("the previous checkpoint stays in '%s': %s", self.path, error)
        else:
            logger.info(
                "the previous checkpoint is now in '%s'. `--job %s --resume` continues it, and "
                "`gradfold checkpoints --delete %s` frees its space",
                target,
                job.name,
                job.name,
            )

    def delete(self) -> None:
        """Deletes the directory of the job, too, if no other machine has one there."""
        shutil.rmtree(self.path, ignore_errors=True)  # NFS keeps the open lock file
        job = self.path.parent
        if not machine_directories(job):
            with contextlib.suppress(OSError):  # the user has put other files there
                (job / SECRET_FILE).unlink(missing_ok=True)
                job.rmdir()


def _write(path: Path, content: bytes, directory: Path) -> None:
    with contextlib.closing(NewFile(directory)) as file:
        os.write(file.descriptor, content)
        file.commit(path)


def machine_directories(job: Path) -> list[Path]:
    return sorted(path for path in job.glob("machine-*") if path.is_dir())


def choose_generation(store: LocalStore, record: MachineRecord) -> int:
    """Returns the run that a launcher continues, or 0 if no run has a file.

    That is the run of its record, or else the last one that has begun. No time of a file counts,
    because a copy may have lost the times.
    """
    records = [record]
    if store.is_shared:
        records += map(read_record, machine_directories(store.directory.parent))
    first = max(other.fresh_generation for other in records)
    runs = {generation for generation in store.saved_generations() if generation >= first}
    return record.generation if record.generation in runs else max(runs, default=0)


def check_release(directory: Path) -> None:
    """Raises OlderFormat if a release before 0.12 has written checkpoints to a machine's directory.

    These releases have the same magic in their files, but their record lacks `generation`.
    """
    try:
        is_older = "generation" not in json.loads((directory / _RECORD_FILE).read_bytes())
    except (OSError, TypeError, ValueError):  # a missing or damaged record is written again
        return
    if is_older and any(directory.glob("generation*")):
        raise OlderFormat(directory)


def _check_formats(job: Path) -> None:
    """Raises OlderFormat or UnknownFormat unless this release can read the job's files."""
    for directory in machine_directories(job):
        check_release(directory)
    for path in job.glob("machine-*/generation*/*.ckpt"):
        with contextlib.suppress(DamagedArchive, OSError):  # the workers report these
            Archive(path)


def claim(job: Path, is_only_machine: bool) -> MachineDirectory:
    """Takes a free directory of a job, if possible this host's or else the newest, or a new one.

    Raises:
        BlockingIOError: The job has only one machine, and that is running.
        OSError: The directory cannot be made.
        OlderFormat: The job belongs to a release before 0.12. Nothing was changed.
        UnknownFormat: The job belongs to a later release. Nothing was changed.
    """
    _check_formats(job)
    host = socket.gethostname()

    def preference(path: Path) -> tuple[bool, float]:
        times = [child.stat().st_mtime for child in path.glob("generation*")]
        return read_record(path).host == host, max(times, default=0)

    candidates = sorted(machine_directories(job), key=preference, reverse=True)
    while True:
        path = candidates.pop(0) if candidates else job / f"machine-{secrets.token_hex(4)}"
        path.mkdir(parents=True, exist_ok=True)
        try:
            directory = MachineDirectory(path)
            break
        except BlockingIOError:
            if is_only_machine:
                raise
    directory.record.host = host
    directory.save(directory.record)
    return directory


def find_run(root: Path, default_name: str, resumed: Identity | None) -> str | None:
    """Returns the job whose checkpoint a command without --job continues.

    That is the job in which the same command has last run. For the identity of a command with
    --resume, it is otherwise the last job of that script in that working directory.
    """
    runs = []
    for path in root.glob("*/machine-*"):
        record = read_record(path)
        is_same = default_name in (record.default_name, path.parent.name)
        is_candidate = is_same or (resumed and resumed.has_script_of(record.identity))
        if is_candidate and PREVIOUS not in path.parent.name:
            is_here = record.host == socket.gethostname()  # hosts may share a home directory
            with contextlib.suppress(FileNotFoundError):  # a running job has replaced a file
                times = [file.stat().st_mtime for file in saved_files(path.glob("generation*"))]
                runs += [(is_same, is_here, seconds, path.parent.name) for seconds in times]
    return max(runs)[-1] if runs else None


def mirrored_files(job: Path) -> list[Path]:
    return list(job.glob("machine-*/generation*/mirror*/blobs/*"))


def stat_files(job: Path) -> list[os.stat_result]:
    """Returns the sizes and times of a job's checkpoint files, and of its mirror's copies."""
    stats = []
    with contextlib.suppress(OSError):  # a shared root has directories of other users
        for path in (*job.glob("machine-*/generation*/*.ckpt"), *mirrored_files(job)):
            with contextlib.suppress(FileNotFoundError):  # a running job has replaced the file
                stats.append(path.stat())
    return stats


def report_other_jobs(own_job: Path) -> None:
    """Says how much room other jobs take. Only the user knows whether they are still needed.

    Only the default root and that of the job are read: a dead file server of an earlier job must
    not block this start.
    """
    own_root = own_job.parent.resolve()
    jobs = {job for root in (default_root().resolve(), own_root) for job in root.glob("*")}
    jobs.discard(own_root / own_job.name)
    sizes = [sum(stat.st_size for stat in stats) for stats in map(stat_files, jobs) if stats]
    if sum(sizes) > _NOTABLE_BYTES:
        logger.info(
            "the checkpoints of %s take %.1f GB. `gradfold checkpoints` lists them, and deletes "
            "them with --delete",
            "1 other job" if len(sizes) == 1 else f"{len(sizes)} other jobs",
            sum(sizes) / 1e9,
        )
