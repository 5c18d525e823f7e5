#!/usr/bin/env python3
"""How long does a training stall while --mirror copies a large checkpoint? Needs root.

Two machines are network namespaces. A step sleeps, as if a GPU computed, and all-reduces a few
bytes. After some steps, rank 0 writes one file. The stall is the time by which the steps during the
copy exceed the median of those before. The script's own write is not counted.
"""

import argparse
import contextlib
import os
import re
import statistics
import time
from pathlib import Path

import ethernet
import launch
from failure import Machine
from process import Failed

_STEP_SECONDS = 0.2
_STEPS_BEFORE = 20


def train() -> None:
    import torch

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(100, 100))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(10_000):
        if step == _STEPS_BEFORE and torch.distributed.get_rank() == 0:
            os.makedirs("out", exist_ok=True)
            with open("out/checkpoint", "wb") as file:
                block = os.urandom(1_000_000)
                file.writelines(block for _ in range(int(os.environ["MEGABYTES"])))
        start_time = time.monotonic()
        time.sleep(_STEP_SECONDS)
        model(torch.randn(1, 100)).sum().backward()
        optimizer.step()
        print("step", time.monotonic() - start_time, flush=True)


def measure(options: argparse.Namespace) -> tuple[float, float]:
    """Returns the seconds of the copy, and those of the stall."""
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(ethernet.machines([options.mbit] * 2, 0, ""))
        machines = [Machine(stack, host) for host in hosts]
        variables = launch.environment(options.build, machines[0].home) | {
            "GRADFOLD_JOIN": f"the-secret-of-the-benchmark@{ethernet.address(0)}",
            "MEGABYTES": str(options.megabytes),
        }
        command = ["gradfold", "run", "--nnodes", "2", "--mirror", "out", os.path.abspath(__file__)]
        for rank, machine in enumerate(machines):
            machine.start(command, variables | {"PET_NODE_RANK": str(rank)})
        while "mirrored '" not in (output := machines[0].output()):
            if machines[0].process.poll() is not None or "cannot mirror" in output:
                raise Failed(f"nothing was mirrored:\n{output[-3000:]}")
            time.sleep(0.2)
    times = [
        float(word) for word in re.findall(r"step ([\d.]+)", output.partition("mirrored '")[0])
    ]
    usual, during = statistics.median(times[:_STEPS_BEFORE]), times[_STEPS_BEFORE:]
    return sum(during), sum(during) - usual * len(during)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--megabytes", type=int, default=1000, help="of the file (default: 1000)")
    add("--mbit", type=int, default=1000, help="of each link (default: 1000)")
    add("--runs", type=int, default=3, help="(default: 3)")
    add("--build", type=lambda path: Path(path).resolve(), default=launch.TOP / "build/release")
    options = parser.parse_args()
    for _ in range(options.runs):
        copy_seconds, stall_seconds = measure(options)
        print(f"copy {copy_seconds:.1f} s, stall {stall_seconds:.2f} s", flush=True)


if __name__ == "__main__":
    if "RANK" in os.environ:
        train()
    else:
        main()
