# Tests elastic/member.c, record.py.
"""A machine of `gradfold worker --listen` never trains or publishes a stale state.

tests/simulation/elastic/machines.c has many more histories.
"""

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


def with_remote_home(machine, words):
    """The home is on `machine`, but the words may also run on a different one."""
    variables = mounts.imitate(machine.folder / "home", mounts.NFS)
    variables["HOME"] = machine.folder / "home"
    return [*(f"{name}={value}" for name, value in variables.items()), *words]


def reboot(machine):
    """Erases the server's directory of a remote home."""
    machine.kill()
    (temporary,) = machine.folder.glob("gradfold-workers-*")
    shutil.rmtree(temporary)


def reboot_under_new_name(machine):
    reboot(machine)
    machine.shell("hostname $(hostname)-next")


def delete_files(machine, checkpoints):
    """No server answers at this address, so only the checkpoint folder learns of the deletion."""
    command = f"gradfoldctl delete --checkpoint-dir {checkpoints} --server 127.0.0.1:1 {JOB}"
    assert "is deleted from" in machine.shell(f"{command} || true")


def test_a_machine_that_was_lost_in_step_0_waits(tmp_path):
    with Cluster(tmp_path, seconds=1) as cluster:
        first, second = cluster.add(), cluster.add()
        second.run(first.run(cluster.first_command()).join_command())
        second.wait_for(f"job '{JOB}' (is new|resumes from step 0)")
        first.wait_for_members([second])
        first.kill()
        assert not first.step_times()
        finish_on(cluster, second)
        first.run(first.words).wait_for(f"{WAITS}.*The machines at {second.endpoint} took part")
        expect_no_training(first)


@pytest.mark.parametrize(
    "disks", ["empty", pytest.param("copies of a running member", marks=pytest.mark.exhaustive)]
)
def test_two_machines_wait_for_the_third_of_their_last_step(cluster, disks):
    first, second, rented = cluster.add(), cluster.add(), cluster.add()
    office = [first, second]
    join_command = first.run(cluster.first_command()).train(3).join_command()
    if disks != "empty":
        first.signal_all(signal.SIGSTOP)
        for machine in second, rented:
            state = ".local/state/gradfold-workers"
            shutil.copytree(first.folder / state, machine.folder / state)
        first.signal_all(signal.SIGCONT)
    for machine in second, rented:
        machine.run(join_command)
    for machine in second, rented:
        machine.train()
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
    join_command = other.run(cluster.first_command()).join_command()
    if folder == "remote home":
        join_command = with_remote_home(stale, join_command)
    else:
        join_command = with_options(join_command, "--checkpoint-dir", tmp_path)
    stale.run(join_command).train(3).kill()
    finish_on(cluster, other)
    stale.run(stale.words).wait_for(f"{WAITS}.*The machines at {other.endpoint} took part")
    stale.wait_until(lambda: "resumes from step" in stale.output(), "the load of the checkpoint")
    expect_no_training(stale)


@pytest.mark.parametrize("is_shared", [False, True])
def test_one_path_is_a_shared_folder_only_if_it_has_one_id(cluster, tmp_path, is_shared):
    stale, other, path = cluster.add(), cluster.add(), tmp_path / "checkpoints"
    path.mkdir()
    mount = f'mkdir -p own && mount --bind own {path} && exec env "$@"'
    prefix = [] if is_shared else ["unshare", "--mount", "sh", "-c", mount, "sh"]
    stale.run([*prefix, *cluster.first_command("--checkpoint-dir", f"file://{path}")]).train()
    other.run([*prefix, *stale.join_command()]).train(6)
    assert ("is not shared with the machines at" in other.output()) != is_shared
    stale.kill()
    finish_on(cluster, other)
    stale.run(stale.words)
    if is_shared:
        finish_on(cluster, stale)
        assert not stale.step_times()
    else:
        stale.wait_for(f"{WAITS}.*The machines at {other.endpoint} took part")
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
    join_command = new.run(cluster.first_command()).join_command()
    for _ in range(2):  # the first attempt must not make the command a known one
        old.run(join_command).wait_for(f"{WAITS}.*is not used until a member confirms")
        expect_no_training(old)
        old.kill()
    cluster.heal()
    assert old.run(join_command).status() == 1
    step = cluster.steps if is_finished else r"\d+"
    old.wait_for(f"different training.*has saved step {step}\\..*ctl export.*ctl delete {JOB}`")
    old.shell(f"gradfoldctl delete {JOB}")
    cluster.expect_oracle([new, old.run(join_command).train()])


