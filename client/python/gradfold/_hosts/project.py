"""Which files of the working directory travel to the hosts."""

import os
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from gradfold._hosts.protocol import Entries, Entry
from gradfold._hosts.ssh import HostError

_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
_NEVER = (".git", ".ssh", "__pycache__")


def walk(directory: Path, start: str = "") -> Iterator[str]:
    """Yields the files and links below `start`, without environments and caches of Python."""
    for parent, names, files in os.walk(directory / start):
        if not set(_ENVIRONMENT_MARKS).isdisjoint(names + files):
            names.clear()
            continue
        links = [name for name in names if os.path.islink(os.path.join(parent, name))]
        names[:] = [name for name in names if name not in _NEVER]
        for name in files + links:
            yield os.path.relpath(os.path.join(parent, name), directory)


def _git_files(directory: Path, *options: str) -> list[str] | None:
    """Returns None if the directory is in no repository."""
    command = ["git", *options, "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    done = subprocess.run(command, cwd=directory, capture_output=True)
    return None if done.returncode else list(map(os.fsdecode, done.stdout.split(b"\0")[:-1]))


def _not_ignored(directory: Path) -> Iterator[str]:
    """Yields the paths that git does not ignore. A .gitignore counts without a repository, too."""
    try:
        paths = _git_files(directory)
        if not paths or paths == ["./"]:  # a repository may ignore the whole directory
            with tempfile.TemporaryDirectory() as empty:
                subprocess.run(["git", "init", "--quiet", "--bare", empty], capture_output=True)
                paths = _git_files(directory, f"--git-dir={empty}", "--work-tree=.")
    except FileNotFoundError:
        paths = None
    if paths is None and (directory / ".gitignore").exists():
        raise HostError("cannot read .gitignore without git. Install git on this machine")
    for path in walk(directory) if paths is None else paths:
        if (directory / path).is_dir() and not (directory / path).is_symlink():  # a repository
            yield from (os.path.join(path, inner) for inner in _not_ignored(directory / path))
        else:
            yield path


def named_paths(arguments: Sequence[str]) -> list[str]:
    """Returns the words, and the values of `--option=VALUE`, that name something that exists."""
    words = [*arguments, *(word.partition("=")[2] for word in arguments)]
    return sorted({word for word in words if word and os.path.lexists(word)})


def is_outside(path: str) -> bool:
    return os.path.isabs(path) or os.path.normpath(path).split("/")[0] == ".."


def files_to_send(directory: Path, arguments: Sequence[str]) -> Entries:
    """Raises HostError and OSError."""
    if Path.home().resolve().is_relative_to(directory):
        raise HostError(
            "cannot send your home directory to the hosts. Give the command in the directory of "
            "your project"
        )
    is_environment: dict[Path, bool] = {}

    def is_private(path: str) -> bool:
        *parents, name = path.split("/")
        for count in range(1, len(parents) + 1):
            parent = directory.joinpath(*parents[:count])
            if parent not in is_environment:
                marks = [parent / mark for mark in _ENVIRONMENT_MARKS]
                is_environment[parent] = parent.name in _NEVER or any(map(os.path.lexists, marks))
            if is_environment[parent]:
                return True
        return name == ".env" or name.startswith(".env.")

    paths = {os.path.normpath(path) for path in _not_ignored(directory)}
    named = [os.path.normpath(path) for path in named_paths(arguments) if not is_outside(path)]
    files = set()
    for path in named:
        links = [p for p in (Path(path), *Path(path).parents) if (directory / p).is_symlink()]
        if links:  # what it points to is sent only if that lies in the directory
            files.add(str(links[-1]))
            path = os.path.relpath((directory / path).resolve(), directory)
        if (directory / path).is_file() and not is_outside(path):
            files.add(path)
        elif path != "." and not is_outside(path):
            paths.update(walk(directory, path))
    files.update(path for path in paths if not is_private(path))
    entries = {path: Entry.of(directory / path) for path in sorted(files)}
    return {path: entry for path, entry in entries.items() if entry}
