"""What the starting machine and an agent send each other: lines of JSON, and the bytes of files."""

import contextlib
import io
import itertools
import json
import os
import secrets
import stat
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import IO, Any, NamedTuple

from gradfold._util.files import digest_of

_CHUNK_BYTES = 1 << 20


class Entry(NamedTuple):
    """A file or a link. As for rsync, files with equal entries count as equal."""

    size: int
    modified_ns: int
    mode: int = 0
    link: str = ""  # the target of a link

    @classmethod
    def of(cls, path: Path) -> "Entry | None":
        """Returns None for anything else, such as a missing file."""
        try:
            status = path.lstat()
        except (FileNotFoundError, NotADirectoryError):
            return None
        if stat.S_ISLNK(status.st_mode):
            return cls(0, 0, 0, os.readlink(path))
        is_file = stat.S_ISREG(status.st_mode)
        return cls(status.st_size, status.st_mtime_ns, status.st_mode & 0o777) if is_file else None


Entries = dict[str, Entry]  # entries by their path below the working directory


def entries_from(fields: dict[str, list[Any]]) -> Entries:
    """Takes JSON. Raises ValueError for a path that leaves the working directory."""
    for path in fields:
        if {"", ".", ".."}.intersection(path.split("/")):
            raise ValueError(f"cannot use the path {path!r}")
    return {path: Entry(*values) for path, values in fields.items()}


def prefixes_of(path: str) -> list[str]:
    """Returns "a", "a/b" and "a/b/c" for "a/b/c"."""
    return list(itertools.accumulate(path.split("/"), lambda parent, name: f"{parent}/{name}"))


def free_name(directory: Path, name: str, planned: Collection[str]) -> str:
    """Returns the name, or else NAME-2 and so on: the first that neither exists nor is planned."""
    names = itertools.chain([name], (f"{name}-{number}" for number in itertools.count(2)))
    return next(n for n in names if n not in planned and not os.path.lexists(directory / n))


def digest_at(path: Path) -> str:
    """Returns the hash of a file, or "" for a link, a directory, or a file that cannot be read."""
    if not path.is_symlink() and path.is_file():
        with contextlib.suppress(OSError), open(path, "rb") as file:
            return digest_of(file.fileno())
    return ""


@contextlib.contextmanager
def _partial_file(path: Path, entry: Entry, read: Callable[[int], bytes]) -> Iterator[Path]:
    """Yields the whole file under a temporary name beside `path`, which the caller renames.

    read: returns up to so many of the next bytes
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_name(f".gradfold-{secrets.token_hex(4)}")
    try:
        if entry.link:
            partial.symlink_to(entry.link)
        else:
            with open(partial, "xb") as file:
                while (left := entry.size - file.tell()) > 0:
                    if not file.write(read(min(left, _CHUNK_BYTES))):
                        raise EOFError(f"'{path}' has ended early")
            partial.chmod(entry.mode & 0o777)
            os.utime(partial, ns=(entry.modified_ns, entry.modified_ns))
        yield partial
    finally:
        partial.unlink(missing_ok=True)


def copy_file(source: Path, path: Path, entry: Entry) -> None:
    with open(os.devnull if entry.link else source, "rb") as file:
        with _partial_file(path, entry, file.read) as partial:
            partial.replace(path)


def write_file(content: bytes, path: Path, entry: Entry) -> None:
    with _partial_file(path, entry, io.BytesIO(content).read) as partial:
        partial.replace(path)


class Channel:
    """Methods raise EOFError or BrokenPipeError when the other side has ended."""

    def __init__(self, reader: IO[bytes], writer: IO[bytes]) -> None:
        self._reader, self._writer = reader, writer
        # Is called with the number of transferred bytes of files.
        self.on_bytes: Callable[[int], None] = lambda count: None

    def send(self, message: object) -> None:
        self._writer.write(json.dumps(message).encode() + b"\n")
        self._writer.flush()

    def receive(self) -> Any:
        line = self._reader.readline()
        if not line.endswith(b"\n"):
            raise EOFError
        return json.loads(line)

    def send_files(self, directory: Path, entries: Entries) -> None:
        for path, entry in entries.items():
            with open(os.devnull if entry.link else directory / path, "rb") as file:
                left = entry.size
                while left > 0:
                    if not (chunk := file.read(min(left, _CHUNK_BYTES))):
                        raise OSError(f"'{path}' has changed during its copy")
                    left -= self._writer.write(chunk)
                    self.on_bytes(len(chunk))
        self._writer.flush()

    def receiving(self, path: Path, entry: Entry) -> contextlib.AbstractContextManager[Path]:
        """Yields the next file under a temporary name beside `path`, which the caller renames."""

        def read(count: int) -> bytes:
            chunk = self._reader.read(count)
            self.on_bytes(len(chunk))
            return chunk

        return _partial_file(path, entry, read)
