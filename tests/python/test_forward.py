# Tests _buffers.py, _attributes.py.
"""Models whose forward pass changes something beside the gradients.

The models are random stacks of modules as other packages write them.
"""

import random
import re

import pytest

torch = pytest.importorskip("torch")
import torch.nn.utils.prune  # noqa: E402

import gradfold  # noqa: E402
from loops import build, draw, nothing, run_workers, stop_others, train  # noqa: E402

torch.set_num_threads(1)
WIDTH = 6


class Codebook(torch.nn.Module):
    """Moves its entries towards the data, and writes them through `.data`."""

    def __init__(self):
        super().__init__()
        self.register_buffer("entries", torch.randn(3, WIDTH))

    def forward(self, x):
        nearest = torch.cdist(x.detach(), self.entries).argmin(1)
        found = x + (self.entries[nearest] - x).detach() * 0.5
        for i in nearest.unique().tolist():
            self.entries.data[i] = 0.9 * self.entries[i] + 0.1 * x.detach()[nearest == i].mean(0)
        return found


class Range(torch.nn.Module):
    """Observes the smallest and the largest value, as quantization does."""

    def __init__(self):
        super().__init__()
        self.register_buffer("low", torch.tensor(float("inf")))
        self.register_buffer("high", torch.tensor(float("-inf")))

    def forward(self, x):
        self.low = torch.minimum(self.low, x.detach().min())
        self.high = torch.maximum(self.high, x.detach().max())
        return (x - self.low) / (self.high - self.low)


class Counter(torch.nn.Module):
    """Counts large values, and notes that it was called."""

    def __init__(self):
        super().__init__()
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("called", torch.tensor(False))

    def forward(self, x):
        self.count += (x > 0.3).sum()
        self.called.fill_(True)
        return x * (1 + self.count / 1000)


class Late(torch.nn.Module):
    """Begins to average when a program calls `begin()`."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.zeros(WIDTH))
        self.begun = False

    def forward(self, x):
        if self.begun:
            self.mean.lerp_(x.detach().mean(0), 0.1)
        return x - self.mean


class LateNorm(torch.nn.BatchNorm1d):
    """Uses constant averages at first, as programs do that begin with a trained model."""

    def __init__(self):
        super().__init__(WIDTH)
        self.begun = False

    def forward(self, x):
        self.train(self.begun)
        return super().forward(x)


class Constant(torch.nn.Module):
    """A mask and a table that never change."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mask", torch.full((50, 50), -torch.inf).triu(1))
        self.register_buffer("table", torch.arange(5000.))

    def forward(self, x):
        return x + self.table[1]


def norm_of(wrap):
    return lambda: wrap(torch.nn.Linear(WIDTH, WIDTH))


CHANGING = (Codebook, Range, Counter, Late, LateNorm, lambda: torch.nn.BatchNorm1d(WIDTH),
            norm_of(torch.nn.utils.spectral_norm),
            norm_of(torch.nn.utils.parametrizations.spectral_norm))


def stack_of(seed):
    """Returns a random model."""
    def make():
        choice = random.Random(seed)
        some = [choice.choice((*CHANGING, Constant))() for _ in range(choice.randint(1, 4))]
        return torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), *some, torch.nn.Linear(WIDTH, 3))

    return build(make, seed)


def begin_late(model, when):
    """Returns a function for each step, which lets the late modules begin."""
    def before(step):
        for module in model:
            if hasattr(module, "begun"):
                module.begun = step >= when

    return before


def state_of(model):
    return {name: value.clone() for name, value in model.state_dict().items()}


def assert_equal(states, seed):
    for other in states[1:]:
        different = [name for name in other if not torch.equal(other[name], states[0][name])]
        assert not different, f"seed {seed}: {different}"


