"""The elastic trainings of deploy/demo. It needs only the standard library and a build's programs.

usage: elastic.py BUILD/bin

1. One undisturbed worker of client/examples/worker.c trains on a server of its own.
2. Three workers train on a new server. After each row of the drawing, FAULTS may kill or start some
   processes, or delete the server's state directory.
3. The demo fails unless all workers end with the same weights.
"""

import collections
import os
import re
import shutil
import string
import sys
from pathlib import Path

from processes import DATA, LOOPBACK, Cluster, Process, check_identical, reserve_port, run_demo

STEPS = 60  # as in worker.c
MICROBATCHES = 12  # as in worker.c
STEPS_IN_ROW = 4
PAUSE_MS = 40  # in each micro-batch, so that people can watch
SERVER = "the server"
DISK = "the server's disk"

# Before this step: what to kill or delete, and whom to start.
FAULTS = {
    8: (["B"], []),
    16: ([], ["D", "E"]),
    24: ([SERVER, DISK], [SERVER]),
    32: (["A", "C", "D"], []),
    36: ([], ["F", "G"]),
    48: (["E", "F", "G", SERVER], [SERVER, "H", "I", "J"]),
}


class Training:
    """A server with its own port and state directory, and workers whose names are letters."""

    def __init__(self, cluster: Cluster, programs: Path, name: str, pause_ms: int) -> None:
        self.cluster = cluster
        self.programs = programs
        self.directory = cluster.directory / name
        self.directory.mkdir()
        self.pause_ms = pause_ms
        self.address = f"{LOOPBACK}:{reserve_port()}"
        self.workers: dict[str, Process] = {}  # also the killed ones
        self.start_server()

    def start_server(self) -> None:
        self.server = self.cluster.start_server(self.programs, self.address, self.directory)

    def start(self, name: str) -> None:
        if name == SERVER:
            self.start_server()
            return
        command = [str(self.programs / "examples/worker"), str(DATA), str(self.pause_ms), "trace"]
        self.workers[name] = self.cluster.start(*command, GRADFOLD_SERVER=self.address)

    def kill(self, name: str) -> None:
        self.cluster.kill(self.server if name == SERVER else self.workers[name])

    def authors(self) -> dict[tuple[int, int], set[str]]:
        """Returns who has computed each micro-batch so far, by step and index."""
        authors = collections.defaultdict(set)
        for name, worker in self.workers.items():
            for step, index in re.findall(r"step (\d+): micro-batch (\d+)\n", worker.output()):
                authors[int(step), int(index)].add(name)
        return authors

    def newest_step(self) -> int:
        return max((step for step, _ in self.authors()), default=0)

    def wait_for_step(self, step: int) -> None:
        """Returns when all steps before this one are complete."""
        if step < STEPS:
            self.cluster.wait_until(lambda: self.newest_step() >= step, f"step {step}")
        else:
            self.cluster.join(list(self.survivors().values()))

    def survivors(self) -> dict[str, Process]:
        alive = self.cluster.processes
        return {name: worker for name, worker in self.workers.items() if worker in alive}

    def results(self) -> dict[str, str]:
        """Returns the last line of each surviving worker. The line ends with the hash."""
        return {name: worker.output().splitlines()[-1] for name, worker in self.survivors().items()}


def symbol_for(names: set[str]) -> str:
    if len(names) != 1:
        return "*"
    [name] = names
    if not sys.stdout.isatty() or os.environ.get("NO_COLOR"):
        return name
    colour = 31 + string.ascii_uppercase.index(name) % 6
    return f"\033[{colour}m{name}\033[0m"


def draw_row(training: Training, steps: range) -> None:
    authors = training.authors()
    words = [
        "".join(symbol_for(authors[step, index]) for index in range(MICROBATCHES)) for step in steps
    ]
    print(f"  steps {steps[0]:2} to {steps[-1]:2}   {' '.join(words)}")


def cause_faults(training: Training, victims: list[str], newcomers: list[str]) -> None:
    processes = [name for name in victims if name != DISK]
    for name in processes:
        training.kill(name)
    if processes:
        print(f"    kill -9 {', '.join(processes)}")
    if DISK in victims:
        shutil.rmtree(training.directory / "state")
        print(f"    delete {DISK}")
    for name in newcomers:
        training.start(name)
    if newcomers:
        print(f"    start {', '.join(newcomers)}")


def show_elastic_workers(cluster: Cluster, programs: Path) -> None:
    undisturbed = Training(cluster, programs, "undisturbed", pause_ms=0)
    undisturbed.start("A")
    undisturbed.wait_for_step(STEPS)

    print(
        f"  Each step has {MICROBATCHES} micro-batches. A letter is the worker that computed one."
    )
    print("  Several workers computed a micro-batch with a *, and it counts once.")
    training = Training(cluster, programs, "disturbed", PAUSE_MS)
    cause_faults(training, [], ["A", "B", "C"])
    for end in range(STEPS_IN_ROW, STEPS + 1, STEPS_IN_ROW):
        training.wait_for_step(end)
        draw_row(training, range(end - STEPS_IN_ROW, end))
        if end in FAULTS:
            cause_faults(training, *FAULTS[end])

    results = {f"worker {name}": line for name, line in training.results().items()}
    results["one undisturbed worker"] = undisturbed.results()["A"]
    check_identical(results)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    run_demo(lambda cluster: show_elastic_workers(cluster, Path(sys.argv[1])))
