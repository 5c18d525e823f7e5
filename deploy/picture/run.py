"""The two parts of deploy/demo, which sets PATH and PYTHONPATH for this script.

usage: run.py numpy | run.py pytorch PICTURE

numpy:   one worker and then three workers train through the parameter server.
pytorch: three machines run train.py twice, without a dedicated server. In the second run, the
         first is killed, loses its disk, and is replaced. A machine is a `gradfold run` on this
         computer, with a directory as its disk.

A part fails unless all its workers end with the same weights.
"""

import contextlib
import ctypes
import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import draw

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[1] / "client/examples"
LOOPBACK = "127.0.0.1"
MACHINES = 3
KILL_AT_STEP = 110
TIMEOUT_SECONDS = 600
PR_SET_PDEATHSIG = 1


class DemoError(Exception):
    """Ends the demo with a message."""


def die_with_parent() -> None:
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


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

    def records(self, key: str) -> list[dict]:
        """Returns the lines of JSON from train.py that have the key."""
        records = map(json.loads, re.findall(r'\{"rank".*?\}', self.output()))
        return [record for record in records if key in record]

    def steps(self) -> list[draw.Step]:
        return [draw.Step(**record) for record in self.records("loss")]


class Cluster:
    """The processes of a part. Closing the stack stops them and deletes their files."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-")))
        self.processes: list[Process] = []

    def start_server(self) -> str:
        """Returns the address of a new parameter server."""
        ports = self.directory / "ports"
        self.start(
            "gradfoldd",
            f"--listen={LOOPBACK}:0",
            "--admin=off",
            f"--port-file={ports}",
            f"--identity={self.directory}/identity",
        )
        self.wait_until(ports.exists, "the server")
        return ports.read_text("utf-8").split()[1]

    def start(self, *command: str, **variables: str) -> Process:
        # A killed machine cannot delete its temporary files, so they must lie in our directory.
        log = self.directory / f"{len(self.processes)}.log"
        process = Process(list(command), variables | {"TMPDIR": str(self.directory)}, log)
        self.processes.append(process)
        self.stack.callback(process.stop)
        return process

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


def check_identical(hashes: list[str]) -> None:
    if len(set(hashes)) != 1:
        raise DemoError("the weights differ. This is a bug: please report it")
    print("  All weights are bitwise identical.")


def show_parameter_server(cluster: Cluster) -> None:
    address = cluster.start_server()
    hashes = []
    for count in (1, MACHINES):
        command = [sys.executable, str(EXAMPLES / "same_weights.py"), f"--workers={count}"]
        command += [f"--server={address}", f"--job=digits-{count}"]
        workers = [cluster.start(*command, f"--worker={index}") for index in range(count)]
        cluster.join(workers)
        for worker in workers:
            print(f"  {worker.output().strip()}")
            hashes.append(worker.output().split()[-1])
    check_identical(hashes)


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        probes = [stack.enter_context(socket.create_server((LOOPBACK, 0))) for _ in range(count)]
        return [probe.getsockname()[1] for probe in probes]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((LOOPBACK, port)) == 0


def start_machines(cluster: Cluster, job: str) -> list[Process]:
    ports = free_ports(MACHINES)
    hosts = ",".join(f"{LOOPBACK}:{port}" for port in ports)
    join = f"{secrets.token_hex(16)}@{hosts}"
    print(f"  GRADFOLD_JOIN=SECRET@HOSTS gradfold run --nnodes {MACHINES} train.py")

    def start(rank: int) -> Process:
        options = [f"--nnodes={MACHINES}", f"--node-rank={rank}", f"--listen={LOOPBACK}"]
        command = ["gradfold", "run", *options, str(HERE / "train.py")]
        disk = cluster.directory / f"{job}-{rank}"
        return cluster.start(*command, GRADFOLD_JOIN=join, XDG_STATE_HOME=str(disk))

    first = start(0)  # its server is the oldest, and so it coordinates
    cluster.wait_until(lambda: any(map(is_listening, ports)), "the first machine")
    return [first, *map(start, range(1, MACHINES))]


def finish(cluster: Cluster, machines: list[Process]) -> list[draw.Lane]:
    """Waits for the end of a training run, and returns its machines in the order of the ranks."""
    cluster.join(machines)
    lanes = []
    for machine in sorted(machines, key=lambda machine: machine.steps()[0].rank):
        [result] = machine.records("weights")
        print(f"    machine {result['rank']}: weights {result['weights']}")
        lanes.append(draw.Lane(machine.steps(), result["weights"]))
    return lanes


def show_fault_tolerance(cluster: Cluster, picture: Path) -> None:
    undisturbed = finish(cluster, start_machines(cluster, "undisturbed"))

    machines = start_machines(cluster, "with-failure")
    victim = machines[0]
    cluster.wait_until(lambda: len(victim.steps()) > KILL_AT_STEP, f"step {KILL_AT_STEP}")
    victim.stop(signal.SIGKILL)  # the kernel then kills its worker and its server
    shutil.rmtree(victim.variables["XDG_STATE_HOME"])
    killed = victim.steps()[-1]
    print(f"    machine {killed.rank} is killed after step {killed.number}, and loses its disk")
    print("    a replacement starts, and fetches the checkpoint from the others")
    victim.start()
    cluster.wait_until(lambda: len(draw.attempts(victim.steps())) > 1, "the restart")
    resumed = draw.attempts(victim.steps())[1][0]
    print(f"    all machines resume from the checkpoint of step {resumed.number}")
    disturbed = finish(cluster, machines)

    check_identical([lane.weights for lane in undisturbed + disturbed])
    picture.write_text(draw.picture(undisturbed, disturbed, killed, resumed), "utf-8")
    print(f"The picture is in {picture}. Open it in a browser.")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with contextlib.ExitStack() as stack:
            if sys.argv[1:] == ["numpy"]:
                show_parameter_server(Cluster(stack))
            elif len(sys.argv) == 3 and sys.argv[1] == "pytorch":
                show_fault_tolerance(Cluster(stack), Path(sys.argv[2]))
            else:
                sys.exit(__doc__)
    except (DemoError, OSError) as error:
        sys.exit(f"demo: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