@pytest.mark.parametrize("attempt", range(6))
def test_all_workers_end_with_the_buffers_of_worker_0(address, name, attempt):
    seed = draw.randrange(10**6)

    def work(number):
        model = stack_of(seed)
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        train("DistributedOptimizer", address, name, number, 2, model, inner, 9,
              before=begin_late(model, seed % 7))
        return state_of(model)

    assert_equal(run_workers(2, work), seed)


@pytest.mark.parametrize("attempt", range(6))
def test_buffers_do_not_depend_on_the_number_of_processes(address, name, attempt):
    seed = draw.randrange(10**6)

    def play(processes):
        def work(number):
            model = stack_of(seed)
            inner = torch.optim.SGD(model.parameters(), lr=0.01)
            train("ElasticOptimizer", address, f"{name}-{processes}", number, 4, model, inner, 9,
                  before=begin_late(model, seed % 7))
            return state_of(model)

        return run_workers(processes, work)

    assert_equal([*play(1), *play(2), *play(3)], seed)


@pytest.mark.parametrize("make", CHANGING[:4] + CHANGING[6:])  # it averages those of BatchNorm
def test_diloco_names_the_buffer_that_changes(address, name, make):
    """In the first step in which the buffer changes."""
    when = draw.randrange(4)
    model = build(lambda: torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), Constant(), make()))
    names = [key for key, _ in model.named_buffers() if key[0] == "2"]
    inner = torch.optim.SGD(model.parameters(), lr=0.01)
    seen = []
    with pytest.raises(ValueError, match="changes the buffer ({}), which would differ".format(
            "|".join(names))):
        train("DiLoCo", address, name, 0, 1, model, inner, 9, before=begin_late(model, when),
              after=seen.append)
    assert len(seen) == (when if hasattr(model[2], "begun") else 0)


def test_diloco_refuses_a_mask_that_the_program_makes_in_a_step(address, name):
    """Pruning makes one from the weights, which differ between machines. A cache is not saved."""
    model, seen = torch.nn.Sequential(torch.nn.Linear(WIDTH, WIDTH), torch.nn.ReLU()), []

    def before(step):
        seen.append(step)
        if step == 1:
            model[1].register_buffer("cache", torch.ones(2), persistent=False)
        if step == 3:
            torch.nn.utils.prune.l1_unstructured(model[0], "weight", 0.5)

    with pytest.raises(ValueError, match="changes the buffer 0.weight_mask, which would differ"):
        train("DiLoCo", address, name, 0, 1, model, torch.optim.SGD(model.parameters(), lr=0.01), 9,
              before=before)
    assert seen == [0, 1, 2, 3]


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ElasticOptimizer"])
def test_constant_buffers_are_not_sent(address, name, client, kind):
    """Constant has 30,000 bytes. The job's rounds tell how many bytes arrived."""
    seen = []

    def note(_):
        seen.extend(found.bytes for found in client.describe(name).rounds)

    def work(number):
        model = build(lambda: torch.nn.Sequential(
            torch.nn.Linear(WIDTH, WIDTH), Constant(), torch.nn.BatchNorm1d(WIDTH)))
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        train(kind, address, name, number, 2, model, inner, 6,
              after=note if number == 0 else nothing)

    run_workers(2, work)
    assert 0 < max(seen) < 5000


@pytest.mark.parametrize("kind, error", [
    ("DistributedOptimizer", "its weights differ in 0.weight .* as in Embedding"),
    ("ElasticOptimizer", "the forward pass has changed the weights of 0.weight, as it happens in")])
def test_an_embedding_that_limits_its_norms_is_noticed(address, name, client, kind, error):
    def loss_of(model, step, j):
        words = torch.randint(9, (4,), generator=torch.Generator().manual_seed(10 * step + j))
        return model(words).square().mean()

    def work(number):
        model = build(lambda: torch.nn.Sequential(torch.nn.Embedding(9, WIDTH, max_norm=0.5),
                                                  torch.nn.Linear(WIDTH, 3)))
        inner = torch.optim.SGD(model.parameters(), lr=0.01)
        try:
            train(kind, address, name, number, 2, model, inner, 9, loss=loss_of)
        except RuntimeError as failure:
            stop_others(client, name)
            return str(failure)
        except gradfold.NotFound:
            return ""
        return "not noticed"

    found = [text for text in run_workers(2, work) if text]
    assert found and all(re.search(error, text) for text in found), found


