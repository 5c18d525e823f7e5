"""Which files of the working directory travel to the hosts."""

import glob
import logging
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from gradfold._hosts.protocol import Entries, Entry, prefixes_of
from gradfold._hosts.ssh import HostError

logger = logging.getLogger("gradfold.hosts")

_ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
_NEVER = (".git", ".ssh", "__pycache__")
_CONFIG_SUFFIXES = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg")
_CONFIG_BYTES_MAX = 100_000  # a larger file is data
# A quoted text or a word, and the sign that makes it a key.
_CONFIG_TOKEN = re.compile(r"""(?:"([^"\n]*)"|'([^'\n]*)'|([\w./~*][\w./*@+-]*))( *[:=])?""")
# Such a key names the results of an earlier run, as `report_to: wandb` does by accident.
_OUTPUT_KEY = re.compile(r"(.*_)?(out|output|save|log|logging)(_?(dir|path))?|report_to|logger")


def listed(names: Sequence[str], most: int = 6) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if names[most:] else "")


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


def not_ignored(directory: Path) -> Iterator[str]:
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
            yield from (os.path.join(path, inner) for inner in not_ignored(directory / path))
        else:
            yield path


def named_paths(arguments: Sequence[str]) -> list[str]:
    """Returns the words, and the values of `--option=VALUE`, that name something that exists."""
    words = [*arguments, *(word.partition("=")[2] for word in arguments)]
    return sorted({word for word in words if word and os.path.lexists(word)})


def is_outside(path: str) -> bool:
    return os.path.isabs(path) or os.path.normpath(path).split("/")[0] == ".."


def is_private(directory: Path, path: str) -> bool:
    """True for .env, and for what lies in .git, .ssh or an environment of Python."""
    *parents, name = path.split("/")
    parent = str(directory)
    for part in parents:
        parent = f"{parent}/{part}"
        if part in _NEVER or any(os.path.lexists(f"{parent}/{m}") for m in _ENVIRONMENT_MARKS):
            return True
    return name == ".env" or name.startswith(".env.")


def _config_values(path: str) -> Iterator[str]:
    """Yields the values of a configuration file. One pattern serves YAML, JSON, TOML and INI."""
    text = re.sub(r"(?m)(^|\s)#.*", "", Path(path).read_text("utf-8", "replace"))
    key = ""
    for *forms, sign in _CONFIG_TOKEN.findall(text):
        word = "".join(forms)
        if sign:
            key = word
        elif word.strip("./*~") and "\0" not in word and not _OUTPUT_KEY.fullmatch(key):
            yield word


def is_configuration(path: str) -> bool:
    has_suffix = path.endswith(_CONFIG_SUFFIXES)
    return has_suffix and os.path.isfile(path) and os.path.getsize(path) <= _CONFIG_BYTES_MAX


def configured_paths(arguments: Sequence[str]) -> dict[str, str]:
    """Returns the existing paths that the arguments' configuration files name, each with its file.

    A path is relative to the working directory, or else to its file. A configuration may name
    further ones.
    """
    named_by: dict[str, str] = {}
    pending = named_paths(arguments)
    while pending:
        config = pending.pop()
        if not is_configuration(config):
            continue
        for word in dict.fromkeys(map(os.path.expanduser, _config_values(config))):
            beside = os.path.join(os.path.dirname(config), word)
            matches = [word] if os.path.lexists(word) else glob.glob(word) or glob.glob(beside)
            for path in map(os.path.normpath, matches):
                if path not in named_by:
                    named_by[path] = config
                    pending.append(path)
    return named_by


def _expand(directory: Path, path: str) -> tuple[list[str], list[str]]:
    """Returns the file and the link that a path names, and the files below a named directory."""
    path = os.path.relpath(directory / path, directory)
    if is_outside(path):
        return [], []
    links = [str(p) for p in (Path(path), *Path(path).parents) if (directory / p).is_symlink()][-1:]
    path = os.path.relpath((directory / path).resolve(), directory)
    if path == "." or is_outside(path):  # a link's target is sent only from within the directory
        return links, []
    return (
        ([*links, path], []) if (directory / path).is_file() else (links, [*walk(directory, path)])
    )


def check_directory(directory: Path, sends: Sequence[str]) -> None:
    """Raises HostError unless the directory and the paths of --send can travel."""
    if Path.home().resolve().is_relative_to(directory):
        raise HostError(
            "cannot send your home directory to the hosts. Give the command in the directory of "
            "your project"
        )
    for path in sends:
        if not (directory / path).exists():
            raise HostError(f"cannot send '{path}': no such file or directory")
        if not (directory / path).resolve().is_relative_to(directory):
            raise HostError(
                f"cannot send '{path}': it lies outside of the working directory. Move it there, "
                "or copy it to the same path on each host"
            )


def files_to_send(
    directory: Path,
    arguments: Sequence[str],
    sends: Sequence[str] = (),
    sources: Sequence[str] = (),
) -> Entries:
    """Raises HostError and OSError.

    A private file travels only if the command line names that file itself.

    Args:
        sends: The paths of --send.
        sources: Files of editable packages, which travel even if git ignores them.
    """
    paths = {*map(os.path.normpath, not_ignored(directory)), *sources}
    if any((directory / path).resolve() == directory for path in sends):
        paths.update(walk(directory))
    files = set()
    for path in [*named_paths(arguments), *sends]:
        named, below = _expand(directory, path)
        files.update(named)
        paths.update(below)
    for path in configured_paths(arguments):
        paths.update(*_expand(directory, path))
    files.update(path for path in paths if not is_private(directory, path))
    entries = {path: Entry.of(directory / path) for path in sorted(files)}
    return {path: entry for path, entry in entries.items() if entry}


def report(directory: Path, arguments: Sequence[str], files: Entries) -> None:
    """Logs what is sent, and the topmost files and directories that are not."""
    folders = {"", *(prefix for path in files for prefix in prefixes_of(path)[:-1])}
    sent = folders | files.keys()
    size = sum(entry.size for entry in files.values())
    text = f"{len(files):,} {'file' if len(files) == 1 else 'files'} ({size / 1e6:,.1f} MB)"
    if named := sorted(sent & configured_paths(arguments).keys()):
        text += f", with what the configuration names: {listed(named)}"
    logger.info("the hosts get %s", text)
    left_out = []
    for folder in sorted(folders):
        for child in sorted((directory / folder).iterdir()):
            path = os.path.join(folder, child.name)
            if path in sent or child.name.endswith(("_cache", ".egg-info", ".git")):
                continue
            if not child.is_dir():
                left_out.append(path)
            elif not is_private(directory, f"{path}/"):
                left_out.append(f"{path}/")
    if left_out:
        logger.info("files that are not sent: %s. --send PATH sends one", listed(left_out))
