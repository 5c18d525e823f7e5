"""Scripts that start a launcher or make a world of their own train together, or hear why not."""

import os
import re

import pytest
from network import Command, Network, environment, needs_launcher
from server import wait_until

slow, exhaustive = pytest.mark.slow, pytest.mark.exhaustive

# Each script follows this text. As `train.py worker`, the file is the script of an inner launcher.
PRELUDE = """
import os, subprocess, sys, torch, torch.distributed as dist, torch.multiprocessing as mp
RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
ADDRESS, PORT = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])

def count(*notes, **options):
    dist.init_process_group("gloo", **options)
    dist.all_reduce(total := torch.ones(1))
    os.write(1, f"counted {' '.join(map(str, [int(total), *notes]))}\\n".encode())
    dist.destroy_process_group()

def spawned(local, first, size, options):
    count(rank=first + local, world_size=size, **options)

def spawn(first, size, **options):
    mp.start_processes(spawned, (first, size, options), nprocs=2, start_method="fork")

def python(words):
    subprocess.run([sys.executable, *words.split()], check=True)

def step():
    torch.optim.SGD([torch.ones(1, requires_grad=True)]).step()

if "worker" in sys.argv:
    count(*sys.argv[1:], *filter(None, [os.getenv("ACCELERATE_MIXED_PRECISION")]))
    sys.exit()
"""
ELASTIC_LAUNCH = """
from torch.distributed.launcher import LaunchConfig, elastic_launch
config = LaunchConfig(1, 1, 1)
assert elastic_launch(config, count)("function") == {RANK: None}
for _ in range(2):
    elastic_launch(config, sys.executable)("train.py", "worker")
"""
ACCELERATOR = """
if "inner" in sys.argv:
    from accelerate import Accelerator
    print(f"counted {Accelerator().num_processes} {Accelerator().mixed_precision}")
else:
    python("-m accelerate.commands.launch --mixed_precision bf16 train.py inner")
"""
OWN_ADDRESSES = """
count(store=dist.TCPStore(ADDRESS, PORT, SIZE, RANK == 0), rank=RANK, world_size=SIZE)
count(init_method=f"tcp://{ADDRESS}:{PORT}", rank=RANK, world_size=SIZE)
os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="12355")
count()
step()
"""
EVALUATION = """
count()
if RANK == 0:
    python("-m torch.distributed.run --master-port 1234 train.py worker")
"""


SPAWNED_STEPS = """
import gradfold.torch

def train(local):
    dist.init_process_group("gloo", rank=2 * RANK + local, world_size=2 * SIZE)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    done = []
    for number in gradfold.torch.steps(4, model, every=1):
        if (number, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (3, 3, "0"):
            os.kill(os.getpid(), 9)
        model(torch.ones(1)).backward()
        done.append(number)
    os.write(1, f"counted {dist.get_world_size()}, resumed: {done[0] > 0}\\n".encode())

mp.start_processes(train, nprocs=2, start_method="fork")
"""


def row(name, script, counts, sentence=None):
    return pytest.param(script, counts, sentence, id=name, marks=exhaustive)


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path, machines=2) as made:
        made.connect_machines()
        yield made


