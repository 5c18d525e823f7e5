"""DDP with `steps()` on disturbed machines ends with the undisturbed bits."""

import os
import re
import subprocess

import pytest
from cluster import text_of
from network import SECONDS, Network, environment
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


@pytest.mark.exhaustive
def test_ddp_goes_on_with_fewer_machines(tmp_path):
    with Network(tmp_path, machines=2, start_server=False) as network:
        first, second = network.machines
        network.hold(22)
        network.join(PROGRAM, machines="1:2", options=["--grace", "10s"])
        second.wait_for("this is machine . of 2")
        network.wait_until_held(22)
        first.vanish()
        second.wait_for("this is machine 0 of 1")
        network.release(22)
        network.finish([second])
        assert 0 < first_steps(second)[-1] <= 22 and list(network.results()) == [0]


@pytest.mark.exhaustive
def test_a_coordinator_that_returns_with_another_secret_does_not_end_the_run(tmp_path):
    """A first machine that has lost its disk makes a new secret, if it gets its old command."""
    with Network(tmp_path, machines=2, start_server=False) as network:
        network.hold(22)
        network.join(PROGRAM)
        network.wait_until_held(22)
        lost, other = sorted(network.machines, key=lambda one: "coordinates" not in one.output())
        lost.vanish()
        other.wait_for(f"waiting for the server of {lost.name}")
        join = network.variables.pop("GRADFOLD_JOIN")
        lost.start()
        other.wait_for("a different secret")
        lost.vanish()
        network.variables["GRADFOLD_JOIN"] = join
        lost.start()
        network.release(22)
        network.finish()
        assert 0 < first_steps(other)[-1] <= 22 and len(set(network.results().values())) == 1


@pytest.mark.exhaustive
def test_every_disturbance_is_a_pause_with_a_dedicated_server(tmp_path):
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

        def all_machines_are_stopped():
            for machine in machines:
                machine.process.terminate()
                machine.status()
            for machine in reversed(machines):
                machine.start()

        def last_rank_is_killed_after_the_others_have_ended():
            wait_until(
                lambda: not first.workers() and not second.workers(), "the others' end", SECONDS
            )
            third.kill_worker()

        def server_comes_back_empty():
            network.server.kill()
            for machine in machines:
                machine.wait_for("waiting for the server")
            network.start_server()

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
            58: all_machines_are_stopped,
            65: server_comes_back_empty,
        }
        pauses = {70: cable_is_pulled}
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
        assert [one.starts() for one in machines] == [[rank] * 8 for rank in range(3)]
        began = first_steps(third)
        assert all(step - 12 < then <= step for step, then in zip(restarts, began[1:])), began


def is_running(pid):
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii") as file:
            return file.read().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_the_commands_of_the_quickstart_survive_a_killed_machine(tmp_path):
    page = text_of("docs/quickstart.md")
    [program] = re.findall(r"```python\n([^`]*gradfold.torch.steps[^`]*)```", page)
    alone = pasted("docs/quickstart.md", "gradfold run --nproc-per-node 3")
    train = pasted("docs/quickstart.md", "gradfold run --nnodes").splitlines()[0]
    with Network(tmp_path, machines=3, start_server=False) as network:
        first, second, third = network.machines
        network.connect_machines()

        def paste(machine, line):
            machine.command = ["bash", "-c", f"exec env {line}"]
            machine.start()

        network.program = re.sub(
            r"(?m)^(for step .*\n)", r"import held\n\1    held.before(step)\n", program
        )
        network.hold(150)
        paste(first, train)
        line, secret = first.wait_for("GRADFOLD_JOIN=(.*)@.*\n").group(0, 1)
        paste(second, line), paste(third, line)
        network.wait_until_held(150)
        first.vanish()
        first.set_address(3)
        paste(first, second.wait_for("GRADFOLD_JOIN=.*\n")[0].replace("SECRET", secret))
        first.wait_for("resumed from step")
        assert secret not in second.output()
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


@pytest.mark.exhaustive
def test_machines_go_on_after_a_partition_and_after_a_changed_address(tmp_path):
    with Network(tmp_path, machines=3, start_server=False) as network:
        network.join(PROGRAM, options=["--job", "undisturbed"])
        network.finish()
        expected = network.results()
        network.hold(20, 40)
        network.join(PROGRAM)
        network.wait_until_held(20)
        coordinator, moved, middle = sorted(
            network.machines, key=lambda machine: "coordinates" not in machine.output()
        )
        moved.set_address(9)
        moved.wait_for("can no longer reach machine|has stopped its workers")
        moved.wait_for(f"with a server at {moved.address}")
        network.release(20)
        network.wait_until_held(40)
        network.partition(coordinator, moved)
        middle.wait_for("this machine coordinates(?s:.*)all gradients go through this machine")
        network.release(40)
        network.finish()
        assert network.results() == expected


@pytest.mark.exhaustive
def test_a_tunnel_that_drops_large_packets_is_named_and_avoided(tmp_path):
    with Network(tmp_path, machines=2) as network:
        network.connect_machines()
        network.hold(20)
        network.run("job", PROGRAM)
        network.wait_until_held(20)
        network.server.shell(
            "nft 'add table ip t; add chain ip t c { type filter hook forward priority 0; }; "
            "add rule ip t c meta length > 1420 drop'"
        )
        network.machines[0].wait_for("all gradients go through 10.9.0.1.*Lower the MTU")
        network.release(20)
        network.finish()


@pytest.mark.exhaustive
def test_a_shared_volume_outlasts_a_split_and_the_loss_of_all_machines(tmp_path):
    options = [
        "--checkpoint-dir",
        str(tmp_path / "volume"),
        "--checkpoint-interval=1s",
        "--grace=10s",
    ]
    with Network(tmp_path, machines=2, start_server=False) as network:
        network.hold(22, 42)
        network.join(PROGRAM, machines="1:2", options=options)
        network.wait_until_held(22)
        network.partition(*network.machines)
        for machine in network.machines:
            machine.wait_for("machine . of 2(?s:.*)machine 0 of 1(?s:.*)resumed from step 20")
        network.release(22)
        for machine in network.machines:
            machine.wait_for("wrote the checkpoint of step 40")
        assert len(list(tmp_path.glob("volume/*/*/*/step40-*.ckpt"))) == 2
        network.partition(*network.machines, action="del")
        for machine in network.machines:
            machine.wait_for("machine . of 2")
        for machine in network.machines:
            machine.vanish()
        network.release(42)
        for machine in network.machines:
            machine.start(f"new-{machine.name}")
        network.finish()
        assert first_steps(network.machines[0])[-1] == 40
        assert len(set(network.results().values())) == 1
