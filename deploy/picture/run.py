"""The two parts of deploy/demo, which sets PATH and PYTHONPATH for this script.

usage: run.py numpy | run.py pytorch PICTURE

numpy:   one worker and then three workers train through the parameter server.
pytorch: three machines run train.py twice. In the second run, one is killed and started again.
         A machine is a `gradfold run` on this computer.

A part fails unless all its workers end with the same weights.
"""

import contextlib
import ctypes
import json
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import draw

HERE = Path(__file__).resolve().parent
EXAMPLES = HERE.parents[1] / "client/examples"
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

    def __init__(self, command: list[str], log: Path) -> None:
        self.command = command
        self.log = log
        self.start()

    def start(self) -> None:
        with self.log.open("ab") as output:
            self.child = subprocess.Popen(
                self.command,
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
    """A server and its workers. Closing the stack stops them and deletes their files."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-")))
        self.processes: list[Process] = []
        ports = self.directory / "ports"
        self.start(
            "gradfoldd",
            "--listen=127.0.0.1:0",
            "--admin=off",
            f"--port-file={ports}",
            f"--identity={self.directory}/identity",
        )
        self.wait_until(ports.exists, "the server")
        self.address = ports.read_text("utf-8").split()[1]

    def start(self, *command: str) -> Process:
        # A killed machine cannot delete its temporary files, so they must lie in our directory.
        log = self.directory / f"{len(self.processes)}.log"
        process = Process(["env", f"TMPDIR={self.directory}", *command], log)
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
    hashes = []
    for count in (1, MACHINES):
        command = [sys.executable, str(EXAMPLES / "same_weights.py"), f"--workers={count}"]
        command += [f"--server={cluster.address}", f"--job=digits-{count}"]
        workers = [cluster.start(*command, f"--worker={index}") for index in range(count)]
        cluster.join(workers)
        for worker in workers:
            print(f"  {worker.output().strip()}")
            hashes.append(worker.output().split()[-1])
    check_identical(hashes)


def start_machines(cluster: Cluster, job: str) -> list[Process]:
    options = ["--server", cluster.address, "--job", job, "--nnodes", str(MACHINES)]
    print("  gradfold run", *options, "train.py")
    command = ["gradfold", "run", *options, str(HERE / "train.py")]
    return [cluster.start(*command) for _ in range(MACHINES)]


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
    victim = machines[1]
    cluster.wait_until(lambda: len(victim.steps()) > KILL_AT_STEP, f"step {KILL_AT_STEP}")
    victim.stop(signal.SIGKILL)  # the kernel then kills its worker and its server
    killed = victim.steps()[-1]
    print(f"    machine {killed.rank} is killed after step {killed.number}, and started again")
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
