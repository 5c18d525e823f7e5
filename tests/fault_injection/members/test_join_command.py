# Tests join_command.py, job_secret.py.
"""The join command of `gradfold worker --listen`: its secret gives access to one training only, and
its address works."""

import shlex
import shutil
import signal

import mounts
import pytest
import test_stale_machines
from members import Cluster, expect_status_0, with_options
from sleeping_loop import JOB
from test_stale_machines import WAITS, delete_files, expect_no_training

pytestmark = pytest.mark.slow

cluster = test_stale_machines.cluster


def secret_of(join_command):
    return dict(word.split("=", 1) for word in join_command[:2])["GRADFOLD_SECRET"]


def test_an_old_join_command_does_not_reach_a_later_job_of_the_same_name(cluster):
    first, former = cluster.start([cluster.add(), cluster.add()])
    first.wait_for_members([former])
    former.kill()
    first.kill()
    assert former.endpoint in first.shell(f"gradfoldctl delete {JOB}")
    join_command = first.run(first.words).join_command()
    assert secret_of(join_command) != secret_of(former.words)
    first.wait_for(f"job '{JOB}' is new")
    former.erase_disk()
    former.run(former.words).wait_for(f"{WAITS}.*{first.endpoint} has a different key")
    expect_no_training(former)


def test_an_old_join_command_does_not_serve_a_later_job_from_the_folder(cluster, tmp_path):
    first, former = cluster.add(), cluster.add()
    checkpoints = tmp_path / "checkpoints"
    checkpoints.mkdir()
    command = cluster.first_command("--checkpoint-dir", checkpoints, "--checkpoint-every", 1)
    old_join_command = first.run(command).train(3).join_command()
    first.kill()
    delete_files(first, checkpoints)
    first.erase_disk()
    first.run(command).train(3)
    # With the option, the machine joins at once, as it does if a stranger poses as a member.
    former.run(with_options(old_join_command, "--continue-alone"))
    former.wait_for("was not saved under the secret of this join command")
    assert "loading the checkpoint" not in former.output()


@pytest.mark.parametrize("is_finished", [False, True], ids=["training", "finished"])
def test_a_replaced_secret_does_not_come_back(cluster, is_finished):
    first, second = cluster.start([cluster.add(), cluster.add()])
    old_join_command = second.words
    second.kill()
    first.kill()
    if is_finished:
        cluster.hurry()
    script = f"{shlex.join(map(str, cluster.program))} && sleep 600"
    command = [*cluster.first_command("--continue-alone")[: -len(cluster.program)], "sh", "-c"]
    first.run([f"GRADFOLD_SECRET={'7' * 32}", *command, script])
    join_command = [*first.join_command()[:-3], *cluster.program]
    if is_finished:
        first.result()
        cluster.expect_oracle([second.run(join_command)])
        first.kill()
        expect_status_0([second])
    else:
        second.run(join_command).train().kill()
    assert second.run(old_join_command).status() == 1
    assert "newer secret" in second.output() and "started a server" not in second.output()


def test_a_wrong_secret_of_a_machine_that_waits_replaces_nothing(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    join_command = second.words
    second.kill()
    second.run([f"GRADFOLD_SECRET={'7' * 32}", *cluster.first_command()]).wait_for(WAITS)
    second.kill()
    cluster.expect_oracle([first, second.run(join_command).train()])


def test_a_job_that_is_deleted_on_one_member_ends_its_secret_on_all(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    second.shell(f"gradfoldctl delete {JOB}")
    assert first.status() == 1
    assert secret_of(first.run(first.words).join_command()) != secret_of(second.words)


def test_a_reboot_that_erases_the_servers_directory_keeps_the_secret_and_the_members(cluster):
    first, second = cluster.add(), cluster.add()
    variables = mounts.imitate(first.folder / "home", mounts.NFS) | {"HOME": first.folder / "home"}
    command = [*(f"{name}={value}" for name, value in variables.items()), *cluster.first_command()]
    second.run(first.run(command).join_command()).train(3)
    first.kill()
    second.signal_all(signal.SIGSTOP)
    (temporary,) = first.folder.glob("gradfold-workers-*")
    shutil.rmtree(temporary)
    assert secret_of(first.run(command).join_command()) == secret_of(second.words)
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


@pytest.mark.exhaustive
def test_a_machine_that_names_itself_says_that_the_first_machine_must_not(cluster):
    only = cluster.add()
    variables = [f"GRADFOLD_SERVER={only.endpoint}", f"GRADFOLD_SECRET={'5' * 32}"]
    only.run([*variables, *cluster.first_command()])
    only.wait_for(f"{WAITS}.*names this machine itself. .*must omit GRADFOLD_SERVER")
    assert "no machine answers" not in only.output()
    only.process.terminate()
    assert only.status() == 143 and not only.processes()


@pytest.mark.exhaustive
def test_a_joiner_that_leaves_is_not_taken_for_the_first_machine(cluster):
    first, leaving, staying = cluster.add(), cluster.add(), cluster.add()
    first.run([*cluster.first_command()[: -len(cluster.program)], "sleep", "600"])
    join_command = [*first.join_command()[:-2], *cluster.program]
    for machine in leaving, staying:
        machine.run(join_command)
    staying.wait_for_members([first, leaving])
    first.kill()
    staying.wait_for(f"the machine at {first.endpoint} is lost")
    leaving.process.terminate()
    assert leaving.status() == 143
    first.run(cluster.first_command())
    cluster.expect_oracle([first, staying])


# -- The address in the join command --------------------------------------------------------------


def test_the_join_command_follows_a_change_of_the_address(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    first.remove_address()
    first.wait_for("other machines cannot connect to this one")
    first.give_new_address()
    first.wait_for(f"this machine's address is now {first.endpoint}\n.*to add a machine")
    second.wait_for_members([first])
    second.kill()
    third = cluster.add().run(first.join_command()).train()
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
    answer = first.shell(f"! gradfold join-command --job {JOB} --show-secret 2>&1")
    assert "cannot print a join command" in answer


def test_a_private_address_that_both_machines_have_is_explained(cluster):
    """As with two containers on different hosts, which are both 172.17.0.2."""
    machine = cluster.add()
    join_command = [f"GRADFOLD_SERVER={machine.endpoint}", f"GRADFOLD_SECRET={'5' * 32}"]
    machine.run([*join_command, *cluster.first_command()])
    machine.wait_for(f"{WAITS}.*names this machine itself.*--public-address")
