"""Absolute paths in a command. A host has the project in a different place than this machine."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from gradfold._hosts import project

# Patterns for the characters before and after a path.
_BEFORE, _AFTER = r"""(?<![^\s=:,"'\[])""", r"""(?![^\s/:,"'\]}])"""


def spellings_of(directory: str) -> list[str]:
    """Returns the absolute paths by which a command may name the project's directory.

    The shell may have reached the project through a link, and a configuration may begin with `~`.
    """
    spellings, shell_directory = {directory}, os.environ.get("PWD", "")
    if os.path.isabs(shell_directory) and os.path.realpath(shell_directory) == directory:
        spellings.add(shell_directory)
    for spelling in list(spellings):
        if Path(spelling).is_relative_to(Path.home()):
            spellings.add(f"~/{Path(spelling).relative_to(Path.home())}")
    return sorted(spellings)


def split_at_project(text: str, spellings: list[str]) -> list[str]:
    """Returns the parts of the text around each mention of the project's directory."""
    if not spellings:
        return [text]
    return re.split(f"{_BEFORE}(?:{'|'.join(map(re.escape, spellings))}){_AFTER}", text)


def relocated(text: str, spellings: list[str]) -> str:
    """Makes the absolute paths within the project relative, which is right on each host."""
    return ".".join(split_at_project(text, spellings))


def configurations(command: list[str], directory: str) -> Iterator[tuple[str, str]]:
    """Yields the relative path and the text of each configuration file that the command names,
    also through another one. The directory is the current one."""
    for word in sorted({*project.named_paths(command), *project.configured_paths(command)}):
        path = os.path.relpath(word, directory)
        if project.is_configuration(path) and not (
            project.is_outside(path) or os.path.islink(path)
        ):
            yield path, os.fsdecode(Path(path).read_bytes())


def outside(texts: list[str]) -> list[str]:
    """Returns the words of relocated texts that look like paths outside of the project."""
    pattern = _BEFORE + r"""(?:/|~/|\.\./)[^\s,"'\]}/][^\s,"'\]}]*"""
    return sorted({path for text in texts for path in re.findall(pattern, text)})
