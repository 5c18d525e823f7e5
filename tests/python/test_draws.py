# Tests _draws.py, _generators.py.
"""Random numbers. The oracle is the same program without gradfold, or without a failure."""

import os
import signal

import pytest
from conftest import HERE
from server import wait_until
from workers import Workers

torch = pytest.importorskip("torch")

from gradfold.torch._loop import Loop  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    with Workers(tmp_path_factory.mktemp("draws"), os.path.join(HERE, "drawing.py")) as started:
        yield started


def lines(worker, words=("data", "step", "after")):
    assert worker.wait() == 0, worker.log()
    return [line for line in worker.log().splitlines() if line.startswith(words)]


def await_death(worker):
    wait_until(lambda: not os.path.exists(f"/proc/{worker.pid}"), "a worker's end")
    assert worker.status() is None, worker.log()


def assert_goes_on(found, plain):
    """The restarted worker has left out the first steps, and nothing else differs."""
    assert len(found) < len(plain) and set(found) <= set(plain) and found[-3:] == plain[-3:]


@pytest.mark.parametrize("kind, size", [("DistributedOptimizer", 2), ("ElasticOptimizer", 1),
                                        ("DiLoCo", 1)])
def test_a_training_draws_what_it_draws_without_gradfold(workers, address, name, kind, size):
    started = [[workers.start(address, name, rank, size, kind=one, loop="range")
                for one in (kind, None)] for rank in range(size)]
    for with_gradfold, plain in started:
        assert lines(with_gradfold) == lines(plain)


@pytest.mark.parametrize("loop, place, noise", [
    ("steps", "begin", False), ("range", "means", False), ("steps", "means", True)])
def test_a_restarted_worker_goes_on_with_its_numbers(workers, address, name, loop, place, noise):
    """With noise, the killed worker has never had the generators of its next step."""
    options = {"kind": "DistributedOptimizer", "loop": loop, "noise": noise}
    first = workers.start(address, name, 0, 2, **options)
    await_death(workers.start(address, name, 1, 2, stop=[3, place, signal.SIGKILL], **options))
    again = workers.start(address, name, 1, 2, **options)
    assert_goes_on(lines(again), lines(workers.start("", "", 1, 2, **{**options, "kind": None})))
    assert first.wait() == 0


def test_a_stored_state_has_the_generators_of_all_workers(workers, address, client, name):
    options = {"kind": "DistributedOptimizer"}
    for worker in [workers.start(address, name, rank, 2, stop=[3, "begin", signal.SIGTERM],
                                 **options) for rank in range(2)]:
        await_death(worker)
    client.delete_job(Parts(name).rendezvous)  # as a restart of the server does
    for rank, again in enumerate([workers.start(address, name, rank, 2, **options)
                                  for rank in range(2)]):
        assert_goes_on(lines(again), lines(workers.start("", "", rank, 2, kind=None)))


@pytest.mark.parametrize("kind, loop", [
    ("ElasticOptimizer", "steps"), ("ElasticOptimizer", "range"), ("DiLoCo", "range")])
def test_a_later_process_goes_on_with_the_numbers(workers, address, name, kind, loop):
    await_death(workers.start(address, name, 0, 1, kind=kind, loop=loop,
                              stop=[3, "means", signal.SIGKILL]))
    assert_goes_on(lines(workers.start(address, name, 0, 1, kind=kind, loop=loop)),
                   lines(workers.start("", "", 0, 1, kind=None, loop=loop)))


def test_a_later_diloco_worker_keeps_generators_with_seeds_of_its_own(workers, address, name):
    """The two have the same seed of PyTorch, so that they build the same model."""
    options = {"loop": "range", "data_seed": 7}
    await_death(workers.start(address, name, 0, 1, kind="DiLoCo", loop="range",
                              stop=[3, "means", signal.SIGKILL]))
    later, plain = (lines(workers.start(address, name, 0, 1, kind=kind, **options))[0]
                    for kind in ("DiLoCo", None))
    assert later.startswith("step 2") and later.split(", ")[1:] == plain.split(", ")[1:]


def test_a_later_diloco_worker_keeps_a_loader_with_a_seed_of_its_own(address, name):
    def first_number(seed):
        torch.manual_seed(0)
        model, generator = torch.nn.Linear(2, 1), torch.Generator().manual_seed(seed)
        loop = Loop(torch.optim.SGD(model.parameters(), lr=0.1), model, [], 0, 4,
                    {"address": address, "job": name, "sync_every": 2})
        loop.begin_epoch(0, [generator])
        loop.begin_step()
        loop.close(complete=False)
        return torch.rand(1, generator=generator).item()

    assert first_number(1) != first_number(2)


def test_micro_batches_follow_the_seed_and_repeat_nothing(workers, address, name):
    started = [workers.start(address, f"{name}-{i}", 0, 1, kind="ElasticOptimizer", first_seed=one)
               for i, one in enumerate((0, 0, 1))]
    first, same, other = (sorted(lines(worker, ("step", "micro"))) for worker in started)
    numbers = [word for line in first + other for word in line.split("[")[1][:-1].split(", ")]
    assert first == same and len(set(numbers)) == len(numbers) == 2 * 6 * 3 * 3
