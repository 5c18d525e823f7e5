# Tests _cli/processes.py, channel.py, report.py, server_process.py.
# Tests _cli/worker.py, worker_command.py, worker_server.py, leftovers.py, job_directory.py,
# _cli/__init__.py, arguments.py, _cli/errors.py, sitecustomize.py,
# _gradfold_startup/seeds.py, _gradfold_startup/loaders.py,
# _util/env.py, worker_report.c, job_options.py.
"""`gradfold worker`: its server, its processes, its seeds and its exit status.

The import of transformers takes many seconds. So most scripts here only send the reports of a
Trainer, and one test has a real one.
"""

import contextlib
import errno
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import gpus
import mounts
import network
import pytest
from harness import BUILD, SUPPORT
from pages import pasted
from server import wait_until

import gradfold
import gradfold.testing
from gradfold._cli import job_directory, processes, supervisor, worker, worker_server
from gradfold._cli.errors import CommandError
from gradfold._cli.record import Record
from gradfold._util import programs

# Trains until the file of its first argument exists.
PRETENDS = """
import os, sys, time
from _gradfold_startup import worker_command

worker_command.report_begin("chat")
print("trains on", repr(os.environ["CUDA_VISIBLE_DEVICES"]), flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
worker_command.report_finish()
"""

# Has no seed for its weights or its data. Each step waits for the file of its second argument.
TRAINS = """
import hashlib, os, random, sys, time
import numpy, torch, transformers

FACTOR, WAIT_AT = float(os.environ.get("FACTOR", 1)), int(os.environ.get("WAIT_AT", 3))

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean() * FACTOR}

class Wait(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        print("step", state.global_step, flush=True)
        while state.global_step == WAIT_AT and not os.path.exists(sys.argv[2]):
            time.sleep(0.02)

model = Model(4, 1)
data = [
    {"x": numpy.random.rand(4).astype("f"), "labels": torch.tensor([random.random()])}
    for _ in range(32)
]
arguments = transformers.TrainingArguments(
    sys.argv[1], per_device_train_batch_size=2, gradient_accumulation_steps=4, max_steps=8,
    learning_rate=0.1, report_to=[], disable_tqdm=True, use_cpu=True, save_strategy="no",
)
trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Wait()])
trainer.train()
print("weights", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest())
if sys.argv[1] == "twice":
    trainer.train()
"""


def processes_with(word):
    """The ids of the processes that have the word in their command line."""
    process_ids = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            if os.fsencode(word) in path.read_bytes():
                process_ids.append(int(path.parent.name))
    return process_ids


@pytest.fixture
def start(tmp_path):
    """Starts `gradfold worker --job chat` with further words. `home` stands for a machine."""
    (tmp_path / "pretends.py").write_text(PRETENDS, "utf-8")
    (tmp_path / "trains.py").write_text(TRAINS, "utf-8")
    commands = []

    def start_command(*words, home="home", **variables):
        (tmp_path / home).mkdir(exist_ok=True)
        command = network.Command(tmp_path / f"{len(commands)}.log")
        command.execute(
            ["gradfold", "worker", "--job", "chat", *words],
            tmp_path,
            network.environment(tmp_path / home) | variables,
        )
        commands.append(command)
        return command

    yield start_command
    for command in commands:
        command.kill()
    for process_id in processes_with(f"--state-dir={tmp_path}/"):
        with contextlib.suppress(ProcessLookupError):
            os.kill(process_id, signal.SIGKILL)


@pytest.mark.parametrize(
    "script, message",
    [
        ("true", "has exited without joining job"),
        ("python pretends.py . && python pretends.py .; true", "train() a second time, which was"),
        ("python pretends.py . && exit 7", "has ended with status 7"),
        ("timeout 1 python pretends.py never; true", "has left before the end of the job"),
    ],
)
def test_the_status_is_0_only_after_one_finished_training(start, running, script, message):
    command = start("--server", running.unix, "sh", "-c", script)
    assert command.status() == 1
    assert message in command.output()


def test_listen_is_refused_with_a_named_server(start):
    command = start("--listen", "0.0.0.0:7433", "true", GRADFOLD_SERVER="elsewhere")
    assert command.status() == 2
    assert "cannot use --listen" in command.output()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_all_descendants_end_with_the_command(start, running, tmp_path, number):
    never = str(tmp_path / "never")
    command = start(
        "--server", running.unix, "sh", "-c", f"setsid python pretends.py {never} & wait"
    )
    command.wait_for("trains on")
    command.process.send_signal(number)
    assert command.status() != 0
    wait_until(lambda: not processes_with(never), "the end of the workers")


