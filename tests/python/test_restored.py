# Tests _training.py, _begin.py.
"""A process that loads the state of a training goes on with the same bits.

The oracle is the training that was not interrupted. Optimizers and schedulers are all those of the
installed PyTorch, and a few that are written here as other packages write them.
"""

import collections
import inspect
import random
import warnings

import numpy as np
import pytest

torch = pytest.importorskip("torch")
import torch.nn.utils.prune  # noqa: E402

import gradfold.torch  # noqa: E402
from gradfold.torch._group import Group  # noqa: E402
from gradfold.torch._model import Model  # noqa: E402
from gradfold.torch._state import pack, unpack  # noqa: E402
from gradfold.torch._training import STATE, Training  # noqa: E402

STEPS = 20


class Master(torch.optim.Optimizer):
    """Keeps a copy of the weights and its momentum with 32 bits, as is usual for 16-bit models."""

    def __init__(self, params, lr=1e-2):
        super().__init__(params, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                if not state:
                    state.update(master=p.float().clone(), steps=0, history={"norms": ()},
                                 codes=torch.zeros(p.shape, dtype=torch.uint8))
                state["steps"] += 1
                state["history"]["norms"] += (float(p.grad.norm()),)
                state["codes"] += 1
                state["master"].add_(p.grad.float(), alpha=-group["lr"] / state["steps"])
                p.copy_(state["master"])


def optimizers():
    """The classes that work without a closure and without sparse gradients."""
    found = [kind for _, kind in inspect.getmembers(torch.optim, inspect.isclass)
             if issubclass(kind, torch.optim.Optimizer) and kind.__name__ not in (
                 "Optimizer", "LBFGS", "SparseAdam")]
    return [*found, Master]


def schedulers():
    """Makes each scheduler of PyTorch, and some that contain others."""
    made = torch.optim.lr_scheduler
    simple = {
        "LambdaLR": lambda opt: made.LambdaLR(opt, lambda n: 0.9 ** n),
        "MultiplicativeLR": lambda opt: made.MultiplicativeLR(opt, lambda n: 0.95),
        "StepLR": lambda opt: made.StepLR(opt, 3),
        "MultiStepLR": lambda opt: made.MultiStepLR(opt, [3, 3, 7]),
        "ConstantLR": made.ConstantLR,
        "LinearLR": made.LinearLR,
        "ExponentialLR": lambda opt: made.ExponentialLR(opt, 0.9),
        "PolynomialLR": lambda opt: made.PolynomialLR(opt, 9),
        "CosineAnnealingLR": lambda opt: made.CosineAnnealingLR(opt, 8),
        "CosineAnnealingWarmRestarts": lambda opt: made.CosineAnnealingWarmRestarts(opt, 4),
        "CyclicLR": lambda opt: made.CyclicLR(opt, 1e-3, 1e-2, 3, cycle_momentum=False),
        "OneCycleLR": lambda opt: made.OneCycleLR(opt, 1e-2, 50, cycle_momentum=False),
        "ReduceLROnPlateau": lambda opt: made.ReduceLROnPlateau(opt, patience=1),
    }
    missing = {name for name, kind in inspect.getmembers(made, inspect.isclass)
               if name.endswith(("LR", "Restarts", "Plateau")) and not name.startswith("_")}
    missing -= {"LRScheduler", "SequentialLR", "ChainedScheduler", "SWALR"}
    assert missing <= set(simple), "a scheduler without a test"
    simple["sequence"] = lambda opt: made.SequentialLR(
        opt, [made.LinearLR(opt, total_iters=4), made.MultiStepLR(opt, [3, 6]),
              made.LambdaLR(opt, lambda n: 0.9 ** n)], milestones=[5, 15])
    simple["chain"] = lambda opt: made.ChainedScheduler([made.ConstantLR(opt), made.StepLR(opt, 2)])
    return simple


def build(kind, dtype, shuffled=False):
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(6, 8, bias=kind.__name__ != "Muon"), torch.nn.BatchNorm1d(8, affine=False),
        torch.nn.Dropout(0.3), torch.nn.Linear(8, 6, bias=False)).to(dtype)
    params = list(model.parameters())
    if shuffled:  # sets of parameters have another order in each process
        random.shuffle(params)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return model, kind(params, lr=1e-2)


def train(model, opt, schedule, steps, dtype):
    for step in steps:
        torch.manual_seed(step)
        x = torch.randn(9, 6).to(dtype)
        opt.zero_grad()
        loss = (model(x) - x.flip(1)).square().mean()
        loss.backward()
        opt.step()
        if isinstance(schedule, torch.optim.lr_scheduler.ReduceLROnPlateau):
            schedule.step(loss.item())
        else:
            schedule.step()
    return bytes(pack([model.state_dict(), [group["lr"] for group in opt.param_groups]]))


