# Tests _checks.py, _log.py.
"""What gradfold notices about the data and the weights of the workers."""

import random
import re

import pytest

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from loops import (KINDS, build, data, draw, loss_of, run_workers, stop_others,  # noqa: E402
                   train)

torch.set_num_threads(1)


def random_layers(seed):
    """A stack of 1 to 4 layers. Some parameters may be frozen."""
    choice = random.Random(seed)
    widths = [6, *(choice.choice([1, 5, 300]) for _ in range(choice.randrange(4))), 3]
    model = build(lambda: torch.nn.Sequential(*(
        torch.nn.Sequential(torch.nn.Linear(a, b), torch.nn.Tanh())
        for a, b in zip(widths, widths[1:]))), seed)
    for parameter in list(model.parameters())[:-1]:
        parameter.requires_grad_(choice.random() < 0.8)
    return model


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("batches, warnings", [("equal", 1), ("different", 0), ("without", 0)])
def test_equal_batches_are_told_once(address, name, caplog, kind, batches, warnings):
    """Each process tells it once. In a step without a gradient, all gradients are zero."""
    seed = draw.randrange(10**6)

    def loss(model, step, j):
        if batches == "without":
            return 0 * loss_of(model, step, j)
        return loss_of(model, step, 0 if batches == "equal" else j)

    def work(number):
        model = random_layers(seed)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        train(kind, address, name, number, 2, model, inner, 20, loss=loss)

    run_workers(2, work)
    told = [text for text in caplog.messages if "same data" in text]
    assert len(told) == 2 * warnings, f"seed {seed}: {told}"


def test_equal_steps_of_the_processes_of_one_machine_are_right(address, name, caplog, monkeypatch):
    """DistributedDataParallel gives them the same gradients."""
    monkeypatch.setattr(gt._diloco, "has_peers", lambda: True)

    def work(number):
        model = random_layers(0)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        train("DiLoCo", address, name, number, 2, model, inner, 20,
              loss=lambda model, step, j: loss_of(model, step, 0))

    run_workers(2, work)
    assert "same data" not in caplog.text


def load_weights(model):
    torch.nn.init.ones_(model[0].weight)


def evaluate(model):
    model(data(0, 0))


@pytest.mark.parametrize("step, act, advice", [
    (0, load_weights, "Load or initialize weights before you create the gradfold optimizer"),
    (3, evaluate, r"eval\(\)")])
def test_who_alone_changes_something_is_told_what_to_do(address, name, step, act, advice):
    def work(number):
        model = build(lambda: torch.nn.Sequential(torch.nn.Linear(6, 3), torch.nn.BatchNorm1d(3)))
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        try:
            train("ElasticOptimizer", address, name, number, 2, model, inner, 6,
                  before=lambda now: act(model) if now == step and number == 0 else None)
        except (RuntimeError, gradfold.Conflict) as failure:
            return str(failure)
        return ""

    assert re.search(advice, "".join(run_workers(2, work)))


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ElasticOptimizer"])
def test_weighted_gradients_are_those_of_the_mean_over_all_samples(address, name, kind):
    """One worker does not use one of the parameters. Some have no samples, and a loss of NaN."""
    choice, count = random.Random(draw.random()), 3
    sizes = [[choice.randint(0, 9) for _ in range(count - 1)] + [5] for _ in range(6)]
    without = [choice.randrange(count) for _ in sizes]

    def start():
        model = build(lambda: torch.nn.ModuleList([torch.nn.Linear(6, 4), torch.nn.Linear(6, 4)]))
        return model, torch.optim.SGD(model.parameters(), lr=0.1)

    def losses(model, step, j):
        """The loss of each sample."""
        x = data(step, j, sizes[step][j])
        other = 0 if without[step] == j else model[1](x).sin()
        return (model[0](x) + other - 0.5).square().mean(1)

    def work(number):
        model, inner = start()
        if kind == "DistributedOptimizer":
            with gt.DistributedOptimizer(inner, model, address, rank=number, world_size=count,
                                         job=name) as opt:
                for step in opt.steps(len(sizes)):
                    opt.zero_grad()
                    opt.weight = sizes[step][number]
                    losses(model, step, number).mean().backward()
                    opt.step()
        else:
            with gt.ElasticOptimizer(inner, model, address, job=name, micro_batches=count) as opt:
                for step in opt.steps(len(sizes)):
                    for j in opt.mine():
                        opt.weight = sizes[step][j]
                        losses(model, step, j).mean().backward()
                    opt.step()
        return model

    alone, inner = start()
    for step in range(len(sizes)):
        inner.zero_grad()
        torch.cat([losses(alone, step, j) for j in range(count)]).mean().backward()
        inner.step()
    for model in run_workers(count, work):
        for a, b in zip(model.parameters(), alone.parameters()):
            assert torch.allclose(a, b, atol=1e-6), (sizes, without)


