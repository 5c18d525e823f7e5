"""The variants. Each is a command that prints one report for each run."""

import importlib.metadata
import os
import shlex
import shutil
import sys

from process import Server, measure

HERE = os.path.dirname(os.path.abspath(__file__))
TRANSPORTS = ("tcp", "unix", "shm")
MPIRUN = ["mpirun", "--oversubscribe", "--mca", "pml", "ob1"]
MPI_OVER = {
    "tcp": ["--mca", "btl", "tcp,self", "--mca", "osc", "pt2pt"],
    "shm": ["--mca", "btl", "vader,self"],
}
MPI_AS_ROOT = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}


def has_current_pytorch():
    try:
        major, minor, *_ = importlib.metadata.version("torch").split(".")
    except importlib.metadata.PackageNotFoundError:
        return False
    return (int(major), int(minor)) >= (2, 9)


class Variant:
    """once() measures one run. Then `command` is the command line, with that of the server."""

    def __init__(self, name):
        self.name, self.command = name, None


class Program(Variant):
    """A variant that needs no gradfoldd."""

    def __init__(self, name, command, environment=None):
        super().__init__(name)
        self.arguments, self.environment = command, environment

    def once(self):
        self.command = shlex.join(self.arguments)
        return measure(self.arguments, self.environment)


class WholeRound(Program):
    """A variant whose round is not a push and a pull."""

    def once(self):
        return {"round_ms": super().once()["round_ms"]}


class Gradfold(Variant):
    """A variant that uses a gradfoldd. Each run starts a new server."""

    def __init__(self, name, server, program, over, words):
        super().__init__(name)
        self.server, self.program, self.over, self.words = server, program, over, words

    def once(self):
        with self.new_server() as server:
            return self.once_with(server, self.words)

    def new_server(self):
        return Server(*self.server, self.over not in ("tcp", "tls"), self.over == "tls")

    def once_with(self, server, words):
        address = server.tcp if self.over in ("tcp", "tls") else server.unix
        arguments = [*self.program, f"address={address}", *words]
        self.command = f"{shlex.join(server.command)} & {shlex.join(arguments)}"
        report = measure(
            arguments, {"GRADFOLD_TOKEN_FILE": server.token} if self.over == "tls" else None
        )
        return {**report, **server.memory()}


class Field:
    """Creates the variants of a build, and knows which other libraries are missing."""

    def __init__(self, build, server_arguments):
        self.binaries = os.path.join(build, "bin")
        self.server_arguments = server_arguments
        self.missing = {}
        if not shutil.which("mpirun") or not os.path.exists(self._program("mpi_allreduce")):
            self.missing["MPI"] = "not installed (deploy/install-deps --bench)"
        if not has_current_pytorch():
            self.missing["gloo all_reduce"] = (
                f"no current PyTorch for {sys.executable} (use build/venv/bin/python)"
            )

    def _program(self, name):
        return os.path.join(self.binaries, "bench", name)

    def gradfold(self, name, program, over, words, server=()):
        daemon = os.path.join(self.binaries, "gradfoldd")
        command = program if isinstance(program, list) else [self._program(program)]
        return Gradfold(name, (daemon, [*self.server_arguments, *server]), command, over, words)

    def gradfold_round(self, over, words, name="gradfold", server=()):
        transport = "transport=shm" if over == "shm" else "transport=copy"
        return self.gradfold(f"{name} {over}", "gradfold_round", over, [transport, *words], server)

    def program(self, name, program, words):
        return Program(name, [self._program(program), *words])

    def raw(self, over, words):
        return self.program(f"raw sockets {over}", "raw_round", [f"transport={over}", *words])

    def mpi(self, over, workers, words):
        command = [
            *MPIRUN,
            "-np",
            str(workers + 1),
            *MPI_OVER[over],
            self._program("mpi_accumulate"),
            *words,
        ]
        return Program(f"MPI_Accumulate {over}", command, MPI_AS_ROOT)

    def mpi_allreduce(self, over, workers, words):
        program = self._program("mpi_allreduce")
        command = [*MPIRUN, "-np", str(workers), *MPI_OVER[over], program, *words]
        return WholeRound(f"MPI_Allreduce {over}", command, MPI_AS_ROOT)

    def raw_memory(self, words):
        return WholeRound("raw memory", [self._program("raw_memory"), *words])

    def gloo(self, words):
        command = [sys.executable, os.path.join(HERE, "gloo_allreduce.py"), *words]
        return Program("gloo all_reduce", command)

    def training(self, exchange, workers, parameters, steps):
        """A step of a training with PyTorch. exchange: see training_step.py"""
        command = [sys.executable, os.path.join(HERE, "training_step.py")]
        words = [
            f"exchange={exchange}",
            f"workers={workers}",
            f"parameters={parameters}",
            f"steps={steps}",
        ]
        if exchange != "gradfold":
            return Program(exchange, [*command, *words])
        library = os.path.join(os.path.dirname(self.binaries), "client", "libgradfold.so.0")
        return self.gradfold("gradfold", command, "shm", [*words, f"library={library}"])

    def present(self, variants):
        """Returns the variants whose libraries are installed."""
        return [c for c in variants if not any(c.name.startswith(m) for m in self.missing)]
