"""Hangs, --detach, logs and --notify with real processes. The simulation has their rules."""

import concurrent.futures
import contextlib
import json
import os
import re
import shutil
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest
from network import SECONDS, needs_launcher
from pages import pasted
from server import wait_until
from small_disk import SmallDisk
from unattended import Home

from gradfold._launcher.core import events
from gradfold._launcher.storage import disk
from gradfold._launcher.workers import processes
from gradfold._runs import crontab, daemon, run_directory


@pytest.fixture
def home(tmp_path):
    home = Home(tmp_path)
    yield home
    home.power_off()


def wait_for(home, text, count=1, name="output"):
    try:
        wait_until(lambda: home.text(name).count(text) >= count, text, SECONDS, 0.05)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{home.text(name)}") from None


# -- Stacks ---------------------------------------------------------------------------------------


@pytest.fixture
def python(home):
    """Starts a program with the stacks of a worker, and waits for its first line."""
    started = []

    def start(text):
        (home.folder / "script.py").write_text(
            f"import os, signal, time\nfrom _gradfold_startup import stacks\nstacks.offer()\n{text}"
        )
        words = [sys.executable, "-u", home.folder / "script.py"]
        started.append(subprocess.Popen(words, env=home.variables, stdout=subprocess.PIPE))
        return started[-1], started[-1].stdout.readline()

    yield start
    for process in started:
        process.kill(), process.wait(), process.stdout.close()


def own_functions(process_id):
    def functions():
        return [frame.function for frame in processes.stack_of(process_id).frames if frame.is_own]

    return wait_until(functions, "a stack")


def test_a_process_and_its_fork_have_their_own_stacks_unless_they_are_stopped(python):
    parent, child = python("""
def parent(): time.sleep(1000)
def child(): print(os.getpid()), time.sleep(1000)
parent() if os.fork() else child()
""")
    assert own_functions(parent.pid) == ["parent", "<module>"]
    assert own_functions(int(child)) == ["child", "<module>"]
    parent.send_signal(signal.SIGSTOP)
    wait_until(lambda: "stopped" in processes.stack_of(parent.pid).remark, "the stop")


@pytest.mark.parametrize(
    "text",
    [
        "signal.signal(stacks.SIGNAL, signal.SIG_DFL); print(); time.sleep(1000)",  # as Lightning
        "os.execlp('sh', 'sh', '-c', 'echo; exec sleep 1000')",
        "print()\nwhile True: sum(x for x in range(9))",
    ],
)
def test_taking_stacks_harms_no_busy_process_and_none_without_the_handler(python, text):
    process, _ = python(text)
    for _ in range(3000):
        assert processes.stack_of(process.pid)
    assert process.poll() is None


def test_a_python_without_memfd_create_still_has_snapshots(monkeypatch):
    """As that of conda-forge, 3.12."""
    monkeypatch.delattr(os, "memfd_create")
    (snapshot,) = disk.create_snapshots(1)
    assert os.readlink(snapshot).startswith("/memfd:gradfold-snapshot")
    assert not os.get_inheritable(int(snapshot.name))


def test_a_read_and_a_sleep_go_on_after_a_stack(python):
    process, _ = python("""
reader, writer = os.pipe()
print()
began = time.monotonic()
if not os.fork():
    time.sleep(2), os.write(writer, b"x"), os._exit(0)
time.sleep(1)
print(time.monotonic() - began >= 1, os.read(reader, 1))
""")
    while process.poll() is None:
        processes.stack_of(process.pid)
    assert process.stdout.read() == b"True b'x'\n"


def test_the_stacks_of_many_processes_are_no_work(python, home):
    home.variables |= {"GRADFOLD_ATTEMPT_ID": "1-x", "RANK": "3"}
    python("""
for _ in range(12):
    if not os.fork():
        time.sleep(1000)
time.sleep(0.5), print(), time.sleep(1000)
""")
    workers = processes.WorkerProcesses()
    before = workers.sample(events.SampleWorkers("1-x")).usages[3]
    stacks = workers.take_stacks(events.TakeStacks("1-x", is_last=False)).stacks[3]
    assert sum(stack.count for stack in stacks) == 13
    assert workers.sample(events.SampleWorkers("1-x")).usages[3].moved_bytes == before.moved_bytes


# -- Hangs ----------------------------------------------------------------------------------------

