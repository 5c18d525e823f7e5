"""The trainings of deploy/demo --pretrained.

usage: pretrained.py [MODEL]

The interpreter needs PyTorch, transformers and gradfold, whose programs must be in the PATH.

1. One undisturbed machine runs client/examples/finetune.py. That also downloads the model.
2. Two machines run the script together. Each is a `gradfold worker` command with its own server and
   its own directories.
3. When both have trained for a while, machine A is killed together with its server.
4. The demo fails unless machine B ends with the weights of the undisturbed machine.
"""

import contextlib
import ctypes
import os
import re
import secrets
import select
import signal
import socket
import sys
from pathlib import Path

from processes import (
    LOOPBACK,
    Cluster,
    DemoError,
    Process,
    check_identical,
    reserve_port,
    run_demo,
)

SCRIPT = Path(__file__).resolve().parents[2] / "client/examples/finetune.py"
STEPS = 36  # as in finetune.py
STEPS_BETWEEN_EVALUATIONS = 6  # as in finetune.py
KILL_STEP = 18
LIBC = ctypes.CDLL(None)  # a Python that was built for old kernels, as conda's, lacks os.pidfd_open


def descendants(parent: int) -> list[int]:
    """Returns the ids of all processes that this process has started, directly or not."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # the process has just ended
            after_command = Path("/proc", name, "stat").read_bytes().rpartition(b")")[2].split()
            children.setdefault(int(after_command[1]), []).append(int(name))
    family = list(children.get(parent, []))
    for member in family:
        family += children.get(member, [])
    return family


class Machine:
    """A `gradfold worker` command that shares no files with the other machines."""

    def __init__(self, cluster: Cluster, name: str, *options: str, **variables: str) -> None:
        directory = cluster.directory / name
        command = ["gradfold", "worker", "--job=words", *options]
        command += [f"--state-dir={directory}/state"]
        command += [sys.executable, str(SCRIPT), f"--output={directory}/model"]
        command += [f"--model={model}" for model in sys.argv[1:]]
        self.name = name
        # The bits of PyTorch's results depend on the device and on the number of threads.
        self.process: Process = cluster.start(
            *command, CUDA_VISIBLE_DEVICES="", OMP_NUM_THREADS="1", **variables
        )
        # The server and the worker have sessions of their own, and the server outlives the command.
        # A handle still names its process then, whereas an id may have gone to a stranger.
        self._handles: list[int] = []
        cluster.stack.callback(self.power_off)
        cluster.wait_until(lambda: "starting the worker" in self.process.output(), name)
        self._note_descendants()

    def _note_descendants(self) -> None:
        for process_id in descendants(self.process.child.pid):
            handle = LIBC.pidfd_open(process_id, 0)
            if handle >= 0:  # otherwise the process has just ended
                self._handles.append(handle)

    def power_off(self) -> None:
        """Kills the command, its server and its worker, and waits until they have ended."""
        if self.process.child.poll() is None:
            self._note_descendants()
            self.process.child.kill()
        for handle in self._handles:
            LIBC.pidfd_send_signal(handle, signal.SIGKILL, None, 0)  # fails if it has ended
        for handle in self._handles:
            select.select([handle], [], [])

    def accuracies(self) -> dict[int, str]:
        """Returns the test accuracies that the script has printed so far, by step."""
        lines = re.findall(r"^step +(\d+): test accuracy (.*)\n", self.process.output(), re.M)
        return {int(step): accuracy for step, accuracy in lines}

    def newest_step(self) -> int:
        return max(self.accuracies(), default=-1)

    def last_line(self, beginning: str) -> str:
        lines = self.process.output().splitlines()
        return [line for line in lines if line.startswith(beginning)][-1]


def show_evaluations(cluster: Cluster, machines: list[Machine], first: int, last: int) -> None:
    """Prints a line for each evaluation from step `first` to `last`, as the machines reach it."""
    for step in range(first, last + 1, STEPS_BETWEEN_EVALUATIONS):
        wait_for_step(cluster, machines, step)
        # A machine that joins a little later misses the first evaluations.
        present = [machine for machine in machines if step in machine.accuracies()]
        results = [f"{machine.accuracies()[step]} on {machine.name}" for machine in present]
        print(f"  step {step:2}: test accuracy {', '.join(results)}")


def wait_for_step(cluster: Cluster, machines: list[Machine], step: int) -> None:
    def have_passed() -> bool:
        newest_steps = [machine.newest_step() for machine in machines]
        if len(machines) > 1 and max(newest_steps) == STEPS:
            raise DemoError("the training has ended before the kill. Try it on an idle computer")
        return min(newest_steps) >= step

    cluster.wait_until(have_passed, f"step {step}")


def train_undisturbed(cluster: Cluster) -> Machine:
    print("One machine trains alone, for comparison")
    machine = Machine(cluster, "one machine")
    show_evaluations(cluster, [machine], 0, STEPS)
    cluster.join([machine.process])
    return machine


def train_with_a_kill(cluster: Cluster) -> Machine:
    """Returns the machine that has survived."""
    print("Machines A and B share the batches of each step")
    secret = secrets.token_hex(16)
    port = reserve_port()
    address = f"{LOOPBACK}:{port}"
    first = Machine(cluster, "A", f"--listen={address}", GRADFOLD_SECRET=secret)
    # These are the settings of the join command, with another port for the same computer.
    second = Machine(
        cluster, "B", f"--listen={LOOPBACK}:0", GRADFOLD_SECRET=secret, GRADFOLD_SERVER=address
    )
    show_evaluations(cluster, [first, second], 0, KILL_STEP)
    first.power_off()
    cluster.kill(first.process)
    with socket.socket() as probe:
        if probe.connect_ex((LOOPBACK, port)) == 0:
            raise DemoError("machine A's server has survived. This is a bug: please report it")
    print("    kill -9 machine A and its server")
    show_evaluations(cluster, [second], KILL_STEP + STEPS_BETWEEN_EVALUATIONS, STEPS)
    cluster.join([second.process])
    return second


def show_fine_tuning(cluster: Cluster) -> None:
    undisturbed = train_undisturbed(cluster)
    survivor = train_with_a_kill(cluster)
    answer = survivor.last_line('"')
    print(f"  {answer}")
    results = {
        "machine B": survivor.last_line("weights "),
        "one undisturbed machine": undisturbed.last_line("weights "),
    }
    check_identical(results)


if __name__ == "__main__":
    if len(sys.argv) > 2:
        sys.exit(__doc__)
    run_demo(show_fine_tuning)
