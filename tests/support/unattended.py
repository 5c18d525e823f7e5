"""A home directory stands for a machine on which runs go on in the background."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

from harness import SUPPORT
from network import environment
from server import wait_until

IMPATIENT = os.path.join(SUPPORT, "impatient")


class Home:
    """enter: the words before a command that runs on the machine"""

    def __init__(self, folder, enter=()):
        self.folder, self.enter = Path(folder), list(enter)
        self.state = self.folder / ".local/state"
        self.variables = environment(folder)
        for name in ("PATH", "PYTHONPATH"):
            self.variables[name] = f"{IMPATIENT}{os.pathsep}{self.variables[name]}"

    def gradfold(self, *words):
        """Returns the exit status, and all output."""
        done = subprocess.run(
            [*self.enter, "gradfold", *words],
            cwd=self.folder,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=600,
        )
        return done.returncode, done.stdout

    def processes(self, variable=""):
        """The ids of all that have this home directory, and the variable."""
        found = []
        for path in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                text = "\0" + path.read_text(errors="replace")
                if f"\0HOME={self.folder}\0" in text and f"\0{variable}" in text:
                    found.append(int(path.parent.name))
        return found

    def launchers(self):
        locks = self.state.glob("gradfold-runs/*/launcher-*")
        return sorted({int(path.name.partition("-")[2]) for path in locks} & {*self.processes()})

    def power_off(self):
        def kill_all():
            for process in (processes := self.processes()):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process, signal.SIGKILL)
            return not processes

        wait_until(kill_all, "the end of all processes")

    def crontab(self):
        path = self.folder / "crontab"
        return path.read_text().splitlines() if path.exists() else []

    def boot(self):
        """Does what cron does each minute, with as few variables."""
        for line in self.crontab():
            if line.startswith("* * * * * "):
                subprocess.run(
                    [*self.enter, "setsid", "--fork", "sh", "-c", line.lstrip("* ")],
                    cwd=self.folder,
                    env={"HOME": str(self.folder), "PATH": "/usr/bin:/bin"},
                    check=True,
                )

    def text(self, name):
        """name: log or output"""
        paths = self.state.glob(f"gradfold-runs/*/{name}")
        return "".join(path.read_text() for path in paths)

    def status(self):
        """The newest report of a launcher, or {}."""
        paths = sorted(self.state.glob("gradfold-status/*.json"), key=os.path.getmtime)
        with contextlib.suppress(IndexError, ValueError):
            return json.loads(paths[-1].read_bytes())
        return {}