STUCK_LOADER = """
import os, time, torch, gradfold.torch
torch.distributed.init_process_group("gloo")
class Data(torch.utils.data.Dataset):
    def __len__(self):
        return 100
    def __getitem__(self, index):
        if index == 8 and os.environ["RANK"] == "1" and not os.path.exists("has hung"):
            open("has hung", "w").close()
            time.sleep(1000)
        return torch.ones(4)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
batches = iter(torch.utils.data.DataLoader(Data(), num_workers=1))
for step in gradfold.torch.steps(12, model, optimizer):
    model(next(batches)).sum().backward()
    optimizer.step()
    if step == 3 and os.environ["RANK"] == "0" and not os.path.exists("has hung"):
        end = time.monotonic() + 20  # an evaluation that is longer than the limit
        while time.monotonic() < end:
            sum(range(300_000)), time.sleep(0.02)
"""


@pytest.mark.exhaustive
def test_an_evaluation_goes_on_and_a_stuck_data_loader_is_named_and_restarted(home):
    needs_launcher()
    (home.folder / "train.py").write_text(STUCK_LOADER)
    notify = "cat >> messages; echo $GRADFOLD_MESSAGE >> messages; exit 3"
    words = ["--detach", "--nproc-per-node", "2", "--notify", notify, "train.py"]
    assert home.gradfold("run", *words)[0] == 0
    wait_for(home, "__getitem__", name="log")

    def is_in_status():
        status = home.status()
        activities = [rank["activity"] for rank in status.get("ranks", [])]
        return activities == ["waiting", "idle"] and "__getitem__" in "".join(status["lines"])

    wait_until(is_in_status, "the ranks in the status")
    wait_for(home, "the job has finished", name="log")
    log = home.text("log")
    evaluation = log.partition(" is idle")[0]
    assert re.search(r"no step for .*: rank 0 on \S+ works", evaluation), log
    assert "attempt 2" not in evaluation and "train.py:" not in evaluation, log
    assert re.search(r"no rank has worked for .*: rank 1 on \S+ is idle in <module>", log), log
    assert "attempt 3" not in log and "--notify has ended with status 3" in log
    first, second = (home.folder / "messages").read_text().splitlines()
    assert first == second and "has finished at step 12" in first


# -- --detach -------------------------------------------------------------------------------------

WAITS = """
import os, time, torch, gradfold.torch
torch.distributed.init_process_group()
for step in gradfold.torch.steps(5, torch.nn.Linear(1, 1), every=1):
    print("step", step, os.environ["MARK"], os.environ["GRADFOLD_TOKEN"])
    while step == 3 and os.path.exists("hold"):
        sum(range(100_000)), time.sleep(0.02)
"""


@pytest.fixture
def held(home):
    needs_launcher()
    (home.folder / "train.py").write_text(WAITS)
    (home.folder / "hold").touch()
    (home.folder / "crontab").write_text("0 1 * * * backup\n")
    home.variables["MARK"] = "first"
    return home


@pytest.mark.slow
def test_a_detached_run_outlives_its_launcher_and_a_reboot_and_then_leaves_nothing(held):
    home = held
    status, said = home.gradfold("run", "--detach", "--fresh", "--job", "night", "train.py")
    assert status == 0 and home.crontab()[1] in said, said
    assert "it runs already" in home.gradfold("run", "--detach", "--job", "night", "train.py")[1]
    (directory,) = home.state.glob("gradfold-runs/night@*")
    assert stat.S_IMODE((directory / "start.json").stat().st_mode) == 0o600
    wait_for(home, "step 3 first")
    wait_for(home, "wrote the checkpoint")

    os.kill(*home.launchers(), signal.SIGKILL)
    wait_for(home, "step 3 first", 2)
    os.kill(*home.launchers(), signal.SIGTERM)  # as at a shutdown
    wait_for(home, "stopped by a signal")
    home.power_off()
    (home.folder / "hold").unlink()
    home.boot()
    wait_for(home, "the job has finished", name="log")
    wait_until(lambda: not home.processes(), "the end of the daemon")

    assert home.crontab() == ["0 1 * * * backup"] and not (directory / "start.json").exists()
    output = home.gradfold("logs", "night")[1]
    assert output.count("step 0 ") == output.count("because of --fresh") == 1
    assert re.search(r"^\d{4}-\d\d-\d\d \d\d:\d\d:\d\d step 4 first SECRET$", output, re.M)
    assert "step 4" not in home.gradfold("logs", "--events")[1]


