"""Starts and stops the processes of deploy/demo."""

import contextlib
import ctypes
import itertools
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

DATA = Path(__file__).resolve().parents[2] / "tests/support/data/digits.csv"
LOOPBACK = "127.0.0.1"
TIMEOUT_SECONDS = 600
PR_SET_PDEATHSIG = 1


class DemoError(Exception):
    """Ends the demo with a message."""


def die_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def reserve_port() -> int:
    """Returns a port that the kernel gives to no stranger, also while its server is down.

    A socket stays bound to the port until the demo ends. A server can listen beside it.
    """
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((LOOPBACK, 0))
    port: int = holder.getsockname()[1]
    holder.detach()
    return port


class Process:
    """A child process whose output goes to a file."""

    def __init__(self, command: list[str], variables: dict[str, str], log: Path) -> None:
        self.command = command
        self.variables = variables
        self.log = log
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as output:
            self.child = subprocess.Popen(
                self.command,
                env=os.environ | self.variables,
                stdout=output,
                stderr=output,
                start_new_session=True,  # after Ctrl-C, the demo stops its processes in order
                preexec_fn=die_with_parent,
            )

    def stop(self, signal_number: int = signal.SIGTERM) -> None:
        self.child.send_signal(signal_number)
        self.child.wait()

    def output(self) -> str:
        return self.log.read_text("utf-8", errors="replace")


class Cluster:
    """The processes of the demo. Closing the stack stops them and deletes their files."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-")))
        self.processes: list[Process] = []
        self.numbers = itertools.count()

    def start(self, *command: str, **variables: str) -> Process:
        # A killed process cannot delete its temporary files, so they must lie in our directory.
        log = self.directory / f"{next(self.numbers)}.log"
        process = Process(list(command), variables | {"TMPDIR": str(self.directory)}, log)
        self.processes.append(process)
        self.stack.callback(process.stop)
        return process

    def start_server(self, programs: Path, address: str, directory: Path) -> Process:
        """Returns when the server listens. A later one in the same directory has its jobs."""
        ports = directory / "ports"
        ports.unlink(missing_ok=True)
        server = self.start(
            str(programs / "gradfoldd"),
            f"--listen={address}",
            "--admin=off",
            "--unix=off",
            f"--port-file={ports}",
            f"--identity={directory}/identity",
            f"--state-dir={directory}/state",
        )
        self.wait_until(ports.exists, "the server")
        return server

    def kill(self, process: Process) -> None:
        """Kills a process permanently. wait_until() does not treat that as a failure."""
        process.stop(signal.SIGKILL)
        self.processes.remove(process)

    def wait_until(self, condition: Callable[[], bool], subject: str) -> None:
        """Raises DemoError if a process fails first, or after the timeout."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            for process in self.processes:
                if process.child.poll():
                    command = " ".join(process.command)
                    raise DemoError(f"'{command}' failed:\n{process.output()[-4000:]}")
            if time.monotonic() > deadline:
                raise DemoError(f"timeout after waiting {TIMEOUT_SECONDS} s for {subject}")
            time.sleep(0.05)

    def join(self, workers: list[Process]) -> None:
        self.wait_until(lambda: all(worker.child.poll() == 0 for worker in workers), "the workers")


def check_identical(results: dict[str, str]) -> None:
    """Prints each one's result, which is a line that ends with the hash of its weights."""
    width = max(map(len, results))
    for who, line in results.items():
        print(f"  {who:>{width}}: {line}")
    if len({line.split()[-1] for line in results.values()}) != 1:
        raise DemoError("the weights differ. This is a bug: please report it")
    print("  All weights are bitwise identical.")


def run_demo(show: Callable[[Cluster], None]) -> None:
    """Runs the demo, and cleans up also after an error, Ctrl-C or SIGTERM."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with contextlib.ExitStack() as stack:
            show(Cluster(stack))
    except (DemoError, OSError) as error:
        sys.exit(f"demo: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
