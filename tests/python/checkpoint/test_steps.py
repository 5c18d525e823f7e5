"""gradfold.torch.steps(). The oracle is the same program with range(), without a failure."""

import os
import random
import re

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import stores  # noqa: E402
from machines import Failure, die, weights_of  # noqa: E402
from starts import assert_same, start  # noqa: E402
from torch.nn.utils import prune  # noqa: E402

from gradfold._checkpoint.manager import SaveSchedule  # noqa: E402
from gradfold.torch import log, steps  # noqa: E402

dist, nn = torch.distributed, torch.nn


def test_without_the_launcher_it_is_a_range():
    assert steps(3, nn.Linear(1, 1), None, {}) == range(3)
    with pytest.raises(TypeError, match="cannot checkpoint a DataLoader"):
        steps(3, torch.utils.data.DataLoader([1]))


@pytest.mark.parametrize("step_seconds, state_seconds", [(0.01, 2), (1, 0.5), (30, 0.1)])
def test_states_take_three_percent_of_the_time_and_few_meetings(step_seconds, state_seconds):
    interval, seconds, meetings, states, total = SaveSchedule(0, None), 0.0, 0, 0, 200_000
    for step in range(1, total):
        seconds += step_seconds * (100 if step == 1 else 1)  # the first step compiles
        if step >= interval.next_check:
            meetings += 1
            if interval.is_due(step, seconds):
                states, seconds = states + 1, 0.0
                interval.after_save(step, 300 if states == 5 else state_seconds)  # a lost server
    share = states * state_seconds / (total * step_seconds)
    assert share == pytest.approx(min(0.03, state_seconds / step_seconds), rel=0.15)
    assert meetings < states + 20


def join():
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    return int(os.environ.get("RANK", 0))


class Loader:
    """Like a StatefulDataLoader: only a new iterator takes the loaded state."""

    def __init__(self, rank):
        self.next, self._iterator = 100 * rank, None

    def __iter__(self):
        torch.rand(1)  # as a DataLoader, for the seeds of its workers
        self._iterator = self._batches(self.next)
        return self._iterator

    def _batches(self, number):
        while True:
            self.next = number = number + 1
            yield np.sin(number)

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


def everything(again, kind, dies=None):
    """A training that depends on all that a state has. Returns what it ends with."""
    rank = join()
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(0.3), nn.Linear(5, 5), nn.Linear(5, 3)
    )
    model[0].requires_grad_(False)
    last, norm, scale = model[4], model[1], nn.Parameter(torch.ones(()))
    if kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        fully_shard(model[3], mesh=mesh)
        fully_shard(model, mesh=mesh)
    else:
        model = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
    if kind == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        opt = ZeroRedundancyOptimizer([*model.parameters()][2:], torch.optim.AdamW, lr=0.05)
    else:
        opt = torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], 0.05)
    own = torch.optim.SGD([scale], 0.1, 0.9)
    schedule = torch.optim.lr_scheduler.LambdaLR(opt, lambda step: 1 / (1 + step))
    torch.manual_seed(rank), random.seed(rank), np.random.seed(rank)
    noise = [torch.Generator().manual_seed(rank), np.random.default_rng(rank), random.Random(rank)]
    loader, sums = Loader(rank), {"loss": 0.0}
    for step, shift in zip(
        steps(12, model, opt, own, schedule, *noise, loader, sums, every=5), loader
    ):
        if step == dies and not again:
            die()
        if step == 2:
            norm.eval()
        x = (
            torch.randn(6, 4)
            + torch.rand(4, generator=noise[0])
            + shift
            + (random.gauss(0, 1) + np.random.randn() + noise[1].random() + noise[2].random())
        )
        loss = (model(x) * scale - 1).square().mean()
        loss.backward()
        sums["loss"] += loss.item()
        if step % 2:  # so the checkpoint of step 5 waits for one step
            opt.step(), own.step(), schedule.step(), opt.zero_grad(), own.zero_grad()
    return weights_of(model), scale.item(), sums, torch.rand(1).item(), last.training


@pytest.mark.parametrize("kind", ["ddp", "zero", "fsdp2"])
def test_a_new_start_ends_with_the_bits_of_a_plain_range(address, name, kind):
    right = start(address, None, 2, everything, kind=kind)
    found = start(address, name, 2, everything, kind=kind, dies=8)
    assert_same(found, right)
    assert re.findall(r"gradfold: (?!saved)(.*?)(?: \(.*)?\n", found.said) == [
        f"job '{name}' resumed from step 6"
    ]
    ended = start(address, name, 2, everything, kind=kind, dies=10)
    assert_same(ended, right)
    assert "resumed from step 11" in ended.said and "differs" not in ended.said
    if kind != "ddp":
        with pytest.raises(Failure, match="sharded over a different number of ranks"):
            start(address, name, 3, everything, kind=kind)


