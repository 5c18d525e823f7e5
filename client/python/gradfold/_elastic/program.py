"""Describes the running program by checksums that are the same in any directory of any machine."""

import contextlib
import os
import sys
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path

Checksums = dict[str, str]  # by the name of a part of the program, such as "its script"

_CONFIGURATIONS = (".cfg", ".gin", ".ini", ".json", ".py", ".toml", ".yaml", ".yml")
_FILE_BYTES_MAX = 1 << 20  # a larger file has data
_MODULES_MAX = 500
_NAME_LENGTH_MAX = 80


def _checksum(content: bytes) -> str:
    return f"{zlib.crc32(content):08x}"


def checksum_of_file(path: str) -> str | None:
    """Ignores the ends of lines, and a first line that names this machine's Python."""
    with contextlib.suppress(OSError, ValueError):
        if os.path.isfile(path) and os.path.getsize(path) <= _FILE_BYTES_MAX:
            lines = Path(path).read_bytes().splitlines()
            return _checksum(b"\n".join(line for line in lines if not line.startswith(b"#!")))
    return None


def _own_modules(script: str) -> Iterator[tuple[str, str]]:
    """Yields each imported module below the script's folder or the current one, and its file."""
    folders = [os.path.dirname(os.path.abspath(script)), os.path.dirname(os.path.realpath(script))]
    with contextlib.suppress(OSError):
        folders.append(os.getcwd())
    roots = tuple(os.path.join(folder, "") for folder in folders)
    standard_library = os.path.join(os.path.dirname(os.__file__), "")
    for name, module in sorted(sys.modules.copy().items()):
        if name.partition(".")[0] in ("gradfold", "_gradfold_startup", "sitecustomize"):
            continue
        try:  # any ordinary access would import a lazy module
            path = object.__getattribute__(module, "__dict__").get("__file__")
        except AttributeError:
            continue
        if not isinstance(path, str) or not path.endswith(".py") or path == script:
            continue
        is_installed = "-packages" in path or path.startswith(standard_library)
        if path.startswith(roots) and not is_installed and len(ascii(name)) <= _NAME_LENGTH_MAX:
            yield name, path


def named_files() -> dict[str, str]:
    """Returns the paths of the configurations that the arguments name, by the part's name."""
    values = (word.rpartition("=")[2] for word in sys.argv[1:])
    return {
        f"the file in its argument {place}": os.path.abspath(value)
        for place, value in enumerate(values, 1)
        if value.endswith(_CONFIGURATIONS)
    }


def describe() -> Checksums:
    """Returns no part for a notebook or a prompt, whose code is in no file."""
    if "ipykernel" in sys.modules or hasattr(sys, "ps1"):
        return {}
    # An absolute path depends on the machine.
    words = [word.partition("=/")[0] for word in sys.argv[1:] if not word.startswith("/")]
    parts = {"its arguments": _checksum(ascii(words).encode())}
    files = named_files()
    script = getattr(sys.modules.get("__main__"), "__file__", None)
    if isinstance(script, str):
        modules = list(_own_modules(script))[:_MODULES_MAX]
        files |= {"its script": script} | {f"its module {name!a}": path for name, path in modules}
    elif sys.argv[:1] == ["-c"] and len(sys.argv) <= len(sys.orig_argv):
        parts["its script"] = _checksum(ascii(sys.orig_argv[-len(sys.argv)]).encode())
    for name, path in files.items():
        if checksum := checksum_of_file(path):
            parts[name] = checksum
    return parts


def differences(first: Mapping[str, str], second: Mapping[str, str]) -> list[str]:
    """Ignores a part that only one side has, because some imports depend on the machine."""
    return [name for name in first if second.get(name, first[name]) != first[name]]
