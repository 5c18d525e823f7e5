"""Starts a server or a variant, limits its time and ends it."""

import ctypes
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile

sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "../support"))

import server

RUN_SECONDS = 300

# An argument of a server that stands for a new folder in memory.
FOLDER_IN_MEMORY = "(a new folder in memory)"

# Fields of /proc/PID/status: the peak of the server's memory, and its parts at the end.
MEMORY = {"peak_bytes": "VmHWM", "private_bytes": "RssAnon", "shared_bytes": "RssShmem"}


PR_SET_PDEATHSIG = 1
C = ctypes.CDLL(None)


def end_with_parent():
    """Runs in a child process: the child ends when this process ends."""
    C.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


class Failed(Exception):
    """A process that failed. The text has the command and its output."""


class Server(server.Server):
    """The server of a variant, for a `with` statement. tcp and unix are its addresses. With
    wants_token, clients need the token in the file `token`, and so use TLS."""

    def __init__(self, program, arguments, serves_unix, wants_token=False):
        super().__init__(
            "--log-level",
            "warn",
            unix=serves_unix,
            preexec=end_with_parent,
            environment={"GRADFOLDD_UNIX": "off"},
            program=program,
        )
        self.state = tempfile.TemporaryDirectory(prefix="gradfold-bench-", dir="/dev/shm")
        secrets = os.path.join(self.folder.name, "identity")
        self.token, self.tcp = os.path.join(secrets, "root.token"), None
        if wants_token:
            self.command += ["--local", "token", "--identity", secrets]
        self.command += [
            self.state.name if word == FOLDER_IN_MEMORY else word for word in arguments
        ]

    def __enter__(self):
        try:
            self.start()
        except AssertionError as why:
            raise Failed(f"the server did not start: {shlex.join(self.command)}\n{why}") from None
        self.tcp, self.unix = "%s:%d" % self.address, f"unix:{self.unix}"
        return self

    def memory(self):
        with open(f"/proc/{self.process.pid}/status", encoding="utf-8") as f:
            status = dict(line.split(":", 1) for line in f)
        return {name: int(status[key].split()[0]) * 1024 for name, key in MEMORY.items()}

    def __exit__(self, *_):
        if said := re.sub(r".*the state directory is in memory.*\n", "", self.log()):
            print(f"bench: the output of the server: {said}", file=sys.stderr)
        with self.state:
            try:
                self.stop()
            except AssertionError as why:
                raise Failed(f"{shlex.join(self.command)}: {why}") from None


def end_group(process):
    """Kills the process and its children: they are one process group."""
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    process.wait()


def measure(command, environment=None):
    """Runs a command and returns its report, which is one line of JSON. Deletes its temporary
    files."""
    with tempfile.TemporaryDirectory(prefix="gradfold-bench-", ignore_cleanup_errors=True) as tmp:
        variables = {**os.environ, **(environment or {}), "TMPDIR": tmp}
        process = subprocess.Popen(
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
            preexec_fn=end_with_parent,
        )
        try:
            out, err = process.communicate(timeout=RUN_SECONDS)
        except subprocess.TimeoutExpired:
            raise Failed(f"{shlex.join(command)}: not finished after {RUN_SECONDS} s") from None
        finally:
            end_group(process)
    lines = [line for line in out.splitlines() if line.startswith("{")]
    if process.returncode != 0 or len(lines) != 1:
        raise Failed(f"{shlex.join(command)}: status {process.returncode}\n{out}{err}")
    return json.loads(lines[0])
