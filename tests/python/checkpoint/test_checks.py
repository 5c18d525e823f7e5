"""gradfold's checks leave a healthy script alone, and name a difference before it does harm."""

import os
import re
import time

import pytest

torch = pytest.importorskip("torch")

from machines import Failure, die, weights_of  # noqa: E402
from starts import assert_same, start  # noqa: E402
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (  # noqa: E402
    checkpoint_wrapper,
)

from gradfold.torch import steps  # noqa: E402

dist, nn = torch.distributed, torch.nn


def begin(module_of=lambda: nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))):
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(module_of())
    torch.manual_seed(dist.get_rank())
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)


def learn(model, optimizer):
    optimizer.zero_grad()
    model(torch.randn(4, 3)).square().mean().backward()
    optimizer.step()


def warnings_in(run):
    return re.findall(r"gradfold: (?!saved|job .* resumed)(.*)", run.said)


# -- Ranks that do not stand at the same place ----------------------------------------------------


def rank_0_validates(again, dies=None):
    """Its first forward pass broadcasts the buffers, which the others do in their next step."""

    def validate():
        if dist.get_rank() == 0:
            with torch.no_grad():
                model.eval()(torch.ones(2, 3))
            model.train()

    model, optimizer = begin()
    validate()
    for step in steps(4, model, optimizer, every=2):
        if step == dies and not again:
            die()
        learn(model, optimizer)
        if step == 1:
            validate()
    return weights_of(model)


def test_a_rank_may_validate_alone_and_the_checkpoint_is_still_saved(address, name):
    run = start(address, name, 3, rank_0_validates, dies=2)
    assert "resumed from step 2" in run.said and not warnings_in(run)
    assert_same(run, start(address, f"{name}-calm", 3, rank_0_validates))


def streams_within_join(again):
    model, optimizer = begin(lambda: nn.Linear(3, 1))
    with model.join():
        for _ in zip(steps(100, model, optimizer, every=1), range(2 if dist.get_rank() else 8)):
            learn(model, optimizer)
    return weights_of(model)


def test_a_stream_may_end_early_within_join_and_the_user_hears_of_it(address, name):
    run = start(address, name, 2, streams_within_join)
    assert_same(run, start(address, None, 2, streams_within_join))
    [warning] = warnings_in(run)
    assert re.match("no checkpoint of job .* is being saved after step 2", warning)


def slow_rank(again):
    model, optimizer = begin()
    for step in steps(3, model, optimizer, every=1):
        if step == 1 and not again:
            die()
        learn(model, optimizer)
        time.sleep(3 if (step, dist.get_rank()) == (0, 1) else 0)  # as a long evaluation


def test_a_rank_that_is_only_slow_is_awaited(address, name):
    assert "resumed from step 1" in start(address, name, 2, slow_rank).said


def unused_parameter(again):
    model, optimizer = begin(lambda: nn.Sequential(nn.Linear(3, 1), nn.Linear(1, 1)))
    model.module.forward = model.module[0].forward
    for _ in steps(4, model, optimizer, every=1):
        learn(model, optimizer)


def test_the_error_of_pytorch_about_an_unused_parameter_appears(address, name):
    with pytest.raises(Failure, match="find_unused_parameters") as caught:
        start(address, name, 2, unused_parameter)
    assert "do not train the same model" not in str(caught.value)


# -- Differences ----------------------------------------------------------------------------------


def unfrozen_later(again):
    def with_frozen_layer():
        model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))
        model[0].requires_grad_(False)
        return model

    model, optimizer = begin(with_frozen_layer)
    for step in steps(4, model, optimizer, every=1):
        if step == 1:
            model.requires_grad_(True)
        learn(model, optimizer)


def test_the_error_about_different_ranks_names_a_parameter_that_was_frozen(address, name):
    with pytest.raises(Failure, match=r"0\.weight was frozen when DDP was built"):
        start(address, name, 2, unfrozen_later)


