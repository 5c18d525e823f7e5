"""Absolute paths in a command. A host has the project in another place than this machine."""

import re
from collections.abc import Iterator
from pathlib import Path

_CONFIGURATIONS = (".yaml", ".yml", ".toml", ".json", ".ini", ".cfg")
_MAX_CONFIGURATION_BYTES = 1 << 20
_BEFORE, _AFTER = r"""(?<![^\s=:,"'\[])""", r"""(?![^\s/,"'\]}])"""  # what surrounds a path


def relocated(text: str, directory: str) -> str:
    """Makes the absolute paths within the project relative, which is right on each host."""
    return re.sub(_BEFORE + re.escape(directory) + _AFTER, ".", text)


def configurations(command: list[str], directory: str) -> Iterator[tuple[str, str]]:
    """Yields the relative path and the text of each configuration file that the command names."""
    for word in command:
        path = Path(directory, word.partition("=")[2] or word)
        if path.suffix not in _CONFIGURATIONS or path.is_symlink() or not path.is_file():
            continue
        is_inside = path.is_relative_to(directory) and ".." not in path.parts
        if is_inside and path.stat().st_size <= _MAX_CONFIGURATION_BYTES:
            text = path.read_bytes().decode(errors="surrogateescape")
            yield str(path.relative_to(directory)), text


def outside(texts: list[str]) -> list[str]:
    """Returns the words of relocated texts that look like paths outside of the project."""
    pattern = _BEFORE + r"""(?:/|~/|\.\./)[^\s,"'\]}/][^\s,"'\]}]*"""
    return sorted({path for text in texts for path in re.findall(pattern, text)})
