"""`gradfold check` tests whether gradfold is right on this machine's GPUs, and how fast it is.

1. It lets `gradfold run --backend gradfold` run check_script.py, with a temporary directory.
2. If each worker has a GPU, it repeats that with --backend native, which one machine gets by
   default. So NCCL makes the same training.
3. The workers write their results into the directory. This file needs no PyTorch.
4. It tests whether the installed libraries have all names of _gradfold_startup/patches.py.
5. It prints a report with a verdict. If a training has failed, the report has its last output.
"""

import contextlib
import json
import os
import platform
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gradfold._launcher.options import Parser, duration, integer_from
from gradfold._util import env
from gradfold._version import VERSION

# Allowed error relative to the change of the weights; a device may add in any order.
_TOLERANCE = 1e-3
_SLOW = 2.0  # a step is slow if it takes so many times as long as with gloo
_MEMORY_GROWTH = 1.1  # allowed factor by which the GPU's peak memory grows after a restart
_PINNED_BYTES_MAX = 256 << 20
_LOG_LINES = 30
_STOP_SECONDS = 10  # time from SIGTERM to SIGKILL
_KEPT = (env.LIBRARY, env.TRACE)  # other variables are for the user's own server
_REPORT = """
import pathlib, sys
sys.path = [path for path in sys.path if path]  # the user's files could hide a library
from _gradfold_startup import patches
pathlib.Path(sys.argv[1]).write_text(patches.report(), "utf-8")
"""


class CheckFailed(Exception):
    """The training run of the check did not finish."""


@dataclass(frozen=True)
class Results:
    """What check_script.py writes as JSON."""

    first_step: int  # the first step after the restart
    checkpoint_step: int
    bytes: int  # size of the gradients
    equal: bool  # all ranks have bitwise identical weights
    error: float  # the distance to the weights of one process, relative to their change
    seconds: dict[str, float]  # time per step for "alone", "backend" and "gloo"
    gpus: int
    peak_bytes: list[int]  # peak memory of the GPU, before and after the restart
    pinned_bytes: int
    # Distance of a native run's weights from gradfold's, measured like `error`.
    distance: float | None = None


