"""One line in the user's crontab starts a script each minute. That needs no root.

A line for reboots alone would bring a killed run back weeks later, on top of newer work.
"""

import contextlib
import fcntl
import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

_SECONDS = 30.0
_DAEMONS = ("cron", "crond", "cronie", "fcron")


class CronError(Exception):
    pass


def line_for(script: Path) -> str:
    return f"* * * * * {_command(script)}"


def _command(script: Path) -> str:
    return f"/bin/sh {shlex.quote(str(script))} >/dev/null 2>&1".replace("%", r"\%")


def install(script: Path) -> None:
    """Raises CronError."""
    if "\n" in str(script):
        raise CronError("the path has a line break")
    with _editing(script) as lines:
        lines.append(line_for(script))


def remove(script: Path) -> None:
    """Removes the script's line, if possible. A line that stays does no harm without its script."""
    with contextlib.suppress(CronError), _editing(script):
        pass


def has_daemon() -> bool:
    for path in Path("/proc").glob("[0-9]*/comm"):
        with contextlib.suppress(OSError):
            if path.read_text(errors="replace").strip() in _DAEMONS:
                return True
    return False


@contextlib.contextmanager
def _editing(script: Path) -> Iterator[list[str]]:
    """Yields the lines of the table without that of the script, and then stores them."""
    with open(script.parent.with_name("crontab.lock"), "a") as lock:
        with contextlib.suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX)
        listed = _crontab("-l")
        # crontab has one exit status for an empty table and for one that it cannot read.
        is_empty = any(words in listed.stderr for words in ("no crontab for", "No such file"))
        if listed.returncode and not is_empty:
            raise CronError(listed.stderr.strip())
        before = listed.stdout.split("\n")[:-1]
        lines = [line for line in before if not line.endswith(_command(script))]
        yield lines
        if lines != before:
            stored = _crontab("-", "".join(f"{line}\n" for line in lines))
            if stored.returncode:
                raise CronError(stored.stderr.strip())


def _crontab(argument: str, table: str = "") -> "subprocess.CompletedProcess[str]":
    try:
        return subprocess.run(
            ["crontab", argument],
            input=table,
            capture_output=True,
            errors="surrogateescape",
            env=os.environ | {"LC_ALL": "C"},
            timeout=_SECONDS,
        )
    except FileNotFoundError:
        raise CronError("this machine has no cron") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise CronError(str(error)) from None
