"""Reports the local modules and the configuration files that the script reads before it trains."""

import collections
import os
import re
import sys
from typing import Any

from _gradfold_startup.messages import FileRead, FileWritten, tell

_Kind = type[FileRead] | type[FileWritten]

_SUFFIXES = (
    ".cfg",
    ".conf",
    ".gin",
    ".ini",
    ".json",
    ".jsonnet",
    ".py",
    ".toml",
    ".yaml",
    ".yml",
)
MAX_FILES = 300  # most files with each suffix; a data set may consist of many small JSON files
_FOREIGN = re.compile(r"(^|/)(\.[^./]|site-packages/|dist-packages/|lib/python\d|wandb/)")
_SYSTEM = ("/etc/", "/usr/share/")  # a container may run the script in /


class _Watcher:
    def __init__(self) -> None:
        self.is_training = False
        self.roots: list[str] = []
        self.arguments: set[str] = set()
        self._seen: dict[str, _Kind] = {}
        self._counts = collections.Counter[str]()

    def on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Runs for each audit event of Python, and some of those are frequent."""
        if event == "open":
            is_write = arguments[2] & (os.O_WRONLY | os.O_RDWR)
            self._note(arguments[0], FileWritten if is_write else FileRead)
        elif event == "os.rename":
            self._note(arguments[1], FileWritten)
        elif event == "exec" and getattr(arguments[0], "co_name", "") == "<module>":
            self._note(arguments[0].co_filename, FileRead)

    def _note(self, file: object, kind: _Kind) -> None:
        if not isinstance(file, (str, os.PathLike)):
            return
        try:
            name = os.fsdecode(file)
            path = os.path.abspath(name) if name.endswith(_SUFFIXES) else ""
        except (OSError, TypeError):  # the script's own call decides whether that is an error
            return
        if not path or self._seen.get(path) in (kind, FileWritten):
            return
        is_new = path not in self._seen
        if is_new and self.is_training:
            return
        suffix = os.path.splitext(path)[1]
        if is_new and path not in self.arguments and self._counts[suffix] >= MAX_FILES:
            return
        if path in self.arguments or self._is_local(path):
            self._seen[path] = kind
            self._counts[suffix] += is_new
            tell(kind(path))

    def _is_local(self, path: str) -> bool:
        return not path.startswith(_SYSTEM) and any(
            path.startswith(root) and not _FOREIGN.search(path[len(root) :]) for root in self.roots
        )


_watcher = _Watcher()


def watch() -> None:
    """Watches the files that an argument names, and those below two directories."""
    directories = os.getcwd(), os.path.dirname(os.path.abspath(sys.argv[0]))
    _watcher.roots = [os.path.join(directory, "") for directory in directories]
    _watcher.arguments = {os.path.abspath(word.rpartition("=")[2]) for word in sys.argv[1:]}
    sys.addaudithook(_watcher.on_event)


def stop() -> None:
    """From now on, only writes to files that were read are reported."""
    _watcher.is_training = True
