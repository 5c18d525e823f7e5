# Tests _stateful.py, _training.py, _optimizer.py, _buffers.py.
"""Trainings that do something unusual end with the right weights, or with a sentence."""

import gc
import threading

import pytest

torch = pytest.importorskip("torch")
import torch.nn.utils.prune  # noqa: E402
from loops import KINDS, build, loss_of, run_workers, train, train_alone  # noqa: E402
from server import SCALE  # noqa: E402

import gradfold.torch as gt  # noqa: E402

torch.set_num_threads(1)
current = pytest.mark.skipif(torch.__version__ < "2.1", reason="needs PyTorch 2.1")


def start():
    model = build(lambda: torch.nn.Sequential(torch.nn.Linear(6, 3), torch.nn.Linear(3, 1)))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def assert_close(model, right):
    torch.testing.assert_close(model.state_dict(), right.state_dict())


@pytest.mark.parametrize("updating", [[0], [0, 1]])
def test_an_average_that_only_worker_0_updates_is_told(address, name, caplog, updating):
    def work(rank):
        model, inner = start()
        average = torch.optim.swa_utils.AveragedModel(model)
        train("DistributedOptimizer", address, name, rank, 2, model, inner, 10, stateful=[average],
              after=lambda step: step > 2 and rank in updating and average.update_parameters(model))

    run_workers(2, work)
    assert caplog.text.count("an object in stateful differs") == (2 if updating == [0] else 0)


@pytest.mark.parametrize("kind", KINDS[:2])
def test_a_mask_that_is_made_in_any_step_is_told(address, name, caplog, kind):
    model, inner = start()
    train(kind, address, name, 0, 1, model, inner, 8, before=lambda step: step == 5 and
          torch.nn.utils.prune.random_unstructured(model[0], "weight", 0.5))
    assert caplog.text.count("the buffer 0.weight_mask was made after") == 1


class Projector:
    """Has an object in its state from its first step on, as GaLore has."""

    def __init__(self):
        self.state = {}

    def step(self, _):
        self.state = {"projector": threading.Lock()}

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


@pytest.mark.parametrize("kind", KINDS)
def test_a_state_that_cannot_be_stored_ends_no_training(address, name, caplog, kind):
    (model, inner), (right, plain), projector = start(), start(), Projector()
    options = {"DistributedOptimizer": {}, "ElasticOptimizer": {"state_every": 2},
               "DiLoCo": {"state_every": 1}}[kind]
    train(kind, address, name, 0, 1, model, inner, 6, after=projector.step,
          stateful=[projector], **options)
    train_alone(right, plain, 1, 6)
    assert_close(model, right)
    assert caplog.text.count("cannot save or send a lock") == 1


def test_without_a_state_workers_begin_a_new_run_and_a_new_worker_is_told(address, name):
    def work(rank):
        (model, inner), projector = start(), Projector()
        options = {"job": name, "rank": rank, "world_size": 2, "timeout": 30 * SCALE}
        opt = gt.DistributedOptimizer(inner, model, address, stateful=[projector], **options)
        for step in range(4):
            if step == 2:
                opt._run.leave()  # as after a failed backward pass
            opt.zero_grad()
            loss_of(model, step, rank).backward()
            opt.step()
            projector.step(step)
        if rank == 0:
            with pytest.raises(Exception, match="cannot save or send a lock"), opt:
                opt.zero_grad()
                loss_of(model, 4, rank).backward()
        else:
            opt.close(complete=False)
            with pytest.raises(RuntimeError, match="cannot join .* cannot save or send a lock"):
                gt.DistributedOptimizer(*start()[::-1], address, stateful=[Projector()], **options)

    run_workers(2, work)


@current
@pytest.mark.parametrize("shared_memory", [True, False])
def test_a_later_hook_of_the_program_changes_the_gradient_before_it_is_sent(address, name,
                                                                          shared_memory):
    model = torch.nn.Linear(300, 300, bias=False)
    with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, address,
                                 job=name, rank=0, world_size=1, shared_memory=shared_memory):
        model.weight.register_post_accumulate_grad_hook(
            lambda weight: setattr(weight, "grad", weight.grad * 2))
        model(torch.ones(300)).sum().backward()
        assert model.weight.grad.unique().tolist() == [2]


def test_a_forgotten_optimizer_leaves_no_hook(address, name):
    model, inner = start()
    gt.DistributedOptimizer(inner, model, address, job=name, rank=0, world_size=1)
    gc.collect()
    loss_of(model, 0, 0).backward()
