"""A machine of `gradfold worker --listen` never trains or publishes a stale state, and a secret
gives access to one training only. tests/simulation/elastic/machines.c has many more histories."""

import re
import shlex
import shutil
import signal

import mounts
import pytest
from members import Cluster, expect_status_0, with_options
from sleeping_loop import JOB

pytestmark = pytest.mark.slow

WAITS = f"waiting for a member of job '{JOB}'"
ONLY_LOADS = "a worker can only load the job's result"


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as made:
        yield made


def finish_on(cluster, machine):
    cluster.expect_oracle([machine])
    expect_status_0([machine])


def expect_no_training(machine):
    assert not machine.has_ended() and not machine.step_times(), machine.output()
    assert not re.search("^result |the machine at .* has joined", machine.output(), re.M)


def secret_of(join_command):
    return dict(word.split("=", 1) for word in join_command[:2])["GRADFOLD_SECRET"]


def test_a_machine_that_was_lost_in_step_0_waits(tmp_path):
    with Cluster(tmp_path, seconds=1) as cluster:
        first, second = cluster.add(), cluster.add()
        second.run(first.run(cluster.first_command()).printed_line())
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
        machine.wait_for(f"{WAITS}.*do not train yet.*The machines at {rented.endpoint} took part")
        expect_no_training(machine)


@pytest.mark.parametrize("folder", ["remote home", "option on one machine"])
def test_a_checkpoint_folder_that_the_others_lack_proves_nothing(cluster, tmp_path, folder):
    other, stale = cluster.add(), cluster.add()
    join_command = other.run(cluster.first_command()).printed_line()
    if folder == "remote home":
        variables = mounts.imitate(stale.folder / "home", mounts.NFS)
        variables["HOME"] = stale.folder / "home"
        join_command = [*(f"{name}={value}" for name, value in variables.items()), *join_command]
    else:
        join_command = with_options(join_command, "--checkpoint-dir", tmp_path)
    stale.run(join_command).train(3).kill()
    finish_on(cluster, other)
    stale.run(stale.words).wait_for(ONLY_LOADS)
    stale.wait_for("gradfold: .*waiting for .* without a limit")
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
    join_command = new.run(cluster.first_command()).printed_line()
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


def test_an_old_join_command_does_not_reach_a_later_job_of_the_same_name(cluster):
    first, former = cluster.start([cluster.add(), cluster.add()])
    first.wait_for_members([former])
    former.kill()
    first.kill()
    assert former.endpoint in first.shell(f"gradfoldctl delete {JOB}")
    join_command = first.run(first.words).printed_line()
    assert secret_of(join_command) != secret_of(former.words)
    first.wait_for(f"job '{JOB}' is new")
    former.erase_disk()
    former.run(former.words).wait_for(f"{WAITS}.*{first.endpoint} has a different key")
    expect_no_training(former)


def test_a_job_that_is_deleted_on_one_member_ends_its_secret_on_all(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    second.shell(f"gradfoldctl delete {JOB}")
    assert first.status() == 1
    assert secret_of(first.run(first.words).printed_line()) != secret_of(second.words)


def test_a_reboot_that_erases_the_servers_directory_keeps_the_secret_and_the_members(cluster):
    first, second = cluster.add(), cluster.add()
    variables = mounts.imitate(first.folder / "home", mounts.NFS) | {"HOME": first.folder / "home"}
    command = [*(f"{name}={value}" for name, value in variables.items()), *cluster.first_command()]
    second.run(first.run(command).printed_line()).train(3)
    first.kill()
    second.signal_all(signal.SIGSTOP)
    (temporary,) = first.folder.glob("gradfold-workers-*")
    shutil.rmtree(temporary)
    assert secret_of(first.run(command).printed_line()) == secret_of(second.words)
    first.wait_for(f"{WAITS}.*The machines at {second.endpoint} took part")
    second.signal_all(signal.SIGCONT)
    cluster.expect_oracle([first.train(), second])


def test_two_jobs_with_one_secret_follow_each_other_on_one_port(tmp_path):
    with Cluster(tmp_path, steps=60) as cluster:
        first, second = cluster.add(), cluster.add()
        second.put_behind_nat()
        command = shlex.join(map(str, cluster.first_command()))
        next_command = command.replace(f"--job {JOB}", "--job next")
        # The first machine still evaluates its first model when the second begins the next job.
        evaluation = f"until test -e {tmp_path}/evaluated; do sleep 0.1; done"
        program = shlex.join(map(str, cluster.program))
        script = shlex.join(["sh", "-c", f"{program} && {evaluation}"])
        evaluating = command.replace(program, script)
        secret = f"GRADFOLD_SECRET={'5' * 32}"
        first.run([secret, "sh", "-c", f"{evaluating} && {next_command}"])
        joining = [secret, f"GRADFOLD_SERVER={first.endpoint}"]
        second.run([*joining, "sh", "-c", f"{command} && {next_command}"])
        second.wait_for(f"waiting for a member of job 'next'.*{first.endpoint} has a different key")
        (tmp_path / "evaluated").touch()
        expect_status_0([first, second])


def test_a_member_without_a_checkpoint_serves_the_only_copy_of_the_model(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    guest = cluster.add().run(shlex.split(first.shell(f"gradfold token --job {JOB}"))).train(3)
    second.signal_all(signal.SIGSTOP)
    first.kill()
    second.kill()
    second.erase_disk()
    second.run(with_options(second.words, "--continue-alone"))
    cluster.expect_oracle([guest, second])


# -- The address in the join command --------------------------------------------------------------


def test_the_join_command_follows_a_change_of_the_address(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    first.remove_address()
    first.wait_for("other machines cannot connect to this one")
    first.give_new_address()
    first.wait_for(f"this machine's address is now {first.endpoint}\n.*\n.*{first.endpoint}")
    second.wait_for_members([first])
    second.kill()
    third = cluster.add().run(first.asked_line()).train()
    cluster.expect_oracle([first, third])


def test_machines_with_only_ipv6_join_each_other(cluster):
    machines = [cluster.add(), cluster.add()]
    for machine in machines:
        machine.change_to_ipv6()
    first, second = cluster.start(machines)
    assert second.words[0] == f"GRADFOLD_SERVER={first.endpoint}"
    first.wait_for_members([second])
    cluster.expect_oracle(machines)


def test_a_machine_without_an_address_prints_no_join_command(cluster):
    first = cluster.add()
    first.remove_address()
    first.run(cluster.first_command()).wait_for("no network address at which its server listens")
    assert "GRADFOLD_SERVER" not in first.train().output()
    answer = first.shell(f"! gradfold line --job {JOB} --show-secret 2>&1")
    assert "cannot print a join command" in answer
