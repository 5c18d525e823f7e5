# Tests _backend.py, _collectives.py.
"""DDP and FSDP2 on the backend, against one process, and the bytes that they send."""

import functools
import math

import pytest
import ranks
from proxy import Proxy
from ranks import dist, torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

STEPS = 4


def new_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(7, 33), nn.Tanh(), nn.Linear(33, 9), nn.Tanh(), nn.Linear(9, 2))


def loss_of(model, step, share):
    x = torch.randn(5, 7, generator=torch.Generator().manual_seed(100 * step + share))
    return (model(x) - x[:, :2].sin()).square().mean()


def train(model, share):
    """Returns all weights as a list of numbers."""
    opt = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
    for step in range(STEPS):
        opt.zero_grad()
        loss_of(model, step, share).backward()
        opt.step()
    return weights_of(model)


def weights_of(model):
    return torch.cat(
        [
            (p.full_tensor() if hasattr(p, "full_tensor") else p).detach().view(-1)
            for p in model.parameters()
        ]
    ).tolist()


def alone(shares, mean):
    """One process. mean: makes one gradient from a row for each share"""
    model = new_model()
    opt = torch.optim.AdamW(model.parameters(), lr=0.01, foreach=False)
    for step in range(STEPS):
        rows = [
            torch.autograd.grad(loss_of(model, step, share), list(model.parameters()))
            for share in range(shares)
        ]
        for p, column in zip(model.parameters(), zip(*rows)):
            p.grad = mean(torch.stack(column).flatten(1)).float().view_as(p)
        opt.step()
    return weights_of(model)


def exact_sum(rows):
    return torch.tensor([math.fsum(column) for column in rows.T.tolist()], dtype=torch.float64)


def sharded(model, **options):
    for layer in (*model[::2], model):
        fully_shard(layer, **options)
    return model


def three_machines(rank):
    like_ddp = alone(3, lambda rows: exact_sum(rows * (1 / 3)))
    assert like_ddp != alone(3, lambda rows: (rows * (1 / 3)).sum(0)), "any backend would pass"
    for share, megabytes in ((rank, 25), (rank, 1e-4), ((rank + 1) % 3, 25), (2 - rank, 1e-3)):
        assert (
            train(DistributedDataParallel(new_model(), bucket_cap_mb=megabytes), share) == like_ddp
        )
    mean = alone(3, lambda rows: exact_sum(rows) / 3)
    for share in (rank, (rank + 1) % 3):
        assert train(sharded(new_model()), share) == mean

    # This hook waits for a collective in the callback of another one.
    model = DistributedDataParallel(new_model())
    model.register_comm_hook(
        powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook.powerSGD_hook
    )
    return train(model, rank)


def test_ddp_and_fsdp2_match_one_process_with_any_buckets_and_order(far, name):
    first, *others = ranks.run(three_machines, [1, 1, 1], far.where, name)
    assert others == [first] * 2


def two_by_two(rank):
    def by_machine(rows):
        return exact_sum(rows.double().view(2, 2, -1).sum(1).float()) / 4

    for megabytes in (25, 1e-4):
        assert train(DistributedDataParallel(new_model(), bucket_cap_mb=megabytes), rank) == alone(
            4, by_machine
        )
    assert train(sharded(new_model()), rank) == alone(4, by_machine)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    assert train(sharded(new_model(), mesh=mesh), rank) == alone(4, by_machine)
    return [
        group._get_backend(torch.device("cpu")).name()
        for group in (dist.group.WORLD, *mesh.get_all_groups())
    ]


@pytest.mark.slow
def test_machines_add_first_also_in_a_mesh(far, name):
    assert ranks.run(two_by_two, [2, 2], far.where, name) == [["gradfold"] * 3] * 4


MEGABYTE = 1 << 20


def one_call(call, rank):
    """Each rank has a megabyte, or one for each rank."""
    own = torch.full((MEGABYTE // 4,), rank + 1.0)
    whole = own.repeat(4)
    if call == "frozen":
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(2048, 2048).requires_grad_(False), nn.Linear(2048, 1))
        nn.init.constant_(model[1].weight, rank)
        assert not DistributedDataParallel(model).module[1].weight.any()
    elif call == "sparse":
        rows = torch.sparse_coo_tensor(
            [[rank]], own[None, : MEGABYTE // 16], (1000, MEGABYTE // 16), check_invariants=True
        )
        dist.all_reduce(rows)
        assert rows.values()[:, 0].tolist() == [1, 2, 3, 4]
    else:
        {
            "all_reduce": lambda: dist.all_reduce(own),
            "reduce": lambda: dist.reduce(own, 3),
            "broadcast": lambda: dist.broadcast(own, 1),
            "all_gather": lambda: dist.all_gather(list(whole.chunk(dist.get_world_size())), own),
            "reduce_scatter": lambda: dist.reduce_scatter(
                own, list(whole.chunk(dist.get_world_size()))
            ),
            "all_to_all": lambda: dist.all_to_all_single(torch.empty_like(whole), whole),
            "send": lambda: (dist.recv if rank % 2 else dist.send)(own, rank ^ 1),
        }[call]()


@pytest.mark.slow
def test_the_link_of_a_machine_carries_only_what_is_needed(far, name):
    """Megabytes in both directions together, for two machines with two ranks each."""
    needed = {
        "all_reduce": [2, 2],
        "reduce": [1, 2],
        "broadcast": [1, 1],
        "all_gather": [4, 4],
        "reduce_scatter": [6, 6],
        "all_to_all": [8, 8],
        "send": [0, 0],
        "sparse": [2, 2],
        "frozen": [0, 0],
    }
    for call, megabytes in needed.items():
        with Proxy(far.address) as one, Proxy(far.address) as other:
            ranks.run(functools.partial(one_call, call), [2, 2], [one.address, other.address], name)
            for proxy, least in zip((one, other), megabytes):
                assert 0 <= proxy.bytes - least * MEGABYTE < MEGABYTE // 8, call
