# Tests _cli/member.py, own_address.py, _util/addresses.py, roster.c.
"""`gradfold worker --listen` and its join command: each machine has a server, and any may go."""

import re
import shlex
import signal
import sys
from pathlib import Path

import pytest
from harness import BUILD, SUPPORT
from members import Cluster, expect_status_0, with_options
from pages import pasted
from sleeping_loop import JOB

pytestmark = pytest.mark.slow

WAITS = f"waiting for a member of job '{JOB}'"
FAILOVER = "a server is excluded"


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as made:
        yield made


@pytest.fixture
def folder(tmp_path):
    """A checkpoint folder that all machines have."""
    (tmp_path / "bucket").mkdir()
    return tmp_path / "bucket"


def add(cluster, count):
    return [cluster.add() for _ in range(count)]


def wait_for_servers(observer, machines):
    """Waits until the job uses exactly the servers of these machines."""
    endpoints = {machine.endpoint for machine in machines}
    observer.wait_until(lambda: set(observer.placement()) == endpoints, f"the use of {endpoints}")


def expect_refusal(machine):
    assert machine.status() == 1
    assert f"cannot join job '{JOB}'" in machine.output().splitlines()[-1]
    assert "Traceback" not in machine.output() and not machine.step_times()


def test_all_first_machines_are_lost_with_their_disks(cluster):
    first, second, behind_nat = add(cluster, 3)
    behind_nat.put_behind_nat()
    cluster.start([first, second, behind_nat])
    behind_nat.wait_for_members([second])
    first.vanish()
    third = cluster.add().run(behind_nat.join_command()).train(3)
    behind_nat.train(3)
    second.kill()
    fourth = cluster.add().run(third.join_command()).train(3)
    behind_nat.train(3).vanish()
    cluster.expect_oracle([third, fourth])
    expect_status_0([third, fourth])


def test_a_program_in_c_survives_the_first_machine(cluster):
    example = [f"{BUILD}/bin/examples/worker", f"{SUPPORT}/data/digits.csv"]
    command = ["gradfold", "worker", "--job", "c-digits"]
    first, second, undisturbed = add(cluster, 3)
    undisturbed.run([*command, *example])
    first.run([*command, "--listen", "0.0.0.0:7433", *example, 20, "trace"])
    second.run(first.join_command()).wait_for("micro-batch")
    first.kill()
    expect_status_0([second, undisturbed])
    result = re.compile(r".*accuracy.*")
    assert result.search(second.output())[0] == result.search(undisturbed.output())[0]


def test_a_machine_with_only_a_token_survives_the_first_machine(cluster):
    first, second = cluster.start(add(cluster, 2))
    line = shlex.split(first.shell(f"gradfold token --job {JOB}"))
    assert not any("SECRET" in word or word == "--listen" for word in line)
    line[0] = f"GRADFOLD_SERVER={first.endpoint}"  # the worker must learn the second address
    guest = cluster.add().run(line).train(3)
    assert not guest.servers()
    first.kill()
    cluster.expect_oracle([second, guest])


def test_equal_links_carry_equal_loads(tmp_path):
    with Cluster(tmp_path, elements=2**17, seconds=0.08) as cluster:
        machines = add(cluster, 4)
        for machine in machines:
            machine.limit_link(64)
        cluster.start(machines)
        wait_for_servers(machines[0], machines)
        before = [machine.train().carried_bytes() for machine in machines]
        machines[0].train(20)
        loads = [machine.carried_bytes() - old for machine, old in zip(machines, before)]
        # With one server, its link would carry twice the mean. On a busy host, the coordinator's
        # link carries about 1.25 times the mean even if all serve.
        assert max(loads) < 1.6 * sum(loads) / len(loads), loads


@pytest.mark.parametrize("slow_number", [0, 3], ids=["first machine", "last machine"])
def test_a_slow_link_holds_no_chunks_and_does_not_coordinate(tmp_path, slow_number):
    with Cluster(tmp_path, elements=2**16, seconds=0.1) as cluster:
        machines = add(cluster, 4)
        for number, machine in enumerate(machines):
            machine.limit_link(4 if number == slow_number else 96)
        cluster.start(machines)
        slow = machines.pop(slow_number)
        wait_for_servers(machines[0], machines)
        machines[0].train(8)
        # A busy host slows the fast exchanges, too. The slow server can then get one trial.
        if slow.endpoint in machines[0].placement():
            wait_for_servers(machines[0], machines)
            machines[0].train(8)
        assert slow.endpoint not in machines[0].placement()


def test_a_line_that_reaches_nobody_waits_and_starts_no_worker(cluster):
    first, second = add(cluster, 2)
    line = first.run(cluster.first_command()).join_command()
    cluster.partition([second])
    second.run(line).wait_for(f"{WAITS}.*{first.endpoint}")
    assert "starting the worker" not in second.output()
    cluster.heal()
    cluster.expect_oracle([first, second.train()])


def test_a_stale_machine_waits_until_the_user_lets_it_continue_alone(cluster):
    first, second = cluster.start(add(cluster, 2))
    first.train(3).kill()
    second.train(3).kill()
    first.run(first.words).wait_for(f"{WAITS}.*{second.endpoint}")
    assert "starting the worker" not in first.output()
    first.kill()
    cluster.expect_oracle([first.run(with_options(first.words, "--continue-alone"))])


def test_a_stale_machine_and_a_late_one_take_the_result_from_the_folder(cluster, folder):
    first, second = cluster.start(add(cluster, 2), "--checkpoint-dir", folder)
    first.train(3).kill()
    cluster.expect_oracle([second])
    expect_status_0([second])
    second.vanish()
    late = cluster.add().run(second.words)
    cluster.expect_oracle([first.run(first.words), late])
    expect_status_0([first, late])
    assert not first.step_times() and not late.step_times()