def simple(
    again,
    dies=None,
    total=6,
    width=3,
    frozen=3,
    rate=0.1,
    base=0,
    drift=0.0,
    same_data=False,
    more=None,
    stops=None,
):
    """Each step has the same 6 samples with any number of ranks."""
    rank, size = join(), int(os.environ.get("WORLD_SIZE", 1))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, width), nn.Linear(width, 1))
    model.base = nn.Parameter(torch.full((frozen,), float(base)), requires_grad=False)
    trained = nn.parallel.DistributedDataParallel(model) if size > 1 else model
    opt = torch.optim.SGD(model.parameters(), rate, 0.5)
    for step in steps(total, trained, opt, more, every=2):
        if step == dies and not again:
            die()
        if step == stops:
            return None
        x = torch.randn(6, 3, generator=torch.Generator().manual_seed(step))
        opt.zero_grad()
        trained(x[0 if same_data else rank :: size]).square().mean().backward()
        opt.step()
        log(step=torch.tensor(step), rank=rank)
        model[1].weight.data *= 1 + rank * drift
    return weights_of(model)


@pytest.mark.parametrize("size", [1, 3])
def test_ddp_goes_on_with_another_number_of_ranks(address, name, size):
    start(address, name, 2, simple, stops=5)
    found = start(address, name, size, simple)
    assert f"continues with {size} ranks instead of 2" in found.said
    np.testing.assert_allclose(
        found.results, start(address, None, 1, simple).results * size, atol=1e-6
    )


def test_a_checkpoint_that_does_not_fit_is_refused(address, name):
    start(address, name, 1, simple, stops=3)
    for other, said in [
        ({"width": 4}, "the parameter 0.bias differs"),
        ({"base": 1}, "frozen parameter base has different values"),
        ({"more": {}}, "different objects"),
    ]:
        with pytest.raises(Failure, match=f"ValueError: cannot resume job .*{said}.*--fresh"):
            start(address, name, 1, simple, **other)


def with_scheduler(again, how):
    opt = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)
    scheduler = None if how == "absent" else torch.optim.lr_scheduler.StepLR(opt, 1)
    list(steps(1, opt, Loader(join()), {}, scheduler if how == "passed" else None))


@pytest.mark.parametrize("how", ["absent", "passed", "forgotten"])
def test_only_a_forgotten_scheduler_gets_a_warning(address, name, how):
    said = start(address, name, 1, with_scheduler, how=how).said
    assert ("the optimizer has a scheduler" in said) == (how == "forgotten")


def with_variables(again, dies=None):
    torch.manual_seed(0)
    model, scale = nn.Linear(2, 1), nn.Parameter(torch.ones(()))
    model.register_buffer("count", torch.zeros(()), persistent=False)
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    mean, zero, losses = torch.zeros(1, 2), torch.zeros(()), []
    variables = {
        "scale": scale,
        "deep": [{"mean": mean}],
        "losses": losses,
        "sum": zero,
        "best": model.state_dict(),
    }
    opt = torch.optim.SGD([*model.parameters(), scale], 0.1)
    for step in steps(6, model, opt, variables, every=2):
        if step == dies and not again:
            die()
        if step == 1:
            variables["best"] = {key: one.clone() for key, one in model.state_dict().items()}
        opt.zero_grad()
        (loss := (model(torch.ones(2)) * variables["scale"] - 3).square().sum()).backward()
        opt.step()
        mean.lerp_(model.weight.detach(), 0.1), losses.append(loss.item()), model.count.add_(1)
        variables["sum"] = variables["sum"] + loss.detach()
        model.cache = torch.cat([model.cache, model.count[None]])
    return losses, [
        one.tolist()
        for one in (
            scale,
            mean,
            zero,
            variables["sum"],
            *model.buffers(),
            variables["best"]["weight"],
            model.weight,
        )
    ]


def with_replaced_buffers(again, dies=None):
    """Two buffers begin as one tensor, one as the weight, and one is a cache with a size."""
    torch.manual_seed(0)
    model, zero = nn.Linear(2, 1), torch.zeros(2)
    for key, first in (
        ("one", zero),
        ("two", zero),
        ("before", model.weight.detach()),
        ("cache", torch.ones(1)),
    ):
        model.register_buffer(key, first, persistent=False)
    model.cached, variables = 1, {"grid": torch.ones(1).expand(2)}
    for step in steps(6, model, variables, every=2):
        if step == dies and not again:
            die()
        model.one, model.two, size = model.one + 1, model.two + 2, 3 if step == 3 else 1
        model.before = model.weight.detach().clone()
        if size != model.cached:
            model.cache, model.cached = torch.ones(size), size
        model.weight.data += model.cache.sum() * variables["grid"]
    return [one.tolist() for one in (*model.buffers(), model.weight)]


@pytest.mark.parametrize("program", [with_variables, with_replaced_buffers])
def test_variables_with_two_names_and_non_persistent_buffers_continue(address, name, program):
    found = start(address, name, 1, program, dies=4)
    assert_same(found, start(address, None, 1, program))
    assert "resumed from step 4" in found.said


def resized(again):
    join()
    summed, sent, stored = torch.ones(4), torch.ones(4), torch.ones(4)
    dist.all_reduce(summed), dist.broadcast(sent, 0), list(steps(1, {"stored": stored}))
    return [len(one.resize_(100)) for one in (summed, sent, stored)]


