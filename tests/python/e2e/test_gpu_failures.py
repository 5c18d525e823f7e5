"""A GPU that fails, and a fork that cannot use the GPU."""

import functools
import gc
import os
import signal

import fakecuda
import gpus
import pytest
import ranks
from gpus import DEVICE, torch
from tensors import batch
from torch.distributed.fsdp import fully_shard

dist, nn = torch.distributed, torch.nn


def status_of_fork(body):
    """A fork that hangs ends with SIGALRM."""
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    status = 1
    try:
        signal.alarm(int(ranks.SECONDS / 2))
        status = body()
    finally:
        os._exit(status)


def fail_at(moment):
    """All CUDA calls fail from one call of a step on. For None, returns the calls of a step."""
    dist.init_process_group("gradfold", store=dist.HashStore(), rank=0, world_size=1)
    model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8, bias=False, device=DEVICE))

    def step():
        with fakecuda.counting() as count:
            loss = model(torch.ones(8, device=DEVICE)).sum()
            loss.backward()
            dist.all_reduce(loss.detach())
            loss.item()
        return count.calls

    calls = [step() for _ in range(3)][-1]
    if moment is None:
        return min(calls, 255)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    fakecuda.fault(after=moment)
    while True:
        step()


def hanging_moments(stride):
    calls = status_of_fork(functools.partial(fail_at, None))
    assert calls > 20
    moments = range(0, calls, stride)
    return [m for m in moments if status_of_fork(functools.partial(fail_at, m)) == -signal.SIGALRM]


@pytest.mark.slow
@pytest.mark.parametrize(
    "stride, variables",
    [
        (5, {}),
        pytest.param(1, {}, marks=pytest.mark.exhaustive),
        pytest.param(1, {"FAKECUDA_ALL_FAIL": "1"}, marks=pytest.mark.exhaustive),
    ],
)
def test_a_fault_in_a_kernel_ends_the_worker_at_any_moment(address, name, stride, variables):
    variables = {"GRADFOLD_SERVER": address, "GRADFOLD_JOB": name, **variables}
    assert gpus.call(hanging_moments, stride, **variables) == []


def collect_in_a_fork(_):
    model = fully_shard(nn.Linear(8, 8, device=DEVICE))
    model(batch(0, 0, DEVICE)).sum().backward()
    gc.disable()
    del model
    return status_of_fork(lambda: gc.collect() * 0)


@pytest.mark.slow
@pytest.mark.gpu
def test_a_forked_loader_can_collect_a_dropped_model(address, name):
    assert gpus.run(collect_in_a_fork, [1, 1], address, name) == [0, 0]