OWN_LOOP = """
import time
import numpy, gradfold

state = {"w": numpy.zeros(1)}
loop = gradfold.ElasticLoop(None, "chat", state, state["w"], 1, check_determinism=False)
for step in loop.steps(10**6):
    for index in loop.microbatches():
        time.sleep(0.02)
        loop.push(index, numpy.ones(1))
    state["w"] += loop.mean()
    print("done", step + 1, flush=True)
print("publishes")
"""


@pytest.mark.parametrize("ending, status", [("pass", 0), ("loop.finish()", 0), ("loop.leave()", 1)])
@pytest.mark.sampled
def test_the_status_says_whether_an_own_loop_has_finished(start, ending, status):
    script = OWN_LOOP.replace("10**6", "3").replace('print("done", step + 1, flush=True)', ending)
    assert start("python", "-c", script).status() == status


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_loses_no_step_and_publishes_nothing(start, tmp_path, number):
    words = "--checkpoint-every", "1000000", "python", "-c", OWN_LOOP
    before = signal.signal(number, signal.SIG_DFL)  # under nohup, the command would ignore SIGHUP
    command = start(*words)
    signal.signal(number, before)
    command.wait_for("done 5")
    for server in processes_with(f"--state-dir={tmp_path}/"):  # Slurm signals each process
        os.kill(server, signal.SIGTERM)
    command.process.send_signal(number)
    assert command.status() == (143 if number == signal.SIGTERM else 130)
    assert "publishes" not in command.output()
    steps = re.findall(r"done (\d+)", command.output())[-1]
    assert start(*words).wait_for(r"with the checkpoint of step (\d+)")[1] == steps


def test_a_signal_loses_no_step_if_the_kernel_does_not_name_the_workers(start):
    shell = "sh", "-c", 'python -c "$0"; true', OWN_LOOP
    words = "--checkpoint-every", "1000000", *shell
    gvisor = f"{os.environ.get('LD_PRELOAD', '')} {BUILD}/bin/tests/libgvisor.so"
    command = start(*words, LD_PRELOAD=gvisor)
    command.wait_for("done 5")
    command.process.send_signal(signal.SIGTERM)
    assert command.status() == 143
    steps = re.findall(r"done (\d+)", command.output())[-1]
    assert start(*words).wait_for(r"with the checkpoint of step (\d+)")[1] == steps


def test_a_signal_that_ends_the_shell_before_it_reaches_the_command_loses_no_step(start, tmp_path):
    waits = "    while step == 4 and not os.path.exists('go'):\n        time.sleep(0.02)\n"
    script = "import os" + OWN_LOOP.replace('print("publishes")\n', waits)
    shell = "sh", "-c", 'echo shell $$; python -c "$0"; true', script
    command = start("--checkpoint-every", "1000", *shell)
    shell_id = int(command.wait_for(r"shell (\d+)\n")[1])
    command.wait_for("done 5")
    os.kill(shell_id, signal.SIGTERM)
    command.wait_for("killed by signal 15")
    command.process.send_signal(signal.SIGTERM)
    command.wait_for("the workers will exit")
    (tmp_path / "go").touch()
    assert command.status() == 143
    assert start("python", "-c", OWN_LOOP).wait_for(r"checkpoint of step (\d+)")[1] == "5"


@pytest.mark.parametrize("rest, status", [("exit 3", 1), ("kill $PPID; exec sleep 1000", 143)])
def test_the_command_still_ends_if_its_socket_is_deleted(start, rest, status):
    assert start("sh", "-c", f'rm -r "$GRADFOLD_WORKER_REPORTS"; {rest}').status() == status


FILLS_THE_SOCKET = """
import os, resource, signal, socket

command = os.getppid()
resource.prlimit(command, resource.RLIMIT_NOFILE, (256, 256))
os.kill(command, signal.SIGSTOP)
try:
    while True:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.setblocking(False)
            connection.connect(os.environ["GRADFOLD_WORKER_REPORTS"] + "/socket")
            connection.send(b'[0, "reporter", true]\\n')
except BlockingIOError:
    os.kill(command, signal.SIGTERM)
    os.kill(command, signal.SIGCONT)
    signal.pause()
"""


def test_a_suspended_command_takes_all_reports_and_its_signal_when_it_continues(start):
    assert start("python", "-c", FILLS_THE_SOCKET).status() == 143


