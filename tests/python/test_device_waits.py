# Tests _arrivals.py, _questions.py.
"""What gradfold costs on the simulated accelerator: waits of the host, pageable copies, memory."""

import functools
import time

import pytest
import simulated
from simulated import DEVICE, batch, torch
from torch.distributed.fsdp import fully_shard

import gradfold.torch
from gradfold.torch._state import hash_of

nn, dist = torch.nn, torch.distributed
STEPS = 7


def model_of(layers=20):
    """Each pair of layers has 352 bytes of parameters."""
    torch.manual_seed(0)
    return nn.Sequential(*(nn.BatchNorm1d(8) if i % 2 else nn.Linear(8, 8)
                           for i in range(layers))).to(DEVICE)


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.01, 0.9)


def backward(model, step, part):
    x = torch.empty(16, 8, pin_memory=True).copy_(batch(step, part, "cpu"))
    model(x.to(DEVICE, non_blocking=True)).sin().mean().backward()


def usual_cost(steps, make_step):
    """The waits of the last steps, and their places. The worst step is left out: it may have stored
    a state."""
    counts = []
    for step in steps:
        with torch.simgpu.counting() as count:
            make_step(step)
        counts.append(count)
    assert not any(count.pageable_bytes for count in counts[-4:])
    usual = sorted(counts[-4:], key=lambda count: count.waits)[-2]
    return usual.waits, usual.places


def plain_step(model, opt, rank, step):
    opt.zero_grad()
    backward(model, step, rank)
    opt.step()


def distributed(rank, address, job, shares_memory):
    model = model_of()
    opt = gradfold.torch.DistributedOptimizer(sgd(model), model, address, job=job, rank=rank,
                                              world_size=2, bucket_bytes=5 * 352,
                                              shared_memory=shares_memory)
    # The hook of the first layer's output runs before the last gradients are made.
    early = []
    model[0].register_forward_hook(lambda _, __, output: output.register_hook(
        lambda _: early.append(torch.simgpu.so_far("to_host_bytes"))) and None)

    def make_step(step):
        before = torch.simgpu.so_far("to_host_bytes")
        plain_step(model, opt, rank, step)
        assert early[-1] - before >= 5 * 352, "no bucket has left during the backward pass"

    return usual_cost(opt.steps(STEPS), make_step)


@pytest.mark.parametrize("shares_memory", [True, False])
def test_distributed_optimizer_waits_once_for_each_bucket_and_twice(address, name, shares_memory):
    for waits, places in simulated.together(distributed, 2, address, name, shares_memory):
        assert waits <= 2 + 2, places


def elastic(address, job):
    model = model_of()
    opt = gradfold.torch.ElasticOptimizer(sgd(model), model, address, job=job, micro_batches=3,
                                          state_every=5)

    def make_step(step):
        for j in opt.mine():
            backward(model, step, j)
        opt.step()

    return usual_cost(opt.steps(STEPS), make_step)


def test_elastic_optimizer_waits_twice_for_each_micro_batch_and_once(address, name):
    waits, places = simulated.call(elastic, address, name)
    assert waits <= 2 * 3 + 1, places


def parallel(rank):
    model = nn.parallel.DistributedDataParallel(model_of(), bucket_cap_mb=5 * 352 / 2**20)
    ddp = usual_cost(range(STEPS), functools.partial(plain_step, model, sgd(model), rank))
    model = fully_shard(model_of())
    return ddp, usual_cost(range(STEPS), functools.partial(plain_step, model, sgd(model), rank))


def test_the_backend_waits_once_for_each_collective(address, name):
    for ddp, fsdp2 in simulated.with_backend(parallel, [1, 1], address, name):
        assert ddp[0] <= 2 + 2, ddp  # buckets, and buffers of two dtypes
        assert fsdp2[0] <= 2, fsdp2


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

    for wait in (lambda: work.wait(), lambda: work.get_future().wait(), lambda: poll(work),
                 dist.barrier):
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
    with torch.simgpu.counting() as count:
        dist.all_to_all(rows, inputs)
        dist.reduce_scatter(x, rows)
        dist.all_gather(rows, x)
    assert (count.waits, count.pageable_bytes) == (3, 0)
    assert [row.cpu().unique().tolist() for row in rows] == [[4], [6]]

    dist.all_reduce(late(1, 5000), async_op=True)  # the program frees this output
    dist.all_reduce(torch.ones(1))
    other = torch.full((5000,), 7.0).to(DEVICE)
    dist.barrier()
    return other.cpu().unique().tolist()


def test_the_backend_is_right_with_the_streams_of_its_callers(address, name):
    assert simulated.with_backend(in_streams, [1, 1], address, name) == [[7]] * 2


def two_streams(rank, address, job):
    """Autograd makes each gradient in the stream of its forward pass. Both are in one bucket."""
    a, b = model = nn.ParameterList([torch.ones(4), torch.ones(4)]).to(DEVICE)
    usual, other = torch.accelerator.current_stream(), torch.Stream(DEVICE)
    with gradfold.torch.DistributedOptimizer(sgd(model), model, address, job=job, rank=rank,
                                             world_size=2) as opt:
        other.wait_stream(usual)
        with other:
            first = a * (2 + rank)
        usual.wait_stream(other)
        (first + b * (4 + rank)).sum().backward()
        opt.step()
    return a.grad.tolist(), b.grad.tolist()


def test_a_bucket_waits_for_the_streams_of_all_its_gradients(address, name):
    assert simulated.together(two_streams, 2, address, name) == [([2.5] * 4, [4.5] * 4)] * 2


def elastic_memory(address, job):
    """Returns the memory before each backward pass, in units of the weights."""
    model, found = nn.Linear(512, 512, bias=False).to(DEVICE), set()
    opt = gradfold.torch.ElasticOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, address,
                                          job=job, micro_batches=2)
    for step in opt.steps(3):
        for j in opt.mine():
            found.add(round(torch.simgpu.so_far("memory") / model.weight.nbytes))
            model(batch(step, j, DEVICE, 512)).sum().backward()
        opt.step()
    return found


def test_elastic_optimizer_keeps_no_second_set_of_gradients(address, name):
    assert simulated.call(elastic_memory, address, name) == {1}


def hashes():
    values = torch.randint(-128, 128, (70 * 2**16 + 5,), dtype=torch.int8)
    there = values.to(DEVICE)
    with torch.simgpu.counting() as count:
        hash_of(there)
    return count.kernels, [hash_of(there[:length]) == hash_of(values[:length])
                           for length in (0, 5, 2**16, len(values))]


def test_a_hash_needs_few_kernels_and_is_that_of_the_cpu():
    kernels, equal = simulated.call(hashes)
    assert kernels <= 8 and all(equal)
