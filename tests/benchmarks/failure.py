#!/usr/bin/env python3
"""What do checkpoints and a lost machine cost with a model of real size? Needs root.

DDP with AdamW runs on machines that are network namespaces. The model is a stack of square layers
with a batch of one: its sizes are real, and its arithmetic is cheap. After some steps, a machine
loses its processes and its disk, and gets the same command again.

Variants:
  run       `gradfold run` of this tree
  torchrun  no checkpoints and no failure, for the memory that the script itself needs
  0.9.0     the release in --baseline, with its server on the machine that survives

The memory of a machine is the anonymous memory of all its processes, plus their shared memory.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import statistics
import sys
import tempfile
import time
from pathlib import Path

import ethernet
import launch
from process import Failed
from training_step import sent_bytes

_MAX_SECONDS = 900


def train(millions: int, every: int) -> None:
    import torch

    import gradfold.torch

    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    layers = torch.nn.Sequential(*(torch.nn.Linear(2000, 2000) for _ in range(millions // 4)))
    model = torch.nn.parallel.DistributedDataParallel(layers, gradient_as_bucket_view=True)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    torch.manual_seed(torch.distributed.get_rank())
    for step in gradfold.torch.steps(1000, model, optimizer, every=every or None):
        start = time.time(), sent_bytes()
        optimizer.zero_grad(set_to_none=False)
        model(torch.randn(1, 2000)).square().mean().backward()
        optimizer.step()
        torch.distributed.barrier()
        print(
            "step", json.dumps({"step": step, "start": start, "end": (time.time(), sent_bytes())})
        )


class Machine:
    def __init__(self, stack: contextlib.ExitStack, host: ethernet.Host) -> None:
        self._stack, self._host = stack, host
        self.peak_bytes = self.server_peak_bytes = 0
        self.new_disk()

    def new_disk(self) -> None:
        self.home = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="gradfold-"))

    def start(self, command: list[str], variables: dict[str, str]) -> None:
        with open(f"{self.home}/log", "ab") as log:
            self.process = ethernet.start(
                self._stack,
                [*self._host.enter, *command],
                cwd=self.home,
                stdout=log,
                stderr=log,
                env=variables | {"HOME": self.home, "TMPDIR": self.home},
            )
        self._stack.callback(self.kill)

    def kill(self) -> None:
        for process in self._processes():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(process.name), signal.SIGKILL)

    def output(self) -> str:
        return Path(self.home, "log").read_text(errors="replace")

    def steps(self) -> list[dict]:
        return [json.loads(line) for line in re.findall(r"step (\{.*\})\n", self.output())]

    def measure_memory(self) -> None:
        anonymous, shared = 0, {}
        for process in self._processes():
            with contextlib.suppress(OSError, KeyError):
                status = dict(re.findall(r"(\w+):\s+(\S+)", (process / "status").read_text()))
                anonymous += 1024 * int(status["RssAnon"])
                if status["Name"] == "gradfoldd":
                    anonymous += 1024 * int(status["RssShmem"])
                    self.server_peak_bytes = max(
                        self.server_peak_bytes, 1024 * int(status["VmHWM"])
                    )
                for path in (process / "fd").iterdir():
                    if "snapshot" in os.readlink(path):
                        shared[path.stat().st_ino] = 512 * path.stat().st_blocks
        self.peak_bytes = max(self.peak_bytes, anonymous + sum(shared.values()))

    def _processes(self) -> list[Path]:
        """Returns the processes in the network namespace of this machine, except for its keeper."""
        network, processes = os.readlink(f"/proc/{self._host.pid}/ns/net"), []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if os.readlink(process / "ns/net") == network:
                    processes.append(process)
        return [process for process in processes if int(process.name) != self._host.pid]


def prepare(
    variant: str, machines: list[Machine], options: argparse.Namespace
) -> tuple[list[str], dict[str, str]]:
    """Returns the launcher's command and environment."""
    count, last = str(len(machines)), ethernet.address(len(machines) - 1)
    variables = launch.environment(options.build, machines[-1].home)
    if variant == "torchrun":
        command = [sys.executable, "-m", "torch.distributed.run", "--nnodes", count]
        return [*command, "--master-addr", ethernet.address(0)], variables
    if variant == "run":
        variables["GRADFOLD_JOIN"] = f"the-secret-of-the-benchmark@{last}"
        return ["gradfold", "run", "--nnodes", count], variables
    variables = launch.environment(options.baseline / "build/release", machines[0].home)
    variables["PYTHONPATH"] = str(options.baseline / "client/python")
    variables["GRADFOLD_TOKEN"] = launch.new_token(variables)
    machines[0].start(["gradfoldd", "--listen", "0.0.0.0:7433"], variables)
    server = ["--server", ethernet.address(0), "--job", launch.JOB]
    return ["gradfold", "run", "--machines", count, *server], variables