@pytest.mark.slow
def test_a_stopped_or_mistaken_run_is_never_started_again(held):
    home = held
    assert home.gradfold("run", "--detach", "train.py")[0] == 0
    wait_for(home, "step 3")
    before = home.crontab()
    assert home.gradfold("stop")[0] == 0 and "wrote the checkpoint of step 3" in home.text("log")
    assert home.crontab() == before[:1] and home.status()["state"] == "stopped"

    (home.folder / "train.py").write_text(f"{WAITS}# an edit\n")
    status, said = home.gradfold("run", "--detach", "train.py")
    assert status == 1 and "Add --resume" in said and home.crontab() == before[:1]
    (home.folder / "crontab").write_text("\n".join([*before, ""]))  # as if its removal had failed
    home.boot()
    wait_until(lambda: not home.processes(), "the end of all processes")
    assert home.text("output").count("attempt ") == 1


@pytest.mark.slow
@pytest.mark.parametrize("message", ["train.py has changed", "its files are gone"])
def test_an_automatic_start_of_another_run_stops_and_tells_the_owner(held, message):
    home = held
    assert home.gradfold("run", "--detach", "--notify", "cat > message", "train.py")[0] == 0
    wait_until(
        lambda: re.search('"saved_steps": [1-9]', home.text("machine.json")), "a file", SECONDS
    )
    home.power_off()
    if "changed" in message:
        (home.folder / "train.py").write_text(f"{WAITS}# the next experiment\n")
    else:
        shutil.rmtree(home.state / "gradfold-checkpoints")
    home.boot()
    wait_until(lambda: len(home.crontab()) == 1 and not home.processes(), "the end", SECONDS)
    assert message in (home.folder / "message").read_text()
    assert home.text("output").count("attempt ") == 1


def test_the_daemon_needs_only_the_standard_library():
    program = "import sys; sys.path.append(sys.argv[1]); import gradfold._runs.daemon"
    subprocess.run(
        [sys.executable, "-I", "-S", "-c", program, Path(daemon.__file__).parents[2]], check=True
    )


def test_the_daemon_replaces_a_launcher_whose_heartbeats_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(daemon, "SILENCE_SECONDS", 1)
    program = (
        "import os; os.write(int(os.environ['GRADFOLD_HEARTBEAT']), b'.'); os.kill(os.getpid(), 19)"
    )
    start = daemon.Start([sys.executable, "-c", program], str(tmp_path), {}, [], {}, 0, None)
    status, _ = daemon._Daemon(run_directory.RunDirectory(tmp_path), start)._run_launcher()
    assert status == -signal.SIGKILL and "is silent" in (tmp_path / "log").read_text()


# -- The script's files and processes -------------------------------------------------------------

SAVES_SLOWLY = """
import os, signal, subprocess, time, torch, gradfold.torch
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(True))
torch.distributed.init_process_group()
for step in gradfold.torch.steps(10**6, torch.nn.Linear(1, 1), every=1):
    if signals:
        time.sleep(7)
        open("saved", "w").close()
        break
    if step == 2 and not os.path.exists("has died"):
        stubborn = "trap '' TERM; touch 'has died'; exec sleep 1000"
        subprocess.Popen(["sh", "-c", stubborn], start_new_session=True)
        while not os.path.exists("has died"):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    print("step", step)
    time.sleep(0.1)
"""


@pytest.mark.exhaustive
def test_an_orphan_is_killed_and_a_slow_save_is_not(held):
    home = held
    (home.folder / "train.py").write_text(SAVES_SLOWLY)
    assert home.gradfold("run", "--detach", "train.py")[0] == 0
    wait_for(home, "step 3")
    assert len(home.processes("LOCAL_RANK=")) == 1
    assert home.gradfold("stop")[0] == 0 and (home.folder / "saved").exists()
    assert re.findall(r"SIGKILL for (\w+)", home.text("log")) == ["sleep"]


@pytest.mark.slow
def test_a_killed_launcher_leaves_no_process(held):
    home = held
    words = ["gradfold", "run", "--no-python", "sh", "-c", "setsid sleep 1000 & echo up; wait"]
    options = {"cwd": home.folder, "env": home.variables, "stdout": subprocess.PIPE}
    with subprocess.Popen(words, **options) as launcher:
        assert launcher.stdout.readline() == b"up\n"
        launcher.kill()
    wait_until(lambda: not home.processes(), "the end of all processes", SECONDS)