@pytest.mark.parametrize(
    "script, counts, sentence",
    [
        row(
            "torchrun",
            'python("-m torch.distributed.run --standalone --nproc-per-node 3 train.py worker a")',
            ["2 worker a"],
            "torchrun asks for 3 processes on this machine, but gets 1",
        ),
        row(
            "torch.distributed.launch",
            'python("-W ignore -m torch.distributed.launch train.py worker")',
            ["2 --local-rank=0 worker"],
        ),
        row("elastic_launch", ELASTIC_LAUNCH, ["2 function", "2 worker", "2 worker"]),
        row("accelerate", ACCELERATOR, ["2 bf16"]),
        row(
            "accelerate with several GPUs",
            'python("-m accelerate.commands.launch --multi_gpu --num_processes 2 '
            '--mixed_precision fp16 train.py worker")',
            ["2 worker fp16"],
            "asks for 2 processes",
        ),
        row(
            "own ranks and addresses",
            "spawn(2 * RANK, 2 * SIZE)\n" * 2 + OWN_ADDRESSES,
            ["4"] * 4 + ["2"] * 3,
        ),
        row("own ranks with checkpoints", SPAWNED_STEPS, ["4, resumed: True"] * 2),
        row("own file", 'spawn(0, 2, init_method=f"file://{os.getcwd()}/a")', ["2"] * 2, "apart"),
        row("own size", 'os.environ.update(RANK="0", WORLD_SIZE="1"); count()', ["1"], "apart"),
        row("no group", "step(); step()", [], "works alone"),
        row("no group and no step", "", [], "works alone"),
    ],
)
def test_machines_train_together_or_say_so(network, script, counts, sentence):
    network.run("job", PRELUDE + script)
    network.finish()
    for machine in network.machines:
        output = machine.output()
        assert re.findall("^counted (.*)", output, re.M) == counts, output
        warnings = re.findall("^gradfold.*(?: asks for [0-9]|apart|alone).*", output, re.M)
        assert [sentence in line for line in warnings] == [True] * bool(sentence), output


@exhaustive
def test_a_launcher_that_a_rank_starts_keeps_its_own_world(network):
    network.run("job", PRELUDE + EVALUATION)
    network.finish()
    assert "counted 1 worker" in network.machines[0].output()
    assert "starts a world of its own" in network.machines[0].output()


@exhaustive
@pytest.mark.parametrize(
    "script, sentence",
    [
        ("spawn(0, 2)", "worker . on host. has this rank, too.* --nproc-per-node 1"),
        ("count(rank=RANK, world_size=4)", "asks for 4 ranks, but `gradfold run` has started 2"),
        ('dist.TCPStore("127.0.0.1", 1234, 2, RANK == 0)', "TCPStore at 127.0.0.1:1234 still"),
        ('step(); __import__("time").sleep(1000)', "works alone"),
    ],
)
def test_the_cause_is_named_before_the_end(network, script, sentence):
    network.run("job", PRELUDE + script)
    network.wait(lambda: re.search(sentence, network.outputs()), sentence)


WRAPPED = """
import os, signal, subprocess, sys, time
if "worker" not in sys.argv:
    subprocess.run([sys.executable, "-m", "torch.distributed.run", "train.py", "worker"])
    sys.exit()

def save(*_):
    while os.getppid() == parent:
        time.sleep(0.01)
    time.sleep(1)  # a launcher that waits only for the wrapper would be gone
    print("saved")

parent = os.getppid()
signal.signal(signal.SIGTERM, save)
print(f"worker {os.getpid()}.")
time.sleep(1000)
"""


def is_alive(process):
    try:
        with open(f"/proc/{process}/stat") as file:
            return ") Z " not in file.read()
    except OSError:
        return False


@pytest.mark.parametrize(
    "stop", [pytest.param("terminate", marks=slow), pytest.param("kill", marks=exhaustive)]
)
def test_a_worker_behind_wrappers_ends_with_its_launcher(tmp_path, stop):
    needs_launcher()
    (tmp_path / "train.py").write_text(WRAPPED)
    command = Command(tmp_path / "log")
    variables = {**environment(tmp_path), "TORCH_ELASTIC_SHUTDOWN_TIMEOUT": "4"}
    command.execute(["gradfold", "run", "train.py"], tmp_path, variables)
    worker = int(command.wait_for(r"worker (\d+)\.")[1])
    try:
        getattr(command.process, stop)()
        command.status()
        wait_until(lambda: not is_alive(worker), "the end of the worker")
    finally:
        if is_alive(worker):
            os.kill(worker, 9)
    assert ("saved" in command.output()) == (stop == "terminate")
    assert command.output().count("runs its script once in each worker") == 1