def test_tensors_can_be_resized_after_collectives_and_states(address, name):
    assert start(address, name, 2, resized).results == [[100] * 3] * 2


def without_seed(again):
    """As Trainer with PEFT: a frozen head has random weights, and the seed comes after them."""
    torch.seed()
    model = nn.Sequential(
        nn.Embedding.from_pretrained(torch.ones(500, 2)),
        nn.Linear(2, 1).requires_grad_(False),
        nn.Linear(1, 1),
    )
    torch.manual_seed(0)
    for _ in steps(2, model):
        pass
    return weights_of(model)


def test_a_model_that_is_built_without_a_seed_continues(address, name):
    assert_same(*(start(address, name, 1, without_seed) for _ in range(2)))


def test_one_state_stays_with_shared_weights_once_and_no_frozen_ones(address, name):
    start(address, name, 3, simple, width=20_000, frozen=1_000_000, rate=1e-5)
    [file] = stores.directory(name).glob("*/*-final-*.ckpt")
    stored = file.stat().st_size
    once = 3 * 4 * 5 * 20_000  # weights, momentum and gradients
    assert once < stored < 1.1 * once


def test_replicas_are_compared(address, name):
    found = start(address, name, 2, simple, drift=2e-7)
    assert found.said.count("1.weight differs between ranks by rounding") == 1
    assert np.array_equal(*found.results)
    with pytest.raises(Failure, match="after 2 steps, 1.weight of rank 1 differs from that of"):
        start(address, f"{name}-more", 2, simple, drift=1e-3)


def test_equal_data_gets_one_warning(address, name):
    said = start(address, name, 2, simple, same_data=True).said
    assert said.count("the ranks 0, 1 had the same data") == 1


def test_a_state_that_cannot_be_stored_ends_no_training(address, name):
    said = start(address, name, 1, simple, more={"variable": range(3)}).said
    assert len(re.findall("cannot save a checkpoint .*send a range.* continues", said)) == 1


class Layers(nn.Sequential):
    pass


def changing(again, dies=None):
    """Prunes a layer, and changes attributes: two modules begin with one tensor."""
    torch.manual_seed(0)
    model = Layers(nn.Linear(3, 3), nn.Linear(3, 1))
    model[0].scale = model[1].scale = torch.ones(())
    model.size, model._cache = 0, None
    opt = torch.optim.SGD(model.parameters(), 0.1)
    for step in steps(8, model, opt, every=2):
        if step == dies and not again:
            die()
        if step == 5:
            prune.random_unstructured(model[0], "weight", 0.5)
        if model.size == 0:
            model.size, model._cache = 3, torch.ones(3)
        model[0].scale, model[1].scale = model[0].scale * 0.9, model[1].scale * 0.8
        opt.zero_grad()
        (model(model._cache * model[0].scale) * model[1].scale).square().sum().backward()
        opt.step()
    return weights_of(model)


def test_a_new_start_gets_attributes_and_repeats_a_pruning(address, name):
    found = start(address, name, 1, changing, dies=7)
    assert_same(found, start(address, None, 1, changing))
    assert "resumed from step 4" in found.said and "the loop has added or removed" in found.said


def several_loops(again, dies=None):
    """Two folds of two epochs. The second epoch stops early. Returns the weights after each."""
    found = []
    torch.manual_seed(0)
    for fold in range(2):
        model = nn.Linear(3, 1)
        opt = torch.optim.Adam(model.parameters(), 0.1)
        for epoch in range(2):
            for step in steps(5, model, opt, every=2):
                if (fold, epoch, step) == dies and not again:
                    die()
                if (epoch, step) == (1, 3):
                    break
                model(torch.randn(3)).square().backward()
                opt.step()
            found.append(weights_of(model))
    return found


def test_the_program_between_loops_sees_what_it_saw_the_first_time(address, name):
    found = start(address, name, 1, several_loops, dies=(1, 0, 3))
    assert_same(found, start(address, None, 1, several_loops))
    assert re.findall(r"from step (\d)", found.said) == ["4", "2", "2"]


def uneven(again, dies=None):
    rank = join()
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Linear(3, 1))
    opt = torch.optim.SGD(model.parameters(), 0.1)
    loop = steps(7 - 3 * rank, model, opt, every=1)
    with model.join():
        for step in loop:
            if step == dies and not again:
                die()
            opt.zero_grad()
            model(torch.randn(3) + rank).square().backward()
            opt.step()
    return weights_of(model)


def test_ranks_may_have_different_numbers_of_steps(address, name):
    found = start(address, name, 2, uneven, dies=6)
    assert_same(found, start(address, None, 2, uneven))
    assert "resumed from step 3" in found.said


def misused(again, how):
    loader = Loader(0)
    if how == "loader":
        iter(loader)
    for _ in steps(2, loader):
        steps(2)


@pytest.mark.parametrize(
    "how, said",
    [("nested", "inside of another one"), ("loader", r"call iter\(loader\) after steps")],
)
def test_what_a_new_start_would_get_wrong_is_refused(address, name, how, said):
    with pytest.raises(Failure, match=said):
        start(address, name, 1, misused, how=how)