@pytest.mark.parametrize("count", [1, 2])
def test_old_disks_do_not_give_their_training_to_a_new_job_that_still_loads(cluster, count):
    old_machines, new = cluster.start(add(cluster, count)), cluster.add()
    old_machines[0].train(5)
    for old in old_machines:
        old.kill()
    loading = [*cluster.first_command()[: -len(cluster.program)], "sleep", "600"]
    new.run(loading).wait_for("starting the worker")
    for old in old_machines:
        old.run([*new.join_command()[:-2], *cluster.program])
    for old in old_machines:
        old.wait_for(f"{WAITS}.*{new.endpoint}.* are not training yet")
    new.kill()
    new.run(cluster.first_command()).wait_for(f"job '{JOB}' is new")
    for old in old_machines:
        expect_refusal(old)


def test_the_last_machine_continues_beside_an_empty_disk_at_an_address_of_its_line(cluster):
    first, second = cluster.start(add(cluster, 2))
    line = second.train(3).join_command()
    first.kill()
    second.wait_for("this machine is now the only member")
    second.train(8).process.terminate()
    assert second.status() == 143
    first.erase_disk()
    first.run(line).wait_for(WAITS)
    cluster.expect_oracle([second.run(second.words), first.train()])


def test_a_machine_that_is_cut_off_says_so_and_meets_the_others_again(cluster):
    first, second, third = cluster.start(add(cluster, 3))
    cluster.partition([third])
    third.wait_for("this machine is now the only member")
    first.wait_for(f"the machine at {third.endpoint} is lost")
    third.train(2)
    cluster.heal()
    first.wait_for(f"the machine at {third.endpoint} has joined")
    wait_for_servers(third, [first, second, third])
    cluster.expect_oracle([first, second, third])


def test_machines_with_one_mapped_port_name_their_public_address(cluster):
    first, second, third = add(cluster, 3)
    first.map_port()
    second.map_port()
    third.put_behind_nat()
    line = first.run(cluster.first_command("--public-address", first.endpoint)).join_command()
    assert line[0] == f"GRADFOLD_SERVER={first.endpoint}" and first.endpoint not in line[1:]
    second.run(with_options(line, "--public-address", second.endpoint)).train(3)
    first.wait_for_members([second])
    line = first.join_command()
    first.kill()
    third.run(line).train(3)
    cluster.expect_oracle([second, third])


@pytest.mark.parametrize(
    "command",
    [
        pasted("docs/machines.md", "7433 python train.py"),
        pasted("docs/machines.md", "--public-address"),
        pasted("docs/machines.md", "tailscale ip"),
    ],
    ids=["plain", "mapped port", "Tailscale"],
)
def test_the_commands_of_the_guide_start_a_job_of_two_machines(cluster, command):
    """Functions of the shell stand for tailscale and ssh."""

    def for_this_job(text):
        text = text.replace("python train.py", shlex.join(map(str, cluster.program)))
        return text.replace("--job chat", f"--job {JOB}").replace(
            "203.0.113.7:41022", first.endpoint
        )

    first, second = add(cluster, 2)
    if "--public-address" in command:
        first.map_port()
    first.run(["bash", "-c", f"tailscale() {{ echo {first.address}; }}\n{for_this_job(command)}"])
    sending = for_this_job(pasted("docs/machines.md", "| ssh other"))
    line = first.train().shell(f"ssh() {{ cat; }}\n{sending}")
    asking = pasted("docs/machines.md", "second terminal")
    in_terminal = [sys.executable, "-c", "import pty, sys; pty.spawn(sys.argv[1:])"]
    shown = first.shell(f"{shlex.join(in_terminal)} </dev/null {for_this_job(asking)}")
    assert shown == line
    cluster.expect_oracle([first, second.run(["sh", "-c", line]).train()])


def test_sigterm_of_the_coordinator_causes_no_failover(cluster):
    machines = cluster.start(add(cluster, 4))
    wait_for_servers(machines[0], machines)
    coordinator = machines[0].placement()[0]
    (leaving,) = [machine for machine in machines if machine.endpoint == coordinator]
    machines.remove(leaving)
    leaving.process.send_signal(signal.SIGTERM)
    assert leaving.status() == 143
    leaving.vanish()
    for machine in machines:
        machine.wait_for(f"the machine at {leaving.endpoint} has left")
        assert leaving.endpoint not in machine.train(3).placement()
        assert FAILOVER not in machine.output()
    cluster.expect_oracle(machines)


def test_the_secret_is_only_on_the_disks_of_the_members(cluster, folder):
    first, second = add(cluster, 2)
    first.run(cluster.first_command("--checkpoint-dir", folder))  # in a terminal, as in Jupyter
    line = first.join_command()
    secret = dict(word.split("=", 1) for word in line[:2])["GRADFOLD_SECRET"]
    second.run(line, in_terminal=False).train(3)

    texts = {"line": first.shell(f"! gradfold join-command --job {JOB} 2>&1").encode()}
    paths = [first.log, second.log]
    for machine in first, second:
        paths += machine.folder.rglob("*.log")
        paths += [Path(f"/proc/{pid}/cmdline") for pid in machine.processes()]
        scripts = set(machine.workers()) - set(machine.servers())
        assert scripts
        paths += [Path(f"/proc/{pid}/environ") for pid in scripts]
    texts |= {path: path.read_bytes() for path in paths}
    cluster.expect_oracle([first, second])
    paths = [first.log, second.log, *filter(Path.is_file, folder.rglob("*"))]
    texts |= {path: path.read_bytes() for path in paths}
    assert [place for place, text in texts.items() if secret.encode() in text] == []
