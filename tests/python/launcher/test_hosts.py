"""`gradfold run --hosts`, against a real sshd on each machine."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import types
from pathlib import Path

import pytest
from network import SECONDS
from pages import pasted
from server import wait_until
from ssh_hosts import USER, Hosts

from gradfold._hosts import controller, follow, project, ssh
from gradfold._hosts.ssh import HostError, Session, Unreachable

PROGRAM = """
import json, os, sys, held, torch, gradfold.torch

print("seen", json.dumps([sys.argv[1:], sorted(os.listdir()), "NOT_NAMED" in os.environ]))
assert os.environ["PASSWORD"].startswith("a value")
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in gradfold.torch.steps(9, model, optimizer, every=2):
    held.before(step)
    optimizer.zero_grad()
    model(torch.ones(1, 4) * step).sum().backward()
    optimizer.step()
os.makedirs("out", exist_ok=True)
for name in ("out/model", "notes.txt"):
    with open(name, "w") as file:
        file.write(f"rank {torch.distributed.get_rank()}, step {step}")
"""
ARGUMENTS = ["", '{"a": "it\'s $HOME\\n"}', "--data=ignored.csv", "two\nlines"]


def write(folder, files):
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)


def texts_with_secrets(hosts):
    """All command lines and log files."""
    paths = [*Path("/proc").glob("[0-9]*/cmdline"), hosts.laptop.log]
    paths += hosts.folder.glob("host*/.local/state/gradfold-runs/*/[lo][ou][gt]*")
    for path in paths:
        with contextlib.suppress(OSError):
            yield path.read_text(errors="replace")


@pytest.mark.slow
def test_one_command_trains_on_bare_hosts_and_brings_the_results_home():
    with Hosts(2) as hosts:
        laptop, (first, second) = hosts.laptop, hosts.machines
        ignored = {"ignored.csv": "1", "large.csv": "2", ".env": "KEY=1", "notes.txt": "old"}
        write(hosts.project, {"train.py": PROGRAM, ".gitignore": "*.csv", **ignored})
        command = ["run", "--hosts", "gpu0,gpu1", "--env", "PASSWORD", "train.py", *ARGUMENTS]
        variables = {"PASSWORD": f"a value {os.urandom(8).hex()}", "NOT_NAMED": "1"}
        hosts.network.hold(3, 7)
        hosts.start(*command, **variables)
        url = laptop.wait_for(r"the dashboard is at (\S+)#")[1]
        arguments, files, has_other_variable = json.loads(
            laptop.wait_for(r"gpu. \| seen (.*)\n")[1]
        )
        assert (arguments, has_other_variable) == (ARGUMENTS, False)
        assert files == [".gitignore", "ignored.csv", "notes.txt", "train.py"]
        hosts.wait_until_held(3)
        fetch = f"import urllib.request as u; print(u.urlopen('{url}v1/jobs').read())"
        assert "train-" in laptop.shell(f"python3 -c {shlex.quote(fetch)}")
        (record,) = laptop.folder.glob(".local/state/gradfold-hosts/runs/*/run.json")
        secret = json.loads(record.read_text())["secrets"]["GRADFOLD_JOIN"].partition("@")[0]
        for text in texts_with_secrets(hosts):
            assert secret not in text and variables["PASSWORD"] not in text

        laptop.kill()  # and the training goes on
        hosts.network.release(3)
        write(hosts.project, {"train.py": "an edit of the next day", "notes.txt": "mine"})
        hosts.start(*command, **variables)
        laptop.wait_for("attaching to job")
        hosts.wait_until_held(7)
        assert "train-" in hosts.gradfold("status")[1]
        assert "gpu1 | " in hosts.gradfold("logs", "--events")[1]

        hosts.power_off(first)
        shutil.rmtree(first.folder)
        hosts.power_off(second)
        hosts.network.release(7)
        hosts.boot(second)  # without cron
        hosts.boot(first)
        laptop.wait_for("gpu0: has lost the run, and is set up again")
        laptop.wait_for("resumed from step [1-9]")
        assert laptop.status() == 0, laptop.output()
        assert "GRADFOLD_JOIN" not in laptop.output()
        results = [
            hosts.project / name for name in ("out/model", "notes.txt.from-gpu0", "notes.txt")
        ]
        assert [path.read_text() for path in results] == ["rank 0, step 8"] * 2 + ["mine"]


@pytest.mark.exhaustive
def test_ctrl_c_stops_all_hosts_and_the_same_command_resumes():
    with Hosts(2) as hosts:
        laptop = hosts.laptop
        write(hosts.project, {"train.py": PROGRAM})
        words = (
            pasted("docs/hosts.md", "--hosts gpu1").replace("gpu1,gpu2,gpu3", "gpu0,gpu1").split()
        )
        python = f"{hosts.folder}/venv/bin/python"
        command = [*words[1:4], "--python", python, "--env", "PASSWORD=a value", *words[4:]]
        hosts.network.hold(5)
        hosts.start(*command)
        hosts.wait_until_held(5)
        laptop.process.send_signal(signal.SIGINT)
        assert laptop.status() == 130 and "has stopped on all hosts" in laptop.output()
        assert not list(hosts.folder.glob("host*/.local/state/gradfold-runs/*/start.json"))
        hosts.network.release(5)
        hosts.start(command[0], "--detach", *command[1:])
        assert laptop.status() == 0, laptop.output()
        assert "resumed from step 4" in hosts.gradfold("logs", "--follow")[1]
        status, output = hosts.gradfold("stop")  # too late, which must not strand the results
        assert status == 0 and (hosts.project / "out/model").exists(), output
        assert not list(hosts.folder.glob("host*/.cache/gradfold/environments/*/venv"))


@pytest.mark.exhaustive
def test_a_spare_replaces_a_host_of_a_detached_run():
    with Hosts(3) as hosts:
        write(hosts.project, {"train.py": PROGRAM})
        block = pasted("docs/unattended.md", "--hosts").replace("\\\n", "")
        block = block.replace("gpu1,gpu2,gpu3", "gpu0,gpu1,gpu2 --grace 2s --env PASSWORD")
        command = shlex.split(block.replace("mail -s gradfold me@example.org", "cat >~/message"))[
            1:
        ]
        hosts.network.hold(5)
        hosts.start(*command, PASSWORD="a value")
        assert hosts.laptop.status() == 0, hosts.laptop.output()
        wait_until((hosts.network.held / "reached.5").exists, "step 5", SECONDS)
        hosts.power_off(hosts.machines[1])
        hosts.network.release(5)
        command.remove("--detach")
        hosts.start(*command, PASSWORD="a value")
        assert hosts.laptop.status() == 0, hosts.laptop.output()
        assert (hosts.project / "out/model").read_text() == "rank 0, step 8"
        events = hosts.gradfold("logs", "--events")[1]
        assert re.search(r"resumed from step [1-9] on host0, host2", events), events
        messages = [path.read_text() for path in hosts.folder.glob("host*/message")]
        assert len(messages) == 1 and "finished" in messages[0]


@pytest.mark.exhaustive
def test_containers_with_only_ssh_and_one_lasting_directory_train_together():
    with Hosts(2) as hosts:
        laptop, (first, second) = hosts.laptop, hosts.machines
        laptop.shell("ip rule add dport 7433 prohibit")
        early = "if torch.distributed.get_rank() == 0: open('best', 'w').write('early')\n"
        early += "assert os.environ['GRADFOLD_LOSSLESS'] == 'tunnel'\n"
        write(hosts.project, {"train.py": PROGRAM.replace("for step in", f"{early}for step in")})
        for machine in hosts.machines:
            write(machine.folder, {".ssh/authorized_keys": "# mine", "volume/.keep": ""})
            subprocess.run(["chown", "-R", str(USER), machine.folder], check=True)
        hosts.network.hold(3, 7)
        block = pasted("docs/hosts.md", "--host-dir").replace("pod1,pod2", "gpu0,gpu1")
        words = block.replace("/workspace", "~/volume").split()[1:-1]
        hosts.start(*words, "--job", "big", "--env", "PASSWORD=a value", "train.py")
        laptop.wait_for("the gradients go through tunnels of ssh")
        hosts.wait_until_held(3)
        wait_until((hosts.project / "best").exists, "the early fetch", SECONDS)

        (key,) = first.folder.glob("volume/.local/state/gradfold-runs/*/tunnels/key")
        login = (
            f"ssh -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -F /dev/null -i {key}"
        )
        login += f" -oBatchMode=yes -p 2222 owner@{second.address}"
        trial = f"{login} touch intruder || {login} -W 127.0.0.1:2222 </dev/null 2>&1 || true"
        assert "administratively prohibited" in laptop.shell(trial)
        assert not (second.folder / "intruder").exists()

        for process in hosts.processes(first):
            with contextlib.suppress(OSError):
                if b"\0-L\0" in Path(f"/proc/{process}/cmdline").read_bytes():
                    os.kill(process, signal.SIGKILL)
        laptop.wait_for("the tunnel to gpu1 is closed")
        hosts.network.release(3)
        hosts.wait_until_held(7)
        hosts.power_off(second)
        shutil.rmtree(second.folder / ".ssh")
        hosts.network.release(7)
        hosts.boot(second, "new_host_key")
        assert laptop.status() == 0, laptop.output()
        assert (
            "gpu1: has a new key" in laptop.output() and "has lost the run" not in laptop.output()
        )
        assert laptop.output().count("| seen ") < 4  # both hosts print it in both attempts
        assert (hosts.project / "out/model").read_text() == "rank 0, step 8"
        keys = [(machine.folder / ".ssh/authorized_keys").read_text() for machine in hosts.machines]
        assert keys == ["# mine\n", ""] and not key.exists()
        assert sorted(os.listdir(first.folder)) == [".ssh", "crontab", "volume"]
        status, said = hosts.gradfold("export", "big", "-o", "weights.pt")
        assert status == 0 and "of step 9" in said and (hosts.project / "weights.pt").exists(), said


def test_a_line_that_several_hosts_print_is_shown_once():
    repeats = follow.Repeats()
    lines = [
        ("a", "x", 0),
        ("b", "x", 1),
        ("b", "x", 2),
        ("a", "x", 3),
        ("b", "y", 4),
        ("a", "y", 99),
    ]
    assert [repeats.is_new(*line) for line in lines] == [True, False, True, False, True, True]


def test_an_error_of_a_script_keeps_its_lines():
    session = Session(
        "gpu", ["sh", "-c", ssh._READER], r"printf 'no solution\n  because\n' >&2; exit 1"
    )
    with pytest.raises(HostError, match="^no solution\n  because$"), contextlib.closing(session):
        session.wait()


@pytest.mark.slow
def test_each_problem_is_named_with_its_host_before_anything_starts(tmp_path):
    with Hosts(2) as hosts:
        write(hosts.project, {"train.py": PROGRAM})
        status, said = hosts.gradfold("run", "--hosts", "stranger,gpu1,10.9.7.7", "train.py")
        assert status == 1 and "cannot start, because of stranger, 10.9.7.7" in said, said
        assert "stranger: cannot log in: " in said and "ssh-copy-id stranger" in said
        assert not os.listdir(hosts.machines[1].folder)

        write(hosts.laptop.folder, {"data.csv": ""})
        status, said = hosts.gradfold("run", "--hosts", "gpu0,gpu1", "train.py", "../data.csv")
        assert status == 1 and "gpu1: this host lacks '../data.csv'" in said, said

        hosts.laptop.shell("ip rule add dport 7433 prohibit")
        for machine in hosts.machines:
            hosts.laptop.shell(f"ip rule add from {machine.address} dport 2222 prohibit")
        status, said = hosts.gradfold("run", "--hosts", "gpu0,gpu1", "train.py")
        assert status == 1 and "gpu0: cannot open a tunnel to gpu1: ssh: connect" in said, said
        assert not any(path.read_text() for path in hosts.folder.glob("host*/.ssh/*"))

        os.truncate(hosts.project / "train.py", 2 * 10**9)
        status, said = hosts.gradfold("run", "--hosts", "gpu0,gpu1", "train.py")
        assert status == 1 and "cannot send 2.0 GB without your consent" in said, said
        assert not list(hosts.folder.glob("host*/.local/state/gradfold-runs/*/start.json"))


def test_the_advice_after_a_refused_connection_does_not_blame_the_key():
    ssh = ["sh", "-c", "echo Connection refused >&2; exit 255"]
    with pytest.raises(Unreachable, match=r"refused.*must reach the host.*If it asks for a pass"):
        Session("gpu1", ssh, "true")


@pytest.mark.parametrize("is_open", [False, True])
def test_a_stop_that_reaches_no_host_neither_opens_nor_closes_a_run(monkeypatch, is_open):
    monkeypatch.setattr(controller, "ask_all", lambda *_, **__: {})
    record = types.SimpleNamespace(name="job", hosts=["gpu1"], is_open=is_open, save=lambda: None)
    assert controller.stop(record) != 0 and record.is_open is is_open


def test_a_stop_passes_on_the_failure_of_a_host(monkeypatch, caplog):
    monkeypatch.setattr(controller, "ask_all", lambda *_, **__: {"gpu1": "", "gpu2": "no disk"})
    record = types.SimpleNamespace(name="a", hosts=["gpu1", "gpu2"], is_open=False, save=lambda: 0)
    assert controller.stop(record) == 3 and "gpu2: no disk" in caplog.text


def test_only_machine_0_of_the_attempt_that_has_finished_has_the_results():
    ends = {"old": follow.End(0, 1, 0), "other": follow.End(0, 2, 1, has_succeeded=True)}
    assert follow.host_with_results(ends) is None
    ends["new"] = follow.End(0, 2, 0, has_succeeded=True)
    assert follow.host_with_results(ends) == "new"
    failed = {"old": follow.End(1, 1, 0), "new": follow.End(1, 2, 0), "spare": follow.End(1)}
    assert follow.host_with_results(failed) == "new"


@pytest.mark.parametrize("is_repository", [False, True])
def test_which_files_travel(tmp_path, monkeypatch, is_repository):
    sent = ["train.py", ".gitignore", "src/model.py", "data/named/a.bin", "named.bin"]
    kept = [".env", "src/.env.local", "env/pyvenv.cfg", "env/lib/a.py", "src/__pycache__/a.pyc"]
    write(tmp_path, dict.fromkeys([*sent, *kept, "other.bin", "data/other/a.bin"], "*.bin"))
    (tmp_path / "link").symlink_to("/nowhere")
    if is_repository:
        subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    monkeypatch.chdir(tmp_path)
    arguments = ["train.py", "--data=data/named", "./named.bin", ".", "", sys.executable]
    assert sorted(project.files_to_send(tmp_path, arguments)) == sorted([*sent, "link"])
