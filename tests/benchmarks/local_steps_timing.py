"""Times lora_script.py on four machines in network namespaces, for time_to_loss.

The LoRA stands for one with 42 million parameters. So the links are slower by the ratio of the
sizes, and sleeps add the CPU time of the larger one. All times that this module returns are those
of the larger training.
"""

import dataclasses
import os
import re
import runpy
import shutil
import statistics
import sys
import time
from pathlib import Path

import harness
import members
from sleeping_loop import JOB

HERE = Path(__file__).resolve().parent
MACHINES = STEP_BATCHES = 4
TRAINED_PARAMETERS, LARGE_PARAMETERS = 196_608, 42_000_000
PUSH_SECONDS = 2e-9 * LARGE_PARAMETERS  # both are from tests/benchmarks/cost, with rounding
MEAN_SECONDS = 43e-9 * LARGE_PARAMETERS
TRAINING_STEPS = 2000
STEP_SECONDS = 5.3  # on one GPU
SPEED = 4  # time runs so much faster: sleeps are shorter, and links are faster
OUTER_STEP_SECONDS_MAX = 60  # a run that takes longer on average hangs
WARM_UP_JOB_STEPS = 5  # the job spreads over the servers after 4, and the next step is slow


@dataclasses.dataclass(frozen=True)
class Setting:
    title: str
    mbit: float
    local_steps: int
    outer_steps: int  # after these, the measurement ends


def start(cluster, machines, options):
    first, *others = machines
    line = first.run(cluster.first_command(*options)).join_command()
    for machine in others:
        machine.run(line)


def save_status(machine):
    if server := re.search(r"gradfoldctl status (--\w+ \S+)", machine.output()):
        status = machine.shell(f"gradfoldctl status {server[1]} {JOB} 2>&1 || true")
        machine.log.with_name("status.txt").write_text(status, "utf-8")


def bytes_of_outer_steps(machines, setting):
    """Waits for the last outer step. Returns the bytes that all links have carried after each."""
    deadline = time.monotonic() + setting.outer_steps * OUTER_STEP_SECONDS_MAX
    carried = {}
    while max(carried, default=0) < setting.outer_steps * setting.local_steps:
        time.sleep(0.2)
        assert time.monotonic() < deadline, f"the training hangs: see {machines[0].log}"
        for machine in machines:
            assert not machine.has_ended(), f"the command has ended: see {machine.log}"
        steps = [step for machine in machines for step, _ in machine.step_times()]
        newest = max(steps, default=0)
        if newest % setting.local_steps == 0 and newest not in carried:
            carried[newest] = sum(machine.carried_bytes() for machine in machines)
    return sorted(carried.items())


def measure(setting, baseline, model, logs):
    """Returns the time of each step since the start, and the steps that have read the state.

    Args:
        baseline: The checkout of an older version, or None.
        logs: A folder for the machines' files and output, and for `gradfoldctl status`.
    """
    variables_of = runpy.run_path(str(HERE / "machines"))["variables_of"]
    variables = variables_of(harness.ROOT, harness.BUILD)
    if baseline:
        variables = variables_of(baseline, baseline / "build/release")
    local_steps = setting.local_steps
    options = ["--rounding", "fine", "--local-steps", str(local_steps)]
    shutil.rmtree(logs, ignore_errors=True)
    logs.mkdir()
    gate = logs / "gate"
    sleeps = STEP_SECONDS / STEP_BATCHES, PUSH_SECONDS, MEAN_SECONDS
    with members.Cluster(logs, variables=variables) as cluster:
        cluster.program = [sys.executable, HERE / "sleeping_gpu.py", gate]
        cluster.program += [seconds / SPEED for seconds in sleeps]
        cluster.program += [HERE / "lora_script.py", model, TRAINING_STEPS]
        machines = [cluster.add() for _ in range(MACHINES)]
        mbit = setting.mbit * SPEED * TRAINED_PARAMETERS / LARGE_PARAMETERS
        for machine in machines:
            machine.limit_link(mbit, queue_ms=100)
        start(cluster, machines, options)
        for machine in machines:
            machine.wait_until(lambda machine=machine: "ready\n" in machine.output(), "the imports")
        gate.touch()
        begin = time.monotonic()
        carried = bytes_of_outer_steps(machines, setting)
        reports = sorted(report for machine in machines for report in machine.step_times())
        outer_step_reports = [(step, end) for step, end in reports if step % local_steps == 0]
        ends = dict(
            reversed(outer_step_reports)
        )  # of the first machine that has finished the outer step
        outputs = "".join(machine.output() for machine in machines)
        save_status(machines[0])
        return {
            "steps": sorted((step, (end - begin) * SPEED) for step, end in ends.items()),
            "checkpoints": sorted(set(map(int, re.findall(r"^state (\d+)$", outputs, re.M)))),
            "bytes": carried,
            "load": os.getloadavg()[1],
        }


def steady_steps(run):
    """Returns the second half of the run, but no step of the warm-up."""
    return run["steps"][max(WARM_UP_JOB_STEPS, (len(run["steps"]) + 1) // 2) - 1 :]


def start_and_step(run):
    """Returns the seconds that the start adds to a training, and those of a later step.

    The step is the mean of the steady steps, with their checkpoints. The start is what the earlier
    steps have taken beyond that.
    """
    (first, begin), *_, (last, end) = steady_steps(run)
    step_seconds = (end - begin) / (last - first)
    return max(0, begin - first * step_seconds), step_seconds


def median_step(run):
    steps = steady_steps(run)
    return statistics.median(
        (end - begin) / (step - earlier) for (earlier, begin), (step, end) in zip(steps, steps[1:])
    )


def median_bytes(run):
    """Returns the bytes of a steady outer step on all links, at the size of the small LoRA."""
    (first_step, _), *_ = steady_steps(run)
    totals = [total for step, total in run["bytes"] if step >= first_step]
    return statistics.median(after - before for before, after in zip(totals, totals[1:]))
