"""`gradfold run` on one machine, and its mistakes."""

import os
import re
import signal
import socket
import subprocess
import sys
import time

import pytest
import xxhash
from harness import die_with_the_tests
from network import Command, environment, needs_launcher
from server import Server, wait_until

import _gradfold_startup
import gradfold
from gradfold._launcher.options import parse_run_options, run_parser


@pytest.fixture
def run(tmp_path):
    """Starts `gradfold run` with the given text as train.py."""
    made = []

    def start(program, *words, **variables):
        (tmp_path / "train.py").write_text(program, "utf-8")
        made.append(Command(tmp_path / f"{len(made)}.log"))
        made[-1].execute(
            ["gradfold", "run", *words], tmp_path, {**environment(tmp_path), **variables}
        )
        return made[-1]

    yield start
    for command in made:
        command.kill()


def said(command, status):
    assert command.status() == status and "Traceback" not in command.output(), command.output()
    return command.output()


@pytest.mark.parametrize(
    "words, status, sentence",
    [
        ("", 2, "SCRIPT is missing"),
        ("--nnodes 3:2 train.py", 2, "--nnodes: needs a number"),
        ("--nnodes 2 --server a train.py", 2, "several machines with --server need --job"),
        ("--job ../a train.py", 2, "--job: needs a name"),
        ("--checkpoint-dir /dev/null train.py", 3, "cannot keep checkpoints in '/dev/null/"),
        ("--compression int2 train.py", 2, "int4"),
        ("--backend nccl train.py", 2, "needs one of auto, gradfold, native"),
        ("--backend native --sync-every 2 train.py", 2, "cannot use --sync-every with --backend"),
        ("--backend native --compression bf16 train.py", 2, "cannot use --compression with"),
        ("--listen host:port train.py", 2, "--listen: needs HOST"),
        ("--master_addr=a train.py", 2, "cannot use torchrun's --master_addr: use GRADFOLD_JOIN"),
        ("--rdzv-id 7 train.py", 2, "use --job"),
        ("--standalone --nnodes 2 train.py", 2, "cannot use --standalone"),
        ("--node_rank 1 train.py", 2, "--node-rank must be less"),
        ("--outer-momentum 0.5 train.py", 2, "needs --sync-every"),
        ("--fresh --resume train.py", 2, "cannot use --fresh with --resume"),
        ("--no-python train.py", 3, "no such executable"),
        ("tarin.py", 3, "cannot run 'tarin.py': no such file"),
    ],
)
def test_a_wrong_command_gets_one_sentence(run, words, status, sentence):
    assert sentence in said(run("", *words.split()), status)


@pytest.mark.parametrize(
    "words, workers, gpus, backend",
    [
        ("", 2, 2, "native"),
        ("--compression none", 1, 2, "native"),
        ("--backend native --nnodes 2", 2, 0, "native"),
        ("", 1, 0, "gradfold"),
        ("", 2, 1, "gradfold"),
        ("--nnodes 1:2", 1, 1, "gradfold"),
        ("--compression int8", 2, 2, "gradfold"),
        ("--sync-every 2 --compression none", 2, 2, "gradfold"),
        ("--server alpha", 2, 2, "gradfold"),
        ("--backend gradfold", 2, 2, "gradfold"),
    ],
)
def test_only_one_machine_with_enough_gpus_keeps_nccl_by_default(words, workers, gpus, backend):
    options = parse_run_options([*words.split(), "train.py"])
    assert options.choose_backend(workers, gpus)[0] == backend


def test_the_python_of_the_script_needs_gradfold_and_pytorch(run, tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True)
    python = tmp_path / "env/bin/python3"
    active = {"PATH": f"{python.parent}:{environment(tmp_path)['PATH']}"}  # the script uses env
    (tmp_path / "only").mkdir()
    (tmp_path / "only/gradfold").symlink_to(*gradfold.__path__)
    assert f"cannot load the package gradfold in '{python}'" in said(
        run("", "train.py", PYTHONPATH=str(tmp_path / "only"), **active), 1
    )
    numpy = os.path.dirname(sys.modules["numpy"].__file__)
    cffi = sys.modules["_cffi_backend"].__file__
    for path in (
        cffi,
        *xxhash.__path__,
        numpy,
        f"{numpy}.libs",
        *_gradfold_startup.__path__,
    ):
        (tmp_path / "only" / os.path.basename(path)).symlink_to(path)
    assert f"cannot find PyTorch in '{python}'" in said(
        run("", "train.py", PYTHONPATH=str(tmp_path / "only"), **active), 1
    )


@pytest.fixture
def old_pytorch(tmp_path):
    """Variables with which Python finds a PyTorch that has only a version."""
    (tmp_path / "old").mkdir()
    (tmp_path / "old/torch.py").write_text('__version__ = "1.13.0a0"', "ascii")
    return {"PYTHONPATH": f"{tmp_path / 'old'}:{environment(tmp_path)['PYTHONPATH']}"}


