"""`gradfold run --detach`: a small parent keeps the launcher alive, and cron starts that parent.

1. detach() writes how the launcher is started, installs the line for cron, and starts the daemon in
   a session of its own. It shows the output until the launcher is ready, or has ended.
2. The daemon starts the launcher again for as long as start.json exists. The launcher deletes that
   file when the job has finished or given up, and so does `gradfold stop`.
3. A signal to the daemon or to the launcher ends nothing for good, because a shutdown sends these.
   cron starts the daemon each minute, and a lock keeps all but one out.
4. A launcher sends heartbeats through a pipe. The daemon replaces one that is silent for 90 s.
"""

import contextlib
import fcntl
import json
import os
import resource
import select
import shlex
import signal
import stat
import subprocess
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

from gradfold._runs import crontab, notify, run_directory
from gradfold._runs.run_directory import LogFile, Redactor, RunDirectory
from gradfold._runs.tunnels import Tunnels
from gradfold._util.exit_status import ExitStatus
from gradfold._util.processes import ENDING_SIGNALS

PAUSES = (2, 10, 30, 60)  # seconds after each short life of a launcher in a row; the last repeats
SILENCE_SECONDS = 90.0  # a part of the launcher that is silent for this long is replaced
# For this long after the start file is written, only detach() may start the daemon.
_FIRST_START_SECONDS = 10.0
_LONG_LIFE_SECONDS = 120.0
_POLL_SECONDS = 0.1
_MAIN = "import sys; sys.path.append(sys.argv[1]); from gradfold._runs import daemon; daemon.main()"


class Start(NamedTuple):
    command: list[str]
    directory: str
    variables: dict[str, str]
    mounts: list[str]  # mount points without which the command would find empty directories
    limits: dict[str, int]  # the soft ones, by their names. cron has others than a shell
    umask: int
    notify: str | None


class DetachError(Exception):
    pass


def detach(
    files: RunDirectory, arguments: list[str], checkpoints: Path, on_news: str | None
) -> int:
    """Returns the exit status of the command. Raises DetachError and OSError.

    on_news: the command of --notify"""
    files.create()
    if files.is_running:
        raise DetachError(f"it runs already. `gradfold stop {files.name}` stops it")
    for_hosts = files.attempt, files.success, files.dashboard
    for mark in (files.ready, files.started, files.exit_status, *for_hosts):
        mark.unlink(missing_ok=True)
    files.record.unlink(missing_ok=True)
    command = [sys.executable, os.path.abspath(sys.argv[0]), "run", *arguments]
    mounts = sorted({_mount_point(path) for path in (Path.cwd(), checkpoints)})
    names = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    limits = {name: resource.getrlimit(getattr(resource, name))[0] for name in names}
    os.umask(umask := os.umask(0o077))
    start = Start(command, os.getcwd(), dict(os.environ), mounts, limits, umask, on_news)
    files.write(files.start, json.dumps(start))
    words = [
        sys.executable,
        "-I",
        "-c",
        _MAIN,
        str(Path(__file__).parents[2]),
        str(files.directory),
    ]
    files.write(files.script, f"exec {shlex.join(words)}\n")
    after_reboot = _cover_reboots(files)

    daemon = start_daemon(files, subprocess.PIPE)
    if not _relay_until_ready(daemon, files):
        return daemon.wait()
    print(
        f"gradfold run: job '{files.name}' keeps running in the background, even if it is killed",
        f"gradfold run: {after_reboot}",
        "\n    gradfold status",
        f"    gradfold logs --follow {files.name}",
        f"    gradfold stop {files.name}\n",
        sep="\n",
        file=sys.stderr,
    )
    return 0


def start_daemon(files: RunDirectory, output: int) -> "subprocess.Popen[bytes]":
    return subprocess.Popen(
        ["/bin/sh", files.script],
        stdin=subprocess.DEVNULL,
        stdout=output,
        stderr=subprocess.DEVNULL,
        cwd="/",
        start_new_session=True,
    )


