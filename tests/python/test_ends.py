"""Workers that end on purpose, and which training a new start belongs to. Workers are threads."""

import collections
import contextlib
import threading

import pytest
from server import SCALE, wait_until

torch = pytest.importorskip("torch")

from loops import build, loss_of, run_workers  # noqa: E402

import gradfold.torch as gt  # noqa: E402
from gradfold.torch import _ends, _rendezvous, _run  # noqa: E402


@pytest.fixture(autouse=True)
def impatient(monkeypatch):
    monkeypatch.setattr(_rendezvous, "_SECONDS", 0.2 * SCALE)
    monkeypatch.setattr(_ends, "_SECONDS", 0.2 * SCALE)


@pytest.fixture
def new_process(monkeypatch):
    """Returns a function that makes the workers forget their earlier trainings."""
    def forget():
        monkeypatch.setattr(_run, "_begun", set())
        monkeypatch.setattr(_run, "_trainings", collections.Counter())
    return forget


def join(address, job, rank=0, size=2, lr=0.1):
    model = build(lambda: torch.nn.Linear(6, 1))
    return model, gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=lr), model,
                                          address, job=job, rank=rank, world_size=size,
                                          timeout=20 * SCALE)


def train(model, opt, steps):
    for step in range(opt.round, steps):
        opt.zero_grad()
        loss_of(model, step, opt.rank).backward()
        opt.step()


@pytest.mark.parametrize("closes", [True, False])
def test_an_early_stop_is_told(address, name, closes):
    def work(rank):
        model, opt = join(address, name, rank)
        if rank == 1:
            with opt if closes else contextlib.nullcontext():
                return train(model, opt, 2)
        with pytest.raises(RuntimeError, match="worker 1 has stopped .its program has ended after "
                           "2 steps.. All workers must end after the same step"), opt:
            train(model, opt, 5)

    run_workers(2, work)


def test_a_refusal_is_told_and_no_step_is_lost(address, name, new_process):
    def work(rank):
        model, opt = join(address, name, rank)
        train(model, opt, 3)
        opt.param_groups[0]["lr"] += rank
        said = "worker 1 was refused .RuntimeError: " * (rank == 0) + "this process does not train"
        with pytest.raises(RuntimeError, match=said), opt:
            train(model, opt, 9)

    run_workers(2, work)
    new_process()
    assert run_workers(2, lambda rank: join(address, name, rank)[1].round) == [4, 4]


def test_after_an_exception_the_others_know_why_they_wait(address, name, caplog):
    def work(rank):
        if rank == 1:
            model, opt = join(address, name, rank)
            with pytest.raises(OSError), opt:
                train(model, opt, 2)
                raise OSError("no disk")
            wait_until(lambda: "worker 1 has stopped (OSError: no disk)" in caplog.text, "the news")
        model, opt = join(address, name, rank)
        with opt:
            train(model, opt, 4)
        return model.weight

    assert torch.equal(*run_workers(2, work))


def test_a_restarted_worker_does_not_join_a_later_training(address, name, new_process):
    has_begun = threading.Barrier(2)

    def work(rank):
        for last in (2, 1):
            model, opt = join(address, name, rank)
            train(model, opt, last)
            if last == 2:
                opt.close()
        has_begun.wait(20 * SCALE)
        with pytest.raises(RuntimeError, match="cannot join worker 0, whose program has come to "
                           "training 2 under this job name. This one has come to training 1"), opt:
            if rank == 1:
                new_process()
                join(address, name, rank)
            train(model, opt, 2)

    run_workers(2, work)


def test_the_state_of_a_later_training_is_not_loaded(address, name, new_process, caplog):
    for complete in (True, False):
        model, opt = join(address, name, size=1)
        train(model, opt, 3)
        opt.close(complete)
    new_process()
    with join(address, name, size=1)[1] as opt:
        assert opt.round == 0 and "but in training 2 of its program" in caplog.text


@pytest.mark.parametrize("fails", [False, True])
def test_a_loop_without_close_is_complete_if_all_end_alike(address, name, new_process, fails):
    def work(rank):
        model, opt = join(address, name, rank)
        train(model, opt, 3)
        if fails and rank == 1:
            opt.close(complete=False)

    run_workers(2, work)
    new_process()
    assert (run_workers(2, lambda rank: join(address, name, rank)[1].round)[0] > 0) == fails


@pytest.mark.parametrize("kind, options, step", [
    (torch.optim.Adam, {}, 3), (torch.optim.SGD, {"momentum": 0.9}, 0)])
def test_a_checkpoint_without_the_number_of_its_step(address, name, caplog, kind, options, step):
    """Such as one of torch.distributed.checkpoint."""
    model = torch.nn.Linear(6, 1)
    inner = kind(model.parameters(), lr=0.1, **options)
    for _ in range(3):
        loss_of(model, 0, 0).backward()
        inner.step()
    with gt.DistributedOptimizer(inner, model, address, job=name, rank=0, world_size=1) as opt:
        assert opt.round == step and f"begins with step {step}. To choose" in caplog.text


@pytest.mark.parametrize("overlap", [False, True])
def test_diloco_tells_of_a_worker_that_is_needed(address, name, overlap):
    def work(number):
        model = build(lambda: torch.nn.Linear(6, 1))
        opt = torch.optim.SGD(model.parameters(), lr=0.01)
        told = pytest.raises(RuntimeError, match="its program has left after .* min_workers is 2")
        with contextlib.nullcontext() if number else told, gt.DiLoCo(
                opt, model, address, job=name, rounds=9, sync_every=1, overlap=overlap,
                min_workers=2, grace=0.1, timeout=20 * SCALE) as outer:
            while outer.round < (2 if number else 9):
                opt.zero_grad()
                loss_of(model, 0, number).backward()
                opt.step()

    run_workers(2, work)
