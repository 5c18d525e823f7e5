# Tests backend_name.py, _subgroups.py, imports.py, _gradfold_startup/__init__.py.
"""Each way to name the backend, and which backend then serves each group."""

import functools
import os

import gpus
import pytest
import ranks
from gpus import DEVICE, torch
from torch.distributed.fsdp import fully_shard

dist, nn = torch.distributed, torch.nn


def begin(backend, is_bound=False):
    dist.init_process_group(
        backend,
        f"file://{os.environ['FOLDER']}/store",
        rank=int(os.environ["RANK"]),
        world_size=int(os.environ["WORLD_SIZE"]),
        device_id=torch.device(DEVICE, torch.cuda.current_device()) if is_bound else None,
    )


def use(group):
    """Returns who serves the tensors of the GPU."""
    size = dist.get_world_size(group)
    dist.all_reduce(total := torch.ones(2, device=DEVICE), group=group)
    dist.all_gather_object(objects := [None] * size, "object", group)
    assert total.tolist() == [size] * 2 and objects == ["object"] * size
    if "cpu:gradfold" in dist.get_backend_config(group):
        dist.all_reduce((matrix := torch.ones(2, 2))[:, 0], group=group)
        assert matrix.tolist() == [[size, 1]] * 2
    with dist._coalescing_manager(group, total.device):
        dist.broadcast(total, group=group, group_src=0)
    return group._get_backend(total.device).name().rstrip("2")


def train(device, steps=3):
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4).to(device))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(steps):
        model(torch.full((2, 4), dist.get_rank() + 1.0, device=device)).sum().backward()
        optimizer.step()


def named(backend, is_bound, rank):
    begin(backend, is_bound)
    assert dist.get_backend() == backend
    servers = [use(dist.group.WORLD)]
    within_machine = [dist.new_group([0, 1])]
    if is_bound:
        within_machine.append(dist.split_group(split_ranks=[[0, 1]]))
    if rank < 2:
        servers += {use(group) for group in within_machine}
    use(dist.new_group())  # all ranks have counted the groups alike
    train(DEVICE)
    return servers


@pytest.mark.slow
@pytest.mark.parametrize(
    "backend, is_bound, expected",
    [
        ("gradfold", False, ["gradfold", "nccl"]),
        ("gradfold", True, ["gradfold", "nccl"]),
        ("cpu:gradfold,cuda:nccl", False, ["nccl", "nccl"]),
        ("cpu:gloo,cuda:gradfold", False, ["gradfold", "nccl"]),
        ("nccl", True, ["nccl", "nccl"]),
    ],
)
def test_a_name_works_in_the_world_and_within_a_machine(backend, is_bound, expected):
    results = gpus.run(functools.partial(named, backend, is_bound), [2, 1], None, backend=None)
    assert results == [expected, expected, expected[:1]]


def with_one_gpu(rank):
    begin("gradfold")
    parts = [dist.split_group(split_ranks=[ranks], backend="gloo") for ranks in ([0, 1], [0, 1, 2])]
    for part in parts[rank // 2 :]:
        dist.all_reduce(total := torch.ones(1), group=part)
        assert total == part.size()


@pytest.mark.slow
def test_ranks_that_share_a_gpu_can_split_their_group(far, name):
    gpus.run(with_one_gpu, [2, 1], far.where, name, backend=None, gpus=1)


def without_effect(kind, _):
    model = nn.Linear(4, 4, dtype=torch.bfloat16)
    if kind == "fsdp2":
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for _ in range(2):
        model(torch.ones(4, dtype=torch.bfloat16)).sum().backward()
        optimizer.step()
    dist.destroy_process_group()
    return ranks.said


@pytest.mark.parametrize(
    "kind, compression, reason",
    [
        ("ddp", "int8", None),
        ("ddp", "bf16", "no wider than bf16"),
        ("fsdp2", "int8", "cannot compress those of FSDP"),
    ],
)
def test_compression_without_effect_is_explained(kind, compression, reason):
    body = functools.partial(without_effect, kind)
    said, _ = ranks.run(body, [1, 1], None, GRADFOLD_COMPRESSION=compression)
    assert [reason in line and "has had no effect" in line for line in said] == (
        [True] if reason else []
    )