class FromData(torch.nn.Module):
    """Sets its weights from the first batch, as ActNorm does."""

    def __init__(self):
        super().__init__()
        self.scale = torch.nn.Parameter(torch.zeros(WIDTH))

    def forward(self, x):
        if not self.scale.any():
            self.scale.data.copy_(1 / x.detach().std(0))
        return self.scale * x


@pytest.mark.parametrize("called", [False, True])
@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ElasticOptimizer"])
def test_a_layer_that_sets_its_weights_needs_data_before_the_training(
        address, name, client, kind, called):
    def work(number):
        model = build(lambda: torch.nn.Sequential(FromData(), torch.nn.Linear(WIDTH, 3)))
        if called:
            model(torch.randn(9, WIDTH))
        try:
            train(kind, address, name, number, 2, model,
                  torch.optim.SGD(model.parameters(), lr=0.01), 9)
        except RuntimeError as failure:
            stop_others(client, name)
            return str(failure)
        except gradfold.NotFound:
            return ""
        return "good"

    found = run_workers(2, work)
    if called:
        assert found == ["good"] * 2
    else:
        assert "as ActNorm does, call the model once" in "".join(found)


class Longest(torch.nn.Module):
    """Notes a number as an attribute, which is no buffer."""

    def __init__(self, kind):
        super().__init__()
        self.kind, self.seen = kind, 1 if kind == "number" else torch.ones(())

    def forward(self, x):
        if self.kind != "constant":
            self.seen = self.seen + 1
        return x * self.seen


@pytest.mark.parametrize("kind, warnings", [("number", 2), ("tensor", 2), ("constant", 0)])
def test_a_changed_attribute_is_told_once(address, name, caplog, kind, warnings):
    """Each process tells it. Its weights depend on who has computed which micro-batch."""
    def work(number):
        model = torch.nn.Sequential(Longest(kind), torch.nn.Linear(WIDTH, 1))
        inner = torch.optim.SGD(model.parameters(), lr=1e-9)
        train("ElasticOptimizer", address, name, number, 2, model, inner, 10)

    run_workers(2, work)
    told = [text for text in caplog.messages if "changes the attribute 0.seen" in text]
    assert len(told) <= warnings and bool(told) == bool(warnings), told


class Centered(torch.nn.Module):
    """Makes a buffer from its first batch."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", None)

    def forward(self, x):
        if self.center is None:
            self.center = x.detach().mean(0)
        return x - self.center


@pytest.mark.parametrize("kind", ["DistributedOptimizer", "ElasticOptimizer"])
@pytest.mark.parametrize("called", [False, True])
def test_a_buffer_that_is_made_during_the_training_is_told_once(address, name, caplog, kind,
                                                                called):
    model = torch.nn.Sequential(Centered(), torch.nn.Linear(WIDTH, 1))
    if called:
        model(torch.ones(2, WIDTH))
    train(kind, address, name, 0, 1, model, torch.optim.SGD(model.parameters(), lr=0.01), 4)
    assert caplog.text.count("the buffer 0.center was made after") == (not called)


@pytest.mark.parametrize("kind, told", [("SyncBatchNorm", 1), ("BatchNorm1d", 0)])
def test_synchronous_batch_norm_without_a_process_group_is_told(address, name, caplog, kind, told):
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), getattr(torch.nn, kind)(2))
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    gradfold.torch.DistributedOptimizer(inner, model, address, rank=0, world_size=1,
                                        job=name).close()
    assert caplog.text.count("SyncBatchNorm shares its statistics only") == told