def run_variant(variant: str, options: argparse.Namespace) -> dict[str, object]:
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(ethernet.machines([options.mbit] * options.machines, 0, ""))
        machines = [Machine(stack, host) for host in hosts]
        survivor, victim = machines[0], machines[-1]
        command, variables = prepare(variant, machines, options)
        command += [os.path.abspath(__file__), str(options.millions), str(options.every)]

        def wait_for_steps(count: int) -> list[dict]:
            deadline = time.monotonic() + _MAX_SECONDS
            while len(victim.steps()) < count:
                if time.monotonic() > deadline or victim.process.poll() is not None:
                    raise Failed(f"the training has stopped:\n{survivor.output()[-3000:]}")
                for machine in machines:
                    machine.measure_memory()
                time.sleep(0.2)
            return victim.steps()

        for rank, machine in enumerate(machines):
            machine.start(command, variables | {"PET_NODE_RANK": str(rank)})
        steps = wait_for_steps(options.steps)
        gaps = [(before["end"], after["start"]) for before, after in zip(steps, steps[1:])]
        result = {
            "step, s": statistics.median(step["end"][0] - step["start"][0] for step in steps),
            "step, MB sent": (steps[-1]["end"][1] - steps[-1]["start"][1]) / 1e6,
            "between steps, s": [round(end[0] - start[0], 2) for start, end in gaps],
            "between steps, MB sent": max(end[1] - start[1] for start, end in gaps) / 1e6,
        }
        if variant != "torchrun" and not options.no_failure:
            killed_at = time.time()
            victim.kill()
            victim.new_disk()
            victim.start(command, variables)
            resumed = wait_for_steps(3)[0]
            result["from the kill to a step, s"] = resumed["start"][0] - killed_at
            result["repeated steps"] = len(steps) - resumed["step"]
            if fetch := re.search(r"fetched.*\((\S+) MB, (\S+) s", victim.output()):
                result["checkpoint, MB"], result["transfer, s"] = map(float, fetch.groups())
                result["the link needs, s"] = 8 * float(fetch[1]) / (options.mbit or float("inf"))
        result["peak of each machine, MB"] = [round(m.peak_bytes / 1e6) for m in machines]
        result["peak of a server, MB"] = max(m.server_peak_bytes for m in machines) / 1e6
        return result


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("variants", nargs="+", choices=["run", "torchrun", "0.9.0"])
    add("--millions", type=int, default=124, help="of parameters (default: 124)")
    add("--machines", type=int, default=2, help="(default: 2)")
    add("--mbit", type=int, default=1000, help="of each link, or 0 for no limit (default: 1000)")
    add("--steps", type=int, default=6, help="before the failure (default: 6)")
    add("--every", type=int, default=0, help="steps between checkpoints (default: adaptive)")
    add("--no-failure", action="store_true")
    add("--build", type=lambda path: Path(path).resolve(), default=launch.TOP / "build/release")
    add("--baseline", type=lambda path: Path(path).resolve(), help="a built checkout of 0.9.0")
    options = parser.parse_args()
    if "0.9.0" in options.variants and not options.baseline:
        parser.error("the variant 0.9.0 needs --baseline")
    for variant in options.variants:
        print(variant)
        for name, value in run_variant(variant, options).items():
            print(f"  {name}: {round(value, 2) if isinstance(value, float) else value}", flush=True)


if __name__ == "__main__":
    if "RANK" in os.environ:
        train(*map(int, sys.argv[1:]))
    else:
        main()
