"""The tool's directory on this machine. No method follows a link, and all raise OSError."""

import contextlib
import fnmatch
import logging
import os
import shutil
import stat
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from gradfold._mirror.manifest import File, parents_of

logger = logging.getLogger(__name__)

# Prefix of the file that shows whether machines share the directory.
PROBE_PREFIX = ".gradfold-probe-"
_EDGE_BYTES = 64 << 10
SMALL_BYTES = 2 * _EDGE_BYTES  # the edges of such a file are the whole file
_TICK_NS = 20_000_000  # the kernel gives two writes within this time the same time of change
_COARSE_NS = 2_000_000_000  # the coarsest times of any file system


class Version(NamedTuple):
    """A file at a scan.

    Attributes:
        edges: The first and the last bytes of a file that is not in a manifest yet, else None.
    """

    size: int
    modified_ns: int
    inode: int
    mode: int
    edges: bytes | None = None

    @classmethod
    def of(cls, status: os.stat_result) -> "Version":
        return cls(status.st_size, status.st_mtime_ns, status.st_ino, status.st_mode & 0o777)

    def is_same(self, other: "Version | None") -> bool:
        if other is None or self[:3] != other[:3]:
            return False
        return self.edges is None or other.edges is None or self.edges == other.edges

    def has_size_and_time_of(self, file: File) -> bool:
        is_coarse = self.modified_ns % 1000 == 0
        tolerance = _COARSE_NS if is_coarse else 0
        return self.size == file.size and abs(self.modified_ns - file.modified_ns) <= tolerance


@dataclass(frozen=True)
class Scan:
    """The directory at one moment.

    Attributes:
        inode: Of the directory itself.
        devices: The file system of each directory, also of "" if the directory itself exists.
    """

    files: dict[str, Version] = field(default_factory=dict)
    directories: frozenset[str] = frozenset()
    time_ns: int = 0  # when the scan began
    inode: int = 0
    devices: dict[str, int] = field(default_factory=dict)

    def has_disk_of(self, path: str, before: "Scan") -> bool:
        """Returns False if a path of an earlier scan has vanished with its disk."""
        names = ["", *parents_of(path), path]
        then = [before.devices[name] for name in names if name in before.devices]
        now = [self.devices[name] for name in names if name in self.devices]
        return self.inode == before.inode and now[-1:] == then[-1:]


def read_edges(descriptor: int, size: int) -> bytes:
    if size <= SMALL_BYTES:
        return os.pread(descriptor, size, 0)
    tail = os.pread(descriptor, _EDGE_BYTES, size - _EDGE_BYTES)
    return os.pread(descriptor, _EDGE_BYTES, 0) + tail


class Directory:
    """The directory into which the tool writes its checkpoints.

    Args:
        pattern: Only entries of `path` with such a name are mirrored.
        refuge: Gets the files that are set aside, if the parent of `path` is not writable.
    """

    def __init__(self, path: Path, pattern: str, refuge: Path) -> None:
        self.path, self._pattern, self._refuge = path, pattern, refuge
        self._aside: Path | None = None
        self._aside_bytes = 0
        self._has_named_link = False

    def scan(self, before: Scan | None = None) -> Scan:
        """Lists the files and directories.

        before: an earlier scan. The edges of all files that have changed since then are read
        """
        time_ns, files, directories, queue = time.time_ns(), {}, set(), [""]
        inode, devices = 0, {}
        with contextlib.suppress(FileNotFoundError):
            status = self.path.stat()
            inode, devices[""] = status.st_ino, status.st_dev
        while queue:
            prefix = queue.pop()
            for entry in self._entries(prefix):
                path = prefix + entry.name
                with contextlib.suppress(FileNotFoundError):  # a logger has replaced a file
                    status = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(status.st_mode):
                        directories.add(path)
                        devices[path] = status.st_dev
                        queue.append(f"{path}/")
                    elif stat.S_ISREG(status.st_mode):
                        files[path] = self._with_edges(path, Version.of(status), before)
                    elif stat.S_ISLNK(status.st_mode):
                        self._name_link(entry.path)
        return Scan(files, frozenset(directories), time_ns, inode, devices)

    def _entries(self, prefix: str) -> list[os.DirEntry[str]]:
        try:
            entries = list(os.scandir(self.path / prefix))
        except FileNotFoundError:
            return []
        return [entry for entry in entries if self.covers(prefix + entry.name)]

    def covers(self, path: str) -> bool:
        name = path.partition("/")[0]
        return fnmatch.fnmatchcase(name, self._pattern) and not name.startswith(PROBE_PREFIX)

    def _with_edges(self, path: str, version: Version, before: Scan | None) -> Version:
        if before is None:
            return version
        known = before.files.get(path)
        is_settled = abs(before.time_ns - version.modified_ns) > _TICK_NS
        if known and version.is_same(known):
            needs_new_edges = known.edges is not None and not is_settled
            if not needs_new_edges:
                return known
        descriptor = self.open(path)
        try:
            return version._replace(edges=read_edges(descriptor, version.size))
        finally:
            os.close(descriptor)

    def _name_link(self, path: str) -> None:
        if not self._has_named_link:
            self._has_named_link = True
            logger.warning("links are not mirrored, so other machines will lack '%s'", path)

    def open(self, path: str) -> int:
        self._check_parents(path)
        return os.open(self.path / path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)

    def _check_parents(self, path: str) -> None:
        for parent in parents_of(path):
            if (self.path / parent).is_symlink():
                raise FileNotFoundError(f"'{self.path / parent}' is a link")

    def version_of(self, path: str) -> Version | None:
        try:
            self._check_parents(path)
            status = os.lstat(self.path / path)
        except (FileNotFoundError, NotADirectoryError):
            return None
        return Version.of(status) if stat.S_ISREG(status.st_mode) else None

    def make_directory(self, path: str) -> None:
        """Sets aside a link or a file that has the name of the directory, or of a parent."""
        for name in (*parents_of(path), path):
            target = self.path / name
            if target.is_symlink() or (target.exists() and not target.is_dir()):
                self.set_aside(name)
            target.mkdir(parents=True, exist_ok=True)

    def remove_if_empty(self, path: str) -> bool:
        try:
            self._check_parents(path)
            os.rmdir(self.path / path)
        except OSError:
            return False
        return True

    def set_aside(self, path: str) -> None:
        """Moves a file out of the tool's sight. Call report_set_aside() after the last one."""
        shutil.move(self.path / path, self.path_aside(path, os.lstat(self.path / path).st_size))

    def path_aside(self, path: str, size: int) -> Path:
        """Returns where to put a file of `size` bytes that is set aside."""
        if self._aside is None:
            prefix = f"{self.path.name}.set-aside-{time.strftime('%Y%m%d-%H%M%S')}-"
            is_writable = os.access(self.path.parent, os.W_OK) and not self.path.is_mount()
            parent = self.path.parent if is_writable else self._refuge
            self._aside = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
        (self._aside / path).parent.mkdir(parents=True, exist_ok=True)
        self._aside_bytes += size
        return self._aside / path

    def report_set_aside(self) -> None:
        if self._aside:
            logger.info(
                "files that are not in the manifest of '%s' are now in '%s' (%.1f MB)",
                self.path,
                self._aside,
                self._aside_bytes / 1e6,
            )
        self._aside, self._aside_bytes = None, 0