def test_an_old_pytorch_is_refused(run, old_pytorch):
    assert re.search(
        r"PyTorch 1.13.0a0: it needs \S+ or newer", said(run("", "train.py", **old_pytorch), 1)
    )


def test_an_absent_server_and_a_wrong_token_are_named(run, old_pytorch, tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = "{}:{}".format(*closed.getsockname())
        text = said(run("", "-s", address, "--timeout", "100ms", "train.py", **old_pytorch), 4)
    assert address in text and "Start gradfoldd there" in text
    with Server(
        "--local", "token", "--identity", str(tmp_path / "identity"), preexec=die_with_the_tests
    ) as server:
        other = gradfold.narrow((tmp_path / "identity/root.token").read_text("ascii"), job="other")
        for token in ({}, {"GRADFOLD_TOKEN": other}):
            text = said(
                run(
                    "",
                    "-s",
                    "{}:{}".format(*server.address),
                    "-j",
                    "mine",
                    "train.py",
                    **old_pytorch,
                    **token,
                ),
                1,
            )
            assert re.findall("token new.{11}", text) == ["token new --job mine"], text


FAILING = """
import os, signal, sys, time
start = os.environ["GRADFOLD_ATTEMPT_ID"]
if os.environ["RANK"] == "0":
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.mkdir(start)
    time.sleep(25)
    sys.exit("torchrun has waited its own 30 s")
while not os.path.exists(start):
    time.sleep(0.01)
print(start, sys.argv[1:])
sys.exit(7)
"""


def test_a_script_gets_its_arguments_and_its_restarts(run, address, name):
    needs_launcher()
    text = said(
        run(
            FAILING,
            "-s",
            address,
            "-j",
            name,
            "--nproc-per-node",
            "2",
            "--max-restarts=2",
            "-m",
            "train",
            "--fresh",
            "$$",
            "--",
            TORCH_ELASTIC_SHUTDOWN_TIMEOUT="1",
        ),
        1,
    )
    assert "its own 30 s" not in text
    assert len(set(re.findall(r"^(\S+) \['--fresh', '\$\$', '--'\]$", text, re.M))) == 3, text
    assert re.search("giving up: --max-restarts 2 .* rank 1 on .* ended with exit status 7", text)


def test_every_option_of_torchrun_is_accepted_or_names_its_replacement():
    torchrun = pytest.importorskip("torch.distributed.run")
    known = run_parser()._option_string_actions.keys()
    assert not torchrun.get_args_parser()._option_string_actions.keys() - known


@pytest.mark.exhaustive
def test_restarts_and_log_files_are_those_of_torchrun(run, tmp_path):
    needs_launcher()
    script = "echo $RANK $TORCHELASTIC_RESTART_COUNT/$TORCHELASTIC_MAX_RESTARTS; exit 3"
    options = ["--standalone", "--nproc_per_node=1", "--max_restarts=1", "-r", "3", "--no_python"]
    command = ["sh", "-c", script]
    assert "--max-restarts 1 allows no" in said(run("", *options, "--log_dir=ours", *command), 1)
    torchrun = [sys.executable, "-m", "torch.distributed.run", *options, "--log_dir=theirs"]
    assert subprocess.run([*torchrun, *command], cwd=tmp_path, capture_output=True).returncode == 1
    ours, theirs = (
        {path.parts[-3:]: path.read_text() for path in tmp_path.glob(f"{name}/**/*.log")}
        for name in ("ours", "theirs")
    )
    assert ours == theirs and ours["attempt_1", "0", "stdout.log"] == "0 1/1\n"


STUBBORN = """
import os, signal, time
for number in signal.SIGTERM, signal.SIGINT:
    signal.signal(number, lambda number, _: print("got", signal.Signals(number).name))
os.write(1, b"ready\\n")
time.sleep(1000)
"""


@pytest.mark.exhaustive
def test_signals_end_the_command_and_workers_that_ignore_them(run, address, name, client):
    needs_launcher()
    first = run(
        STUBBORN,
        "-s",
        address,
        "-j",
        name,
        "--nnodes",
        "2",
        "train.py",
        TORCH_ELASTIC_SHUTDOWN_TIMEOUT="1",
    )
    first.wait_for("waiting for more machines")
    second = run(
        STUBBORN,
        "-s",
        address,
        "-j",
        name,
        "--nnodes",
        "2",
        "train.py",
        TORCH_ELASTIC_SHUTDOWN_TIMEOUT="1",
    )
    first.wait_for("ready"), second.wait_for("ready")
    [worker] = second.workers()
    second.process.terminate()
    assert "got SIGTERM" in said(second, 130) and not os.path.exists(f"/proc/{worker}")
    assert len(client.read(name, "run/now/lease/")[1]) <= 1
    first.wait_for(f"waiting for {socket.gethostname()}")
    first.process.send_signal(signal.SIGINT)
    assert re.search("got SIGINT\n(?s:.*)gradfold run: stopped by a signal", said(first, 130))


BACKENDS = """
import os, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
address = {"init_method": "tcp://{MASTER_ADDR}:{MASTER_PORT}".format(**os.environ), "rank": rank,
           "world_size": 3}
for backend, options in (("nccl", {}), ("gloo", address), (None, {})):
    dist.init_process_group(backend, **options)
    assert dist.group.WORLD.get_group_store().add(f"uses of {rank}", 1) == 1
    dist.all_reduce(x := torch.tensor([1e30, 1, -1e30]).roll(rank))
    assert x.tolist() == [1, 1, 1], (backend, x)  # only an exact sum has the 1 everywhere
    dist.destroy_process_group()
"""


@pytest.mark.slow
def test_nccl_gloo_and_no_backend_are_gradfold(run, address, name):
    needs_launcher()
    text = said(run(BACKENDS, "-s", address, "-j", name, "--nproc-per-node", "3", "train.py"), 0)
    assert text.count('asks for "nccl" or "gloo"') == 1 and "attempt 2" not in text


STEPS = """
import os, time, torch, gradfold.torch
torch.distributed.init_process_group()
for step in gradfold.torch.steps(5, torch.nn.Linear(1, 1), every=1):
    print("step", step)
    while step == 3 and os.path.exists("hold"):
        time.sleep(0.05)
"""


@pytest.mark.slow
def test_sigterm_writes_the_snapshot_for_a_second_command(run, tmp_path):
    needs_launcher()
    (tmp_path / "hold").touch()
    first = run(STEPS, "train.py")
    first.wait_for("step 3")
    assert "Stop it first" in said(run(STEPS, "train.py"), 1)
    first.process.terminate()
    assert "wrote the checkpoint of step 3" in said(first, 130)
    (tmp_path / "hold").unlink()
    assert re.findall(r"^step (\d)", said(run(STEPS, "train.py"), 0), re.M) == ["3", "4"]
    [file] = tmp_path.rglob("*.ckpt")
    assert file.name.startswith("step5-final")
    assert "only its final checkpoint is left" in said(run(STEPS, "--resume", "train.py"), 0)
    assert "it has finished. Add --resume" in said(run(STEPS, "train.py"), 1)
    other = run(STEPS.replace("Linear(1, 1)", "Linear(2, 1)"), "--resume", "train.py")
    assert other.status() == 1 and other.output().count("gradfold run: attempt ") == 1
    assert re.search("giving up: rank 0 on .* cannot resume job", other.output().splitlines()[-1])
    text = said(run(STEPS, "--fresh", "train.py"), 0)
    assert re.findall(r"^step (\d)", text, re.M) == list("01234") and "http://127.0.0.1:" in text
    [previous] = re.findall(r"`--job (\S+) --resume` continues it", text)
    longer = run(STEPS.replace("steps(5", "steps(7"), "--job", previous, "--resume", "train.py")
    assert re.findall(r"^step (\d)", said(longer, 0), re.M) == ["5", "6"]


STALLING = """
import logging, os, time
def stalling(function):
    def wait_and_call(*arguments):
        while os.path.exists("stall") and "LOCAL_RANK" not in os.environ:
            time.sleep(0.05)
        return function(*arguments)
    return wait_and_call
os.fsync, logging.StreamHandler.emit = stalling(os.fsync), stalling(logging.StreamHandler.emit)
"""


@pytest.mark.slow
def test_neither_a_stalled_disk_and_log_nor_a_second_ctrl_c_harms_a_stop(run, tmp_path):
    needs_launcher()
    (tmp_path / "site").mkdir()
    (tmp_path / "site/sitecustomize.py").write_text(STALLING)
    (tmp_path / "hold").touch()
    path = os.pathsep.join([str(tmp_path / "site"), os.environ["PYTHONPATH"]])
    launcher = run(STEPS, "--monitor-interval", "10000", "train.py", PYTHONPATH=path)
    launcher.wait_for("step 3\n")
    wait_until(lambda: "wrote the checkpoint of step" in launcher.output(), "the first file")
    [worker] = launcher.workers()
    (tmp_path / "stall").touch()
    launcher.process.send_signal(signal.SIGINT)
    wait_until(lambda: not os.path.exists(f"/proc/{worker}"), "the end of the worker")
    time.sleep(0.6)  # an earlier signal would count as a repetition
    launcher.process.send_signal(signal.SIGINT)
    time.sleep(0.6)
    (tmp_path / "stall").unlink()
    assert launcher.status() == 130 and "wrote the checkpoint of step 3" in launcher.output()
