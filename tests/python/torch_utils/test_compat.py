# Tests compat.py.
"""What differs between the versions of PyTorch. `tests/run all` also runs this with the oldest."""

import datetime

import ranks
from ranks import dist, torch
from torch.distributed import _functional_collectives as functional
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel


def uses_of_a_group(rank):
    world = dist.group.WORLD
    assert dist.get_backend() == "gradfold" and world._get_backend(torch.device("cpu")).topology
    world.allreduce(total := torch.ones(1)).wait()
    world.barrier().wait()
    world.monitored_barrier(datetime.timedelta(seconds=ranks.SECONDS))
    assert total == 2

    model = DistributedDataParallel(torch.nn.Linear(1, 1))
    with model.join(divide_by_initial_world_size=False):
        for _ in range(1 + rank):
            model(torch.ones(1)).backward()

    mesh = init_device_mesh("cpu", (2,))

    def reduced(x):
        dist.all_reduce(x := x + 1)
        dist.all_reduce(x, group=world)
        return functional.all_reduce(x, "sum", mesh) + 0

    if torch.__version__ >= "2.10":  # PyTorch 2.9 compiles nothing with Python 3.14
        reduced = torch.compile(reduced, backend="aot_eager", fullgraph=True)
    return reduced(torch.zeros(1)).item()


def test_a_group_has_its_name_its_short_forms_and_can_be_compiled(far, name):
    assert ranks.run(uses_of_a_group, [1, 1], far.where, name) == [8, 8]
