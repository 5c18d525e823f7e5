"""Reads the reports that this user's launchers keep in files on this machine."""

import json
import time
from pathlib import Path
from typing import Any

from gradfold._util.files import is_locked, state_home

Run = dict[str, Any]

_READS = 3  # attempts to read a file that its launcher is just overwriting
OLD_SECONDS = 15  # the age from which a report says how old it is
_FINAL_STATES = ("finished", "failed", "stopped")


def time_of(run: Run) -> float:
    seconds = run.get("time")
    return seconds if isinstance(seconds, int | float) and 0 < seconds < 2**63 else 0


def age_seconds(run: Run) -> int:
    return int(int(time.time()) - time_of(run))


def _read_run(path: Path) -> Run | None:
    """A launcher locks its file for as long as it runs. On a file system without locks, a new
    report shows that the launcher runs."""
    run = None
    with open(path, "rb", buffering=0) as file:
        has_launcher = is_locked(file)
        for _ in range(_READS):
            file.seek(0)
            try:
                run = json.loads(file.read())
                break
            except (ValueError, RecursionError):
                continue
    if not isinstance(run, dict):
        return None
    has_ended = run.get("state") in _FINAL_STATES
    if has_launcher is None:
        has_launcher = age_seconds(run) < OLD_SECONDS and not has_ended
    run["has_launcher"] = has_launcher
    if not has_launcher and not has_ended:
        run.update(state="unknown", detail="(its launcher here was killed)")
    return run


def _is_same_run(run: Run, other: Run) -> bool:
    """The machines of one job may share a home directory. But two launchers that run on one
    machine are two runs, also with the same name."""
    both_run = run["has_launcher"] and other["has_launcher"]
    run_side_by_side = both_run and run.get("host") == other.get("host")
    return run.get("name") == other.get("name") and not run_side_by_side


def runs_of_this_machine() -> list[Run]:
    """Returns the runs with a launcher first, and then the newest."""
    reports = []
    for path in sorted((state_home() / "gradfold-status").glob("*.json")):
        try:
            report = _read_run(path)
        except OSError:  # a launcher has just deleted an expired file
            continue
        if report is not None:
            reports.append(report)
    runs: list[Run] = []
    for report in sorted(reports, key=lambda run: (not run["has_launcher"], -time_of(run))):
        if not any(_is_same_run(report, run) for run in runs):
            runs.append(report)
    return runs