def differing(again, what):
    is_odd = os.environ["RANK"] == "1"
    if what == "version" and is_odd:
        torch.__version__ = type(torch.__version__)("2.99.0+cpu")
    if what == "rate":
        os.environ["GRADFOLD_SYNC_EVERY"] = "2"
    model, optimizer = begin()
    for step in steps(7 if what == "length" and is_odd else 8, model, optimizer):
        if what == "length":
            break
        if what == "rate" and is_odd and step == 1:
            optimizer.param_groups[0]["lr"] /= 2
        learn(model, optimizer)


@pytest.mark.parametrize(
    "what, warning",
    [
        ("version", r"rank 0 on \S+ has torch .*, but rank 1 on \S+ has 2.99.0\."),
        ("length", "rank 0 plans 8 steps, but rank 1 plans 7"),
        ("rate", "machine 0 has 0.1, and machine 1 has 0.05"),
    ],
)
def test_a_difference_is_named_once(address, name, what, warning):
    [line] = warnings_in(start(address, name, 2, differing, what=what))
    assert re.search(warning, line)


def wrapped(again, wrappers, stops=None):
    def module_of():
        block = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Dropout())
        block[0].requires_grad_(False)
        block.register_buffer("count", torch.zeros(()), persistent=False)
        block.scale = 1.0
        blocks.append(block)
        block = checkpoint_wrapper(block) if "recomputed" in wrappers else block
        block = torch.compile(block, backend="eager") if "block" in wrappers else block
        return nn.Sequential(block, nn.Linear(3, 1))

    blocks = []
    torch.compiler.set_stance("force_eager")  # only the names matter
    model, optimizer = begin(module_of)
    [block] = blocks
    model = torch.compile(model, backend="eager") if "whole" in wrappers else model
    for step in steps(5, model, optimizer, every=2):
        if step == stops:
            return None
        if step == 0:
            block[1].eval()
        block.scale, block.count = block.scale / 2, block.count + 1
        learn(model, optimizer)
    return weights_of(model), block.scale, block.count.item()


@pytest.mark.parametrize(
    "before, after", [("whole block", "recomputed"), ("recomputed", "whole"), ("", "block")]
)
def test_a_checkpoint_fits_with_other_wrappers(address, name, before, after):
    start(address, name, 2, wrapped, wrappers=before, stops=3)
    run = start(address, name, 2, wrapped, wrappers=after)
    assert "resumed from step 2" in run.said and not warnings_in(run)
    assert_same(run, start(address, None, 2, wrapped, wrappers=""))


# -- A range of machines --------------------------------------------------------------------------


def in_a_range(again, sharding, has_steps):
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    from gradfold._checkpoint import machine_range

    os.environ["GRADFOLD_MACHINE_RANGE"] = "1:2"
    machine_range.watch_wrappers()  # a worker has the variable from its start
    model, optimizer = begin(lambda: nn.Linear(3, 2))
    if sharding == "FSDP2":
        model = fully_shard(nn.Linear(3, 2), mesh=dist.init_device_mesh("cpu", (2,)))
        optimizer = torch.optim.SGD(model.parameters())
    if sharding == "FSDP1":
        FullyShardedDataParallel(nn.Linear(3, 2), device_id=torch.device("cpu"))
    if sharding == "ZeRO":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD)
    for _ in steps(1, model, optimizer) if has_steps else range(1):
        learn(model, optimizer)


@pytest.mark.parametrize(
    "sharding, has_steps", [("FSDP2", True), ("FSDP2", False), ("FSDP1", False), ("ZeRO", True)]
)
def test_a_range_of_machines_is_refused_for_a_sharded_training(address, name, sharding, has_steps):
    with pytest.raises(Failure, match=f"cannot use --nnodes 1:2 with {sharding}.* --nnodes 2"):
        start(address, name, 2, in_a_range, sharding=sharding, has_steps=has_steps)
