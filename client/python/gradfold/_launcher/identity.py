"""What makes two commands the same training run: the script, its arguments, and its files.

The files are the local modules and the configuration files that the workers have read before they
trained. The launcher keeps their hashes beside the checkpoint, for the next command. It also shows
them to the other machines. No comparison here guesses which difference matters: the user says that.
"""

import dataclasses
import os
import re
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

import xxhash

_MAX_FILE_BYTES = 1 << 20  # a larger file is data
_MAX_NAMED = 3  # files in one message


@dataclasses.dataclass(frozen=True)
class Identity:
    """A command, and what it has read.

    Attributes:
        files: A hash for each path, relative to the directory. The script has only its base name.
            The hash of a missing file is empty.
    """

    script: str = ""
    arguments: list[str] = dataclasses.field(default_factory=list)
    directory: str = ""
    files: dict[str, str] = dataclasses.field(default_factory=dict)

    @classmethod
    def of(cls, command: list[str], is_python_file: bool) -> "Identity":
        """A command such as `trl sft` or `python -u train.py` has its script in two words."""
        script, *arguments = command
        if not is_python_file:
            places = [i for i, word in enumerate(arguments) if word.endswith((".py", ".sh"))]
            places += [i + 1 for i, word in enumerate(arguments[:-1]) if word == "-m"]
            if places or (arguments and not arguments[0].startswith("-")):
                script += " " + arguments.pop(min(places, default=0))
        identity = cls(script, arguments, os.getcwd())
        shell_scripts = [identity.name_of(os.path.abspath(w)) for w in command if w.endswith(".sh")]
        return identity.with_files([identity.script_name] if is_python_file else shell_scripts)

    @property
    def script_name(self) -> str:
        return " ".join(map(os.path.basename, self.script.split(" ")))

    def name_of(self, path: str) -> str:
        """Takes an absolute path."""
        is_script = path == os.path.normpath(os.path.join(self.directory, self.script))
        return self.script_name if is_script else os.path.relpath(path, self.directory)

    def hashes_of(self, names: Iterable[str]) -> dict[str, str]:
        return {name: _hash(self.script if name == self.script_name else name) for name in names}

    def with_files(self, names: Iterable[str]) -> "Identity":
        """Returns a copy that has the current hashes of these files."""
        return dataclasses.replace(self, files=self.files | self.hashes_of(names))

    def without_files(self, names: Iterable[str]) -> "Identity":
        kept = self.files.keys() - names
        return dataclasses.replace(self, files={name: self.files[name] for name in sorted(kept)})

    def has_script_of(self, other: "Identity") -> bool:
        paths = [os.path.join(self.directory, script) for script in (self.script, other.script)]
        return self.directory == other.directory and len(set(map(os.path.normpath, paths))) == 1

    def changes_since(self, saved: "Identity") -> list[str]:
        """Returns a clause for each kind of difference."""
        changes = []
        if self.script_name != saved.script_name:
            changes.append(f"its script was {saved.script_name}")
        if self.arguments != saved.arguments:
            changes.append(f"it had {describe_arguments(saved.arguments, self.arguments)}")
        if names := different_files(self.files, saved.files):
            changes.append(f"{list_files(names)} {'has' if len(names) == 1 else 'have'} changed")
        return changes


def different_files(ours: Mapping[str, str], theirs: Mapping[str, str]) -> list[str]:
    """Returns the names of the files whose contents differ.

    A file that one side lacks is no difference: machine 0 may be the only one that needs it.
    """
    return [
        name
        for name in sorted(ours)
        if ours[name] and theirs.get(name) not in (None, "", ours[name])
    ]


def list_files(names: list[str]) -> str:
    more = f" and {len(names) - _MAX_NAMED} more files" if len(names) > _MAX_NAMED else ""
    return ", ".join(names[:_MAX_NAMED]) + more


def describe_arguments(theirs: list[str], ours: list[str]) -> str:
    """Names the part in which two lists differ, with the option before it."""
    start = len(os.path.commonprefix([theirs, ours]))
    end = len(os.path.commonprefix([theirs[start:][::-1], ours[start:][::-1]]))
    is_value = not any(word.startswith("-") for word in ours[start : start + 1])
    if start and is_value and re.fullmatch(r"-[^=]*", ours[start - 1]):
        start -= 1
    first, second = (shlex.join(words[start : len(words) - end]) for words in (theirs, ours))
    if not (first and second):
        return f"the further arguments '{first}'" if first else f"no arguments '{second}'"
    return f"the arguments '{first}' instead of '{second}'"


def _hash(path: str) -> str:
    try:
        if os.path.isfile(path) and os.path.getsize(path) <= _MAX_FILE_BYTES:
            return xxhash.xxh32_hexdigest(Path(path).read_bytes())
    except (OSError, ValueError):
        pass  # the script reports a file that it cannot read
    return ""