def change_one_element(model, frozen):
    """Changes the last bit of any element. Returns the name of its parameter."""
    name, parameter = draw.choice([(name, parameter) for name, parameter in model.named_parameters()
                                   if parameter.requires_grad != frozen])
    place = draw.randrange(parameter.numel())
    parameter.data.view(-1).view(torch.int32)[place] ^= 1
    return name


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ElasticOptimizer"])
def test_a_changed_element_stops_a_worker_within_256_steps(address, client, name, kind, frozen):
    """The learning rate is 0, so that no other element changes."""
    changed, when = [], draw.randrange(1, 40)

    def loss(model, step, j):
        return model(data(step, j, width=99)).sum()

    def work(number):
        model = build(lambda: torch.nn.Sequential(torch.nn.Linear(99, 99), torch.nn.Linear(99, 9)))
        model[0].requires_grad_(False)
        inner = torch.optim.SGD(model.parameters(), lr=0)
        steps = []

        def before(step):
            steps.append(step)
            if step == when and number == 1:
                changed.append(change_one_element(model, frozen))

        try:
            train(kind, address, name, number, 2, model, inner, when + 257, loss=loss,
                  before=before)
        except RuntimeError as error:
            stop_others(client, name)
            if "weights differ" in str(error):
                return str(error), steps[-1] - when
        except gradfold.NotFound:
            pass
        return None

    [(text, late)] = filter(None, run_workers(2, work))
    assert re.search(rf"weights differ in .*\b{re.escape(changed[0])}\b", text) and late <= 256


@pytest.mark.parametrize("exchanged", [False, True])
def test_frozen_weights_that_follow_the_others_in_diloco(address, name, caplog, exchanged):
    """A teacher is a moving mean, as in BYOL. Different teachers are told; if the optimizer has
    them, all workers get the same ones."""
    def work(number):
        student, teacher = (build(lambda: torch.nn.Linear(6, 1)) for _ in range(2))
        model = torch.nn.ModuleList([student, teacher])
        teacher.requires_grad_(exchanged)
        inner = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)

        @torch.no_grad()
        def follow(step):
            for old, new in zip(teacher.parameters(), student.parameters()):
                old.data = 0.9 * old + 0.1 * new

        train("DiLoCo", address, name, number, 2, model, inner, 20, after=follow, rounds=9,
              before=lambda step: teacher.requires_grad_(False),
              loss=lambda model, step, j: loss_of(model[0], step, j))
        return teacher.weight.tolist()

    one, other = run_workers(2, work)
    told = [text for text in caplog.messages if "changes frozen weights" in text]
    assert (one == other, len(told)) == ((True, 0) if exchanged else (False, 2))


@pytest.mark.parametrize("differ", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_first_weights_that_are_replaced_are_told(address, name, caplog, kind, differ):
    """Copies that the program has made before keep the old ones."""
    def work(number):
        model = build(lambda: torch.nn.Linear(6, 1), seed=number if differ else 0)
        train(kind, address, name, number, 2, model, torch.optim.SGD(model.parameters(), lr=0.1), 4)

    run_workers(2, work)
    assert caplog.text.count("its copy differs: call torch.manual_seed()") == differ
