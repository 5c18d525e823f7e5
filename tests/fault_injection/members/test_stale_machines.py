"""A machine of `gradfold worker --listen` never trains or publishes a stale state.

tests/simulation/elastic/machines.c has many more histories.
"""

import re
import shlex
import signal

import mounts
import pytest
from members import Cluster, expect_status_0, with_options
from sleeping_loop import JOB

pytestmark = pytest.mark.slow

WAITS = f"waiting for a member of job '{JOB}'"


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as made:
        yield made


def finish_on(cluster, machine):
    cluster.expect_oracle([machine])
    expect_status_0([machine])


def expect_no_training(machine):
    assert not machine.has_ended() and not machine.step_times(), machine.output()
    assert not re.search(
        "^result |the machine at .* (has joined|is a member)", machine.output(), re.M
    )


def test_a_machine_that_was_lost_in_step_0_waits(tmp_path):
    with Cluster(tmp_path, seconds=1) as cluster:
        first, second = cluster.add(), cluster.add()
        second.run(first.run(cluster.first_command()).printed_join_command())
        second.wait_for(f"job '{JOB}' (is new|resumes from step 0)")
        first.wait_for_members([second])
        first.kill()
        assert not first.step_times()
        finish_on(cluster, second)
        first.run(first.words).wait_for(f"{WAITS}.*The machines at {second.endpoint} took part")
        expect_no_training(first)


def test_two_machines_wait_for_the_third_of_their_last_step(cluster):
    *office, rented = cluster.start([cluster.add() for _ in range(3)])
    for machine in office:
        machine.wait_for_members([rented])
    cluster.partition(office)
    for machine in office:
        machine.kill()
    cluster.heal()
    finish_on(cluster, rented)
    for machine in office:
        machine.run(machine.words)
    for machine in office:
        machine.wait_for(
            f"{WAITS}.*are not training yet.*The machines at {rented.endpoint} took part"
        )
        expect_no_training(machine)


@pytest.mark.parametrize("folder", ["remote home", "option on one machine"])
def test_a_checkpoint_folder_that_the_others_lack_proves_nothing(cluster, tmp_path, folder):
    other, stale = cluster.add(), cluster.add()
    join_command = other.run(cluster.first_command()).printed_join_command()
    if folder == "remote home":
        variables = mounts.imitate(stale.folder / "home", mounts.NFS)
        variables["HOME"] = stale.folder / "home"
        join_command = [*(f"{name}={value}" for name, value in variables.items()), *join_command]
    else:
        join_command = with_options(join_command, "--checkpoint-dir", tmp_path)
    stale.run(join_command).train(3).kill()
    finish_on(cluster, other)
    stale.run(stale.words).wait_for(f"{WAITS}.*The machines at {other.endpoint} took part")
    stale.wait_until(lambda: "resumes from step" in stale.output(), "the load of the checkpoint")
    expect_no_training(stale)


@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "unfinished"])
def test_a_new_join_command_that_reaches_nobody_leaves_an_earlier_job_alone(cluster, is_finished):
    old, new = cluster.add(), cluster.add()
    old.run(cluster.first_command()).train(3)
    if is_finished:
        finish_on(cluster, old)
        (cluster.folder / "hurry").unlink()
    old.kill()
    cluster.partition([new])
    join_command = new.run(cluster.first_command()).printed_join_command()
    for _ in range(2):  # the first attempt must not make the command a known one
        old.run(join_command).wait_for(f"{WAITS}.*is not used until a member confirms")
        expect_no_training(old)
        old.kill()
    cluster.heal()
    assert old.run(join_command).status() == 1
    step = cluster.steps if is_finished else r"\d+"
    old.wait_for(f"different training.*has saved step {step}\\..*`gradfoldctl delete {JOB}`")
    old.shell(f"gradfoldctl delete {JOB}")
    cluster.expect_oracle([new, old.run(join_command).train()])


def test_each_join_command_that_was_answered_stays_valid(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    older_join_command, newer_join_command = second.words, second.asked_join_command()
    assert older_join_command != newer_join_command
    second.kill()
    second.run(newer_join_command).train()
    first.kill()
    second.wait_for("this machine is now the only member")
    second.train(8).kill()
    cluster.expect_oracle([second.run(older_join_command)])


def test_a_member_without_a_checkpoint_serves_the_only_copy_of_the_model(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    guest = cluster.add().run(shlex.split(first.shell(f"gradfold token --job {JOB}"))).train(3)
    second.signal_all(signal.SIGSTOP)
    first.kill()
    second.kill()
    second.erase_disk()
    second.run(with_options(second.words, "--continue-alone"))
    cluster.expect_oracle([guest, second])
