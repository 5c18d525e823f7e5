"""The software that the hosts get: a description of the Python environment, and gradfold itself.

uv builds the environment. gradfold is not installed in it, but copied with uv as a *bundle*, and
found through PYTHONPATH. So it also works with an interpreter that a host has already.
"""

import csv
import hashlib
import importlib.metadata
import importlib.util
import io
import json
import os
import re
import shutil
import site
import sys
import sysconfig
import tarfile
import urllib.parse
from dataclasses import dataclass, field
from pathlib import Path

from gradfold._hosts.ssh import HostError
from gradfold._util import gradfoldctl

NEEDED = ("cffi", "numpy", "xxhash")  # by gradfold
_PACKAGES = ("gradfold", "_gradfold_startup")
_OWN = ("gradfold", "uv")
_INSTALLERS = ("pip", "setuptools", "wheel")  # conda brings them, but an index has them, too
_SCRIPT = "#!/usr/bin/env python3\nimport sys\nfrom gradfold._cli import main\nsys.exit(main())\n"
_LOCAL_SOURCE = re.compile(
    r'name = "([^"]+)"\n(?:version = .*\n)?source = \{ (editable|directory|path) = "([^"]*)"'
)


@dataclass
class Environment:
    """A description of the Python environment that uv installs on each host.

    Attributes:
        python: The path of --python, or the version that uv uses, such as "3.11".
        files: What uv reads, by the names of the files.
        options: Further ones of `uv pip install`.
        roots: For PYTHONPATH, relative to the working directory: its own editable packages.
    """

    python: str
    is_given: bool = False
    files: dict[str, str] = field(default_factory=dict)
    options: list[str] = field(default_factory=list)
    roots: list[str] = field(default_factory=list)

    @property
    def name(self) -> str:
        return _digest([self.python, self.files, self.options])


def _digest(fields: object) -> str:
    return hashlib.sha256(json.dumps(fields).encode()).hexdigest()[:16]


def describe(directory: Path, python: str | None) -> Environment:
    """Raises HostError if a package is not from a package index."""
    if python:
        return Environment(python, is_given=True)
    environment = Environment(f"{sys.version_info.major}.{sys.version_info.minor}")
    if (directory / "uv.lock").exists():
        foreign = _read_lock(directory, environment)
    else:
        foreign = _read_installed(directory, environment)
    if foreign:
        named = ", ".join(foreign[:8]) + (f" and {len(foreign) - 8} more" if foreign[8:] else "")
        raise HostError(
            f"cannot build this environment on the hosts, because it has packages that are not "
            f"from a package index: {named}. Install them on the hosts, and name that "
            "interpreter with --python PATH"
        )
    return environment


def _add_root(directory: Path, source: Path, environment: Environment) -> bool:
    """Returns False if a package's source is not within the working directory."""
    if not (source.is_dir() and source.resolve().is_relative_to(directory)):
        return False
    root = source / "src" if (source / "src").is_dir() else source
    environment.roots.append(os.path.relpath(root.resolve(), directory))
    return True


def _read_lock(directory: Path, environment: Environment) -> list[str]:
    environment.files = {
        name: (directory / name).read_text("utf-8") for name in ("uv.lock", "pyproject.toml")
    }
    return [
        f"{name} ({path})"
        for name, _, path in _LOCAL_SOURCE.findall(environment.files["uv.lock"])
        if name not in _OWN and not _add_root(directory, directory / path, environment)
    ]


def _metadata_directories() -> list[Path]:
    """Of two packages with one name, Python takes the last one of this list."""
    sites = dict.fromkeys(sysconfig.get_path(name) for name in ("purelib", "platlib"))
    if site.ENABLE_USER_SITE:
        sites[site.getusersitepackages()] = None
    patterns = ("*.dist-info", "*.egg-info", "*.egg-link")
    return [
        path for top in sites for pattern in patterns for path in sorted(Path(top).glob(pattern))
    ]


def _text_of(path: Path) -> str:
    return path.read_text("utf-8").strip() if path.is_file() else ""


