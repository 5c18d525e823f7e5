# Tests _compression.py, _comm_hook.py.
"""The backend on several servers, and DDP with few bits."""

import contextlib
import copy
import functools
import math
import random
import time

import pytest
import ranks
from harness import checked_server, list_of
from processes import sha_of
from proxy import Proxy
from ranks import dist, torch
from server import parse_address
from test_collectives import generated, workers_of

DDP = torch.nn.parallel.DistributedDataParallel


def large_mean(rank):
    values = torch.full(((3 << 20) + 1,), float(rank))
    dist.all_reduce(values, dist.ReduceOp.AVG)
    return values.unique().tolist()


def test_each_server_sums_its_shard(servers, name):
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(one.address)) for one in servers]
        listed = ",".join(proxy.address for proxy in proxies)
        assert ranks.run(large_mean, [1, 1, 1], listed, name) == [[1.0]] * 3
    total = sum(proxy.bytes for proxy in proxies)
    assert [proxy.bytes / total for proxy in proxies] == pytest.approx([0.25] * 4, abs=0.01)


@pytest.mark.parametrize(
    "seed, count", [(3, 50), pytest.param(4, 500, marks=pytest.mark.exhaustive)]
)
def test_collectives_stay_exact_while_any_connection_is_cut(seed, count):
    machines, draw, harms = [1, 2, 1], random.Random(seed), [0]
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(checked_server()) for _ in range(3)]
        proxies = [stack.enter_context(Proxy(parse_address(server.address))) for server in servers]

        def harm():
            """Waits for some traffic, so that the ranks make progress on a slow machine, too."""
            carried = sum(proxy.bytes for proxy in proxies)
            if carried > harms[-1] + draw.choice([1e6, 1e7, 1e8, 1e8]):
                draw.choice(proxies).cut_all()
                harms.append(carried)
            time.sleep(0.02)

        body = functools.partial(generated, seed, count, workers_of(machines))
        address = ",".join(proxy.address for proxy in proxies)
        assert ranks.run(body, machines, address, meanwhile=harm) == [count] * 4
    assert len(harms) > 3


# -- Few bits -------------------------------------------------------------------------------------


class Given(torch.nn.Module):
    """Its gradient is its input."""

    def __init__(self, length):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(length))

    def forward(self, gradient):
        return (self.weight * gradient).sum()


def gradient_of(rank, length):
    """Each block has a large element, beside which the others round to 0."""
    gradient = torch.rand(length, generator=torch.Generator().manual_seed(rank)) / 1000
    gradient[::64] = 1.0 + rank / 7
    return gradient


def few_bits(steps, length, rank):
    model = DDP(Given(length))
    opt = torch.optim.SGD(model.parameters(), lr=1.0)
    for _ in range(steps):
        opt.zero_grad()
        model(gradient_of(rank, length)).backward()
        opt.step()
    metric = gradient_of(rank, length)
    dist.all_reduce(metric)
    last = model.module.weight.grad.clone()

    scaler, before = torch.amp.GradScaler("cpu"), sha_of(model)
    for factor in (torch.inf if rank == 1 else 1.0, 1.0):
        assert sha_of(model) == before
        opt.zero_grad()
        scaler.scale(model(gradient_of(rank, length) * factor)).backward()
        mean = -model.module.weight.detach() / steps
        scaler.step(opt)
        scaler.update()
    assert sha_of(model) != before and model.module.weight.isfinite().all()
    with pytest.raises(RuntimeError, match="GRADFOLD_COMPRESSION"):
        model.register_comm_hook(None, lambda state, bucket: None)
    return mean, last, metric, sha_of(model)


@pytest.mark.slow
@pytest.mark.parametrize("wire, step", [("bf16", 1 / 256), ("int8", 1 / 127), ("int4", 1 / 7)])
def test_ddp_loses_no_small_element_and_rounds_only_gradients(servers, name, wire, step):
    steps, length = 100, 70_001
    results = ranks.run(
        functools.partial(few_bits, steps, length),
        [1, 1],
        list_of(servers[:2]),
        name,
        GRADFOLD_COMPRESSION=wire,
    )
    mean, last, metric, sha = results[0]
    exact = gradient_of(0, length) + gradient_of(1, length)
    assert sha == results[1][-1] and torch.equal(metric, exact)
    assert not torch.allclose(last, exact / 2, rtol=1e-4, atol=0)
    # Workers and server keep half a step each, once. DDP's new buckets may lose that once more.
    assert (mean - exact / 2).abs().max() < 2.5 * step / steps + 1e-5
    assert mean[1::64].mean() > 0.5 * exact[1::64].mean() / 2


def with_a_bad_batch(rank):
    """Returns the largest element of each mean. The model is a copy."""
    model, largest = copy.deepcopy(DDP(Given(9000))), []
    for step in range(8):
        gradient = gradient_of(rank, 9000)
        if (rank, step) == (1, 4):
            gradient *= 1e12
            gradient[0] = torch.inf
        model.zero_grad()
        model(gradient).backward()
        largest.append(model.module.weight.grad.abs().max().item())
    assert model.module.weight.grad[1::64].abs().max() == 0  # the copy rounds, too
    with pytest.raises(RuntimeError, match="divide_by_initial_world_size"), model.join(False):
        model(gradient).backward()
    return largest


def test_a_skipped_batch_does_not_reach_later_steps(far, name):
    largest, _ = ranks.run(with_a_bad_batch, [1, 1], far.where, name, GRADFOLD_COMPRESSION="int4")
    assert math.isnan(largest.pop(4)) and max(largest) < 1.2


def two_kinds_of_gradients(rank):
    torch.manual_seed(0)
    model = DDP(torch.nn.Sequential(torch.nn.Embedding(9, 4, sparse=True), torch.nn.Linear(4, 3)))
    model(torch.tensor([rank])).square().sum().backward()
    return [parameter.grad.to_dense() for parameter in model.parameters()]


def test_sparse_gradients_stay_exact_and_machines_count_by_their_ranks(far, name):
    exact, rounded = (
        ranks.run(
            two_kinds_of_gradients, [1, 3], far.where, f"{name}-{wire}", GRADFOLD_COMPRESSION=wire
        )[-1]
        for wire in ("none", "int8")
    )
    assert torch.allclose(exact[0], rounded[0], rtol=1e-6, atol=0)
    assert not torch.allclose(exact[1], rounded[1], rtol=1e-4, atol=0)
    assert (exact[1] - rounded[1]).abs().max() < exact[1].abs().max() / 50
