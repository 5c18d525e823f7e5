"""What gradfold costs on a stand-in GPU: waits of the host, pageable copies, memory."""

import contextlib
import functools
import time

import fakecuda
import gpus
import pytest
from gpus import DEVICE, torch
from tensors import batch
from torch.distributed.fsdp import fully_shard

nn, dist = torch.nn, torch.distributed
STEPS = 15  # DDP's timers wait for the device in the first 10 steps


def model_of(layers=20):
    """Each pair of layers has 352 bytes of parameters."""
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.BatchNorm1d(8) if i % 2 else nn.Linear(8, 8) for i in range(layers))
    ).to(DEVICE)


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.01, 0.9)


def backward(model, step, part):
    x = torch.empty(16, 8, pin_memory=True).copy_(batch(step, part, "cpu"))
    model(x.to(DEVICE, non_blocking=True)).sin().mean().backward()


def usual_cost(steps, make_step):
    """The waits of the last steps. The worst step is left out: it may have stored a state."""
    counts = []
    for step in steps:
        with fakecuda.counting() as count:
            make_step(step)
        counts.append(count)
    assert not any(count.pageable_bytes or count.spinning_waits for count in counts[-4:])
    return sorted(count.waits for count in counts[-4:])[-2]


def plain_step(model, opt, rank, step):
    opt.zero_grad()
    backward(model, step, rank)
    opt.step()


def parallel(rank):
    model = nn.parallel.DistributedDataParallel(model_of(), bucket_cap_mb=5 * 352 / 2**20)
    ddp = usual_cost(range(STEPS), functools.partial(plain_step, model, sgd(model), rank))
    model = fully_shard(model_of())
    return ddp, usual_cost(range(STEPS), functools.partial(plain_step, model, sgd(model), rank))


@pytest.mark.slow
def test_the_backend_sleeps_for_the_inputs_and_for_both_copies_of_a_collective(address, name):
    for ddp, fsdp2 in gpus.run(parallel, [1, 1], address, name):
        assert ddp <= 3 * (2 + 2)  # buckets, and buffers of two dtypes
        assert fsdp2 <= 3 * 2


def in_streams(rank):
    """Each result is read in another stream than that of its call, without any other wait."""

    def late(value, length=999):
        return torch.zeros(length).to(DEVICE).add_(value)

    def read(tensor, wait):
        with torch.Stream(DEVICE):
            wait()
            return tensor.cpu().unique().tolist()

    def poll(work):
        while not work.is_completed():
            time.sleep(0.01)

    for wait in (
        lambda: work.wait(),
        lambda: work.get_future().wait(),
        lambda: poll(work),
        dist.barrier,
    ):
        with torch.Stream(DEVICE):
            x = late(rank + 1)
            dist.all_reduce(x, async_op=True)
            work = dist.all_reduce(x, async_op=True)  # takes the result of the first call
        assert read(x, wait) == [6]
    x = late(rank + 1)
    doubled = dist.all_reduce(x, async_op=True).get_future().then(lambda done: done.value()[0] * 2)
    assert doubled.wait().cpu().unique().tolist() == [6]

    x, rows = late(0), [late(0), late(0)]
    works = [dist.isend(late(rank + 1), 1 - rank), dist.irecv(x, 1 - rank)]
    assert read(x, lambda: [work.wait() for work in works]) == [2 - rank]
    inputs = [late(rank + 1), late(rank + 3)]
    with contextlib.nullcontext() if gpus.IS_REAL else fakecuda.counting() as count:
        dist.all_to_all(rows, inputs)
        dist.reduce_scatter(x, rows)
        dist.all_gather(rows, x)
    assert gpus.IS_REAL or (count.waits, count.pageable_bytes) == (9, 0)
    assert [row.cpu().unique().tolist() for row in rows] == [[4], [6]]

    dist.all_reduce(late(1, 5000), async_op=True)  # the program frees this output
    dist.all_reduce(torch.ones(1))
    other = torch.full((5000,), 7.0).to(DEVICE)
    dist.barrier()
    return other.cpu().unique().tolist()


@pytest.mark.slow
@pytest.mark.gpu
def test_the_backend_is_right_with_the_streams_of_its_callers(address, name):
    assert gpus.run(in_streams, [1, 1], address, name) == [[7]] * 2
