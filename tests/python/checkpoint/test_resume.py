"""What a restart means for steps(): new options, a repeated step, and what the checkpoint lacks."""

import math
import os
import re
import signal
import time

import pytest

torch = pytest.importorskip("torch")

import stores  # noqa: E402
from machines import Failure, die, weights_of  # noqa: E402
from starts import assert_same, start  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook  # noqa: E402
from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: E402
from torch.optim import lr_scheduler  # noqa: E402

from _gradfold_startup import messages  # noqa: E402
from gradfold._cli.checkpoints import export  # noqa: E402
from gradfold.torch import steps  # noqa: E402

dist, nn = torch.distributed, torch.nn


def build():
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    torch.manual_seed(int(os.environ.get("RANK", 0)))
    return nn.parallel.DistributedDataParallel(model) if dist.is_initialized() else model


def learn(model, optimizer, batch=None, factor=1.0):
    batch = torch.randn(8, 8) if batch is None else batch
    optimizer.zero_grad()
    loss = (model(batch) - factor * batch[:, :1]).square().mean()
    loss.backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)  # so the total norm is always the same
    optimizer.step()
    return loss.item()


def warnings_in(run):
    return re.findall(r"(?m)^gradfold: (?!saved|job .* resumed|because of --resume)(.*)", run.said)


# -- New options ----------------------------------------------------------------------------------

SCHEDULES = {
    "none": lambda opt, total: None,
    "cosine": lambda opt, total: lr_scheduler.CosineAnnealingLR(opt, total),
    "linear": lambda opt, total: lr_scheduler.LambdaLR(opt, lambda step: 1 - step / total),
    "one_cycle": lambda opt, total: lr_scheduler.OneCycleLR(opt, opt.defaults["lr"], total),
    "warm_up": lambda opt, total: lr_scheduler.SequentialLR(
        opt, [lr_scheduler.LinearLR(opt), lr_scheduler.CosineAnnealingLR(opt, total - 2)], [2]
    ),
    "plateau": lambda opt, total: lr_scheduler.ReduceLROnPlateau(opt, patience=2),
}


def scheduled(again, schedule, total, lr, decay=0.0, resume=False):
    """Returns the options of the optimizer in each step of this attempt."""
    os.environ["GRADFOLD_IS_RESUME_GIVEN"] = "1" if resume else ""
    model, options = build(), {}
    optimizer = torch.optim.SGD(model.parameters(), lr, momentum=0.9, weight_decay=decay)
    scheduler = SCHEDULES[schedule](optimizer, total)
    for step in steps(total, model, optimizer, scheduler):
        options[step] = [optimizer.param_groups[0][k] for k in ("lr", "momentum", "weight_decay")]
        learn(model, optimizer)
        if scheduler:
            scheduler.step(*[1.0] if schedule == "plateau" else [])
    return options


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_after_resume_a_finished_run_goes_on_with_the_new_schedule(address, name, schedule):
    start(address, name, 1, scheduled, schedule=schedule, total=6, lr=0.1)
    new = {"schedule": schedule, "total": 12, "lr": 0.03, "decay": 0.01}
    [expected] = start(address, None, 1, scheduled, **new).results
    for first_step in (6, 11):  # the second time, the options are no longer new
        run = start(address, name, 1, scheduled, resume=True, **new)
        assert run.results == [{i: pytest.approx(expected[i]) for i in range(first_step, 12)}]
        assert ("continues with lr = " in run.said) == (first_step == 6) and not warnings_in(run)


def test_without_resume_the_old_options_stay_and_the_new_ones_are_named(address, name):
    start(address, name, 1, scheduled, schedule="none", total=3, lr=0.1)
    for resume, lr in (False, 0.1), (True, 0.2):
        run = start(address, name, 1, scheduled, schedule="none", total=3, lr=0.2, resume=resume)
        assert run.results[0][2][0] == lr and "lr = 0.2 instead of 0.1" in run.said


def two_stages(again, first, signalled=False):
    os.environ["GRADFOLD_IS_RESUME_GIVEN"] = "1"
    list(steps(first, {}))
    if signalled:
        messages.tell(messages.Signalled(signal.SIGTERM))
    return list(steps(3, {}, every=1))


def test_a_later_loop_does_not_hide_what_has_happened_to_an_earlier_one(address, name):
    assert "saves no" in start(address, name, 1, two_stages, first=2, signalled=True).said
    assert start(address, name, 1, two_stages, first=2).results == [[0, 1, 2]]
    assert "replaces what an earlier loop" in start(address, name, 1, two_stages, first=4).said


def folds(again):
    for target in (1.0, -1.0)[again:]:  # after the restart, the script skips the first one
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for step in steps(4, model, optimizer, every=9):
            learn(model, optimizer, factor=target)
            if (target, step) == (-1, 1):
                die()


def test_a_loop_does_not_finish_with_the_checkpoint_of_one_that_was_skipped(address, name):
    with pytest.raises(Failure, match="must not skip those that have finished"):
        start(address, name, 1, folds)


# -- The end of the loop --------------------------------------------------------------------------


def killed_after_the_loop(again):
    model = build()
    optimizer = torch.optim.Adam(model.parameters())
    for epoch in steps(10, model, optimizer, every=100):  # noqa: B007
        loss = learn(model, optimizer)
    if "GRADFOLD_JOB" in os.environ and not again:
        die()
    return epoch, loss, weights_of(model)


