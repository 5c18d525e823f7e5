"""Programs that change what is trained in the middle of a training, and what cannot be trained."""

import random

import pytest

torch = pytest.importorskip("torch")

from loops import KINDS, build, draw, run_workers, train, train_alone  # noqa: E402

torch.set_num_threads(1)


def layers():
    return torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Tanh(), torch.nn.Linear(5, 4),
                               torch.nn.Tanh(), torch.nn.Linear(4, 3))


def unfreeze(model, opt, frozen):
    frozen.requires_grad_(True)


def add_group(model, opt, frozen):
    """Replaces the last layer, as it happens in fine-tuning."""
    model[4] = build(lambda: torch.nn.Linear(4, 3))
    opt.add_param_group({"params": list(model[4].parameters())})


def add_to_group(model, opt, frozen):
    model.extra = torch.nn.Parameter(torch.ones(3))
    opt.param_groups[0]["params"].append(model.extra)


def replace(model, opt, frozen):
    model[2].weight = torch.nn.Parameter(torch.ones(4, 5))


def replace_in_forward(model, opt, frozen):
    """As codebooks do that are averages of the data."""
    def average(layer, inputs):
        mean = inputs[0].mean(0).expand(4, 5)
        layer.weight = torch.nn.Parameter(0.9 * layer.weight + 0.1 * mean)

    model[2].register_forward_pre_hook(average)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", [unfreeze, add_group, add_to_group, replace,
                                    replace_in_forward])
def test_a_parameter_that_is_new_stops_the_training_in_that_step(address, name, kind, change):
    place, when = draw.randrange(6), draw.randrange(1, 5)

    def work(number):
        model = build(layers)
        frozen = list(model.parameters())[place].requires_grad_(False)
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        seen = []

        def before(step):
            seen.append(step)
            if step == when:
                change(model, inner, frozen)

        with pytest.raises(RuntimeError, match="^parameter .* (is trained now, but|was replaced)"):
            train(kind, address, name, number, 2, model, inner, 9, before=before)
        return seen[-1]

    assert run_workers(2, work) == [when, when], f"parameter {place}"


@pytest.mark.parametrize("kind", KINDS)
def test_trained_parameters_may_be_frozen_for_a_while(address, name, kind):
    """Each step trains other parameters. The oracle is one process that does the same."""
    seed = draw.randrange(10**6)
    count = 1 if kind == "DiLoCo" else 3

    def start():
        model = build(layers)
        inner = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)

        def before(step):
            choice = random.Random(seed + step)
            some = list(model.parameters())
            for parameter in some:
                parameter.requires_grad_(step == 0 or choice.random() < 0.6)
            some[choice.randrange(6)].requires_grad_(True)

        return model, inner, before

    def work(number):
        model, inner, before = start()
        train(kind, address, name, number, count, model, inner, 12, before=before,
              **{"outer_momentum": 0} if kind == "DiLoCo" else {})
        return model

    alone, inner, before = start()
    train_alone(alone, inner, count, 12, before=before)
    for model in run_workers(count, work):
        for a, b in zip(model.parameters(), alone.parameters()):
            assert torch.allclose(a, b, atol=1e-5), f"seed {seed}"


class Composed(torch.Tensor):
    """An 8-bit weight in the way of torchao."""

    def __tensor_flatten__(self):
        return ["codes"], None


class Divided(torch.optim.SGD):
    """Has a part of the state on each worker, as ZeroRedundancyOptimizer."""

    def __init__(self, params, lr):
        super().__init__(params, lr=lr)
        self.optim = torch.optim.RMSprop(params)

    def consolidate_state_dict(self):
        pass


@pytest.mark.parametrize("kind", KINDS)
def test_what_cannot_be_equal_on_all_workers_is_refused_at_the_start(address, name, kind):
    def refused(model, optimizer, match):
        with pytest.raises((TypeError, ValueError), match=match):
            train(kind, address, name, 0, 1, model, optimizer, 1)

    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    refused(model, Divided([*model.parameters()], 0.1), r"contains, as in RMSprop\(model")
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    refused(model, [Divided([model[0].weight], 0.1), opt], "cannot use Divided")
    model._ddp_params_and_buffers_to_ignore = ["1.bias"]
    refused(model, opt, "tells DDP to ignore 1.bias, so")
    model = torch.nn.ParameterDict(
        {"w": torch.nn.Parameter(torch.ones(2).as_subclass(Composed))})
    refused(model, torch.optim.SGD(model.parameters(), lr=0.1), "w: gradfold cannot exchange a Co")