def states():
    """Each optimizer in two dtypes, and each scheduler."""
    with_schedules = list(schedulers().items())
    for kind in optimizers():
        for dtype in (torch.float32, torch.bfloat16):
            yield kind, dtype, random.choice(with_schedules)
    for schedule in with_schedules:
        yield torch.optim.AdamW, torch.float32, schedule


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("way", ["process", "checkpoint"])
def test_training_goes_on_with_the_same_bits(way, tmp_path):
    for kind, dtype, (name, schedule_of) in states():
        model, opt = build(kind, dtype)
        schedule = schedule_of(opt)
        first = Training(Model(Group(model), opt), opt, [schedule])
        try:
            train(model, opt, schedule, range(5), dtype)
        except RuntimeError as error:  # an optimizer that this PyTorch cannot run in this dtype
            assert "not implemented" in str(error) or "must be" in str(error), error
            continue
        other, fresh = build(kind, dtype, shuffled=True)
        late = schedule_of(fresh)
        if way == "process":
            first.buffers.load(dict(model.named_buffers()))  # an exchange does the same
            data = pack(first.state())
            training = Training(Model(Group(other), fresh), fresh, [late])
            assert training.difference(unpack(data, STATE)) == ""
            training.load(unpack(data))
        else:
            path = str(tmp_path / "saved")
            gradfold.torch.save_checkpoint(path, model, opt, schedule=schedule.state_dict())
            late.load_state_dict(gradfold.torch.load_checkpoint(path, other, fresh)["schedule"])
        steps = range(5, 5 + STEPS)
        assert train(model, opt, schedule, steps, dtype) == \
            train(other, fresh, late, steps, dtype), f"{kind.__name__}, {dtype}, {name}"


@pytest.mark.parametrize("change", [
    lambda p: p.add_(1), lambda p: p.data.add_(1), lambda p: setattr(p, "data", p + 1)])
def test_a_state_has_the_weights_with_which_its_step_began(change):
    """The program begins late to change its weights for the time of a step."""
    model = torch.nn.Sequential(*(torch.nn.Linear(3, 3) for _ in range(4)))
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    training, exact = Training(Model(Group(model), opt), opt, []), []
    for step in range(60):
        training.begin_step()
        with torch.no_grad():
            weights = [p.clone() for p in model.parameters()]
            for p in model.parameters() if step >= 20 else ():
                change(p)
            training.before_exchange()
            exact.append(training.is_exact())
            found = unpack(pack(training.state()))["weights"].values()
            same = all(map(torch.equal, found, weights))
            assert same or not exact[-1] or step < 30
            for p, weight in zip(model.parameters(), weights):
                p.copy_(weight - 0.1)
        training.after_step()
    assert all(exact[:20]) and all(exact[30:])


class Masked(torch.nn.Module):
    """Makes a mask when it needs a larger one. The program changes the other attributes."""

    def __init__(self, rank):
        super().__init__()
        self.layer, self.dropout = torch.nn.Linear(3, 3), torch.nn.Dropout(0.5)
        self.rank, self.temperature, self.hard = rank, 1.0, False
        self.inner = torch.nn.Module()
        self.inner.size, self.inner.mask = 0, None

    def forward(self, x):
        if len(x) > self.inner.size:
            self.inner.size, self.inner.mask = len(x), torch.ones(len(x), 3, requires_grad=True)
        return self.layer(x) * self.inner.mask[:len(x)] / self.temperature


def test_a_new_process_gets_the_attributes_that_the_program_has_changed():
    def start(rank):
        model = Masked(rank)
        opt = torch.optim.SGD(model.parameters(), lr=0.1)
        return model, Training(Model(Group(model), opt), opt, [])

    model, first = start(0)
    model(torch.ones(4, 3))
    model.temperature *= 0.9
    model.hard, model.dropout.p, model.count = True, 0.25, 3
    first.begin_step()
    model.temperature *= 0.9  # a new process repeats this step
    other, late = start(1)
    late.load(unpack(pack(first.state())))
    assert (other.rank, other.temperature, other.hard, other.dropout.p, other.count) == \
        (1, 0.9, True, 0.25, 3)
    assert other(torch.ones(2, 3)).shape == (2, 3) and other.inner.size == 2
    third, late_too = start(2)
    late_too.load(unpack(pack(late.state())))
    assert third.temperature == 0.9


@pytest.mark.parametrize("name", [".forward", ".layer", "layer.bias", "._forward_hooks",
                                  ".__dict__", "layer._private"])