def counted(again):
    return list(steps(4, {}, every=9))


def test_an_unreadable_file_is_not_passed_over_but_a_deleted_one_is(address, name):
    start(address, name, 1, counted)
    [path] = stores.directory(name).glob("generation*/step3-*.ckpt")
    path.unlink()
    path.mkdir()  # which not even root can read as a file
    with pytest.raises(Failure, match="UnreadableCheckpoint: cannot read .*step3"):
        start(address, name, 1, counted)
    path.rmdir()
    run = start(address, name, 1, counted)
    assert run.results == [[]] and "only its final checkpoint is left" in run.said


def test_the_last_step_is_repeated_and_the_export_has_the_final_weights(address, name, tmp_path):
    run = start(address, name, 2, killed_after_the_loop)
    assert_same(run, start(address, None, 2, killed_after_the_loop))
    assert "resumed from step 9" in run.said and not warnings_in(run)
    assert len(list(stores.directory(name).glob("*/*.ckpt"))) == 2
    export(["-o", str(tmp_path / "model.pt"), str(stores.directory(name))])
    exported = torch.cat([t.flatten() for t in torch.load(tmp_path / "model.pt").values()])
    assert exported.tolist() == run.results[0][2].tolist()


def with_a_bad_batch(again):
    model = build()
    model.module.mask = nn.Parameter(torch.tensor(-math.inf))  # was never finite
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in steps(12, model, optimizer, every=2):
        is_bad = step == 5 and "GRADFOLD_JOB" in os.environ and not again
        loss = learn(model, optimizer, factor=math.nan if is_bad else 1.0)
        if step == 9 and math.isnan(loss):
            die()
    return weights_of(model)


def test_weights_that_are_not_finite_replace_no_checkpoint(address, name):
    run = start(address, name, 2, with_a_bad_batch)
    assert_same(run, start(address, None, 2, with_a_bad_batch))
    assert "resumed from step 4" in run.said and run.said.count("has become NaN") == 1


# -- What a checkpoint lacks ----------------------------------------------------------------------

best_of_the_module = 0.0


def improve():
    global best_of_the_module
    best_of_the_module += 1


def forgetful(again, fault, dies=True):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0)
    if fault == "hook":
        state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2)
        model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    loader = torch.utils.data.DataLoader([0], num_workers=1, persistent_workers=fault == "loader")
    data = torch.randn(10, 8, 8)
    stream = iter(data)
    step, loss, best, last_time = 0, 0.0, math.inf, time.time()
    for step in steps(10, model, optimizer, None if fault == "rate" else scheduler, every=4):
        if step == 6 and dies and not again:
            die()
        scheduler.step(1.0 if fault == "rate" else -step - 1)
        loss = learn(model, optimizer, next(stream) if fault == "data" else data[step])
        last_time = max(last_time, time.time())
        if fault == "variable" and loss < best:
            best = loss
        if fault == "global":
            improve()
    return len(loader)


@pytest.mark.parametrize(
    "fault, warning",
    [
        (None, None),
        ("rate", "the repeated step 4 differs .* learning rates"),
        ("data", "the repeated step 4 differs .* different norms"),
        ("hook", "the repeated step 4 differs .* PowerSGD"),
        ("loader", "persistent_workers"),
        ("variable", r"had changed: best = [\d.]+\. To"),
        ("global", r"had changed: best_of_the_module = 4\. To"),
    ],
)
def test_only_a_resumed_run_warns_of_what_its_checkpoint_lacks(address, name, fault, warning):
    assert not warnings_in(start(address, f"{name}-calm", 2, forgetful, fault=fault, dies=False))
    found = warnings_in(start(address, name, 2, forgetful, fault=fault))
    assert len(found) == bool(warning) and all(re.search(warning, line) for line in found)


# -- Replicas, in scripts without steps() ---------------------------------------------------------


def plain(again, difference):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    module = nn.Sequential(nn.Linear(8, 4), nn.Linear(4, 1))
    if difference == "ignored":
        nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(
            module, ["1.weight", "1.bias"]
        )
    model = nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    if difference == "sharded optimizer":
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
    if difference == "own shards":
        optimizer = torch.optim.SGD(list(model.parameters())[rank::2], 0.1)
    if difference == "loaded weights" and rank == 0:
        module[1].bias.data += 1
    if difference == "loaded optimizer" and rank == 0:
        optimizer.state[module[1].bias]["momentum_buffer"] = torch.ones(1)
    if difference == "local steps":
        with model.no_sync():
            return learn(model, optimizer)
    model(torch.randn(8)).backward()
    optimizer.step()
    print("the script would save its checkpoint now", flush=True)


@pytest.mark.parametrize("difference", ["loaded weights", "loaded optimizer"])
def test_no_rank_gets_past_a_first_step_with_other_weights(address, name, difference):
    with pytest.raises(Failure, match="after the first step, 1.bias of rank 1 differs") as caught:
        start(address, name, 2, plain, difference=difference)
    assert "would save its" not in str(caught.value)


@pytest.mark.parametrize(
    "difference", ["ignored", "sharded optimizer", "own shards", "local steps"]
)
def test_replicas_may_differ_on_purpose(address, name, difference):
    assert not warnings_in(start(address, name, 2, plain, difference=difference))