def _mount_point(path: Path) -> str:
    path = path.resolve()
    return str(next(parent for parent in (path, *path.parents) if os.path.ismount(parent)))


def _cover_reboots(files: RunDirectory) -> str:
    """Returns a sentence for the user."""
    try:
        crontab.install(files.script)
    except crontab.CronError as error:
        return (
            f"the job will not restart after a reboot: {error}. After one, give the command again "
            "without --fresh"
        )
    text = f"until the job ends, your crontab has this line: {crontab.line_for(files.script)}"
    return (
        text
        if crontab.has_daemon()
        else f"{text}. But it restarts after a reboot only if cron runs"
    )


def _relay_until_ready(daemon: "subprocess.Popen[bytes]", files: RunDirectory) -> bool:
    """Returns False if the daemon has ended before."""
    assert daemon.stdout
    with daemon.stdout as pipe:
        while True:
            is_ready = files.ready.exists()
            if select.select([pipe], [], [], 3 * _POLL_SECONDS)[0]:
                if not (data := os.read(pipe.fileno(), 1 << 16)):
                    return False
                sys.stderr.buffer.write(data)
                sys.stderr.flush()
            if is_ready:
                return True


class _Daemon:
    def __init__(self, files: RunDirectory, start: Start) -> None:
        self._files, self._start = files, start
        self._redact = Redactor(start.variables)
        self._output, self._log = (LogFile(p, self._redact) for p in (files.output, files.log))
        self._launcher: subprocess.Popen[bytes] | None = None
        self._has_signal = False

    def run(self) -> int:
        for number in (signal.SIGINT, *ENDING_SIGNALS):
            signal.signal(number, self._on_signal)
        try:
            Tunnels(self._files.directory).keep_open(self._say)
        except OSError as error:
            self._say(f"cannot open the tunnels to the other hosts: {error}")
        while self._files.launchers() and not self._is_over:  # one may outlive a killed daemon
            time.sleep(_POLL_SECONDS)
        if self._is_over:
            return ExitStatus.INTERRUPTED
        short_lives, has_notified, good_time = 0, False, time.monotonic()
        while True:
            start_time = time.monotonic()
            status, text = self._run_launcher()
            if not self._files.ready.exists():  # the user sees the mistake, and fixes it
                self._files.end()
            if self._is_over:
                return status if status >= 0 else ExitStatus.INTERRUPTED
            is_long = time.monotonic() > start_time + _LONG_LIFE_SECONDS
            if is_long and status != ExitStatus.UNREACHABLE:
                short_lives, has_notified, good_time = 0, False, time.monotonic()
            short_lives += 1
            if not has_notified and time.monotonic() > good_time + notify.WAIT_SECONDS:
                has_notified = True
                self._notify(text)
            pause = PAUSES[min(short_lives, len(PAUSES)) - 1]
            self._say(f"{text}. It starts again in {pause} s")
            deadline = time.monotonic() + pause
            while time.monotonic() < deadline and not self._is_over:
                time.sleep(_POLL_SECONDS)
            if self._is_over:
                return ExitStatus.INTERRUPTED

    @property
    def _is_over(self) -> bool:
        return self._has_signal or not self._files.start.exists()

    def _on_signal(self, *_: object) -> None:
        self._has_signal = True
        if self._launcher:
            self._launcher.terminate()

    def _run_launcher(self) -> tuple[int, str]:
        """Returns the exit status, and a sentence about it."""
        start = self._start
        heartbeats, writer = os.pipe()
        variables = {
            run_directory.VARIABLE: str(self._files.directory),
            run_directory.HEARTBEAT_VARIABLE: str(writer),
        }
        try:
            for mount in start.mounts:
                if not os.path.ismount(mount):
                    raise OSError(f"'{mount}' is not mounted")
            self._launcher = launcher = subprocess.Popen(
                start.command,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                cwd=start.directory,
                # Unbuffered output, as at a terminal.
                env={"PYTHONUNBUFFERED": "1"} | start.variables | variables,
                pass_fds=[writer],
            )
        except OSError as error:
            os.close(heartbeats)
            return ExitStatus.FAILED, f"cannot start the launcher: {error}"
        finally:
            os.close(writer)
        copier = threading.Thread(target=self._copy, args=(launcher,), daemon=True)
        copier.start()
        self._watch(launcher, heartbeats)
        status = launcher.wait()
        copier.join(1.0)  # a process that has escaped may still have the pipe
        how = f"ended with exit status {status}" if status >= 0 else f"got signal {-status}"
        return status, f"the launcher has {how}"

    def _watch(self, launcher: "subprocess.Popen[bytes]", heartbeats: int) -> None:
        """Kills a launcher whose heartbeats stop. Returns when the launcher closes the pipe.

        The seconds are counted one by one, because the whole machine may have been paused.
        """
        has_begun, silent_seconds = False, 0
        with open(heartbeats, "rb", buffering=0) as pipe:
            while launcher.poll() is None:
                if select.select([pipe], [], [], 1.0)[0]:
                    if not pipe.read(4096):
                        return
                    has_begun, silent_seconds = True, 0
                elif has_begun:
                    silent_seconds += 1
                if silent_seconds >= SILENCE_SECONDS:
                    self._say(f"the launcher is silent for {silent_seconds} s, and gets SIGKILL")
                    launcher.kill()
                    return

    def _copy(self, launcher: "subprocess.Popen[bytes]") -> None:
        assert launcher.stdout
        with launcher.stdout as pipe:
            self._output.copy_from(pipe.fileno(), self._on_output)

    def _on_output(self, data: bytes) -> None:
        with contextlib.suppress(OSError):  # the launcher writes the file before it prints that
            self._redact.secrets.add(self._files.secret.read_text())
        with contextlib.suppress(OSError):  # detach() has returned
            os.write(sys.stdout.fileno(), data)

    def _notify(self, text: str) -> None:
        name, host = self._files.name, os.uname().nodename
        message = f"job '{name}' does not start on {host}: {text}. See `gradfold logs {name}` there"
        command, variables = self._start.notify, self._start.variables
        if command and (problem := notify.run(command, " ".join(message.split()), variables)):
            self._say(problem)

    def _say(self, text: str) -> None:
        self._log.write_line(text)
        self._output.write_line(f"gradfold run: {text}")


