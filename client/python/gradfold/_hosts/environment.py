"""The software that the hosts get: a description of the Python environment, and gradfold itself.

uv builds the environment. Each package that is installed here takes one of three ways:

1. The index gives the same version, if pip or uv has installed the package from an index.
2. What an index cannot give travels as it is installed, packed as a wheel again. The code of an
   editable package within the working directory travels with that directory instead.
3. A build that works only on this machine gets a *substitute*: the index's build of that version,
   with its dependencies. Examples are conda's compiled packages, and PyTorch for the CPU.

gradfold is not installed in the environment, but copied with uv as a *bundle*, and found through
PYTHONPATH. So it also works with an interpreter that a host has already.
"""

import importlib.metadata
import importlib.util
import io
import logging
import os
import re
import shutil
import sys
import sysconfig
import tarfile
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from gradfold._hosts import indexes, packages, project
from gradfold._hosts.packages import Package, digest
from gradfold._hosts.ssh import HostError
from gradfold._util import gradfoldctl

logger = logging.getLogger("gradfold.hosts")

NEEDED = ("cffi", "numpy", "xxhash")  # packages that gradfold itself needs
_PACKAGES = ("gradfold", "_gradfold_startup")
_OWN = ("gradfold", "uv")
_SCRIPT = "#!/usr/bin/env python3\nimport sys\nfrom gradfold._cli import main\nsys.exit(main())\n"
_SCANNED_CHARACTERS_MAX = 200_000  # how much of a Python file is searched for imports
# Matches a version such as 2.9.1+cu126.
_TORCH_RELEASE = re.compile(r"[\d.]+(?:post\d+)?\+(cpu|xpu|cu\d+|rocm[\d.]+)")
_TORCH_PACKAGES = ("torch", "torchaudio", "torchcodec", "torchvision")
_WELL_KNOWN_VARIABLES = re.compile(
    r"(HF|HUGGING_FACE|TRANSFORMERS|WANDB|MLFLOW|MODELSCOPE|NCCL|PYTORCH|ACCELERATE)_\w+"
    r"|\w+_VISIBLE_DEVICES|\w*(MAX|MIN)_PIXELS|TOKENIZERS_PARALLELISM|(?i:https?_proxy)"
)


@dataclass
class Environment:
    """A description of the Python environment that uv installs on each host.

    Attributes:
        python: The path of --python, or the version that uv uses, such as "3.11".
        files: What uv reads, by the names of the files. requirements.txt has the packages of the
            index. The run cannot start without those of substitutes.txt, but can without those of
            optional.txt, which are substitutes, too.
        options: Further ones of `uv pip install`.
        wheels: The paths of the packed packages, below the directory of wheels.
        roots: For PYTHONPATH, relative to the working directory: its own editable packages.
        sources: The files of those editable packages, of which git may ignore some.
        index_variables: Make uv use the user's indexes. They may hold passwords.
    """

    python: str
    is_given: bool = False
    files: dict[str, str] = field(default_factory=dict)
    options: list[str] = field(default_factory=list)
    wheels: list[str] = field(default_factory=list)
    roots: list[str] = field(default_factory=list)
    sources: list[str] = field(default_factory=list)
    index_variables: dict[str, str] = field(default_factory=dict)

    @property
    def name(self) -> str:
        return digest([self.python, self.files, self.options, *self.wheels])


def describe(directory: Path, python: str | None, store: Path) -> Environment:
    """Packs the packages that no index has into `store`, and logs what travels in which way.

    Raises:
        HostError: The script needs a package that cannot travel.
    """
    own = indexes.find(directory)
    if own.hosts:
        logger.info("the hosts use your package index at %s", project.listed(own.hosts))
    if python:
        return Environment(python, is_given=True, index_variables=own.variables)
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    environment = Environment(version, index_variables=own.variables)
    plan = _plan_packages(directory, own, environment)
    for name, lines in plan.lines.items():
        environment.files[name] = "".join(f"{line}\n" for line in lines)
    environment.wheels = [package.pack(files, store) for package, files in plan.to_pack]
    _add_python_path(environment, directory)
    _log_plan(plan, environment, store)
    return environment


@dataclass
class _PackagePlan:
    """How the installed packages get to the hosts.

    Attributes:
        lines: The requirements for the index, by the name of their file.
        to_pack: The packages that travel as wheels, each with its files.
        substituted: The names of the packages that the hosts get in the index's build.
        left_out: The names of the packages that the hosts do not get.
    """

    lines: dict[str, list[str]]
    to_pack: list[tuple[Package, dict[str, Path]]] = field(default_factory=list)
    substituted: list[str] = field(default_factory=list)
    left_out: list[str] = field(default_factory=list)


