"""Reads the packages that are installed here, and packs one as a wheel again."""

import configparser
import csv
import email.parser
import hashlib
import json
import os
import re
import site
import sys
import urllib.parse
import zipfile
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from gradfold._hosts import project

_PATTERNS = ("*.dist-info", "*.egg-info", "*.egg-link", "*.egg")
_OF_THE_INSTALLER = ("RECORD", "INSTALLER", "REQUESTED", "WHEEL", "direct_url.json")
_PYTHON_SHEBANG = re.compile(rb"#!.*python.*\n|#!/bin/sh\n'''exec' .*python.*\n' '''\n")


def digest(fields: object) -> str:
    return hashlib.sha256(json.dumps(fields).encode()).hexdigest()[:16]


def normalized(name: str) -> str:
    return re.sub(r"[-_.]+", "_", name).lower()


def text_of(path: Path) -> str:
    return path.read_text("utf-8", "replace").strip() if path.is_file() else ""


@dataclass
class Package:
    """An installed package.

    Attributes:
        site: The directory of its modules, usually site-packages.
        info: Its .dist-info or .egg-info.
        is_egg_link: `setup.py develop` has installed it, so `site` is in its source tree.
    """

    site: Path
    info: Path
    is_egg_link: bool = False

    @classmethod
    def at(cls, path: Path) -> "Package":
        if path.suffix == ".egg-link":
            source = path.parent / text_of(path).partition("\n")[0]
            return cls(source, source / f"{path.stem.replace('-', '_')}.egg-info", True)
        return cls(path.parent, path)

    @cached_property
    def metadata(self) -> str:
        paths = (self.info / "METADATA", self.info / "PKG-INFO", self.info / "EGG-INFO/PKG-INFO")
        return next(filter(None, map(text_of, paths)), "")

    @property
    def name(self) -> str:
        return normalized(self.info.stem.split("-")[0])

    @cached_property
    def version(self) -> str:
        in_name = [*self.info.stem.split("-"), "0"][1]
        return email.parser.HeaderParser().parsestr(self.metadata).get("Version", in_name)

    @property
    def installer(self) -> str:
        return text_of(self.info / "INSTALLER")

    @cached_property
    def tags(self) -> list[str]:
        return re.findall(r"^Tag: (\S+)", text_of(self.info / "WHEEL"), re.MULTILINE)

    @cached_property
    def recorded(self) -> list[str]:
        """The paths of its files, relative to `site`."""
        return [row[0] for row in csv.reader(text_of(self.info / "RECORD").splitlines()) if row]

    @property
    def size_bytes(self) -> int:
        rows = csv.reader(text_of(self.info / "RECORD").splitlines())
        return sum(int(row[-1]) for row in rows if row and row[-1].isdecimal())

    @property
    def is_compiled(self) -> bool:
        has_library = any(re.search(r"\.so(\.|$)", path) for path in self.recorded)
        return has_library or not all(tag.endswith("-any") for tag in self.tags)

    @property
    def has_url(self) -> bool:
        """True if it was installed from git, a file or a directory, and not by its name."""
        return (self.info / "direct_url.json").exists()

    @property
    def requirements(self) -> set[str]:
        """The names of the packages that it needs without any extra."""
        lines = re.findall(r"^Requires-Dist: (.*)", self.metadata, re.MULTILINE)
        lines += text_of(self.info / "requires.txt").partition("[")[0].splitlines()
        names = (re.match(r"[\w.-]+", line) for line in lines if "extra ==" not in line)
        return {normalized(name[0]) for name in names if name}

    @property
    def modules(self) -> set[str]:
        """The names by which a script may import it."""
        tops = {re.split(r"[/.]", path)[0] for path in self.recorded}
        return {self.name, *tops, *text_of(self.info / "top_level.txt").split()}

    @cached_property
    def source(self) -> Path | None:
        """The source tree of an editable package."""
        if self.is_egg_link:
            return self.site.resolve()
        origin = json.loads(text_of(self.info / "direct_url.json") or "{}")
        if self.installer == "conda" or not origin.get("dir_info", {}).get("editable"):
            return None
        return Path(urllib.parse.unquote(origin["url"]).removeprefix("file://")).resolve()

    def editable_modules(self) -> dict[str, Path]:
        """Returns the files and directories of an editable package, by their paths in a wheel."""
        assert self.source
        roots, modules = [], {}
        for path in self.recorded:
            if path.endswith(".pth"):
                lines = text_of(self.site / path).splitlines()
                roots += [Path(line).resolve() for line in lines if line.startswith("/")]
            # Setuptools writes such files.
            elif path.startswith("__editable__") and path.endswith("_finder.py"):
                mapping = re.search(r"^MAPPING\b.*", text_of(self.site / path), re.MULTILINE)
                for name, target in re.findall(r"'(.+?)': '(.+?)'", mapping[0] if mapping else ""):
                    suffix = "" if os.path.isdir(target) else ".py"
                    modules[name.replace(".", "/") + suffix] = Path(target + suffix).resolve()
        if not (roots or modules):
            roots = [self.source / "src" if (self.source / "src").is_dir() else self.source]
        for root in roots:
            for child in root.glob("[!.]*"):
                is_module = child.suffix in (".py", ".so") or (child / "__init__.py").exists()
                is_namespace = root != self.source or child.name in self.modules
                if is_module or (is_namespace and child.is_dir() and child.name.isidentifier()):
                    modules[child.name] = child
        return {name: path for name, path in modules.items() if path.exists()}

    def installed_files(self) -> dict[str, Path]:
        """Returns its files by their paths in a wheel, without its metadata and its entry points.

        Of an editable package, that leaves out the modules, and the files that point to them.
        """
        entry_points = configparser.ConfigParser(delimiters="=", strict=False, interpolation=None)
        entry_points.optionxform = str  # type: ignore[assignment,method-assign]
        entry_points.read_string(text_of(self.info / "entry_points.txt"))
        commands = {
            name
            for group in ("console_scripts", "gui_scripts")
            if group in entry_points
            for name in entry_points[group]
        }
        files = {}
        for name in self.recorded:
            path = Path(os.path.normpath(self.site / name))
            if not path.is_file() or "__pycache__" in path.parts or self.info in path.parents:
                continue
            if path.is_relative_to(self.site):
                is_pointer = name.endswith(".pth") or "editable" in name
                if not (self.source and is_pointer):
                    files[str(path.relative_to(self.site))] = path
            elif path.parent.name == "bin":
                if path.name not in commands:
                    files[f"{self._stem}.data/scripts/{path.name}"] = path
            elif name.startswith("../"):  # below the environment's prefix, such as share/
                files[f"{self._stem}.data/data/{re.sub(r'^([.][.]/)+', '', name)}"] = path
        return files

    @property
    def _stem(self) -> str:
        return f"{self.name}-{self.version.replace('-', '_')}"

    def pack(self, files: dict[str, Path], store: Path) -> str:
        """Returns the path of a wheel below `store`, which changes only if a file changes."""
        info = f"{self._stem}.dist-info"
        files = files | {
            f"{info}/{path.relative_to(self.info)}".replace("/PKG-INFO", "/METADATA"): path
            for path in self.info.rglob("*")
            if path.is_file() and path.name not in _OF_THE_INSTALLER
        }
        stamps = [[n, p.stat().st_size, p.stat().st_mtime_ns] for n, p in sorted(files.items())]
        tags = self.tags or ["py3-none-any"]
        parts = zip(*(tag.split("-") for tag in tags))
        tag = "-".join(".".join(dict.fromkeys(part)) for part in parts)
        name = f"{digest(stamps)}/{self._stem}-{tag}.whl"
        if (store / name).exists():
            return name
        (store / name).parent.mkdir(parents=True, exist_ok=True)
        partial = (store / name).with_suffix(f".{os.getpid()}")
        with zipfile.ZipFile(
            partial, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
        ) as wheel:
            for inner, path in files.items():
                if ".data/scripts/" in inner and (old := _PYTHON_SHEBANG.match(path.read_bytes())):
                    member = zipfile.ZipInfo.from_file(path, inner, strict_timestamps=False)
                    wheel.writestr(member, b"#!python\n" + old.string[old.end() :])
                else:
                    wheel.write(path, inner)
            lines = ["Wheel-Version: 1.0", "Root-Is-Purelib: true", *(f"Tag: {t}" for t in tags)]
            wheel.writestr(f"{info}/WHEEL", "\n".join([*lines, ""]))
            names = [*wheel.namelist(), f"{info}/RECORD"]
            wheel.writestr(f"{info}/RECORD", "".join(f'"{inner}",,\n' for inner in names))
        partial.replace(store / name)
        return name