@contextlib.contextmanager
def _running(command: list[str], log: Path) -> Iterator["subprocess.Popen[bytes]"]:
    variables = {
        name: value
        for name, value in os.environ.items()
        if name in _KEPT or not name.startswith("GRADFOLD")
    }
    with (
        open(log, "ab") as file,
        subprocess.Popen(
            command, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file
        ) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(_STOP_SECONDS)
            process.kill()


def _train(backend: str, processes: int, seconds: float, directory: Path) -> Results:
    """Runs the workers. Raises CheckFailed if they produce no results."""
    gradfold = [sys.executable, sys.argv[0]]  # the console script
    worker = Path(__file__).with_name("check_script.py")
    run = [*gradfold, "run", "--standalone", "--checkpoint-dir", str(directory)]
    run += ["--backend", backend, "--max-restarts", "1", "--nproc-per-node", str(processes)]
    run += [str(worker), str(directory), backend]
    with _running(run, directory / "log") as launcher:
        try:
            status = launcher.wait(seconds)
        except subprocess.TimeoutExpired:
            raise CheckFailed(
                f"training has not ended within {seconds:g} s. Try a larger --timeout"
            ) from None
    if status:
        raise CheckFailed(f"`gradfold run --backend {backend}` has ended with status {status}")
    results = _read(directory / f"results-{backend}")
    if not results:
        raise CheckFailed("the workers have written no results")
    return Results(**results)


def _findings(results: Results) -> dict[str, tuple[bool, str]]:
    """Returns whether each result of one training is right, and its description."""
    findings = {
        "restart": (
            results.first_step == results.checkpoint_step,
            f"after a killed worker, training resumed from step {results.first_step}; its last "
            f"checkpoint was of step {results.checkpoint_step}",
        ),
        "workers": (
            results.equal,
            f"their weights are {'bitwise identical' if results.equal else 'different'}",
        ),
        "weights": (
            results.error <= _TOLERANCE,  # False for NaN
            f"they differ from those of one process by {results.error:.1e} of their change; the "
            f"limit is {_TOLERANCE:.0e}",
        ),
    }
    if results.gpus:
        before, after = results.peak_bytes
        findings["memory"] = (
            after <= _MEMORY_GROWTH * before and results.pinned_bytes <= _PINNED_BYTES_MAX,
            f"{before >> 20} MiB of the GPU before the restart, and {after >> 20} MiB after it; "
            f"{results.pinned_bytes >> 20} MiB are pinned",
        )
    return findings


def judge(results: Results, native: Results | None = None) -> tuple[bool, dict[str, str]]:
    """Returns whether the results are right, and the lines of the report by their labels."""
    findings = _findings(results)
    findings["scripts"] = True, "DDP, FSDP2, objects and subgroups work with each name of a backend"
    if native:
        wrong = [
            f"{name}: {text}" for name, (is_ok, text) in _findings(native).items() if not is_ok
        ]
        findings["NCCL"] = (
            not wrong and native.distance is not None and native.distance <= _TOLERANCE,
            "; ".join(wrong) or f"its weights differ from gradfold's by {native.distance:.1e}",
        )
    is_right = all(is_ok for is_ok, _ in findings.values())
    lines = {
        name: f"{'right' if is_ok else 'WRONG'}: {text}" for name, (is_ok, text) in findings.items()
    }
    alone, ours, gloo = (1000 * results.seconds[mode] for mode in ("alone", "backend", "gloo"))
    with_nccl = f"with NCCL {1000 * native.seconds['backend']:.1f} ms, " if native else ""
    lines["speed"] = (
        f"a step with {results.bytes / 1e6:.0f} MB of gradients takes {ours:.1f} ms; {with_nccl}"
        f"with gloo {gloo:.1f} ms, without all-reduce {alone:.1f} ms"
    )
    if not is_right:
        lines["verdict"] = "gradfold is WRONG here. Do not train with it on this device"
    elif not results.gpus:
        lines["verdict"] = "PyTorch sees NO GPU, so none was tested. gradfold is right on the CPU"
    else:
        lines["verdict"] = f"gradfold is right{' but slow' if ours > _SLOW * gloo else ''} here"
    return is_right, lines


def _read(path: Path) -> dict[str, Any] | None:
    # The file's writer may have been killed.
    with contextlib.suppress(FileNotFoundError, ValueError):
        return dict(json.loads(path.read_bytes()))
    return None


def _check_patches(seconds: float) -> str:
    """Tests the table of patches in another process, because that imports all libraries."""
    with tempfile.TemporaryDirectory(prefix="gradfold-") as directory:
        path = Path(directory, "report")  # libraries print during their import
        with _running([sys.executable, "-c", _REPORT, str(path)], Path(os.devnull)) as process:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(seconds)
        report = path.read_text("utf-8") if path.exists() else ""
    return report or "not tested: the import of the libraries has failed, or took too long"


def _check(processes: int, seconds: float, directory: Path) -> bool:
    print(
        f"gradfold check: {processes} processes train, and one is killed. This takes about "
        "a minute",
        file=sys.stderr,
    )
    try:
        results, native = _train("gradfold", processes, seconds, directory), None
        if results.gpus >= processes:
            native = _train("native", processes, seconds, directory)
        is_right, judged = judge(results, native)
    except CheckFailed as error:
        is_right, judged = False, {"verdict": f"the check has FAILED: {error}"}
    lines = [
        ("gradfold", VERSION),
        ("system", f"{platform.platform()}, {len(os.sched_getaffinity(0))} CPUs"),
        ("Python", platform.python_version()),
        *(_read(directory / "facts") or {}).items(),
        *(("patches", line) for line in _check_patches(seconds).splitlines()),
        *judged.items(),
    ]
    print("```", *(f"{name:9}{text}" for name, text in lines), sep="\n")
    if not is_right and (directory / "log").exists():
        log = (directory / "log").read_text("utf-8", "replace")
        print("", "The last output of the training:", *log.splitlines()[-_LOG_LINES:], sep="\n")
    print("```")
    return is_right


def main(argv: Sequence[str]) -> int:
    parser = Parser(
        "check",
        "",
        "Trains a small model on your GPU or CPU, kills a worker meanwhile, and compares the "
        "weights with those of one process, and with NCCL's. Prints a report for an issue.",
    )
    parser.add(
        "--nproc-per-node",
        type=integer_from(2),
        default=2,
        metavar="N",
        help="number of workers; they share GPUs if there are too few [default: 2]",
    )
    parser.add(
        "-t --timeout",
        type=duration,
        default="5m",
        metavar="TIME",
        help="time after which the check fails [default: 5m]",
    )
    args = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="gradfold-") as directory:
        return 0 if _check(args.nproc_per_node, args.timeout, Path(directory)) else 1
