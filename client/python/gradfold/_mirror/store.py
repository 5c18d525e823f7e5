"""What one machine keeps of a mirrored directory. All methods raise OSError.

STORE/state-N.json  a manifest
STORE/blobs/NAME    a version of a file, with that file's time of change
STORE/local.json    the versions that this machine's directory has, also outdated ones
STORE/begun         has the time at which the run has first used the directory on this machine
STORE/left.json     the directory of --mirror after the workers' end. Is missing while they run
STORE/resumable     has the step of the newest manifest. Is missing while all manifests are empty
STORE/unfollowed    exists until the workers of --mirror have paused at a scan point
STORE/save-STEP     has the path at which a Trainer has begun to save. Its worker writes this file
"""

import contextlib
import errno
import logging
import os
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from gradfold._mirror.directory import SMALL_BYTES, Directory, Version, read_edges
from gradfold._mirror.manifest import File, Manifest
from gradfold._util import records
from gradfold._util.files import digest_of, fsync_path, write_atomically

logger = logging.getLogger(__name__)

RESUMABLE = "resumable"
LISTING = "left.json"
_COPY_BYTES = 8 << 20
# Most growth of a log file. A file that grows more is a save that has not ended.
_MAX_GROWTH_BYTES = 4 << 20


class FileChanged(OSError):
    def __init__(self, path: Path) -> None:
        super().__init__(f"'{path}' has changed before it was copied")


@dataclass(frozen=True)
class Listing:
    """The files that the workers have left at their end, by their paths."""

    files: dict[str, File]
    time_ns: int

    def is_before(self, path: str, version: Version) -> bool:
        """Returns True if the file was written after the listing.

        The file must differ from the listing, and also have a later time. A power failure can cut
        a listed file short, and a file server's clock can give a listed file a later time.
        """
        file = self.files.get(path)
        is_listed = file is not None and version.has_size_and_time_of(file)
        return not is_listed and version.modified_ns >= self.time_ns


