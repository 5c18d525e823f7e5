"""What a mirrored directory contains, and how all machines' changes give the next manifest."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True)
class File:
    """One version of a file. Raises ValueError for a path that leaves the directory.

    Attributes:
        path: Relative to the directory.
        blob: A random name of this version, in the stores of all machines.
        machine: The rank of the machine that has written the version.
        is_adopted: The file was there before the run, so the mirror must never delete it.
        digest: The hash of the content. Is empty until the file has been copied into a store.
    """

    path: str
    blob: str
    size: int
    modified_ns: int
    mode: int
    machine: int
    is_adopted: bool = False
    digest: str = ""

    def __post_init__(self) -> None:
        check_path(self.path)
        if not re.fullmatch("[0-9a-f]{16}", self.blob) or self.size < 0:
            raise ValueError(f"cannot use the entry of the file {self.path!r}")

    def replicas(self, machines: int) -> set[int]:
        return {self.machine % machines, (self.machine + 1) % machines}


@dataclass(frozen=True)
class Manifest:
    """The directory at one scan point.

    Attributes:
        number: Grows with each manifest of a run.
        step: Of the Trainer's newest checkpoint. It is 0 for the directory of --mirror.
    """

    number: int = 0
    step: int = 0
    files: list[File] = field(default_factory=list)
    directories: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        for path in self.directories:
            check_path(path)

    @property
    def size(self) -> int:
        return sum(file.size for file in self.files)


@dataclass(frozen=True)
class Changes:
    """What the workers of one machine have done since the last manifest."""

    written: list[File] = field(default_factory=list)
    deleted_blobs: list[str] = field(default_factory=list)
    new_directories: list[str] = field(default_factory=list)
    deleted_directories: list[str] = field(default_factory=list)


def check_path(path: str) -> None:
    if "\0" in path or {"", ".", ".."}.intersection(path.split("/")):
        raise ValueError(f"cannot use the path {path!r}: it leaves the mirrored directory")


def parents_of(path: str) -> list[str]:
    """Returns "a" and "a/b" for "a/b/c"."""
    names = path.split("/")
    return ["/".join(names[:count]) for count in range(1, len(names))]


def next_manifest(manifest: Manifest, step: int, changes: Sequence[Changes]) -> Manifest:
    """Takes the changes of each machine. If several have written one file, the first one's is used.

    Often only rank 0 deletes an old checkpoint. So a directory that one machine has deleted loses
    the files of all machines, as on a shared disk.
    """
    deleted_blobs = {blob for machine in changes for blob in machine.deleted_blobs}
    deleted = {path for machine in changes for path in machine.deleted_directories}

    def is_deleted(path: str) -> bool:
        return not deleted.isdisjoint([*parents_of(path), path])

    files = {
        file.path: file
        for file in manifest.files
        if file.blob not in deleted_blobs and not is_deleted(file.path)
    }
    directories = {path for path in manifest.directories if not is_deleted(path)}
    for machine in reversed(changes):
        files.update((file.path, file) for file in machine.written)
        directories.update(machine.new_directories)
    directories.update(parent for path in [*files, *directories] for parent in parents_of(path))
    kept = [files[path] for path in sorted(files) if path not in directories]
    return Manifest(manifest.number + 1, step, kept, sorted(directories))
