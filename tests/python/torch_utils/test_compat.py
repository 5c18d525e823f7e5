"""What differs between the versions of PyTorch. `tests/run all` also runs this with the oldest."""

import datetime
import re

import pytest
import ranks
from network import Command, environment
from ranks import dist, torch
from torch.distributed import _functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

import gradfold.distributed
from gradfold._torch_utils import compat


def uses_of_a_group(rank):
    gradfold.distributed.register("gloo")
    ranks.join("gloo")
    world = dist.group.WORLD
    assert dist.get_backend() == "gloo" and world._get_backend(torch.device("cpu")).machines
    world.allreduce(total := torch.ones(1)).wait()
    world.barrier().wait()
    dist.monitored_barrier(timeout=datetime.timedelta(seconds=ranks.SECONDS))
    assert total == 2

    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    with model.join(divide_by_initial_world_size=False):
        for _ in range(1 + rank):
            model(torch.ones(1)).backward()

    mesh = init_device_mesh("cpu", (2,))

    @torch.compile(backend="aot_eager", fullgraph=True)
    def compiled(x):
        dist.all_reduce(x := x + 1)
        dist.all_reduce(x, group=world)
        return functional.all_reduce(x, "sum", mesh) + 0

    return compiled(torch.zeros(1)).item()


def test_a_group_has_its_name_its_short_forms_and_can_be_compiled(far, name):
    assert ranks.run(uses_of_a_group, [1, 1], far.where, name, backend=None) == [8, 8]


def test_an_option_that_torchrun_lacks_is_refused_by_name():
    assert compat.parse_torchrun_options(["--tee=3"], "train.py").tee == "3"
    with pytest.raises(ValueError, match="PyTorch 2.* has no --future. Remove it"):
        compat.parse_torchrun_options(["--future=1"], "train.py")


TRAINING = """
import os, signal, torch, gradfold.torch
from torch.distributed.fsdp import fully_shard
torch.distributed.init_process_group("nccl")
rank, restarts = int(os.environ["RANK"]), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
os.kill(os.getppid(), signal.SIGHUP)

def train(steps):
    torch.manual_seed(0)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    fsdp = fully_shard(torch.nn.Linear(4, 2))
    optimizer = torch.optim.Adam([*ddp.parameters(), *fsdp.parameters()], foreach=False)
    for step in steps(ddp, fsdp, optimizer):
        if (step, rank, restarts) == (4, 1, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        fsdp(ddp(torch.full((3, 4), step + rank / 3))).square().sum().backward()
        optimizer.step()
        done.append(step)
    return ddp.module.weight.tolist(), fsdp.weight.full_tensor().tolist()

done = []
resumed = train(lambda *state: gradfold.torch.steps(6, *state, every=1))
assert done[0] > 0 and resumed == train(lambda *_: range(6))
os.write(1, b"identical\\n")
"""


@pytest.mark.exhaustive
def test_ddp_and_fsdp2_resume_after_a_kill_under_nohup(tmp_path):
    (tmp_path / "train.py").write_text(TRAINING)
    command = Command(tmp_path / "log")
    words = "nohup gradfold run --nproc-per-node 2 train.py".split()
    command.execute(words, tmp_path, environment(tmp_path))
    assert command.status() == 0, command.output()
    assert len(re.findall("^identical", command.output(), re.M)) == 2