def _plan_packages(directory: Path, own: indexes.Indexes, environment: Environment) -> _PackagePlan:
    """Also adds editable code and PyTorch's backend to the environment. Raises HostError."""
    installed = [package for package in packages.installed() if package.name not in _OWN]
    needed = _needed(installed, directory)
    plan = _PackagePlan({"requirements.txt": [], "substitutes.txt": [], "optional.txt": []})
    lost = []
    for package in installed:
        name, release = package.name, _TORCH_RELEASE.fullmatch(package.version)
        build = release[1] if release and (name in _TORCH_PACKAGES or release[1] == "cpu") else ""
        if package.source:
            if modules := package.editable_modules():
                code = _place_editable(modules, directory, environment)
                plan.to_pack.append((package, package.installed_files() | code))
            elif name in needed and not package.source.is_dir():
                lost.append(f"{name} (editable, in {package.source})")
            else:
                plan.left_out.append(name)
        elif _is_of_system(package) and name not in needed:
            plan.left_out.append(name)
        elif build == "cpu" or _is_of_system(package) or _is_bound_to_conda(package):
            file = "substitutes.txt" if name in needed else "optional.txt"
            plan.lines[file].append(f"{name}=={package.version.partition('+')[0]}")
            plan.substituted.append(name)
        elif package.recorded and not build and _is_in_no_index(package, own):
            plan.to_pack.append((package, package.installed_files()))
        else:
            plan.lines["requirements.txt"].append(f"{name}=={package.version}")
            if name == "torch" and build:
                environment.options = [f"--torch-backend={build}"]
    if lost:
        raise HostError(
            f"cannot send {project.listed(lost)}: the source directory is gone. Install the "
            "package again, or uninstall it"
        )
    return plan


def _add_python_path(environment: Environment, directory: Path) -> None:
    """Adds the entries of PYTHONPATH that lie within the project to the environment's roots."""
    for entry in filter(None, os.environ.get("PYTHONPATH", "").split(":")):
        if not project.is_outside(root := os.path.relpath(os.path.realpath(entry), directory)):
            environment.roots.append(root)
    environment.roots = list(dict.fromkeys(environment.roots))


def _log_plan(plan: _PackagePlan, environment: Environment, store: Path) -> None:
    if plan.to_pack:
        names = project.listed([package.name for package, _ in plan.to_pack])
        size = sum((store / wheel).stat().st_size for wheel in environment.wheels)
        logger.info(
            "packages that are copied from this machine's installation (%.1f MB): %s",
            size / 1e6,
            names,
        )
    if plan.substituted:
        names = project.listed(plan.substituted)
        logger.info(
            "packages that the hosts install from the index instead of your build: %s", names
        )
    if plan.left_out:
        logger.info(
            "packages that seem unused, and are not sent: %s", project.listed(plan.left_out)
        )


def _is_of_system(package: Package) -> bool:
    """True for a package of apt or dnf, or of `setup.py install`: its files are not listed."""
    has_list = package.recorded or (package.info / "installed-files.txt").exists()
    if package.installer in ("pip", "uv", "conda") or package.source:
        return False
    if (Path(sys.base_prefix) / "conda-meta").exists() and package.info.suffix == ".egg-info":
        return False
    is_in_system = package.site.is_relative_to("/usr/lib")
    return not has_list or is_in_system or package.installer in ("debian", "rpm")


def _is_bound_to_conda(package: Package) -> bool:
    """True if conda's package cannot be packed: it uses conda's libraries, or lists no files."""
    if package.info.suffix == ".egg-info":
        return not (package.info / "installed-files.txt").exists()
    return package.installer == "conda" and (package.is_compiled or not package.recorded)


def _is_in_no_index(package: Package, own: indexes.Indexes) -> bool:
    is_built_here = any("-linux_" in tag for tag in package.tags)  # an index has manylinux_
    return (
        package.has_url
        or package.installer == "conda"
        or is_built_here
        or (package.info / "uv_build.json").exists()
        or "+" in package.version
        or own.has_local(package.name, package.version)
    )


def _needed(installed: list[Package], directory: Path) -> set[str]:
    """Returns the packages that the project imports or that pip's packages require, and theirs."""
    imported = {"torch", *NEEDED}
    for path in project.not_ignored(directory):
        is_code = path.endswith(".py") and (directory / path).is_file()
        if is_code and not project.is_private(directory, path):
            with open(directory / path, encoding="utf-8", errors="replace") as file:
                text = file.read(_SCANNED_CHARACTERS_MAX)
            imported.update(re.findall(r"(?m)^[ \t]*from +(\w+)", text))
            for names in re.findall(r"(?m)^[ \t]*import +([\w., ]+)", text):
                imported.update(re.findall(r"(?:^|,) *(\w+)", names))
    by_name = {package.name: package for package in installed}
    pending = [package.name for package in installed if package.modules & imported]
    for package in installed:
        if package.installer in ("pip", "uv") or package.source:
            pending += package.requirements
    needed = set()
    while pending:
        if (name := pending.pop()) in by_name and name not in needed:
            needed.add(name)
            pending += by_name[name].requirements
    return needed


def _place_editable(
    modules: dict[str, Path], directory: Path, environment: Environment
) -> dict[str, Path]:
    """Returns the files for the package's wheel. Modules of the working directory stay out of it,
    so that an edit does not build the environment again."""
    packed: dict[str, Path] = {}
    for name, path in modules.items():
        relative = os.path.relpath(path, directory)
        files = packages.source_files({name: path})
        is_sent = not (project.is_outside(relative) or project.is_private(directory, relative))
        if is_sent and path.name == name:
            environment.roots.append(os.path.dirname(relative) or ".")
            environment.sources += [os.path.relpath(file, directory) for file in files.values()]
        else:
            packed |= files
    return packed


def report_variables(sent: Collection[str]) -> None:
    """Logs the names of well-known variables that are set here, and that the hosts do not get."""
    names = sorted(filter(_WELL_KNOWN_VARIABLES.fullmatch, os.environ.keys() - set(sent)))
    if names:
        logger.info(
            "environment variables that are not sent: %s. --env NAME sends one",
            project.listed(names, 12),
        )


def installed_bytes() -> int:
    """The size of this machine's packages, as an estimate for the hosts."""
    return sum(package.size_bytes for package in packages.installed())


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
    bundle = directory / f"{digest(stamps)}.tar"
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