def test_the_server_refuses_a_local_client_without_a_token(start, tmp_path):
    command = start("python", "-c", OWN_LOOP, GRADFOLDD_INSECURE="1")
    address = command.wait_for(r"started a server at (\S+),")[1]
    assert command.wait_for(r"status --server (\S+)")[1] == address
    command.wait_for("done 2")
    with pytest.raises(gradfold.Unauthenticated, match="token"):
        gradfold.connect(address)
    (tmp_path / "stranger").mkdir()
    for words in ["status", "-s", address], ["export", "-s", address, "chat", "file"]:
        for home in "stranger", "home":
            variables = network.environment(tmp_path / home)
            result = subprocess.run(["gradfoldctl", *words], cwd=tmp_path, env=variables)
            assert (result.returncode == 0) == (home == "home")


def test_the_workers_share_memory_with_their_server(start):
    command = start("python", "-c", OWN_LOOP.replace("10**6", "1"), GRADFOLD_TRACE="1")
    assert command.status() == 0
    assert "with shared memory" in command.output().partition("starting the worker")[2]


def test_a_program_with_a_different_job_name_is_refused(start):
    command = start("python", "-c", OWN_LOOP.replace("chat", "first"))
    assert command.status() == 1
    assert re.search("cannot begin job 'first'.*--job chat.*names must be equal", command.output())


