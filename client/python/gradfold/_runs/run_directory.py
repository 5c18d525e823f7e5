"""What this machine keeps about a run, besides its checkpoints. Only the owner can read it.

~/.local/state/gradfold-runs/NAME@HOST/
    log, log.1          the launcher's lines
    output, output.1    all output, with --detach or after the terminal has closed
    launcher-PID        is locked while that launcher runs
    start.json          how to start the launcher again. A run without it is never started
    keep, keeper.lock   the script that starts the daemon, and the lock that it holds
    ready, started      the launcher has come up; its --fresh has had its effect
    machine.json        a copy of the record that lies beside the checkpoints
    unsaved             the last launcher has not ended with its newest checkpoint on a disk
    exit-status         of the launcher that has ended the run
    attempt, success    this machine's last attempt and rank. Is renamed when its workers succeed
    dashboard           its address, for `gradfold run --hosts`
    tunnels/            the key and the peers of tunnels to other hosts
    secret              a copy of the one that this machine has made for the job
"""

import contextlib
import fcntl
import logging
import logging.handlers
import os
import re
import signal
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from gradfold._runs import crontab
from gradfold._runs.tunnels import Tunnels
from gradfold._util.files import fsync_directory, is_locked, state_home, write_atomically

VARIABLE = "GRADFOLD_KEPT_IN"  # the directory, in a launcher that the daemon has started
# Is set in commands that act for `gradfold run --hosts` on a host.
AGENT_VARIABLE = "GRADFOLD_IN_AGENT"
HEARTBEAT_VARIABLE = "GRADFOLD_HEARTBEAT"  # the descriptor of a pipe to the daemon
STOP_SIGNAL = signal.SIGRTMAX - 4  # asks a launcher to stop the job on all machines
MAX_LOG_BYTES = 5 << 20  # size limit of each log file
_MAX_LINE_BYTES = 1 << 16
Cursor = list[int]  # the inode of the output file, and an offset in it
_BATCH_BYTES = 1 << 20
_TOKEN = re.compile(r"gf1\S{16,}")


def root() -> Path:
    return state_home() / "gradfold-runs"


def _is_in_use(path: Path) -> bool:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        return bool(is_locked(file))
    return False


def read_log(path: Path, cursor: Cursor) -> tuple[bytes, Cursor]:
    """Returns the next whole lines of a `LogFile`, and the cursor behind them.

    A file that has become full has a different name now, and is read to its end first.
    """
    inode, offset = cursor
    for source in (Path(f"{path}.1"), path):
        with contextlib.suppress(FileNotFoundError), open(source, "rb") as file:
            own = os.fstat(file.fileno()).st_ino
            if own != inode and source != path:
                continue
            start = file.seek(offset if own == inode else 0)
            data = file.read(_BATCH_BYTES)
            data = data[: data.rfind(b"\n") + 1]
            if data or source == path:
                return data, [own, start + len(data)]
    return b"", cursor


def oldest_cursor(path: Path) -> Cursor:
    """Returns the cursor of the oldest line that a `LogFile` still has."""
    try:
        return [os.stat(f"{path}.1").st_ino, 0]
    except FileNotFoundError:
        return [0, 0]


