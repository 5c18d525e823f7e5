"""`gradfold checkpoints` and `gradfold export`.

Both read the files of `gradfold run`, and need no running job. The checkpoint of an elastic job is
on its server, so `gradfold export` leaves that to gradfoldctl.
"""

import argparse
import contextlib
import glob
import importlib.util
import logging
import os
import shlex
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from gradfold._checkpoint.storage.archive import OlderFormat, UnknownFormat
from gradfold._checkpoint.storage.local_store import (
    CHANGED_MARK,
    LAST_MARK,
    ArchiveSet,
    LocalStore,
    position_of,
)
from gradfold._checkpoint.storage.manifest import Manifest
from gradfold._hosts import export as hosts
from gradfold._hosts.record import Record
from gradfold._launcher.errors import LaunchError
from gradfold._launcher.identity import Identity
from gradfold._launcher.options import Parser, integer_from
from gradfold._launcher.storage.checkpoint_directory import (
    PREVIOUS,
    MachineDirectory,
    check_release,
    choose_generation,
    default_root,
    known_roots,
    machine_directories,
    mirrored_files,
    read_record,
    stat_files,
)
from gradfold._runs.run_directory import AGENT_VARIABLE
from gradfold._util import env, gradfoldctl
from gradfold._util.exit_status import ExitStatus

logger = logging.getLogger(__name__)

_ELASTIC_SUFFIX = ".npz"


def _add_root_option(parser: Parser) -> None:
    parser.add(
        "--checkpoint-dir",
        env.CHECKPOINT_DIR,
        type=Path,
        default=default_root(),
        metavar="DIR",
        help="as for gradfold run [default: ~/.local/state/gradfold-checkpoints]",
    )


def checkpoints(argv: Sequence[str]) -> int:
    parser = Parser(
        "checkpoints",
        "[JOB]...",
        "Lists the checkpoint files of all jobs or of some, or deletes them.",
    )
    _add_root_option(parser)
    parser.add("--delete", action="store_true", help="delete the checkpoints of the named jobs")
    parser.add_argument("jobs", nargs="*", metavar="JOB")
    args = parser.parse_intermixed_args(argv)
    if args.delete and not args.jobs:
        parser.error("--delete needs the names of jobs")
    jobs = [_job_directory(args.checkpoint_dir, name) for name in args.jobs]
    if args.delete:
        _delete(jobs)
    elif jobs:
        _list({args.checkpoint_dir: jobs})
    else:
        roots = known_roots() if args.checkpoint_dir == default_root() else [args.checkpoint_dir]
        _list({root: sorted(root.glob("*")) for root in roots})
    return 0


def _parse_export(argv: Sequence[str]) -> argparse.Namespace:
    parser = Parser(
        "export",
        "JOB FILE | DIRECTORY... FILE",
        "Writes the weights of the newest checkpoint. FILE is a .npz file for an elastic job. For "
        "a job of gradfold run, it is a .safetensors file, a .pt file, or a directory for "
        "from_pretrained(). With FSDP2, name directories that together have all shards.",
    )
    parser.add(
        "-o --output", metavar="FILE", help="the file to write, in place of the operand FILE"
    )
    parser.begin_group("for a job of gradfold run")
    _add_root_option(parser)
    parser.add(
        "--model",
        type=integer_from(0),
        default=0,
        metavar="N",
        help="index of the model among those passed to steps() [default: 0]",
    )
    parser.begin_group("for an elastic job, as in gradfoldctl export")
    parser.add("-s --server", metavar="ADDRESS", help="the server that has the job")
    parser.add("-t --timeout", metavar="TIME", help="how long to wait for the server")
    parser.add("-f --force", action="store_true", help="replace an existing file")
    parser.add("-q --quiet", action="store_true", help="print only errors")
    parser.add_argument("sources", nargs="+", metavar="SOURCE")
    args = parser.parse_intermixed_args(argv)
    if args.output is None:
        if len(args.sources) == 1 or _files(Path(args.sources[-1])):
            parser.error("FILE is missing: gradfold export JOB FILE")
        args.output = args.sources.pop()
    args.is_elastic = args.output.endswith(_ELASTIC_SUFFIX)
    if args.is_elastic and (len(args.sources) > 1 or args.model):
        parser.error(
            f"cannot write '{args.output}' from several sources or with --model: a .npz file is "
            "for one elastic job"
        )
    if not args.is_elastic and (options := _server_options(args)):
        parser.error(f"cannot use {options[0]}: it is for the .npz file of an elastic job")
    return args


