"""DDP with `steps()` on disturbed machines ends with the undisturbed bits."""

import os
import re
import signal
import subprocess

import pytest
from cluster import text_of
from network import SECONDS, SERVER, Network, environment
from pages import pasted
from server import wait_until

PROGRAM = """
import random, numpy, torch, gradfold.torch, held
torch.distributed.init_process_group("nccl")
rank = torch.distributed.get_rank()
torch.manual_seed(rank), random.seed(rank), numpy.random.seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(
    torch.nn.Linear(8, 16), torch.nn.BatchNorm1d(16), torch.nn.Dropout(), torch.nn.Linear(16, 1)))
opt = torch.optim.AdamW(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.StepLR(opt, 7, 0.9)
for step in gradfold.torch.steps(80, model, opt, scheduler, every=4):
    print("step", step)
    held.before(step)
    x = torch.randn(16, 8) * random.random() + numpy.random.rand()
    opt.zero_grad()
    (model(x) - x[:, :1].sin()).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    opt.step()
    scheduler.step()
held.before("end")
held.result(model.parameters())
"""


def first_steps(machine):
    """The step with which each start began."""
    return [
        int(step)
        for step in re.findall(r"this is machine(?s:.*?)^step ?(\d+)", machine.output(), re.M)
    ]


@pytest.mark.slow
def test_ddp_goes_on_with_fewer_machines(tmp_path):
    with Network(tmp_path, machines=2) as network:
        first, second = network.machines
        network.hold(22)
        network.run("fewer", PROGRAM, machines="1:2", options=["--grace", "10s"])
        second.wait_for("this is machine . of 2")
        network.wait_until_held(22)
        first.vanish()
        second.wait_for("host0 did not come back")
        second.wait_for("this is machine 0 of 1")
        network.release(22)
        network.finish([second])
        assert 0 < first_steps(second)[-1] <= 22 and list(network.results()) == [0]


@pytest.mark.exhaustive
def test_every_disturbance_is_a_pause(tmp_path):
    with Network(tmp_path, machines=3) as network:
        machines = first, second, third = network.machines
        network.run("undisturbed", PROGRAM, processes=[1, 2, 1])
        network.finish()
        right = network.results()
        assert len(right) == 4 and len(set(right.values())) == 1

        def worker_is_killed():
            second.kill_worker()
            first.wait_for("rank [12] on host1 was killed by SIGKILL")

        def machine_0_vanishes():
            first.vanish()
            second.wait_for("waiting for host0"), third.wait_for("waiting for host0")
            first.start()

        def another_host_replaces_it():
            first.vanish()
            first.start("spare")

        def only_a_launcher_is_killed():
            workers = second.workers()
            second.kill()
            wait_until(lambda: not any(map(is_running, workers)), "the end of the workers")
            second.start()

        def all_machines_are_killed():
            for machine in machines:
                machine.kill()
            for machine in reversed(machines):
                machine.start()

        def last_rank_is_killed_after_the_others_have_ended():
            wait_until(
                lambda: not first.workers() and not second.workers(), "the others' end", SECONDS
            )
            third.kill_worker()

        def server_is_killed():
            network.server.kill()
            for machine in machines:
                machine.wait_for("waiting for the server")
            network.start_server()

        def server_of_a_machine_is_killed():
            os.kill(*second.servers(), signal.SIGKILL)
            second.wait_for("the server of this machine was killed")

        def cable_is_pulled():
            second.cable("down")
            first.wait_for("waiting for host1")
            second.cable("up")
            first.wait_for("all machines answer again")

        restarts = {
            10: worker_is_killed,
            22: machine_0_vanishes,
            34: another_host_replaces_it,
            46: only_a_launcher_is_killed,
            58: all_machines_are_killed,
        }
        pauses = {65: server_is_killed, 70: cable_is_pulled, 75: server_of_a_machine_is_killed}
        plan = {**restarts, **pauses, "end": last_rank_is_killed_after_the_others_have_ended}
        network.connect_machines()  # now each machine sums a share, which changes no bit
        network.hold(*plan)
        network.run("disturbed", PROGRAM, processes=[1, 2, 1])
        for step, disturb in plan.items():
            network.wait_until_held(step)
            starts = len(third.starts())
            disturb()
            if step not in pauses:
                wait_until(lambda starts=starts: len(third.starts()) > starts, "a start", SECONDS)
            network.release(step)
        network.finish()
        assert network.results() == right
        assert [one.starts() for one in machines] == [[rank] * 7 for rank in range(3)]
        began = first_steps(third)
        assert all(step - 12 < then <= step for step, then in zip(restarts, began[1:])), began


def is_running(pid):
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii") as file:
            return file.read().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_the_commands_of_the_readme_survive_a_killed_machine(tmp_path):
    readme = text_of("README.md")
    [program] = re.findall(r"```python\n([^`]*gradfold.torch.steps[^`]*)```", readme)
    alone = pasted("README.md", "gradfold run --nproc-per-node")
    serve = pasted("README.md", "gradfold token new")
    train = pasted("README.md", "gradfold run --server")
    with Network(tmp_path, machines=3, start_server=False) as network:
        first, second, _ = network.machines
        network.server.execute(
            [
                *network.server.enter,
                "unshare",
                "--pid",
                "--kill-child",
                "bash",
                "-c",
                f"{serve}wait",
            ],
            network.server.folder,
            environment(network.server.folder),
        )
        token = network.server.wait_for("export GRADFOLD_TOKEN=.*\n")[0]
        network.program = re.sub(
            r"(?m)^(for step .*\n)", r"import held\n\1    held.before(step)\n", program
        )
        network.hold(150)
        for machine in network.machines:
            machine.command = ["bash", "-c", f"{token}exec {train.replace('HOST', SERVER)}"]
            machine.start()
        network.wait_until_held(150)
        first.vanish()
        second.wait_for("waiting for host0")
        first.start()
        second.wait_for("attempt 2 .*\n.* has a checkpoint of step")
        network.release(150)
        network.finish()
        right = subprocess.run(
            [*first.enter, "unshare", "--pid", "--kill-child", "bash", "-c", alone],
            check=True,
            cwd=first.folder,
            env={**environment(first.folder), "HELD_FOLDER": os.devnull},
            stdout=subprocess.PIPE,
            text=True,
            timeout=SECONDS,
        ).stdout
        assert right.startswith("[[") and right in first.output()
