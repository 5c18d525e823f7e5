"""Starts a variant, limits its time and ends it."""

import ctypes
import json
import os
import shlex
import signal
import subprocess
import tempfile

RUN_SECONDS = 300

PR_SET_PDEATHSIG = 1
C = ctypes.CDLL(None)


def end_with_parent():
    """Runs in a child process: the child ends when this process ends."""
    C.prctl(PR_SET_PDEATHSIG, signal.SIGTERM)


class Failed(Exception):
    """A process that failed. The text has the command and its output."""


def end_group(process):
    """Kills the process and its children: they are one process group."""
    try:
        os.killpg(process.pid, signal.SIGKILL)
    except ProcessLookupError:
        pass
    process.wait()


def start_group(stack, command, **options):
    """Starts a process that ends with the ExitStack, with its children. options: of Popen"""
    process = subprocess.Popen(
        command,
        start_new_session=True,
        preexec_fn=end_with_parent,
        **{"stdin": subprocess.DEVNULL, **options},
    )
    stack.callback(end_group, process)
    return process


def reports_of(command, environment=None):
    """Runs a command and returns its reports, which are lines of JSON. Deletes its temporary
    files. `environment` replaces the environment of this process."""
    with tempfile.TemporaryDirectory(prefix="gradfold-bench-", ignore_cleanup_errors=True) as tmp:
        variables = {**(environment or os.environ), "TMPDIR": tmp}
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
    if process.returncode != 0 or not lines:
        raise Failed(f"{shlex.join(command)}: status {process.returncode}\n{out}{err}")
    return [json.loads(line) for line in lines]


def measure(command, environment=None):
    """Runs a command that prints one report, and returns the report."""
    (report,) = reports_of(command, environment)
    return report