def source_files(modules: dict[str, Path]) -> dict[str, Path]:
    """Expands the directories of editable_modules(). Code is kept even if git ignores it, because
    a build writes libraries and files such as _version.py into the source tree."""
    files = {}
    for name, top in modules.items():
        if top.is_file():
            files[name] = top
            continue
        code = [path for path in project.walk(top) if re.search(r"\.(py|so(\.\d+)*)$", path)]
        for path in {*code, *project.not_ignored(top)}:
            if (top / path).is_file() and not project.is_private(top, path):
                files[f"{name}/{path}"] = top / path
    return files


def _sites() -> list[Path]:
    """Returns the site-packages of this interpreter, in the order in which Python searches."""
    sites = {*site.getsitepackages(), site.getusersitepackages()}
    return [Path(path) for path in sys.path if path in sites]


def _packages_in(sites: Iterable[Path]) -> list[Package]:
    paths = (path for top in sites for pattern in _PATTERNS for path in sorted(top.glob(pattern)))
    return [Package.at(path) for path in paths]


def installed() -> list[Package]:
    """Returns the packages that a script can import, one for each name."""
    packages = _packages_in(sites := _sites())
    # `uv run --with` joins two environments by a .pth file that belongs to no package.
    owned = {p.site / path for p in packages for path in p.recorded if path.endswith(".pth")}
    loose = [path for top in sites for path in top.glob("*.pth") if path not in owned]
    named = re.findall(r"/[^\n\"']+/site-packages", "\n".join(map(text_of, loose)))
    packages += _packages_in(Path(path) for path in sys.path if path in named)
    by_name = {package.name: package for package in reversed(packages)}
    return [by_name[name] for name in sorted(by_name)]