def _server_options(args: argparse.Namespace) -> list[str]:
    values = {"--server": args.server, "--timeout": args.timeout}
    switches = {"--force": args.force, "--quiet": args.quiet}
    options = [f"{name}={value}" for name, value in values.items() if value is not None]
    return options + [name for name, is_on in switches.items() if is_on]


def export(argv: Sequence[str]) -> int:
    """The name of the output tells the kind of job, because jobs of both kinds may share a name."""
    args = _parse_export(argv)
    name = args.sources[0]
    is_here = _files(Path(name)) or _files(args.checkpoint_dir / name)
    if args.is_elastic:
        if is_here:
            logger.warning(
                "a .npz file is for an elastic job, so the server is asked for '%s'. To export the "
                "job of gradfold run with that name, write a .pt or .safetensors file",
                name,
            )
        gradfoldctl.replace_process(["export", *_server_options(args), "--", name, args.output])
    if len(args.sources) == 1 and not (is_here or os.environ.get(AGENT_VARIABLE)):
        if run := Record.find(name):
            return hosts.export(run, Path(args.output), ["--model", str(args.model)])
        if not machine_directories(args.checkpoint_dir / name):
            raise LaunchError(
                f"cannot find job '{name}' in '{args.checkpoint_dir}': `gradfold checkpoints` "
                "lists the jobs of gradfold run. To export an elastic job, write a .npz file",
                ExitStatus.FILE,
            )
    return _export_from_files(args)


def _export_from_files(args: argparse.Namespace) -> int:
    directories = [
        Path(name) if _files(Path(name)) else _job_directory(args.checkpoint_dir, name)
        for name in args.sources
    ]
    archives = _open(directories)
    if not archives.archives and any(map(mirrored_files, directories)):
        raise LaunchError(
            "cannot export this job: gradfold has only copies of the files that the script has "
            "saved itself. Use these files, with DeepSpeed's zero_to_fp32.py if they are shards",
            ExitStatus.FILE,
        )
    if importlib.util.find_spec("torch") is None:
        raise LaunchError("cannot find PyTorch: activate the environment of your script")
    from gradfold._checkpoint.export import model_files
    from gradfold._checkpoint.export.model import MissingBlobs, read_model

    for manifest in _newest_first(archives):
        _check_readable(archives, manifest)
        try:
            count = model_files.write(read_model(archives, manifest, args.model), args.output)
        except MissingBlobs as error:
            logger.warning("%s", error)
            continue
        except (TypeError, ValueError) as error:
            raise LaunchError(f"cannot export step {manifest.step}: {error}") from None
        except OSError as error:
            problem = f"cannot write '{args.output}': {error.strerror or error}"
            raise LaunchError(problem, ExitStatus.FILE) from None
        logger.info("wrote %d tensors of step %d to %s", count, manifest.step, args.output)
        if not manifest.is_final:
            logger.info("these are not the final weights: the loop had not ended at that step")
        elif any((path.parent / CHANGED_MARK).exists() for path in _paths_of(archives, manifest)):
            logger.warning(
                "the export lacks what a callback has done to the weights at the end of the "
                "training, such as averaging them. Only the script's own save has that"
            )
        return 0
    _check_readable(archives, None)
    raise LaunchError(
        "cannot find a complete checkpoint: copy the job's directories from the other machines, "
        "and name them, too",
        ExitStatus.FILE,
    )


def _paths_of(archives: ArchiveSet, manifest: Manifest) -> list[Path]:
    return [path for path, archive in archives.archives.items() if archive.manifest == manifest]


def _check_readable(archives: ArchiveSet, manifest: Manifest | None) -> None:
    """Raises LaunchError if a file that cannot be read may be newer than this checkpoint."""
    for path, problem in archives.unreadable.items():
        is_older = (
            manifest is not None
            and path.parent.name in {own.parent.name for own in _paths_of(archives, manifest)}
            and position_of(path) <= (manifest.step, manifest.is_final)
        )
        if not is_older:
            raise LaunchError(problem, ExitStatus.FILE)


def _job_directory(root: Path, name: str) -> Path:
    if not machine_directories(root / name):
        raise LaunchError(
            f"cannot find job '{name}' in '{root}': `gradfold checkpoints` lists the jobs",
            ExitStatus.FILE,
        )
    return root / name


