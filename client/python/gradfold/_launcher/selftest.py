"""`gradfold check` tests whether gradfold is right and fast on this device.

1. It starts a server in a temporary folder, and lets `gradfold run` run selftest_worker.py.
2. The workers write what they have found into this folder. This file needs no PyTorch.
3. It prints a report with a verdict. If the training has failed, the report has its last output.
"""

import contextlib
import json
import os
import platform
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from gradfold._launcher.options import Parser, duration, integer_from
from gradfold._version import VERSION

_TOLERANCE = 1e-3  # of the change of the weights; a device may add in any order
_SLOW = 1.25  # a step is slow if it takes so many times as long as with gloo
_LOG_LINES = 30
_STOP_SECONDS = 10  # from SIGTERM to SIGKILL
_KEPT = ("GRADFOLD_LIBRARY", "GRADFOLD_TRACE")  # other variables are for the user's own server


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


def _train(processes: int, seconds: float, folder: Path) -> str:
    """Returns why the training has failed, or ""."""
    tool = sys.argv[0]  # the program `gradfold`
    places = [os.path.dirname(tool), sysconfig.get_path("scripts"), os.environ.get("PATH", "")]
    server = shutil.which("gradfoldd", path=os.pathsep.join(places))
    if server is None:
        return "cannot start a server: gradfoldd is not in PATH. Install it"
    socket, worker = folder / "socket", Path(__file__).with_name("selftest_worker.py")
    with (
        _running(
            [
                server,
                "--listen",
                "off",
                "--admin",
                "off",
                "--unix",
                str(socket),
                "--idle-exit",
                "1m",
                "--log-level",
                "warn",
            ],
            folder / "log",
        ),
        _running(
            [
                tool,
                "run",
                "--server",
                f"unix:{socket}",
                "--job",
                "check",
                "--nproc-per-node",
                str(processes),
                str(worker),
                str(folder),
            ],
            folder / "log",
        ) as launcher,
    ):
        try:
            status = launcher.wait(seconds)
        except subprocess.TimeoutExpired:
            return f"the training has not ended within {seconds:g} s. Try a larger --timeout"
    return f"`gradfold run` has ended with exit status {status}" if status else ""


def judge(found: dict[str, Any]) -> tuple[bool, list[tuple[str, str]]]:
    """Returns whether the results of selftest_worker.py are right, and the lines of the report."""
    continued = found["first_step"] == found["stored_step"]
    near = found["error"] <= _TOLERANCE  # False for NaN
    is_right = continued and near and found["equal"]
    alone, ours, gloo = (1000 * found["seconds"][way] for way in ("alone", "gradfold", "gloo"))
    speed = "slow" if ours > _SLOW * gloo else "fast"
    word = {True: "right", False: "WRONG"}
    return is_right, [
        (
            "restart",
            f"{word[continued]}: after a killed worker, the training continued in step "
            f"{found['first_step']}; its last state was of step {found['stored_step']}",
        ),
        (
            "workers",
            f"{word[found['equal']]}: their weights have "
            f"{'the same' if found['equal'] else 'different'} bits",
        ),
        (
            "weights",
            f"{word[near]}: they differ from those of one process by {found['error']:.1e} "
            f"of their change; the limit is {_TOLERANCE:.0e}",
        ),
        (
            "speed",
            f"{speed}: a step with {found['bytes'] / 1e6:.0f} MB of gradients takes "
            f"{ours:.1f} ms; with gloo {gloo:.1f} ms, without an exchange {alone:.1f} ms",
        ),
        (
            "verdict",
            f"gradfold is right {'and' if speed == 'fast' else 'but'} {speed} here"
            if is_right
            else "gradfold is WRONG here. Do not train with it on this device",
        ),
    ]


def _read(path: Path) -> dict[str, Any] | None:
    with contextlib.suppress(FileNotFoundError, ValueError):  # its writer may have been killed
        return dict(json.loads(path.read_bytes()))
    return None


def _check(processes: int, seconds: float, folder: Path) -> bool:
    print(
        f"gradfold check: {processes} processes train, and one is killed. This takes about half "
        "a minute",
        file=sys.stderr,
    )
    failure = _train(processes, seconds, folder)
    found = None if failure else _read(folder / "results")
    is_right, judged = (
        judge(found)
        if found
        else (
            False,
            [("verdict", f"the check has FAILED: {failure or 'the training has left no results'}")],
        )
    )
    lines = [
        ("gradfold", VERSION),
        ("system", f"{platform.platform()}, {len(os.sched_getaffinity(0))} processors"),
        ("Python", platform.python_version()),
        *(_read(folder / "facts") or {}).items(),
        *judged,
    ]
    print("```", *(f"{name:9}{text}" for name, text in lines), sep="\n")
    if not is_right and (folder / "log").exists():
        log = (folder / "log").read_text("utf-8", "replace")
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
