"""The rows of tests/benchmarks/run, and the variants that can make the rounds of a row."""

import argparse
import contextlib
import dataclasses
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from launch import JOB, environment
from process import Failed, end_group, end_with_parent, reports_of

_ROW = re.compile(r"(shm|local|numpy|tcp|tls)/(default|off)/(\d+)x(\d+)/(\d+)x(\d+)([KM]?)")
_UNITS = {"": 1, "K": 1 << 10, "M": 1 << 20}
_START_SECONDS = 30


@dataclasses.dataclass(frozen=True)
class Row:
    name: str
    path: str
    state: str
    workers: int
    pushes: int
    nodes: int
    node_bytes: int

    @classmethod
    def parse(cls, text: str) -> "Row":
        match = _ROW.fullmatch(text)
        if not match:
            raise argparse.ArgumentTypeError(f"cannot read the row {text!r}: --help shows the form")
        path, state, *numbers, unit = match.groups()
        workers, pushes, nodes, size = map(int, numbers)
        if path == "numpy" and pushes != 1:
            raise argparse.ArgumentTypeError(f"cannot use {text!r}: a row of numpy has one push")
        return cls(text, path, state, workers, pushes, nodes, size * _UNITS[unit])

    def flat(self) -> "Row":
        """Returns the row with all nodes in one array, for the bare server and for MPI."""
        path = "local" if self.path == "numpy" else self.path
        return dataclasses.replace(
            self, path=path, nodes=1, node_bytes=self.nodes * self.node_bytes
        )

    def words(self, seconds: float) -> list[str]:
        return [
            f"path={self.path}",
            f"workers={self.workers}",
            f"pushes={self.pushes}",
            f"nodes={self.nodes}",
            f"bytes={self.node_bytes}",
            f"ms={round(seconds * 1000)}",
        ]


class Cost(NamedTuple):
    round_us: float
    cpu_us: float  # CPU time of all processes for one round
    server_mib: float = 0  # peak memory of gradfoldd


class Server(NamedTuple):
    address: str
    pid: int
    variables: dict[str, str]  # the environment for the server's clients


def _cost_of(command: list[str], variables: dict[str, str] | None = None) -> Cost:
    reports = reports_of(command, variables)
    return Cost(
        round_us=max(report.get("round_us", 0) for report in reports),
        cpu_us=sum(report["cpu_us"] for report in reports),
    )


@dataclasses.dataclass
class Gradfold:
    """The server and the clients of one checkout."""

    checkout: Path
    build: Path
    programs: Path  # the folder of gradfold_round, which loads the library of `build`

    @contextlib.contextmanager
    def serve(self, state: str, tls: bool = False) -> Iterator[Server]:
        """Runs a new server, whose default state directory is in a temporary home."""
        with contextlib.ExitStack() as stack:
            home = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-bench-"))
            variables = environment(self.build, home, self.checkout)
            variables["GRADFOLDD_UNIX"] = f"{home}/socket"
            variables["LD_LIBRARY_PATH"] = str(self.build / "client")
            with socket.create_server(("127.0.0.1", 0)) as probe:  # port 0 would mean no state
                address = f"127.0.0.1:{probe.getsockname()[1]}"
            ports, log = Path(home, "ports"), Path(home, "log")
            command = [str(self.build / "bin/gradfoldd"), f"--listen={address}"]
            command += ["--admin=127.0.0.1:0", f"--port-file={ports}"]
            if state == "off":
                command.append("--state-dir=off")
            if tls:
                command.append("--local=token")
            process = subprocess.Popen(
                command,
                env=variables,
                stderr=stack.enter_context(log.open("wb")),
                start_new_session=True,
                preexec_fn=end_with_parent,
            )
            stack.callback(end_group, process)
            deadline = time.monotonic() + _START_SECONDS
            while not ports.exists():
                if process.poll() is not None or time.monotonic() > deadline:
                    raise Failed(f"cannot start {command[0]!r}: {log.read_text('utf-8')}")
                time.sleep(0.003)
            if tls:
                variables["GRADFOLD_TOKEN"] = subprocess.check_output(
                    [self.build / "bin/gradfoldctl", "token", "new", "--quiet", f"--job={JOB}"],
                    env=variables,
                    text=True,
                ).strip()
            yield Server(address, process.pid, variables)

    def workers_command(self, row: Row, seconds: float, server: Server) -> list[str]:
        program = [str(self.programs / "gradfold_round")]
        if row.path == "numpy":
            program = [sys.executable, str(Path(__file__).with_name("numpy_round.py"))]
        words = [f"address={server.address}", f"server-pid={server.pid}"]
        return [*program, *words, *row.words(seconds)]

    def measure(self, row: Row, seconds: float) -> Cost:
        with self.serve(row.state, tls=row.path == "tls") as server:
            cost = _cost_of(self.workers_command(row, seconds, server), server.variables)
            status = Path(f"/proc/{server.pid}/status").read_text("utf-8")
        return cost._replace(server_mib=int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024)


@dataclasses.dataclass
class BareServer:
    programs: Path

    def measure(self, row: Row, seconds: float) -> Cost:
        return _cost_of([str(self.programs / "bare_round"), *row.flat().words(seconds)])


@dataclasses.dataclass
class Mpi:
    programs: Path

    def measure(self, row: Row, seconds: float) -> Cost | None:
        """Returns None for several pushes, and if a rank would have no core: MPI spins."""
        if row.pushes > 1 or row.workers > len(os.sched_getaffinity(0)):
            return None
        transport = "self,tcp" if row.path in ("tcp", "tls") else "self,vader"
        command = ["mpirun", "-np", str(row.workers), "--allow-run-as-root", "--oversubscribe"]
        command += ["--mca", "pml", "ob1", "--mca", "btl", transport]
        command += ["--mca", "btl_tcp_if_include", "lo", "--mca", "mpi_yield_when_idle", "0"]
        return _cost_of([*command, str(self.programs / "mpi_round"), *row.flat().words(seconds)])