@pytest.mark.exhaustive
def test_a_remote_home_returns_under_a_new_name_and_repeats_no_step(cluster):
    workstation, rented = cluster.add(), cluster.add()
    workstation.run(with_remote_home(workstation, cluster.first_command()))
    rented.run(workstation.join_command()).train(3).kill()
    workstation.wait_for("this machine is now the only member")
    workstation.train(8).process.terminate()
    assert workstation.status() == 143
    last_step, _ = workstation.step_times()[-1]
    reboot_under_new_name(workstation)
    # Only the home has the last steps, and the script needs a while to load them.
    program, gate = cluster.program, cluster.folder / "loaded"
    script = f"until test -e {gate}; do sleep 0.1; done; exec {shlex.join(map(str, program))}"
    workstation.run([*workstation.words[: -len(program)], "sh", "-c", script])
    workstation.wait_for("starting the worker")
    rented.run(rented.words).wait_for(WAITS)
    assert "starting the worker" not in rented.output()
    gate.touch()
    first_step, _ = rented.train().step_times()[0]
    assert first_step >= last_step

    # Now each machine is in the other's last step.
    workstation.wait_for_members([rented])
    cluster.partition([rented])
    rented.kill()
    reboot_under_new_name(workstation)
    cluster.heal()
    cluster.expect_oracle([workstation.run(workstation.words), rented.run(rented.words)])


def test_a_stale_remote_home_waits_under_a_new_name(cluster):
    workstation, rented = cluster.add(), cluster.add()
    workstation.run(with_remote_home(workstation, cluster.first_command()))
    rented.run(workstation.join_command()).train(3)
    reboot_under_new_name(workstation)
    finish_on(cluster, rented)
    workstation.run(workstation.words)
    workstation.wait_for(f"{WAITS}.*The machines at {rented.endpoint} took part")
    expect_no_training(workstation)


@pytest.mark.exhaustive
def test_a_remote_home_under_an_earlier_name_waits_for_the_members_of_a_later_training(cluster):
    workstation, rented = cluster.add(), cluster.add()
    command = with_remote_home(workstation, cluster.first_command("--checkpoint-every", 1))
    workstation.run(command).train(3)
    first_name = workstation.shell("hostname").strip()
    reboot_under_new_name(workstation)
    checkpoints = workstation.folder / "home/.local/state/gradfold-workers"
    delete_files(workstation, checkpoints)
    rented.run(workstation.run(command).join_command()).train(3)
    workstation.wait_for_members([rented])
    reboot(workstation)
    rented.kill()
    workstation.shell(f"hostname {first_name}")
    workstation.run(command).wait_for(f"{WAITS}.*The machines at {rented.endpoint} took part")
    expect_no_training(workstation)


@pytest.mark.exhaustive
@pytest.mark.parametrize("renamed", ["both", "first", "second"])
def test_two_machines_with_one_home_continue_under_new_names(cluster, renamed):
    first, second, rented = machines = cluster.add(), cluster.add(), cluster.add()
    for machine in machines:
        machine.shell(f"hostname host{machine.number}")
    first.run(with_remote_home(first, cluster.first_command())).train(3)
    second.run(with_remote_home(first, first.join_command())).train(3)
    rented.run(first.join_command()).train(3)
    for machine in machines:
        machine.wait_for_members(machines)
    for machine in machines:
        machine.signal_all(signal.SIGSTOP)
    rented.kill()
    for name, machine in ("first", first), ("second", second):
        if renamed in (name, "both"):
            reboot_under_new_name(machine)
        else:
            reboot(machine)
    cluster.expect_oracle([machine.run(machine.words) for machine in machines])


def test_a_remote_home_begins_anew_after_a_reboot_before_its_first_checkpoint(cluster):
    only = cluster.add()
    command = with_remote_home(only, cluster.first_command())
    old_join_command = only.run(command).train(3).join_command()
    reboot(only)
    for checkpoint in only.folder.glob("home/.local/state/gradfold-workers/*/*.safetensors"):
        checkpoint.unlink()
    only.run(command).wait_for(f"job '{JOB}' is new")
    assert only.join_command() != old_join_command


def test_a_replaced_first_machine_does_not_begin_anew(cluster):
    first, second = cluster.add(), cluster.add()
    command = [f"GRADFOLD_SECRET={'5' * 32}", *cluster.first_command()]
    first.run(command)
    second.run([f"GRADFOLD_SERVER={first.endpoint}", *command]).train(3)
    first.signal_all(signal.SIGSTOP)
    second.kill()
    first.kill()
    first.erase_disk()
    second.run(second.words).wait_for(WAITS)
    first.run(command).wait_for(f"{WAITS}.*{second.endpoint} have the job")
    second.wait_for(f"{WAITS}: the machines at {first.endpoint} have returned without their disks")
    expect_no_training(first)
    assert "delete" not in first.output() + second.output()


def test_each_join_command_that_was_answered_stays_valid(cluster):
    first, second = cluster.start([cluster.add(), cluster.add()])
    older_join_command, newer_join_command = second.words, second.join_command()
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