WITH_SHORT_WAITS = """
import sys
from gradfold import _cli
from gradfold._launcher.workers import elastic_agent
elastic_agent._SAVE_SECONDS = 2
elastic_agent.last_copy.LIMIT_SECONDS = int(sys.argv.pop(1))
sys.exit(_cli.main())
"""
WRITES = "for i in $(seq 50); do head -c 100000 /dev/zero; sleep 0.1; done >model; touch result"
COMPUTES = "timeout 6 sh -c 'while :; do :; done'; touch result"


def run_with_short_waits(home, command, limit_seconds=3600):
    words = [sys.executable, "-c", WITH_SHORT_WAITS, str(limit_seconds), "run", "--no-python"]
    options = {"cwd": home.folder, "env": home.variables, "timeout": SECONDS}
    return subprocess.run([*words, "sh", "-c", command], **options).returncode


@pytest.mark.slow
@pytest.mark.parametrize("work", [WRITES, COMPUTES], ids=["writes", "computes"])
def test_success_waits_for_a_process_that_works_and_ends_an_idle_one(held, work):
    assert run_with_short_waits(held, f"({work}) & sleep 999 &") == 0
    assert (held.folder / "result").exists()
    assert "ending sleep (process" in held.text("log") and not held.processes()


@pytest.mark.slow
def test_it_is_no_success_if_a_process_that_works_is_ended(held):
    assert run_with_short_waits(held, "while :; do :; done &", limit_seconds=3) == 3
    assert "sending SIGTERM to sh (process" in held.text("log") and not held.processes()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SIGUSR1", pytest.param("SIGALRM", marks=pytest.mark.exhaustive)])