class RunDirectory:
    def __init__(self, directory: Path) -> None:
        self.directory, self.name = directory, directory.name.rpartition("@")[0]
        self.log, self.output = directory / "log", directory / "output"
        self.start, self.script = directory / "start.json", directory / "keep"
        self.ready, self.started = directory / "ready", directory / "started"
        self.daemon_lock, self.secret = directory / "keeper.lock", directory / "secret"
        self.exit_status = directory / "exit-status"
        self.attempt, self.success = directory / "attempt", directory / "success"
        self.dashboard, self.record = directory / "dashboard", directory / "machine.json"
        self.unsaved = directory / "unsaved"

    @classmethod
    def of(cls, name: str) -> "RunDirectory":
        """Hosts may share a home directory."""
        return cls(root() / f"{name}@{socket.gethostname()}")

    @classmethod
    def of_this_machine(cls) -> list["RunDirectory"]:
        """Returns the active runs first, and then the newest."""
        host = socket.gethostname()
        runs = [cls(log.parent) for log in root().glob("*/log") if log.match(f"*@{host}/log")]
        return sorted(runs, key=lambda run: (not run.is_alive, -run.log.stat().st_mtime))

    def create(self) -> None:
        """Raises OSError."""
        root().parent.mkdir(parents=True, exist_ok=True)
        for directory in (root(), self.directory):
            directory.mkdir(0o700, exist_ok=True)
        self.log.touch(0o600)

    def write(self, path: Path, text: str) -> None:
        """Writes a file atomically, so that it survives a power cut."""
        write_atomically(path, os.fsencode(text), path.with_suffix(".partial"))
        fsync_directory(self.directory)

    # -- Processes --------------------------------------------------------------------------------

    def register_launcher(self) -> None:
        """Lets `gradfold stop` find this process."""
        for path in self.directory.glob("launcher-*"):
            if not _is_in_use(path):
                path.unlink(missing_ok=True)
        path = self.directory / f"launcher-{os.getpid()}"
        fcntl.flock(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), fcntl.LOCK_EX)

    def launchers(self) -> list[int]:
        paths = filter(_is_in_use, self.directory.glob("launcher-*"))
        return [int(path.name.partition("-")[2]) for path in paths]

    @property
    def is_running(self) -> bool:
        return bool(self.launchers()) or _is_in_use(self.daemon_lock)

    @property
    def is_alive(self) -> bool:
        """True if the run is running, or if cron would start it."""
        return self.is_running or self.start.exists()

    def mark_ready(self) -> None:
        """Records that the launcher has come up."""
        if not self.ready.exists():
            self.write(self.ready, "")

    def mark_started(self) -> None:
        """Records that --fresh has had its effect, so that no restart repeats it."""
        if not self.started.exists():
            self.write(self.started, "")

    def end(self) -> None:
        """Removes the files and the crontab line that would start the run again."""
        self.start.unlink(missing_ok=True)
        fsync_directory(self.directory)
        if self.script.exists():
            crontab.remove(self.script)
        for path in (self.script, self.secret):
            path.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # the next stop from the starting machine tries again
            Tunnels(self.directory).remove()


# -- Logs -----------------------------------------------------------------------------------------


class Redactor:
    """Removes the job's secret and all tokens from a text."""

    def __init__(self, variables: Mapping[str, str]) -> None:
        joined = variables.get("GRADFOLD_JOIN", "").strip().rpartition("@")[0]
        self.secrets = {joined, variables.get("GRADFOLD_TOKEN", "")} - {""}

    def __call__(self, text: str) -> str:
        for secret in self.secrets:
            text = text.replace(secret, "SECRET")
        return _TOKEN.sub("SECRET", text)


class LogFile(logging.handlers.RotatingFileHandler):
    """Keeps the newest lines in two files, each with its time."""

    def __init__(self, path: Path, redact: Callable[[str], str]) -> None:
        super().__init__(path, "a", MAX_LOG_BYTES, 1, "utf-8", delay=True, errors="replace")
        self.setFormatter(logging.Formatter("%(asctime)s %(message)s", "%Y-%m-%d %H:%M:%S"))
        self._redact = redact

    def format(self, record: logging.LogRecord) -> str:
        return self._redact(super().format(record))

    def handleError(self, record: logging.LogRecord) -> None:
        """Ignores the error. A full disk must not end the training."""

    def write_line(self, text: str) -> None:
        self.handle(logging.makeLogRecord({"msg": text}))

    def copy_from(self, descriptor: int, tee: Callable[[bytes], Any] = len) -> None:
        """Returns when the pipe has no writer. Each state of a progress bar is a line."""
        rest = b""
        while data := os.read(descriptor, _MAX_LINE_BYTES):
            tee(data)
            *lines, rest = re.split(rb"\r\n|[\r\n]", rest + data)
            if len(rest) > _MAX_LINE_BYTES:
                lines, rest = [*lines, rest], b""
            for line in filter(None, lines):
                self.write_line(line.decode(errors="replace"))
        if rest:
            self.write_line(rest.decode(errors="replace"))