class Store:
    """The manifests and the copies of files that one machine keeps.

    Args:
        may_link: The tool never changes a file in place, so a hard link can stand for a copy.
        on_progress: Is called often during a copy, and may raise an exception to end it.
    """

    def __init__(self, path: Path, may_link: bool, on_progress: Callable[[], None]) -> None:
        self.path, self._may_link, self._on_progress = path, may_link, on_progress
        self._blobs = path / "blobs"

    def begin(self) -> int:
        """Returns the time of the first call in this run, in nanoseconds since 1970."""
        self._blobs.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileExistsError):
            (self.path / "begun").touch(exist_ok=False)
        return (self.path / "begun").stat().st_mtime_ns

    # -- Manifests --------------------------------------------------------------------------------

    @property
    def is_resumable(self) -> bool:
        return (self.path / RESUMABLE).exists()

    @property
    def is_followed(self) -> bool:
        return not (self.path / "unfollowed").exists()

    def note_followed(self, is_followed: bool) -> None:
        if is_followed:
            (self.path / "unfollowed").unlink(missing_ok=True)
        else:
            (self.path / "unfollowed").touch()

    def manifests(self) -> list[Manifest]:
        return self._read("state-*.json")

    def local_files(self) -> list[File]:
        return [file for manifest in self._read("local.json") for file in manifest.files]

    def write_local_files(self, files: Iterable[File]) -> None:
        self._write_file("local.json", records.encode(Manifest(files=list(files))))

    def listing(self) -> Listing | None:
        """Returns what the last workers have left, or None if nobody has seen their end."""
        for manifest in self._read(LISTING):
            with contextlib.suppress(OSError):
                time_ns = (self.path / LISTING).stat().st_mtime_ns
                return Listing({file.path: file for file in manifest.files}, time_ns)
        return None

    def write_listing(self, files: Iterable[File]) -> None:
        self._write_file(LISTING, records.encode(Manifest(files=list(files))))

    def forget_listing(self) -> None:
        (self.path / LISTING).unlink(missing_ok=True)
        fsync_path(self.path)

    def _read(self, pattern: str) -> list[Manifest]:
        manifests = []
        for path in self.path.glob(pattern):
            try:
                manifests.append(records.decode(Manifest, path.read_bytes()))
            except (OSError, ValueError) as error:
                logger.warning("cannot read '%s': %s", path, error)
        return manifests

    def write(self, manifest: Manifest) -> None:
        fsync_path(self._blobs)
        self._write_file(f"state-{manifest.number}.json", records.encode(manifest))
        if manifest.files or manifest.step:
            self._write_file(RESUMABLE, str(manifest.step).encode())
        for directory in (self.path, *self.path.parents[:4]):  # the directories may be new, too
            fsync_path(directory)

    def _write_file(self, name: str, content: bytes) -> None:
        write_atomically(self.path / name, content, self.path / "partial", mode=0o666)

    def keep_only(self, manifests: Iterable[Manifest], files: Iterable[File]) -> None:
        names = {f"state-{manifest.number}.json" for manifest in manifests}
        names |= {file.blob for file in files}
        for path in (*self.path.glob("state-*.json"), *self._blobs.glob("*")):
            if path.name not in names:
                with contextlib.suppress(OSError):  # NFS keeps a file that is still open
                    path.unlink()

    # -- Blobs ------------------------------------------------------------------------------------

    def blob_of(self, file: File) -> Path:
        return self._blobs / file.blob

    def has(self, file: File) -> bool:
        try:
            return Version.of(self.blob_of(file).stat()).has_size_and_time_of(file)
        except OSError:
            return False

    def is_intact(self, file: File) -> bool:
        """Like has(), but reads the blob."""
        with contextlib.suppress(OSError), open(self.blob_of(file), "rb") as blob:
            return self.has(file) and self.has_content(blob.fileno(), file)
        return False

    def has_content(self, descriptor: int, file: File) -> bool:
        return digest_of(descriptor, self._on_progress) == file.digest

    def _digest_of(self, blob: Path) -> str:
        with open(blob, "rb") as content:
            return digest_of(content.fileno(), self._on_progress)

    def is_on_disk_of(self, directory: Path) -> bool:
        existing = next(path for path in (directory, *directory.parents) if path.exists())
        return existing.stat().st_dev == self.path.stat().st_dev

    def check_room(
        self, copied: Iterable[File], received: Iterable[File], directory: Path, reserved_bytes: int
    ) -> None:
        """Raises OSError unless the disk has room for these files.

        Args:
            copied: Between this store and the tool's directory.
            reserved_bytes: For the tool's next save, which must not fail because of the mirror.
        """
        is_one_disk = self.is_on_disk_of(directory)
        needed = sum(file.size for file in received)
        if not (is_one_disk and self._may_link):
            needed += sum(file.size for file in copied)
        reserved_bytes = reserved_bytes if is_one_disk else 0
        if needed and needed + reserved_bytes > shutil.disk_usage(self.path).free:
            problem = f"the disk lacks space for {(needed + reserved_bytes) / 1e6:.1f} MB"
            raise OSError(errno.ENOSPC, problem, str(self.path))

    def take(self, file: File, version: Version, directory: Directory) -> str:
        """Makes a blob of a file as it was at a scan, and returns its hash.

        Raises FileChanged if that is too late.
        """
        blob = self.blob_of(file)
        blob.unlink(missing_ok=True)
        if version.edges is not None and len(version.edges) == version.size <= SMALL_BYTES:
            blob.write_bytes(version.edges)
            self.seal(file)
            return self._digest_of(blob)
        try:
            source = directory.open(file.path)
        except FileNotFoundError:
            raise FileChanged(directory.path / file.path) from None
        try:
            is_linked = self._link(directory.path / file.path, blob, file.size)
            if not is_linked:
                self._copy(source, blob, file.size)
            digest = self._digest_of(blob)
            now = Version.of(blob.lstat() if is_linked else os.fstat(source))
            is_log = not is_linked and 0 < now.size - version.size <= _MAX_GROWTH_BYTES
            has_edges = version.edges == read_edges(source, version.size)
            has_only_grown = is_log and has_edges and now.inode == version.inode
            if not (now.is_same(version) or has_only_grown):
                raise FileChanged(directory.path / file.path)
        finally:
            os.close(source)
        self.seal(file)
        return digest

    def seal(self, file: File) -> None:
        """Is called when a blob has all its bytes. Only then does has() find it."""
        blob = self.blob_of(file)
        fsync_path(blob)
        os.utime(blob, ns=(file.modified_ns, file.modified_ns))

    def place(self, file: File, target: Path) -> None:
        """Creates a file in the tool's directory."""
        if not self._link(self.blob_of(file), target, file.size):
            try:
                with open(self.blob_of(file), "rb") as source:
                    self._copy(source.fileno(), target, file.size)
            except Exception:
                target.unlink(missing_ok=True)
                raise
        target.chmod(file.mode & 0o777)
        os.utime(target, ns=(file.modified_ns, file.modified_ns))

    def _link(self, source: Path, target: Path, size: int) -> bool:
        """Small files are copied, because people edit configurations in place."""
        if self._may_link and size > SMALL_BYTES:
            with contextlib.suppress(OSError):  # a different file system
                os.link(source, target, follow_symlinks=False)
                return True
        return False

    def _copy(self, source: int, target: Path, size: int) -> None:
        with open(target, "xb") as file:
            offset = 0
            while offset < size:
                count = os.sendfile(file.fileno(), source, offset, min(_COPY_BYTES, size - offset))
                if count == 0:  # the source has become shorter, which the caller finds
                    return
                offset += count
                self._on_progress()