def _read_installed(directory: Path, environment: Environment) -> list[str]:
    versions, foreign = {}, []
    for path in _metadata_directories():
        name, version, *_ = (*path.stem.split("-"), "")
        origin = json.loads(_text_of(path / "direct_url.json") or "{}")
        installer = _text_of(path / "INSTALLER")
        if name.lower() in _OWN:
            continue
        if origin.get("dir_info", {}).get("editable") or path.suffix == ".egg-link":
            source = urllib.parse.unquote(origin.get("url", "")).removeprefix("file://")
            source = source or _text_of(path).splitlines()[0]
            if not _add_root(directory, Path(source), environment):
                foreign.append(f"{name} (editable, in {source})")
        elif name in _INSTALLERS and (origin or installer not in ("pip", "uv")):
            versions[name] = ""
        elif installer == "conda":
            foreign.append(f"{name} (conda)")
        elif origin:
            foreign.append(f"{name} (from a file or a URL)")
        elif installer in ("debian", "rpm") or not (
            path.suffix == ".dist-info" or (path / "installed-files.txt").exists()
        ):
            foreign.append(f"{name} (not installed by pip or uv)")
        else:
            versions[name.lower()] = version

    # PyTorch's own index has builds such as 2.9.1+cu126. A host with a GPU cannot use a CPU build,
    # so it gets the usual one, with the further packages that this needs.
    build = versions.get("torch", "").partition("+")[2]
    if build == "cpu":
        versions = {name: version.removesuffix("+cpu") for name, version in versions.items()}
    else:
        environment.options = ["--no-deps", *([f"--torch-backend={build}"] if build else [])]
    lines = [f"{name}=={version}" if version else name for name, version in versions.items()]
    environment.files = {"requirements.txt": "".join(f"{line}\n" for line in sorted(lines))}
    return foreign


def installed_bytes() -> int:
    """The size of this machine's packages, as an estimate for the hosts."""
    total = 0
    for path in _metadata_directories():
        for row in csv.reader(_text_of(path / "RECORD").splitlines()):
            total += int(row[-1]) if row and row[-1].isdecimal() else 0
    return total


# -- The bundle -----------------------------------------------------------------------------------


def _program(name: str) -> Path:
    places = [gradfoldctl.script_directory(), sysconfig.get_path("scripts"), *os.get_exec_path()]
    if path := shutil.which(name, path=os.pathsep.join(places)):
        return Path(path).resolve()
    remedy = "Run `pip install uv`" if name == "uv" else "Install gradfold with pip"
    raise HostError(f"cannot find {name} on this machine, which the hosts get from it. {remedy}")


def _bundle_files() -> dict[str, Path]:
    files = {f"bin/{name}": _program(name) for name in ("gradfoldd", "gradfoldctl", "uv")}
    for package in _PACKAGES:
        spec = importlib.util.find_spec(package)
        assert spec and spec.origin
        top = Path(spec.origin).parent
        files |= {f"lib/{path.relative_to(top.parent)}": path for path in top.rglob("*.py")}
    with open("/proc/self/maps", encoding="utf-8", errors="surrogateescape") as maps:
        library = next(line[line.index("/") : -1] for line in maps if "/libgradfold.so" in line)
    files["lib/gradfold/libgradfold.so.0"] = Path(library)
    return dict(sorted(files.items()))


def make_bundle(directory: Path) -> Path:
    """Returns a tar file in the directory. The C library must be loaded. Raises HostError."""
    files = _bundle_files()
    stamps = [[name, path.stat().st_size, path.stat().st_mtime_ns] for name, path in files.items()]
    bundle = directory / f"{_digest(stamps)}.tar"
    if bundle.exists():
        return bundle
    distribution = importlib.metadata.distribution("gradfold")
    texts = {"bin/gradfold": _SCRIPT}
    for name in ("METADATA", "entry_points.txt"):
        texts[f"lib/gradfold-{distribution.version}.dist-info/{name}"] = (
            distribution.read_text(name) or ""
        )
    directory.mkdir(parents=True, exist_ok=True)
    partial = bundle.with_suffix(f".{os.getpid()}")
    with tarfile.open(partial, "w", dereference=True) as tar:
        for name, path in files.items():
            tar.add(path, name)
        for name, text in texts.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text.encode()), 0o755
            tar.addfile(member, io.BytesIO(text.encode()))
    return partial.replace(bundle)