def test_a_list_of_members_that_cannot_be_rewritten_does_not_stay_valid(tmp_path, monkeypatch):
    def write_to_full_disk(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    Record(has_joined=True).save(tmp_path)
    monkeypatch.setattr(job_directory, "write_file", write_to_full_disk)
    with pytest.raises(OSError, match="No space"):
        Record(has_joined=True, run=1).save(tmp_path)
    with pytest.raises(CommandError, match="cannot tell whether its state is current"):
        Record.load(tmp_path)


@pytest.mark.slow
def test_a_job_continues_after_a_nan_with_the_option_of_the_command(start):
    script = OWN_LOOP.replace("10**6", "6").replace("+= loop.mean()", "+= loop.mean() > 0")
    script = script.replace("numpy.ones(1)", "numpy.full(1, numpy.nan if step == 4 else 1.0)")
    refused = start("python", "-c", script)
    assert refused.status() == 1 and "--non-finite propagate" in refused.output()
    continued = start("--non-finite", "propagate", "python", "-c", script)
    assert continued.status() == 0 and "resumes from step" in continued.output()


def test_a_script_that_joins_no_job_is_named(monkeypatch, running, caplog):
    monkeypatch.setattr(supervisor, "JOINING_SECONDS", 0)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("GRADFOLD_SERVER", running.unix)
    command = [sys.executable, "-c", "pass"]
    with contextlib.closing(worker.Presence("none", running.unix, None)) as presence:
        assert processes.run("none", command, presence, lambda _: None) == 1
    assert "has not joined the job yet" in caplog.text


HANGS = """
import os, sys, time, numpy, gradfold

def new_loop():
    return gradfold.ElasticLoop(None, "hangs", {"w": numpy.zeros(1)}, numpy.zeros(1), 1)

hanging = new_loop()
del os.environ["GRADFOLD_WORKER_REPORTS"]  # the second loop stands for another machine
new_loop().finish()
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
"""


def test_a_worker_that_hangs_after_the_end_of_the_job_is_named(
    monkeypatch, running, caplog, tmp_path
):
    monkeypatch.setattr(supervisor, "FOLLOWING_SECONDS", 0)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    monkeypatch.setenv("GRADFOLD_SERVER", running.unix)

    def release_after_warning(_):
        if "is still in its training loop" in caplog.text:
            (tmp_path / "go").touch()

    command = ["timeout", "120", sys.executable, "-c", HANGS, str(tmp_path / "go")]
    with contextlib.closing(worker.Presence("hangs", running.unix, None)) as presence:
        processes.run("hangs", command, presence, release_after_warning)
    assert caplog.text.count("is still in its training loop") == 1


# Python 3.14.8 cannot start a fork server if $TMPDIR has 76 to 79 characters, as a test's may.
FOR_FORK_SERVER = {"TMPDIR": "/tmp"}

ENDS_A_CHILD = """
import multiprocessing, time

child = multiprocessing.get_context("forkserver").Process(target=time.sleep, args=[60])
child.start()
child.terminate()
child.join()
print("the child's status is", child.exitcode, flush=True)
"""


def test_sigterm_still_ends_other_children_of_a_fork_server(start):
    command = start("python", "-c", ENDS_A_CHILD, **FOR_FORK_SERVER)
    assert command.wait_for(r"child's status is (\S+)\n")[1] == "-15"


READS_WITH_LOADERS = """
import os, sys, time
import numpy, torch, gradfold

state = {"w": numpy.zeros(1)}
loop = gradfold.ElasticLoop(None, "chat", state, state["w"], 1, check_determinism=False)
options = {"num_workers": 2, "multiprocessing_context": sys.argv[1]}
loader = torch.utils.data.DataLoader(range(10**6), **options)
batches = iter(loader)
for step in loop.steps(10**6):
    for index in loop.microbatches():
        loop.push(index, numpy.ones(1))
    state["w"] += loop.mean()
    print("done", step + 1, int(next(batches)), int(next(batches)), flush=True)
    while step == 4 and not os.path.exists("go"):
        next(batches)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", ["fork", "forkserver", pytest.param("spawn", marks=pytest.mark.exhaustive)]
)
def test_a_sigterm_that_also_reaches_the_loaders_loses_no_step(start, tmp_path, method):
    words = "--checkpoint-every", "1000", "python", "-c", READS_WITH_LOADERS, method
    command = start(*words, **FOR_FORK_SERVER)
    command.wait_for("done 5")
    processes = [command.process.pid]
    for parent in processes:
        children = Path(f"/proc/{parent}/task/{parent}/children").read_text("utf-8")
        processes += map(int, children.split())
    for process_id in reversed(processes):
        os.kill(process_id, signal.SIGTERM)
    command.wait_for("the workers will exit")
    (tmp_path / "go").touch()
    assert command.status() == 143 and "Traceback" not in command.output()
    assert start("python", "-c", OWN_LOOP).wait_for(r"checkpoint of step (\d+)")[1] == "5"


def test_the_rounding_reaches_the_job(start):
    words = "python", "-c", OWN_LOOP.replace("10**6", "3")
    assert start("--rounding", "fine", *words).status() == 0
    start(*words).wait_for("it has the rounding 'fine', not 'off'")


def test_a_program_in_c_that_finishes_gives_status_0(start):
    words = f"{BUILD}/bin/examples/worker", f"{SUPPORT}/data/digits.csv"
    assert start("--job", "c-digits", *words).status() == 0


@pytest.mark.slow
@pytest.mark.parametrize("kind", [mounts.NFS, mounts.FUSE])
@pytest.mark.sampled
def test_a_remote_home_becomes_the_checkpoint_folder(start, tmp_path, kind):
    mount = mounts.imitate(tmp_path / "home", kind)
    words = "python", "-c", OWN_LOOP.replace("10**6", "3")
    for node in "first", "second":
        (tmp_path / node).mkdir()
        command = start(*words, TMPDIR=str(tmp_path / node), **mount)
        assert command.status() == 0 and ("done 1" in command.output()) == (node == "first")
    refused = start("--state-dir", "home/state", *words, **mount)
    assert refused.status() == 1 and "GRADFOLD_CHECKPOINT_DIR" in refused.output()


@pytest.mark.slow
def test_a_folder_that_hangs_in_its_first_file_is_an_error(start, tmp_path):
    mount = mounts.imitate(tmp_path / "bucket", mounts.FUSE, hangs=True)
    command = start("--checkpoint-dir", "bucket", "python", "-c", OWN_LOOP, **mount)
    assert command.status() == 1
    assert re.search("cannot write the first checkpoint.*the write hangs", command.output())


@pytest.mark.slow
@pytest.mark.parametrize("fault", [{"hangs": True}, {"bytes_per_second": 10**6}], ids=str)
def test_a_slow_folder_does_not_hold_back_the_upload_of_leave(
    start, tmp_path, running, client, name, fault
):
    mount = mounts.imitate(tmp_path / "bucket", mounts.FUSE, **fault)
    script = OWN_LOOP.replace("zeros(1)}", 'zeros(1), "large": numpy.zeros(10**7)}').replace(
        "chat", name
    )
    script = script.replace('print("done", step + 1, flush=True)', "loop.leave()")
    words = "--job", name, "--server", running.unix, "--checkpoint-dir", "bucket"
    command = start(*words, "python", "-c", script, **mount)
    command.wait_for("sends the state to its server first")
    assert "shows no progress" not in command.output().partition("to its server first")[0]
    wait_until(lambda: gradfold.read_checkpoint(client, name, allow_older=True).step == 1, "a save")


@pytest.mark.parametrize(
    "fault, status, message",
    [
        ({"room": 0}, 1, "cannot write the first checkpoint.*No space left"),
        ({"room": 250_000}, 0, "warning: the checkpoint folder .* is full"),
        ({"sync_error": errno.EINVAL}, 1, "cannot write to the checkpoint folder.*Invalid argum"),
        ({"deletion_error": errno.EPERM}, 0, "warning: cannot delete old files"),
    ],
    ids=["no room", "room for two files", "refused upload", "no deletion"],
)
@pytest.mark.sampled
def test_a_folder_keeps_the_job_or_says_that_it_cannot(start, tmp_path, fault, status, message):
    mount = mounts.imitate(tmp_path / "bucket", mounts.FUSE, **fault)
    script = OWN_LOOP.replace("zeros(1)}", 'zeros(1), "large": numpy.zeros(12_000)}')
    words = "--checkpoint-every", "1", "--checkpoint-dir", "bucket"
    command = start(*words, "python", "-c", script.replace("10**6", "20"), **mount)
    assert command.status() == status
    assert re.search(message, command.output())
    assert status == 1 or list(tmp_path.glob("bucket/chat/step-00000020-*"))


@pytest.mark.slow
def test_a_resumed_worker_whose_folder_takes_no_file_is_an_error(start, tmp_path):
    mount = mounts.imitate(tmp_path / "bucket", mounts.FUSE, room=0)
    words = "--checkpoint-dir", "bucket", "python", "-c"
    assert start(*words, OWN_LOOP.replace("10**6", "3")).status() == 0
    resumed = start(*words, OWN_LOOP, home="second", **mount)
    assert resumed.status() == 1 and "cannot write the first checkpoint" in resumed.output()


@pytest.mark.slow
def test_the_command_for_local_steps_reaches_the_trainer_and_further_machines(start, tmp_path):
    command = pasted("docs/performance.md", "--local-steps 8")
    command = command.replace("0.0.0.0:7433", "127.0.0.1:0")
    (tmp_path / "trains.py").write_text(TRAINS.replace("max_steps=8", "max_steps=12"), "utf-8")
    (tmp_path / "go").touch()
    words = command.replace("train.py", f"trains.py out {tmp_path}/go").split()
    training = start(*words[words.index("--listen") :])
    assert training.status() == 0
    assert "4 replicas make 8 local steps" in training.output()
    assert "step 12" in training.output()
    line = ["gradfold", "join-command", "--job", "chat", "--show-secret"]
    printed = subprocess.check_output(line, env=network.environment(tmp_path / "home"), text=True)
    assert "--rounding fine --local-steps 8" in printed


@pytest.mark.slow
@pytest.mark.parametrize("step", ["3", "4"], ids=["within an epoch", "at its end"])
def test_a_trainer_saves_its_step_and_a_witness_at_sigterm(start, tmp_path, step):
    words = "--checkpoint-every", "1000", "python", "trains.py", "out", "go"
    command = start(*words, WAIT_AT=step)
    command.wait_for(f"step {step}")
    command.process.terminate()
    command.wait_for("the workers will exit")
    (tmp_path / "go").touch()
    assert command.status() == 143 and "weights" not in command.output()
    steps = re.findall(r"^step (\d+)", command.output(), re.M)[-1]
    changed = start(*words, FACTOR="1.1")
    assert changed.status() == 1 and f"ANYWAY={steps}" in changed.output()
    resumed = start(*words)
    assert resumed.status() == 0 and f"checkpoint of step {steps}" in resumed.output()


def test_a_second_command_uses_the_server_which_outlives_the_first(start, tmp_path):
    first = start("python", "pretends.py", "first")
    address = first.wait_for(r"started a server at (\S+),")[1]
    first.wait_for("no other machine can join")
    second = start("python", "pretends.py", "second")
    second.wait_for(f"using the running server at {address},")
    second.wait_for("trains on")
    (tmp_path / "first").touch()
    first.wait_for("waiting until no other worker needs the server")
    (tmp_path / "second").touch()
    assert (first.status(), second.status()) == (0, 0)
    assert not processes_with(f"--state-dir={tmp_path}/")


def test_the_command_fails_if_its_server_dies(start):
    command = start("python", "pretends.py", "never")
    command.wait_for("trains on")
    os.kill(*command.servers(), signal.SIGKILL)
    assert command.status() == 1
    assert "its server has ended" in command.output()


@pytest.mark.slow
def test_a_terminal_shows_no_secret(tmp_path):
    words = ["gradfold", "worker", "--job", "chat", "--listen", "0.0.0.0:7433", "true"]
    reader, terminal = os.openpty()
    with (
        network.Network(tmp_path, machines=1, start_server=False) as hosts,
        subprocess.Popen(
            [*hosts.server.enter, *words], stderr=terminal, env=network.environment(tmp_path)
        ) as command,
    ):
        os.close(terminal)
        with open(reader) as lines:
            offer = next(line for line in lines if "SECRET" in line or "join-command" in line)
            assert "gradfold join-command --job chat" in offer and "SECRET" not in offer
            for server in processes_with(f"--state-dir={tmp_path}/"):
                os.kill(server, signal.SIGKILL)
            try:
                command.wait(network.SECONDS)
            finally:
                command.kill()


def test_a_port_in_use_is_named(start):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = "{}:{}".format(*taken.getsockname())
        command = start("--listen", address, "true")
        assert command.status() == 1
    assert re.search(f"cannot start the server: .*{address}", command.output())


@pytest.mark.slow
@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_seeds_are_equal_on_all_workers_but_not_in_a_pool_or_a_repetition(
    start, running, tmp_path, method
):
    (tmp_path / "draws.py").write_text(
        f"""
import multiprocessing, random, numpy

def draw(name):
    print(name, numpy.random.rand(), random.random(), hash("text"), flush=True)

if __name__ == "__main__":
    draw("script")
    child = multiprocessing.get_context("{method}").Process(target=draw, args=["child"])
    child.start()
    child.join()
""",
        "utf-8",
    )
    words = ["--server", running.unix, "sh", "-c", "python draws.py; python draws.py"]
    commands = [start("--job", job, *words, **FOR_FORK_SERVER) for job in ("chat", "other")]
    assert [command.status() for command in commands] == [1, 1]
    first, second = (re.findall(r"script \d.*", command.output()) for command in commands)
    assert first == second and len(set(first)) == 2
    assert len(set(re.findall(r"child \S+", commands[0].output() + commands[1].output()))) == 4


# -- The first worker prepares alone ---------------------------------------------------------------

SHORT_LOOP = OWN_LOOP.replace("10**6", "3")
C_WORKER = f"{BUILD}/bin/examples/worker {SUPPORT}/data/digits.csv"
AWAIT = "await() { until test -e $1; do sleep 0.02; done; }; "


class ThreeGpus:
    """Runs a shell script as the workers of one command, in this process."""

    def __init__(self, server, folder, job):
        self._server, self.job = server, job
        (folder / "loop.py").write_text(SHORT_LOOP.replace("chat", job), "utf-8")

    def run(self, script, check=lambda running: None):
        command = ["timeout", str(network.SECONDS), "sh", "-c", AWAIT + script]
        with contextlib.closing(worker.Presence(self.job, self._server, None)) as presence:
            return processes.run(self.job, command, presence, check)


@pytest.fixture
def three_gpus(monkeypatch, tmp_path, caplog):
    caplog.set_level("INFO", processes.__name__)
    for name, value in network.environment(tmp_path).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2")
    monkeypatch.setattr(processes.gpus, "_ask_pytorch", lambda: (False, 3))
    monkeypatch.setattr(processes, "_CHECK_SECONDS", 0.02)
    monkeypatch.chdir(tmp_path)
    with gradfold.testing.server() as server:
        monkeypatch.setenv("GRADFOLD_SERVER", server.address)
        yield ThreeGpus(server.address, tmp_path, "c-digits")


@pytest.mark.slow
@pytest.mark.parametrize("job_exists", [False, True], ids=["new job", "joining machine"])
@pytest.mark.parametrize(
    "preparation, training",
    [
        ("touch preparing; await go", "python loop.py"),
        ("python -c 'import gradfold'; gradfoldctl jobs; touch preparing; await go", C_WORKER),
        ("python in_train.py", "python loop.py"),
    ],
    ids=["shell before Python", "Python before C", "within train()"],
)
def test_the_others_start_together_when_the_first_worker_is_in_its_loop(
    three_gpus, tmp_path, caplog, preparation, training, job_exists
):
    (tmp_path / "in_train.py").write_text(
        """
import os, time, gradfold
from _gradfold_startup import worker_command

worker_command.report_begin("c-digits")
gradfold.connect()
open("preparing", "w").close()
while not os.path.exists("go"):
    time.sleep(0.02)
exec(open("loop.py").read())
worker_command.report_finish()
""",
        "utf-8",
    )
    if job_exists:
        subprocess.run(training.split(), check=True)
    counts = []

    def end_preparation_after_some_polls(running):
        if (tmp_path / "preparing").exists():
            counts.append(len(running))
        if len(counts) == 5:
            (tmp_path / "go").touch()

    # The first worker lives until the others have started, and they wait for each other.
    script = f"""touch started.$CUDA_VISIBLE_DEVICES
        if test $CUDA_VISIBLE_DEVICES = 0; then {preparation}; {training}; fi
        await started.1; await started.2"""
    assert three_gpus.run(script, end_preparation_after_some_polls) == 0
    assert counts[:5] == [1] * 5
    assert "waiting until the worker on GPU 0 has reached its training loop" in caplog.text
    assert "has ended with status" not in caplog.text


@pytest.mark.parametrize("script", ["true", "exit 3", "kill -9 $$"])
def test_no_other_worker_starts_if_the_first_ends_before_its_loop(three_gpus, caplog, script):
    assert three_gpus.run(script) == 1
    assert caplog.text.count("starting the worker") == 1
    assert "the other workers were not started" in caplog.text


def test_no_other_worker_starts_after_a_signal(three_gpus, tmp_path, caplog):
    def interrupt(_):
        if (tmp_path / "preparing").exists():
            signal.raise_signal(signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        three_gpus.run("touch preparing; await never", interrupt)
    assert caplog.text.count("starting the worker") == 1


def test_the_others_finish_the_job_if_the_first_worker_fails_in_its_loop(three_gpus, tmp_path):
    script = (tmp_path / "loop.py").read_text("utf-8").replace("time.sleep(0.02)", "1 / 0")
    (tmp_path / "fails.py").write_text(script, "utf-8")
    choice = "if test $CUDA_VISIBLE_DEVICES = 0; then python fails.py; else python loop.py; fi"
    assert three_gpus.run(choice) == 0


# -- The code after the training -------------------------------------------------------------------

# Its arguments are the reporter, and the workers that fail after the training.
ENDS = """
import os, subprocess, sys, time
from pathlib import Path
from _gradfold_startup import worker_command

me = os.environ["CUDA_VISIBLE_DEVICES"]

def await_files(pattern, count):
    while len(list(Path().glob(pattern))) < count:
        time.sleep(0.02)

subprocess.Popen(["tail", "-f", os.path.abspath(__file__)], stdout=subprocess.DEVNULL)
worker_command.report_begin("c-digits")
worker_command.note_reporter(me == sys.argv[1])
worker_command.report_finish()
Path(f"{me}.finished").touch()
await_files("*.finished", 3)
if me == sys.argv[1]:
    await_files("*.waits", 2)  # the reporter comes last
try:
    Path(f"{me}.waits").touch()
    turn = worker_command.wait_for_turn()
    with open("ran", "a") as file:
        print(me, turn.name, file=file)
    sys.exit(me in sys.argv[2:])
finally:
    Path(f"finally.{me}").touch()
"""


@pytest.mark.parametrize(
    "arguments, status, lines",
    [
        ("2", 0, "2 USUAL"),
        ("none", 0, ". USUAL"),
        ("1 1", 0, "1 USUAL,[02] REPLACES_REPORTER"),
        ("none 0 1 2", 1, ". USUAL,. USUAL,. USUAL"),
    ],
)
def test_one_worker_runs_the_code_after_the_training_unless_it_fails(
    three_gpus, tmp_path, caplog, arguments, status, lines
):
    (tmp_path / "ends.py").write_text(ENDS, "utf-8")
    script = f"python ends.py {arguments} && touch shell.$CUDA_VISIBLE_DEVICES"
    assert three_gpus.run(script) == status
    ran = (tmp_path / "ran").read_text().splitlines()
    assert re.fullmatch(lines, ",".join(ran))
    assert len(list(tmp_path.glob("finally.*"))) == len(ran)
    assert len(list(tmp_path.glob("shell.*"))) == 1 - status
    assert "was killed" not in caplog.text
    assert not processes_with(str(tmp_path / "ends.py"))


def test_a_worker_that_waits_runs_no_further_line_when_the_command_fails(three_gpus, tmp_path):
    (tmp_path / "ends.py").write_text(ENDS.replace('"*.waits", 2', '"never", 1'), "utf-8")

    def fail_when_two_wait(running):
        if sum(len(own.waiting) for own in running) == 2:
            raise CommandError("the job was deleted")

    with pytest.raises(CommandError):
        three_gpus.run("python ends.py 0 && : >shell.$CUDA_VISIBLE_DEVICES", fail_when_two_wait)
    assert not list(tmp_path.glob("shell.*"))


TWO_STAGES = """
import os, time, torch
from gradfold.torch import Steps

def note(name):
    with open(name, "a") as file:
        print(os.environ["CUDA_VISIBLE_DEVICES"], file=file)

for stage in "first", "second":
    os.environ["GRADFOLD_JOB"] = stage
    model = torch.nn.Linear(1, 1)
    steps = Steps(model, [torch.ones(1)] * 3, 3, {})
    for step in steps.until(2):
        note(stage)
        must_meet = stage == "first" or step == 1
        while must_meet and len(set(open(stage))) < 3:
            time.sleep(0.02)
        for batch in steps.batches():
            steps.backward(model(batch).sum())
        note(f"{stage}-has-reporter")
    # The second worker reaches the second job only after the first one has reported a step of it.
    while os.path.exists("between") and not os.path.exists("second-has-reporter"):
        time.sleep(0.02)
    note("between")
note("end")
"""


@pytest.mark.slow
def test_a_script_with_two_jobs_uses_all_gpus_for_both_and_ends_once(three_gpus, tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "stages.py").write_text(TWO_STAGES, "utf-8")
    assert three_gpus.run("python stages.py") == 0
    assert len((tmp_path / "end").read_text().split()) == 1


@pytest.mark.parametrize(
    "stalls, ending, error",
    [(2, "exit 0", None), (99, "exit 0", "may be overloaded"), (1, "kill -9 $$", "signal 9")],
)
def test_a_server_that_stops_before_the_command_connects_is_started_again(
    tmp_path, monkeypatch, stalls, ending, error
):
    fake, starts = tmp_path / "gradfoldd", tmp_path / "starts"
    fake.write_text(
        f"#!/bin/sh\necho >>{starts}\n"
        f"if test $(wc -l <{starts}) -le {stalls}; then {ending}; fi\n"
        f'exec {BUILD}/bin/gradfoldd "$@"\n'
    )
    fake.chmod(0o700)
    find = programs.find
    monkeypatch.setattr(
        programs, "find", lambda name: str(fake) if name == fake.name else find(name)
    )
    directory = job_directory.JobDirectory(tmp_path / "job", tmp_path / "job")
    with pytest.raises(CommandError, match=error) if error else contextlib.nullcontext():
        server = worker_server.JobServer(directory, "chat", None, None, lambda: None)
        server.disconnect()
        server.stop()
        server.wait()


@pytest.mark.slow
def test_each_visible_gpu_gets_a_worker_and_one_may_fail(start, running, tmp_path):
    variables = gpus.variables(tmp_path, gpus=2) | {"CUDA_VISIBLE_DEVICES": "1,0"}
    script = 'python pretends.py . && test "$CUDA_VISIBLE_DEVICES" = 0'
    command = start("--server", running.unix, "sh", "-c", script, **variables)
    assert command.status() == 0
    assert sorted(re.findall(r"trains on '(.*)'", command.output())) == ["0", "1"]
    assert "the worker on GPU 1 has ended with status 1" in command.output()


@pytest.mark.slow
def test_a_script_that_chooses_its_gpu_gets_one_worker_there(start, running, tmp_path):
    variables = gpus.variables(tmp_path, gpus=2) | {"CUDA_VISIBLE_DEVICES": "0,1"}
    script = "CUDA_VISIBLE_DEVICES=1 python pretends.py ."
    command = start("--server", running.unix, "sh", "-c", script, **variables)
    assert command.status() == 0
    assert re.findall(r"trains on '(.*)'", command.output()) == ["1"]
    assert "the script chooses its own GPU" in command.output()


@pytest.mark.slow
def test_another_machine_finishes_an_unseeded_trainer_with_the_printed_join_command(
    start, tmp_path
):
    pytest.importorskip("transformers")
    (tmp_path / "at-once").touch()
    with network.Network(tmp_path, machines=1, start_server=False) as hosts:
        first, second = hosts.server, hosts.machines[0]
        for host in (first, second):
            (host.folder / "trains.py").write_text(TRAINS, "utf-8")
        (second.folder / "go").touch()
        words = ["gradfold", "worker", "--job", "chat", "--listen", f"{network.SERVER}:7433"]
        words += [sys.executable, "trains.py", "out", "go"]
        first.execute([*first.enter, *words], first.folder, network.environment(first.folder))
        line = network.joining_words(first)
        first.wait_for("step 3")
        second.execute(
            [*second.enter, "env", *line], second.folder, network.environment(second.folder)
        )
        second.wait_for("starting the worker")  # only then has the machine joined
        first.kill()
        assert second.status() == 0, second.output()
        weights = second.wait_for(r"weights \w+")[0]

    alone = start(sys.executable, "trains.py", "twice", "at-once")
    assert alone.status() == 1
    assert weights in alone.output()
    assert "cannot call train() a second time" in alone.output()
