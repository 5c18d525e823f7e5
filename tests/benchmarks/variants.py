"""The systems that tests/benchmarks/rounds compares."""

import abc
import contextlib
import dataclasses
import itertools
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from launch import BUILD, JOB, environment
from process import Failed, end_group, end_with_parent, reports_of
from rounds_row import Row

_START_SECONDS = 30


class Cost(NamedTuple):
    round_us: float
    cpu_us: float  # CPU time of all processes for one round


def median_of(costs: list[Cost]) -> Cost:
    return Cost(*map(statistics.median, zip(*costs)))


class Server(NamedTuple):
    address: str
    pid: int
    variables: dict[str, str]  # the environment for the server's clients


def _python_workers(row: Row) -> list[str]:
    script = "weights_worker.py" if row.holds_weights else "rounds_worker.py"
    if row.optimizer == "adagrad":
        script = "adagrad_worker.py"
    return [sys.executable, str(Path(__file__).with_name(script))]


def _cost_of(command: list[str], variables: dict[str, str] | None = None) -> Cost:
    reports = reports_of(command, variables)
    return Cost(
        round_us=max(report.get("round_us", 0) for report in reports),
        cpu_us=sum(report["cpu_us"] for report in reports),
    )


def _words_of(row: Row, seconds: float) -> list[str]:
    """Returns the arguments of a program that is built with round.c."""
    shapes = row.shapes()
    is_shared = (row.client, row.path) == ("buffer", "local")
    return [
        f"path={'shm' if is_shared else row.path}",
        f"workers={row.workers}",
        f"pushes={row.pushes}",
        f"nodes={len(shapes)}",
        f"bytes={row.model_bytes() // len(shapes)}",
        f"ms={round(seconds * 1000)}",
    ]


def _flat(row: Row) -> Row:
    """Returns the row with all bytes in one array of float32, which is not encrypted."""
    client = "buffer" if row.client == "buffer" else "c"
    path = "local" if row.path == "local" else "tcp"
    return Row(f"1x{row.model_bytes()}", row.workers, row.pushes, client, path)


class Variant(abc.ABC):
    """A column of the tables."""

    def task(self, row: Row) -> Row | None:
        """Returns what the variant does for a row, or None. Equal tasks are measured once."""
        return row

    @abc.abstractmethod
    def measure(self, tasks: list[Row], seconds: float) -> Iterator[tuple[Row, Cost]]:
        """Makes one run of each task, in which the measured rounds take about so many seconds."""


@dataclasses.dataclass
class Gradfold(Variant):
    """The server and the clients of one checkout."""

    checkout: Path
    build: Path
    programs: Path  # the folder of gradfold_round, which loads the library of `build`

    @contextlib.contextmanager
    def serve(self, row: Row) -> Iterator[Server]:
        """Runs a new server, whose state directory is in a temporary home."""
        with contextlib.ExitStack() as stack:
            home = stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-bench-"))
            variables = environment(self.build, home, self.checkout)
            variables["GRADFOLDD_UNIX"] = f"{home}/socket"
            variables["LD_LIBRARY_PATH"] = str(self.build / "client")
            with socket.create_server(("127.0.0.1", 0)) as probe:
                address = f"127.0.0.1:{probe.getsockname()[1]}"
            ports, log = Path(home, "ports"), Path(home, "log")
            command = [str(self.build / "bin/gradfoldd"), f"--listen={address}"]
            command += ["--admin=127.0.0.1:0", f"--port-file={ports}", f"--state-dir={home}/state"]
            if row.path == "tls":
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
            variables |= {"GRADFOLD_SERVER": address, "GRADFOLD_SERVER_PID": str(process.pid)}
            if row.path == "tls":
                variables["GRADFOLD_TOKEN"] = subprocess.check_output(
                    [self.build / "bin/gradfoldctl", "token", "new", "--quiet", f"--job={JOB}"],
                    env=variables,
                    text=True,
                ).strip()
            yield Server(address, process.pid, variables)

    def workers_command(self, row: Row, seconds: float, server: Server) -> list[str]:
        if not row.is_in_c:
            return [*_python_workers(row), "gradfold", str(seconds), str(row)]
        words = [f"address={server.address}", f"server-pid={server.pid}"]
        words += [f"in-memory={int(row.durability == 'memory')}", *_words_of(row, seconds)]
        return [str(self.programs / "gradfold_round"), *words]

    def measure(self, tasks: list[Row], seconds: float) -> Iterator[tuple[Row, Cost]]:
        for row in tasks:
            with self.serve(row) as server:
                cost = _cost_of(self.workers_command(row, seconds, server), server.variables)
            yield row, cost


