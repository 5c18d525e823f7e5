# Tests _positions.py.
"""Programs and optimizers that keep weights or gradients in two places."""

import pytest

torch = pytest.importorskip("torch")

from loops import build, draw, run_workers, train, train_alone  # noqa: E402
from test_restored import Master  # noqa: E402

torch.set_num_threads(1)


class ScheduleFree(torch.optim.Optimizer):
    """Steps a second point z, and moves the weights to a mean of z and themselves."""

    def __init__(self, params, lr):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                if not state:
                    state.update(z=p.clone(), steps=0)
                state["steps"] += 1
                p.lerp_(state["z"], 1 / state["steps"])
                p.sub_(p.grad, alpha=0.1 * group["lr"])
                state["z"].sub_(p.grad, alpha=group["lr"])


class AdamScheduleFree(ScheduleFree):
    """Moves small weights far in a few steps, as Adam does."""

    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p.grad.copy_(p.grad.sign())
        super().step()


class Lookahead(torch.optim.SGD):
    """Goes half way back to the weights of five steps before."""

    def step(self, closure=None):
        super().step()
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state.setdefault("slow", p.detach().clone())
                state["steps"] = state.get("steps", 0) + 1
                if state["steps"] % 5 == 0:
                    state["slow"].lerp_(p.detach(), 0.5)
                    p.data.copy_(state["slow"])


KINDS = {
    "SGD": lambda params: torch.optim.SGD(params, lr=0.02),
    "momentum": lambda params: torch.optim.SGD(params, lr=0.02, momentum=0.9),
    "Adam": lambda params: torch.optim.Adam(params, lr=0.02),
    "master": lambda params: Master(params, lr=0.02),
    "schedule-free": lambda params: ScheduleFree(params, lr=0.02),
    "schedule-free, fast": lambda params: AdamScheduleFree(params, lr=0.1),
    "Lookahead": lambda params: Lookahead(params, lr=0.02, momentum=0.5),
}


def slope(model, step, j):
    """A loss whose gradient does not depend on the weights."""
    random = torch.Generator().manual_seed(1000 * step + j)
    return sum((p.float() * torch.randn(p.shape, generator=random)).sum()
               for p in model.parameters())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", KINDS)
def test_steps_after_an_exchange_are_the_same_as_without_it(address, name, kind, dtype):
    """An exchange moves the weights. Then each step must change them as in a process that trains
    alone, because the gradients do not depend on the weights. An optimizer that goes back to its
    own copy would make another step."""
    fragments, every = draw.randint(1, 3), draw.randint(1, 7)

    def play(number, distributed):
        model = build(lambda: torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Linear(5, 3)))
        model.to(dtype)
        inner = KINDS[kind](model.parameters())
        points, changes = [], []

        def weights():
            return torch.cat([p.detach().double().reshape(-1) for p in model.parameters()])

        step = inner.step

        def noted(*_):
            before = weights()
            step()
            changes.append(weights() - before)

        inner.step = noted
        if distributed:
            train("DiLoCo", address, name, number, 2, model, inner, 30, loss=slope,
                  fragments=fragments, sync_every=every, after=lambda _: points.append(weights()))
        else:
            train_alone(model, inner, 1, 30, loss=lambda m, s, _: slope(m, s, number))
        return changes, points

    both = run_workers(2, lambda number: play(number, True))
    if fragments == 1:
        assert torch.equal(both[0][1][every - 1], both[1][1][every - 1])
    tolerance = 1e-5 if dtype == torch.float32 else 0.02
    for number, (changes, _) in enumerate(both):
        for step, (a, b) in enumerate(zip(changes, play(number, False)[0])):
            assert torch.allclose(a, b, atol=tolerance), \
                f"step {step}, sync_every={every}, fragments={fragments}: {(a - b).abs().max()}"


def test_all_machines_have_the_same_second_point_at_the_end(address, name):
    """Programs move the weights to it before they save or evaluate them."""
    def work(number):
        model = build(lambda: torch.nn.Linear(6, 3))
        inner = ScheduleFree(model.parameters(), lr=0.1)
        train("DiLoCo", address, name, number, 2, model, inner, 12, rounds=6)
        return [inner.state[p]["z"] for p in model.parameters()]

    assert all(map(torch.equal, *run_workers(2, work)))


@pytest.mark.parametrize("when", ["at the start", "in a step"])
def test_copies_that_cannot_be_moved_are_refused(address, name, when):
    """Some implementations of Lookahead have a list of weights."""
    class Listed(torch.optim.SGD):
        def note(self):
            self.slow = [[p.detach().clone() for p in group["params"]]
                         for group in self.param_groups]

        def step(self, closure=None):
            super().step()
            self.note()

    model = build(lambda: torch.nn.Linear(6, 3))
    inner = Listed(model.parameters(), lr=0.1)
    if when == "at the start":
        inner.note()
    with pytest.raises(ValueError, match="the optimizer keeps a copy of weight in 'slow'"):
        train("DiLoCo", address, name, 0, 1, model, inner, 1 if when == "in a step" else 0)


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ElasticOptimizer"])
@pytest.mark.parametrize("part", ["all", "some"])
def test_gradients_may_be_parts_of_one_array(address, name, kind, part):
    """The program clips the array, and the optimizer must see this. `zero_grad()` keeps the
    gradients, as is the default of PyTorch 1."""
    chosen = draw.sample(range(4), 4 if part == "all" else 2)

    def start():
        model = build(lambda: torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Linear(5, 3)))
        views = [p for i, p in enumerate(model.parameters()) if i in chosen]
        flat, at = torch.zeros(sum(p.numel() for p in views)), 0
        for p in views:
            p.grad = flat[at:at + p.numel()].view(p.shape)
            at += p.numel()
        return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5), flat

    def clip(flat):
        flat.mul_(0.1 / max(0.1, float(flat.norm())))

    def work(number):
        model, inner, flat = start()
        train(kind, address, name, number, 3, model, inner, 8, set_to_none=False,
              between=lambda: clip(flat))
        return model

    alone, inner, flat = start()
    train_alone(alone, inner, 3, 8, set_to_none=False, between=lambda: clip(flat))
    for model in run_workers(3, work):
        for a, b in zip(model.parameters(), alone.parameters()):
            assert torch.allclose(a, b, atol=1e-6), chosen
