"""The files of the tree, and findings about them."""

import os
import subprocess
from dataclasses import dataclass
from functools import cached_property

C_SUFFIXES = (".c", ".h")
DATA_FOLDERS = ("tests/fuzz/corpus/",)  # inputs for the fuzz targets; some look like text
SKIPPED_FOLDERS = {".git", "build", "__pycache__"}


@dataclass(frozen=True, order=True)
class Finding:
    path: str
    line: int
    rule: str
    message: str

    def __str__(self):
        return f"{self.path}:{self.line}: {self.rule}: {self.message}"


@dataclass
class Source:
    """A text file. `path` is relative to the top folder."""

    path: str
    text: str

    @property
    def name(self):
        return self.path.rsplit("/", 1)[-1]

    @property
    def is_c(self):
        return self.path.endswith(C_SUFFIXES)

    @property
    def is_python(self):
        return self.path.endswith(".py") or "python3" in self.shebang

    @property
    def is_shell(self):
        return self.path.endswith(".sh") or self.shebang.endswith(("bash", "/sh"))

    @cached_property
    def shebang(self):
        first = self.text.split("\n", 1)[0]
        return first if first.startswith("#!") else ""

    def at(self, line, rule, message):
        return Finding(self.path, line, rule, message)


def paths(top):
    """Returns all files that git tracks or would add. Without git, returns all files outside build
    folders."""
    listed = (
        subprocess.run(
            ["git", "-C", top, "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
            capture_output=True,
            check=False,
        )
        if os.path.exists(os.path.join(top, ".git"))
        else None
    )
    if listed is not None and listed.returncode == 0:
        return sorted(p for p in listed.stdout.decode().split("\0") if p)
    found = []
    for folder, folders, names in os.walk(top):
        folders[:] = [f for f in folders if f not in SKIPPED_FOLDERS]
        found += [os.path.relpath(os.path.join(folder, name), top) for name in names]
    return sorted(found)


def load(top):
    """Loads all text files of the tree. Files that are not UTF-8 are skipped."""
    sources = []
    for path in paths(top):
        full = os.path.join(top, path)
        if os.path.islink(full) or not os.path.isfile(full) or path.startswith(DATA_FOLDERS):
            continue
        with open(full, "rb") as f:
            raw = f.read()
        try:
            text = raw.decode()
        except UnicodeDecodeError:
            continue
        if "\0" not in text:
            sources.append(Source(path, text))
    return sources