TUNED_ALLOCATOR = {  # makes PyTorch's RPC with Adagrad a quarter faster
    "THP_MEM_ALLOC_ENABLE": "1",
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
}


@dataclasses.dataclass
class PythonRival(Variant):
    """A system of rounds_worker.py. It runs in namespaces of its own, with loopback alone."""

    system: str
    client: str  # the library whose arrays the system takes

    def task(self, row: Row) -> Row | None:
        if row.is_in_c or row.pushes > 1 or (row.holds_weights and self.system == "gloo"):
            return None
        if row.optimizer != "add" and self.system != "rpc":
            return None
        if row.holds_weights:
            path = "tcp" if self.system == "rpc" and row.path != "local" else "local"
            return dataclasses.replace(row, path=path, durability="server")
        return Row(row.model, row.workers, client=self.client, dtype=row.dtype)

    def measure(self, tasks: list[Row], seconds: float) -> Iterator[tuple[Row, Cost]]:
        """Rows share a start of the system, which takes seconds."""
        command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
        if os.geteuid() != 0:
            command.append("--map-root-user")
        groups = itertools.groupby(tasks, lambda row: (row.workers, _python_workers(row), row.path))
        for _, group in groups:
            rows = list(group)
            workers = [*_python_workers(rows[0]), self.system, str(seconds)]
            with tempfile.TemporaryDirectory(prefix="home-") as home:
                variables = environment(BUILD, home) | {
                    "PYTHONPATH": os.pathsep.join(sys.path),  # also for the processes of Ray
                    "RAY_USAGE_STATS_ENABLED": "0",
                    "MASTER_ADDR": "127.0.0.1",
                    "MASTER_PORT": "29500",
                    "GLOO_SOCKET_IFNAME": "lo",
                    "TP_SOCKET_IFNAME": "lo",
                    "no_proxy": "*",
                }
                if rows[0].optimizer != "add":
                    variables |= TUNED_ALLOCATOR
                reports = reports_of([*command, *workers, *map(str, rows)], variables)
            yield from zip(rows, [Cost(**report) for report in reports], strict=True)


@dataclasses.dataclass
class BareServer(Variant):
    programs: Path

    def task(self, row: Row) -> Row | None:
        return None if row.holds_weights else _flat(row)

    def measure(self, tasks: list[Row], seconds: float) -> Iterator[tuple[Row, Cost]]:
        for row in tasks:
            yield row, _cost_of([str(self.programs / "bare_round"), *_words_of(row, seconds)])


@dataclasses.dataclass
class Mpi(Variant):
    programs: Path

    def task(self, row: Row) -> Row | None:
        """Returns None for several pushes, and if a rank would have no core: MPI spins."""
        if row.holds_weights or row.pushes > 1 or row.workers > len(os.sched_getaffinity(0)):
            return None
        return dataclasses.replace(_flat(row), client="c")

    def measure(self, tasks: list[Row], seconds: float) -> Iterator[tuple[Row, Cost]]:
        for row in tasks:
            transport = "self,tcp" if row.path == "tcp" else "self,vader"
            command = ["mpirun", "-np", str(row.workers), "--allow-run-as-root", "--oversubscribe"]
            command += ["--mca", "pml", "ob1", "--mca", "btl", transport]
            command += ["--mca", "btl_tcp_if_include", "lo", "--mca", "mpi_yield_when_idle", "0"]
            command += [str(self.programs / "mpi_round"), *_words_of(row, seconds)]
            yield row, _cost_of(command)


class WriteAndSync(Variant):
    """The floor of a round that waits for the disk: one model overwrites a file, and is synced."""

    WRITES_MIN = 3

    def task(self, row: Row) -> Row | None:
        if row.durability != "server":
            return None
        if row.holds_weights and row.step_rows:
            return Row(f"1x{row.model_bytes() // row.shapes()[0][0] * row.step_rows}")
        return Row(_flat(row).model)

    def measure(self, tasks: list[Row], seconds: float) -> Iterator[tuple[Row, Cost]]:
        for row in tasks:
            model = os.urandom(row.model_bytes())
            with tempfile.TemporaryFile() as file:
                costs = [self._write(file, model)]  # allocates the blocks, and does not count
                end = time.monotonic() + seconds
                while len(costs) <= self.WRITES_MIN or time.monotonic() < end:
                    costs.append(self._write(file, model))
            yield row, median_of(costs[1:])

    @staticmethod
    def _write(file: BinaryIO, model: bytes) -> Cost:
        began, cpu_before = time.perf_counter(), time.process_time()
        file.seek(0)
        file.write(model)
        file.flush()
        os.fdatasync(file)
        return Cost(1e6 * (time.perf_counter() - began), 1e6 * (time.process_time() - cpu_before))