def test_another_process_cannot_set_what_is_no_data_of_the_program(name):
    model = Masked(0)
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    training = Training(Model(Group(model), opt), opt, [])
    state, before = unpack(pack(training.state())), [dict(vars(part)) for part in model.modules()]
    training.load({**state, "attributes": {name: None}})
    assert [vars(part) for part in model.modules()] == before and model.layer.bias is not None


def shuffled(order):
    """A model with a fixed permutation and a mask, as in normalizing flows and sparse training."""
    model = torch.nn.Linear(3, 3)
    model.order = torch.nn.Parameter(torch.tensor(order), requires_grad=False)
    model.register_buffer("mask", torch.ones(3))
    opt = torch.optim.SGD([model.weight, model.bias], lr=0.1)
    return Training(Model(Group(model), opt), opt, [])


def test_frozen_parameters_with_the_same_elements_in_another_order_differ():
    state = unpack(pack(shuffled([0, 1, 2]).state()))
    assert shuffled([0, 1, 2]).difference(state) == ""
    assert "frozen parameter order is another one" in shuffled([2, 0, 1]).difference(state)
    del state["orders"]  # as in the states of earlier versions
    assert shuffled([0, 1, 2]).difference(state) == ""


def test_a_new_process_gets_a_frozen_parameter_that_the_program_has_shuffled():
    old, new = shuffled([0, 1, 2]), shuffled([0, 1, 2])
    old.model.module.order.copy_(torch.tensor([2, 0, 1]))
    state = unpack(pack(old.state()))
    assert new.difference(state) == ""
    new.load(state)
    assert new.model.module.order.tolist() == [2, 0, 1]


def test_a_frozen_parameter_may_be_one_element_of_a_table():
    """PyTorch calls such a tensor contiguous, although its stride is not 1."""
    model = torch.nn.Linear(3, 3)
    model.scale = torch.nn.Parameter(torch.arange(4.).view(1, 4)[:, 2], requires_grad=False)
    opt = torch.optim.SGD([model.weight, model.bias], lr=0.1)
    training = Training(Model(Group(model), opt), opt, [])
    model.scale += 1
    assert unpack(pack(training.state()))["frozen"]["scale"].tolist() == [3]


def test_masks_with_equally_many_ones_at_other_places_differ():
    def settings(zero):
        training = shuffled([0, 1, 2])
        training.model.module.mask[zero] = 0
        training.before_exchange(training.buffers.adopt())
        return training.settings()

    assert settings(0) == settings(0) != settings(1)


def test_a_process_with_a_model_that_was_not_pruned_is_told():
    def start():
        model = torch.nn.Sequential(torch.nn.Linear(3, 3))
        opt = torch.optim.SGD(model.parameters(), lr=0.1)
        return model, Training(Model(Group(model), opt), opt, [])

    (model, first), (_, late) = start(), start()
    torch.nn.utils.prune.l1_unstructured(model[0], "weight", 0.5)
    with pytest.raises(ValueError, match="such as 0.weight.* as in pruning, a new process must"):
        late.load(unpack(pack(first.state())))


def test_a_new_process_gets_small_lists_arrays_and_tensors(caplog):
    """Two modules use one list. Weights in a list, and what was computed from them, stay."""
    def start(number):
        model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Module())
        part = model[1]
        model.seen = part.seen = [1, {"mean": torch.ones(2)}]
        part.mean, part.range, part.late = np.zeros(3), torch.zeros(2, dtype=torch.bfloat16), None
        part.same, part.weights = [number], [model[0].weight]
        part.large = np.zeros(1 << 20)
        opt = torch.optim.SGD(model.parameters(), lr=0.1)
        return model, part, Training(Model(Group(model), opt), opt, [])

    def texts(part):
        return list(map(repr, (part.seen, part.mean, part.range, part.late)))

    model, part, first = start(0)
    part.seen[1]["mean"] *= 3
    part.seen.append((2.5, "text"))
    part.mean += 1
    part.range, part.late = part.range + 1, collections.deque([torch.ones(1)])
    part.loss = model[0].weight.sum()
    first.begin_step()
    right = texts(part)
    for _ in range(2):
        part.seen[1]["mean"] *= 3  # a new process repeats this step
        part.mean[0] = 7
        part.large += 1
        found, (other, new, late) = unpack(pack(first.state())), start(1)
        late.load(found)
        assert texts(new) == right and other.seen is new.seen
        assert new.same == [1] and new.weights[0] is other[0].weight and not hasattr(new, "loss")
        first, part = late, new  # which sends everything to a third process
        first.begin_step()
    assert caplog.text.count("the attribute 1.large changes, but is too large") == 0
    for _ in range(2):
        part.large += 1
        first.begin_step()
    assert caplog.text.count("the attribute 1.large changes, but is too large") == 1