def test_the_warning_of_a_scheduler_keeps_the_newest_checkpoint(held, name):
    words = ["gradfold", "run", "train.py"]
    options = {"cwd": held.folder, "env": held.variables, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(words, **options) as launcher:
        next(line for line in launcher.stdout if line.startswith("step 3"))
        launcher.send_signal(signal.Signals[name])
        assert launcher.wait(SECONDS) == 130
    assert "sending SIGTERM to python" in held.text("log")
    (held.folder / "hold").unlink()
    assert subprocess.run(words, check=True, **options).stdout.startswith("step 3")


ON_A_SMALL_DISK = """
import os, sys, torch, gradfold.torch
torch.distributed.init_process_group()
model = torch.nn.Linear(1024, 1024)
optimizer = torch.optim.AdamW(model.parameters())
disk, filler = sys.argv[1:]
for step in gradfold.torch.steps(6, model, optimizer):
    model(torch.ones(1024)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 3 and filler:
        os.system(f"cat /dev/zero > {filler}")
torch.save(model.state_dict(), "model.pt" if filler else f"{disk}/model.pt")
"""


@pytest.mark.slow
@pytest.mark.parametrize("fills_up", [False, True])
def test_success_means_the_model_and_the_final_checkpoint_on_a_small_disk(tmp_path, fills_up):
    """The disk has room for two checkpoints, or for one and the script's model."""
    needs_launcher()
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with contextlib.closing(SmallDisk("tmpfs", "26M")) as small:
        home = Home(tmp_path, ["nsenter", "--target", str(small.holder.pid), "--mount", "--wd=."])
        (tmp_path / "train.py").write_text(ON_A_SMALL_DISK)
        root, filler = small.folder.name, f"{small.folder.name}/filler" if fills_up else ""
        words = ["run", "--job", "big", "--checkpoint-dir", root, "train.py", root, filler]
        with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
            stack.callback(home.power_off)
            run = pool.submit(home.gradfold, *words)
            if fills_up:
                wait_for(home, "is only in the memory of", name="log")
                small.free()
            status, said = run.result(SECONDS)
        assert status == 0 and "attempt 2" not in said, said
        listed = home.gradfold("checkpoints", "--checkpoint-dir", root)[1]
        assert re.search("big +6 +finished", listed), listed


WITHOUT_A_NAME_OF_TORCHRUN = """
import sys
from _gradfold_startup import patches
from gradfold import _cli
patches.LAUNCHER = patches.LAUNCHER._replace(reads=(patches.Name("torch", "", "_renamed"),))
sys.exit(_cli.main())
"""


@pytest.mark.exhaustive
def test_a_launcher_that_cannot_patch_torchrun_still_stops_and_resumes(held):
    home = held
    words = [sys.executable, "-c", WITHOUT_A_NAME_OF_TORCHRUN, "run", "train.py"]
    options = {"cwd": home.folder, "env": home.variables, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(words, **options) as launcher:
        next(line for line in launcher.stdout if line.startswith("step 3"))
        launcher.terminate()
        assert launcher.wait(SECONDS) == 130
    (home.folder / "hold").unlink()
    assert subprocess.run(words, check=True, **options).stdout.startswith("step 3")
    assert home.text("log").count("has no torch._renamed. Workers stop as under torchrun") == 2


PLAIN = """
import time, torch
torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1).step()
print("trains")
time.sleep(1000)
"""


@pytest.mark.slow
def test_a_script_without_automatic_checkpoints_is_not_started_from_its_first_step(held):
    home = held
    (home.folder / "train.py").write_text(PLAIN)
    assert home.gradfold("run", "--detach", "--notify", "cat > message", "train.py")[0] == 0
    records = "gradfold-checkpoints/*/*/machine.json"
    [record] = wait_until(lambda: list(home.state.glob(records)), "the record", SECONDS)
    wait_until(lambda: json.loads(record.read_text())["is_last_attempt"], "a step", SECONDS)
    wait_for(home, "trains")
    os.kill(*home.launchers(), signal.SIGKILL)
    wait_until(lambda: not home.processes(), "the end of all processes", SECONDS)
    assert home.text("output").count("trains") == 1 and len(home.crontab()) == 1
    assert "needs --max-restarts" in (home.folder / "message").read_text()


@pytest.mark.slow
def test_the_command_of_the_guide_sends_a_mail_at_the_end(home):
    needs_launcher()
    (home.folder / "train.py").touch()
    (home.folder / "mail").write_text('#!/bin/sh\necho "$* $(cat)" > mailbox\n')
    (home.folder / "mail").chmod(0o755)
    home.variables["PATH"] = f"{home.folder}{os.pathsep}{home.variables['PATH']}"
    command = pasted("docs/unattended.md", "run --detach")
    subprocess.run(command, shell=True, cwd=home.folder, env=home.variables, check=True)
    wait_until(lambda: not home.processes(), "the end of all processes", SECONDS)
    assert re.search("me@example.org job .* has finished", (home.folder / "mailbox").read_text())


def test_a_table_that_cannot_be_read_is_never_replaced(tmp_path, monkeypatch):
    script, command = tmp_path / "run/100%", tmp_path / "crontab"
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(crontab.CronError, match="no cron"):
        crontab.install(script)
    command.write_text(
        f'#!/bin/sh\n[ "$1" = -l ] || : > {tmp_path}/written\necho denied >&2\nexit 1'
    )
    command.chmod(0o755)
    with pytest.raises(crontab.CronError, match="denied"):
        crontab.install(script)
    assert not (tmp_path / "written").exists() and r"100\%" in crontab.line_for(script)


# -- Output ---------------------------------------------------------------------------------------


def test_a_log_keeps_the_newest_lines_and_no_secret(tmp_path, monkeypatch):
    monkeypatch.setattr(run_directory, "MAX_LOG_BYTES", 1000)
    log = run_directory.LogFile(
        tmp_path / "log", run_directory.Redactor({"GRADFOLD_JOIN": "hunter2@a"})
    )
    reader, writer = os.pipe()
    os.write(writer, b"".join(b"%d hunter2 \xff\r" % i for i in range(1000)) + b"no end")
    os.close(writer)
    log.copy_from(reader), log.close(), os.close(reader)
    older, newer = ((tmp_path / name).read_text() for name in ("log.1", "log"))
    assert len(os.listdir(tmp_path)) == 2 and len(older) <= 1000
    assert "999 SECRET" in older + newer and newer.endswith(" no end\n") and "hunter" not in older


@pytest.mark.exhaustive
def test_a_closed_pipe_uses_no_attempt(held):
    home = held
    words = ["gradfold", "run", "--max-restarts", "0", "train.py"]
    with subprocess.Popen(
        words, cwd=home.folder, env=home.variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as launcher:
        next(line for line in launcher.stdout if line.startswith(b"step 3"))
        launcher.stdout.close()
        (home.folder / "hold").unlink()
        assert launcher.wait(SECONDS) == 0, home.text("log")
    assert "the terminal or pipe on" in home.text("log") and "step 4" in home.text("output")