def _restore_limits(start: Start) -> None:
    os.umask(start.umask)
    for name, soft in start.limits.items():
        with contextlib.suppress(AttributeError, OSError, ValueError):
            hard = resource.getrlimit(getattr(resource, name))[1]
            is_allowed = hard == resource.RLIM_INFINITY or 0 <= soft <= hard
            resource.setrlimit(getattr(resource, name), (soft if is_allowed else hard, hard))


def _is_too_early(files: RunDirectory) -> bool:
    """Returns whether cron has come before the daemon whose output detach() wants to show."""
    is_from_detach = stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode)
    if is_from_detach or files.ready.exists():
        return False
    with contextlib.suppress(OSError):
        return 0 <= time.time() - files.start.stat().st_mtime < _FIRST_START_SECONDS
    return False


def main() -> None:
    files = RunDirectory(Path(sys.argv[2]))
    if _is_too_early(files):
        return
    with open(files.daemon_lock, "a") as lock:
        time_limit = time.monotonic() + 1.0  # others lock the file for a moment, to look
        while True:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > time_limit:
                    sys.exit("a daemon already runs for this job")
                time.sleep(_POLL_SECONDS)
        try:
            start = Start(*json.loads(files.start.read_text()))
        except FileNotFoundError:  # the machine has gone down just at the end of the job
            files.end()
            return
        # Needed to find the program crontab.
        os.environ["PATH"] = start.variables.get("PATH", os.defpath)
        _restore_limits(start)
        status = _Daemon(files, start).run()
        if not files.start.exists():
            with contextlib.suppress(OSError):  # a full disk
                files.write(files.exit_status, str(status))
        sys.exit(status)
