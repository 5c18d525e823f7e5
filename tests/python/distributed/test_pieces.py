# Tests _pieces.py.
"""Collectives that are larger than a pinned buffer. The buffers are small here."""

import functools
import os

import fakecuda
import gpus
import pytest
from gpus import DEVICE, torch
from server import wait_until

import gradfold
from gradfold._torch_utils import streams

dist, nn = torch.distributed, torch.nn
BUFFER_BYTES, SIZE = 512 << 10, 3
LENGTH = 300_001  # float32 elements: three pieces for one such tensor


pytestmark = pytest.mark.gpu


def pinned():
    """Only the stand-in counts the bytes of pinned memory."""
    return 0 if gpus.IS_REAL else fakecuda.counters()["pinned_bytes"]


def values(rank, length=LENGTH):
    """Integers, so that each order of additions gives the same sum."""
    generator = torch.Generator().manual_seed(rank)
    return torch.randint(-999, 999, (length,), generator=generator).float()


def all_collectives(rank):
    """Rank 2 has its tensors on the host."""
    streams.BUFFER_BYTES = BUFFER_BYTES
    device = DEVICE if rank < 2 else "cpu"
    everyone = torch.stack([values(other) for other in range(SIZE)])
    wide = torch.stack([values(other, SIZE * LENGTH).view(SIZE, -1) for other in range(SIZE)])
    results = {}

    def own(tensors=everyone):
        return tensors[rank].to(device, copy=True)

    def check(name, start, tensor, expected):
        with fakecuda.counting() as count:
            start(tensor)
        assert count.pageable_bytes == count.spinning_waits == count.stream_waits == 0, name
        results[name] = tensor.cpu().equal(expected)

    def empty(*shape):
        return torch.empty(*shape, LENGTH, device=device)

    mine, rows = own(), own(wide)
    check("sum", dist.all_reduce, own(), everyone.sum(0))
    check("strided", dist.all_reduce, own(wide).t(), wide.sum(0).t())
    check("max", lambda x: dist.all_reduce(x, dist.ReduceOp.MAX), own(), everyone.amax(0))
    check(
        "reduce", lambda x: dist.reduce(x, 1), own(), (everyone[rank], everyone.sum(0))[rank == 1]
    )
    check("all_gather", lambda x: dist.all_gather(list(x), mine), empty(SIZE), everyone)
    whole = empty(SIZE)
    whole[rank] = mine
    check("in place", lambda x: dist.all_gather_into_tensor(x.view(-1), x[rank]), whole, everyone)
    total = wide.sum(0)[rank]
    check("reduce_scatter", lambda x: dist.reduce_scatter(x, list(rows)), empty(), total)
    results["its inputs"] = rows.cpu().equal(wide[rank])
    for name, row in (("own row", rank), ("other row", (rank + 1) % SIZE)):
        inputs = own(wide)
        check(name, lambda x: dist.reduce_scatter_tensor(x, inputs.view(-1)), inputs[row], total)
    listed = list(own(wide))
    check("first input", lambda x: dist.reduce_scatter(x, listed), listed[0], total)
    results["other inputs"] = torch.stack(listed[1:]).cpu().equal(wide[rank, 1:])
    check("all_to_all", lambda x: dist.all_to_all_single(x, x), own(wide), wide[:, rank])
    source = list(rows) if rank == 0 else None
    check("scatter", lambda x: dist.scatter(x, source, 0), empty(), wide[0, rank])
    nearly_equal = wide[0].to(device, copy=True)
    nearly_equal[:, ::100_000] += rank
    check("broadcast", lambda x: dist.broadcast(x, 0), nearly_equal, wide[0])
    return [name for name, is_right in results.items() if not is_right], pinned()


@pytest.mark.slow
def test_each_collective_is_right_and_pins_few_buffers(far, name):
    for wrong, pinned_bytes in gpus.run(all_collectives, [2, 1], far.where, name):
        assert wrong == []
        assert pinned_bytes <= 4 * BUFFER_BYTES


def train(buffer_bytes, rank):
    """DDP's first step has one bucket, and the later steps have four."""
    streams.BUFFER_BYTES = buffer_bytes
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(512, 512, bias=False) for _ in range(8))).to(DEVICE)
    model = nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=2)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(4):
        optimizer.zero_grad()
        model(values(2 * step + rank, 512).to(DEVICE) / 999).square().sum().backward()
        optimizer.step()

    client = gradfold.connect()

    def quantized_parts():
        return [part for part in client.parts(os.environ["GRADFOLD_JOB"]) if ".model" in part]

    limit = (8 << 20) // buffer_bytes + 4  # each later bucket may need one more piece
    wait_until(lambda: len(quantized_parts()) <= limit, "the end of the first step's residuals")
    dist.barrier()
    return layers[0].weight.cpu().sum().item(), pinned()


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["none", "int8"])
def test_the_size_of_the_buffers_changes_no_bit_of_a_training(far, name, compression):
    small, large = (
        gpus.run(
            functools.partial(train, size),
            [1, 1],
            far.where,
            f"{name}-{size}",
            GRADFOLD_COMPRESSION=compression,
        )
        for size in (BUFFER_BYTES, 32 << 20)
    )
    assert len({weights for weights, _ in small + large}) == 1
    assert all(pinned_bytes < 5 * BUFFER_BYTES for _, pinned_bytes in small)
