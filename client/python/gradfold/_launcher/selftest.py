"""`gradfold check` tests whether gradfold is right and fast on this device.

1. It lets `gradfold run` run selftest_worker.py, with a temporary directory.
2. The workers write their results into this directory. This file needs no PyTorch.
3. It prints a report with a verdict. If training has failed, the report has its last output.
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

from gradfold._client import env
from gradfold._launcher.options import Parser, duration, integer_from
from gradfold._version import VERSION

_TOLERANCE = 1e-3  # of the change of the weights; a device may add in any order
_SLOW = 1.25  # a step is slow if it takes so many times as long as with gloo
_LOG_LINES = 30
_STOP_SECONDS = 10  # from SIGTERM to SIGKILL
_KEPT = (env.LIBRARY, env.TRACE)  # other variables are for the user's own server


class CheckFailed(Exception):
    """The training run of the check did not finish."""


@dataclass(frozen=True)
class Results:
    """What selftest_worker.py writes as JSON."""

    first_step: int  # after the restart
    checkpoint_step: int
    bytes: int  # of the gradients
    equal: bool  # all ranks have bitwise identical weights
    error: float  # the distance to the weights of one process, relative to their change
    seconds: dict[str, float]  # per step: "alone", "gradfold" and "gloo"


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


def _train(processes: int, seconds: float, directory: Path) -> Results:
    """Runs the workers. Raises CheckFailed if they produce no results."""
    tool = sys.argv[0]  # the program `gradfold`
    worker = Path(__file__).with_name("selftest_worker.py")
    run = [tool, "run", "--standalone", "--checkpoint-dir", str(directory)]
    run += ["--nproc-per-node", str(processes), str(worker), str(directory)]
    with _running(run, directory / "log") as launcher:
        try:
            status = launcher.wait(seconds)
        except subprocess.TimeoutExpired:
            raise CheckFailed(
                f"training has not ended within {seconds:g} s. Try a larger --timeout"
            ) from None
    if status:
        raise CheckFailed(f"`gradfold run` has ended with exit status {status}")
    results = _read(directory / "results")
    if not results:
        raise CheckFailed("the workers have written no results")
    return Results(**results)


def judge(results: Results) -> tuple[bool, dict[str, str]]:
    """Returns whether the results are right, and the lines of the report by their labels."""
    has_resumed = results.first_step == results.checkpoint_step
    is_close = results.error <= _TOLERANCE  # False for NaN
    is_right = has_resumed and is_close and results.equal
    alone, ours, gloo = (1000 * results.seconds[mode] for mode in ("alone", "gradfold", "gloo"))
    is_slow = ours > _SLOW * gloo
    if not is_right:
        verdict = "gradfold is WRONG here. Do not train with it on this device"
    elif is_slow:
        verdict = "gradfold is right but slow here"
    else:
        verdict = "gradfold is right and fast here"
    word = {True: "right", False: "WRONG"}
    return is_right, {
        "restart": (
            f"{word[has_resumed]}: after a killed worker, training resumed from step "
            f"{results.first_step}; its last checkpoint was of step {results.checkpoint_step}"
        ),
        "workers": (
            f"{word[results.equal]}: their weights are "
            f"{'bitwise identical' if results.equal else 'different'}"
        ),
        "weights": (
            f"{word[is_close]}: they differ from those of one process by {results.error:.1e} "
            f"of their change; the limit is {_TOLERANCE:.0e}"
        ),
        "speed": (
            f"{'slow' if is_slow else 'fast'}: a step with {results.bytes / 1e6:.0f} MB of "
            f"gradients takes {ours:.1f} ms; with gloo {gloo:.1f} ms, "
            f"without all-reduce {alone:.1f} ms"
        ),
        "verdict": verdict,
    }


def _read(path: Path) -> dict[str, Any] | None:
    with contextlib.suppress(FileNotFoundError, ValueError):  # its writer may have been killed
        return dict(json.loads(path.read_bytes()))
    return None


def _check(processes: int, seconds: float, directory: Path) -> bool:
    print(
        f"gradfold check: {processes} processes train, and one is killed. This takes about half "
        "a minute",
        file=sys.stderr,
    )
    try:
        is_right, judged = judge(_train(processes, seconds, directory))
    except CheckFailed as error:
        is_right, judged = False, {"verdict": f"the check has FAILED: {error}"}
    lines = [
        ("gradfold", VERSION),
        ("system", f"{platform.platform()}, {len(os.sched_getaffinity(0))} CPUs"),
        ("Python", platform.python_version()),
        *(_read(directory / "facts") or {}).items(),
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
        "weights with those of one process. Prints a report for an issue.",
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
