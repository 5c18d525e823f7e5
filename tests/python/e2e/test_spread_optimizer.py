# Tests _wrapper/worker.py.
"""ServerOptimizer on a pool. One server with the same steps is the oracle."""

import contextlib
import functools
import subprocess
from unittest import mock

import pytest
from harness import BUILD, list_of
from proxy import Proxy
from ranks import torch
from server import SCALE, wait_until
from torch import nn

import gradfold
from gradfold.torch import ServerEmbeddings, ServerOptimizer, load_export


class Clicks(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.tables = ServerEmbeddings({"user": 8})
        self.top = nn.Sequential(nn.Linear(8, 700), nn.BatchNorm1d(700), nn.Linear(700, 1))

    def forward(self, step):
        return self.top(self.tables({"user": torch.arange(step, step + 20) << 10})["user"])


@pytest.fixture
def start(name):
    with contextlib.ExitStack() as stack:
        stack.callback(torch.set_num_threads, torch.get_num_threads())
        torch.set_num_threads(1)

        def started(address, spread=True):
            model = Clicks()
            client = stack.enter_context(gradfold.connect(address, call_timeout=20 * SCALE))
            adam = torch.optim.AdamW(model.parameters(), 0.01)
            return model, ServerOptimizer(adam, model, name, client=client, spread=spread)

        yield started


def train(model, optimizer, end):
    for step in range(optimizer.steps, end):
        model(step).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def ctl(address, *arguments):
    subprocess.run([f"{BUILD}/bin/gradfoldctl", *arguments, "--server", address], check=True)


def test_a_model_moves_from_one_server_to_a_growing_pool(start, servers, address, name, tmp_path):
    alone, optimizer = start(address, spread=False)
    train(alone, optimizer, 2)
    ctl(address, "export", name, tmp_path / "2")
    train(alone, optimizer, 6)
    for steps, pool in (2, list_of(servers[:2])), (4, list_of(servers)):
        ctl(pool, "import", "--spread", name, tmp_path / f"{steps}")
        with pytest.raises(gradfold.AlreadyExists):
            start(pool, spread=False)
        model, optimizer = start(pool)
        assert optimizer.steps == steps
        train(model, optimizer, steps + 2)
        optimizer.finish()
        assert '"finished"' in subprocess.check_output(
            [f"{BUILD}/bin/gradfoldctl", "status", "--json", "--server", pool, name], text=True
        )
        ctl(pool, "export", name, tmp_path / f"{steps + 2}")
        ctl(pool, "delete", name)
    served = Clicks()
    load_export(served, tmp_path / "6")
    assert torch.equal(served.eval()(3), alone.eval()(3))


@pytest.mark.parametrize("reached", range(3))
def test_a_step_counts_if_it_has_reached_any_server(start, servers, name, reached):
    pool = list_of(servers[:3])
    train(*start(pool), 1)
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(server.address)) for server in servers[:3]]
        model, optimizer = start(",".join(proxy.address for proxy in proxies))
        model(1).square().mean().backward()
        for proxy in proxies[:reached] + proxies[reached + 1 :]:
            proxy.stall_after(10)
        hurried = functools.partialmethod(gradfold.Client.push_pull_async, timeout=0.2 * SCALE)
        with (
            mock.patch.object(gradfold.Client, "push_pull_async", hurried),
            pytest.raises(gradfold.DeadlineExceeded, match="only some servers"),
        ):
            optimizer.step()
        wait_until(lambda: start(pool)[1].steps == 2, "the step")
    model, optimizer = start(pool)
    train(model, optimizer, 3)
    assert (optimizer.steps, optimizer.version, start(pool)[1].steps) == (3, 2, 3)


def test_a_step_that_one_server_has_missed_can_be_repeated(start, servers, address):
    alone, oracle = start(address, spread=False)
    train(alone, oracle, 1)
    with Proxy(servers[0].address) as proxy:
        model, optimizer = start(f"{proxy.address},{list_of(servers[1:3])}")
        model(0).square().mean().backward()
        proxy.stall_after(10)
        hurried = functools.partialmethod(gradfold.Client.push_pull_async, timeout=0.2 * SCALE)
        with (
            mock.patch.object(gradfold.Client, "push_pull_async", hurried),
            pytest.raises(gradfold.DeadlineExceeded, match="a repetition completes it"),
        ):
            optimizer.step()
        proxy.release()
        optimizer.step()
        assert optimizer.steps == 1
        assert torch.equal(model.eval()(0), alone.eval()(0))