def _files(directory: Path) -> list[Path]:
    """Returns the files of a job's directory, or of a directory within it."""
    patterns = "step*.ckpt", "generation*/*.ckpt", "machine-*/generation*/*.ckpt"
    return [path for pattern in patterns for path in sorted(directory.glob(pattern))]


def _open(directories: Iterable[Path]) -> ArchiveSet:
    archives = ArchiveSet()
    for directory in directories:
        for path in _files(directory):
            check_release(path.absolute().parent.parent)
            archives.add(path)
    return archives


def _newest_first(archives: ArchiveSet) -> list[Manifest]:
    """Returns the checkpoints of the last loop, in the run that `gradfold run` would continue."""
    machines = {path.absolute().parent.parent for path in archives.archives}
    recorded = {choose_generation(LocalStore(path), read_record(path)) for path in machines}
    present = {manifest.generation for manifest in archives.manifests}
    generation = max(recorded & present or present, default=0)
    manifests = [m for m in archives.manifests if m.generation == generation]
    marked = [
        manifest.loop
        for manifest in manifests
        if any((path.parent / LAST_MARK).exists() for path in _paths_of(archives, manifest))
    ]
    loop = min(marked) if marked else max((m.loop for m in manifests), default=0)
    manifests = [m for m in manifests if m.loop == loop]
    return sorted(manifests, key=lambda manifest: manifest.progress, reverse=True)


def _list(jobs_by_root: dict[Path, list[Path]]) -> None:
    """Prints a table for each root that has checkpoint files, and their total size."""
    sizes = []
    for root, jobs in jobs_by_root.items():
        files = {job: stats for job in jobs if (stats := stat_files(job))}
        if files:
            option = "" if root == default_root() else "--checkpoint-dir "
            print(f"In {option}{root}:")
            heading = "JOB", "STEP", "STATE", "SIZE", "WRITTEN", "STARTED IN", "COMMAND"
            _print_table([heading, *(_row(job, stats) for job, stats in files.items())])
            print()
            sizes += [stat.st_size for stats in files.values() for stat in stats]
    if sizes:
        print(f"Total: {sum(sizes) / 1e6:,.1f} MB")
    else:
        logger.info("there is no checkpoint file in '%s'", next(iter(jobs_by_root)))


def _row(job: Path, stats: list[os.stat_result]) -> tuple[str, ...]:
    records = [read_record(path) for path in machine_directories(job)]
    identity = next((record.identity for record in records if record.identity.script), Identity())
    command = f"{identity.script} {shlex.join(identity.arguments)}"
    archives, refusal = None, ""
    try:
        archives = _open([job])
    except OlderFormat:
        refusal = "older format"
    except UnknownFormat:
        refusal = "newer format"
    manifests = _newest_first(archives) if archives else []
    if archives is None:
        state = refusal
    elif archives.damage:
        state = "damaged"
    elif archives.unreadable:
        state = "unreadable"
    elif any(record.finished_at for record in records):
        state = "finished"
    else:
        state = "unfinished"
    return (
        job.name,
        str(manifests[0].step) if manifests else "-",
        state,
        f"{sum(stat.st_size for stat in stats) / 1e6:,.1f} MB",
        time.strftime("%Y-%m-%d %H:%M", time.localtime(max(stat.st_mtime for stat in stats))),
        identity.directory or "-",
        command.replace("\n", " ").strip() or "-",
    )


def _print_table(rows: list[tuple[str, ...]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())


def _delete(jobs: list[Path]) -> None:
    """Deletes nothing if one of the jobs is running."""
    paths = {path for job in jobs for path in machine_directories(job)}
    with contextlib.ExitStack() as stack:
        try:
            locked = [stack.enter_context(contextlib.closing(MachineDirectory(p))) for p in paths]
        except BlockingIOError as error:
            raise LaunchError(f"cannot delete a running job: {error}") from None
        for directory in locked:
            directory.delete()
    for job in jobs:
        if _files(job):
            raise LaunchError(f"cannot delete all files in '{job}'", ExitStatus.FILE)
        logger.info("deleted the checkpoints of job '%s'", job.name)
        set_aside = sorted(job.parent.glob(f"{glob.escape(job.name)}{PREVIOUS}*"))
        if names := [path.name for path in set_aside if stat_files(path)]:
            logger.info("the runs that --fresh has set aside stay: %s", " ".join(names))
