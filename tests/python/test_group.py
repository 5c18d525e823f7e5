# Tests _shards.py.
"""gradfold/torch/_group.py: the processes of DDP or FSDP2 are one worker."""

import contextlib
import copy
import os

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import gradfold.torch as gt  # noqa: E402
from loops import data  # noqa: E402
from machines import Failure, die, run_machines, the_one, weights_of  # noqa: E402

SIZES = (2, 1)  # processes of the two machines
STEPS, EVERY = 12, 3
current = pytest.mark.skipif(not hasattr(torch.amp, "GradScaler"), reason="needs PyTorch 2")
both = pytest.mark.parametrize("inside", ["ddp", pytest.param("fsdp2", marks=current)])


def network(norm=torch.nn.LayerNorm):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(6, 7), torch.nn.Tanh(), torch.nn.Linear(7, 5),
                                norm(5), torch.nn.Linear(5, 3))
    model[0].weight.requires_grad_(False)
    return model


def optimizer_of(model):
    opt = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return opt, torch.optim.lr_scheduler.StepLR(opt, 2, 0.8)


def wrapped(inside, machine, model):
    """Returns the model in its group, and the number of this process among those of all groups."""
    if "RANK" not in os.environ:
        return model, 2 * machine
    torch.distributed.init_process_group("gloo")
    if inside == "ddp":
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        torch.distributed.fsdp.fully_shard(model[2])
        torch.distributed.fsdp.fully_shard(model)
    return model, 2 * machine + torch.distributed.get_rank()


def loss_of(model, step, processes):
    return sum((model(data(step, j)) - 0.5).square().mean() for j in processes) / len(processes)


def evaluate(model):
    with torch.no_grad():
        model.eval()(data(0, 0))
    model.train()


def clip(model):
    torch.nn.utils.clip_grad_value_(model.parameters(), 0.1)


def clip_norm(model):
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)


def every_step(machine, again, inside, dies=(), norm=torch.nn.LayerNorm, overflow=None, clip=clip):
    model, process = wrapped(inside, machine, network(norm))
    opt, schedule = optimizer_of(model)
    scalers = [] if overflow is None else [torch.amp.GradScaler("cpu")]
    own = torch.Generator().manual_seed(process)
    numbers = [torch.rand(1, generator=own) for _ in range(STEPS)]
    torch.manual_seed(process)
    with gt.DistributedOptimizer(opt, model, accumulate=2, stateful=[schedule, *scalers]) as opt:
        for step in opt.steps(STEPS):
            if machine in dies and step == 5 and not again:
                die()
            assert torch.rand(1) == numbers[step], "each process goes on with its random numbers"
            opt.zero_grad()
            for half in range(2):
                quiet = half == 0 and hasattr(model, "no_sync")
                with model.no_sync() if quiet else contextlib.nullcontext():
                    loss = loss_of(model, 2 * step + half, [process]) / 2
                    loss = loss * 1e38 if (step, process) == (overflow, 1) else loss
                    (scalers[0].scale(loss) if scalers else loss).backward()
            for scaler in scalers:
                scaler.unscale_(opt)
            clip(model)
            if scalers:
                scalers[0].step(opt)
                scalers[0].update()
            else:
                opt.step()
            schedule.step()
            evaluate(model)
    return weights_of(model)


def every_step_alone(overflow=None):
    model = network()
    opt, schedule = optimizer_of(model)
    for step in range(STEPS):
        opt.zero_grad()
        (sum(loss_of(model, 2 * step + half, range(3)) for half in range(2)) / 2).backward()
        clip(model)
        if step != overflow:
            opt.step()
        schedule.step()
    return weights_of(model)


@both
@pytest.mark.parametrize("dies", [(0,), (1,), (0, 1)], ids=str)
def test_machines_of_different_size_train_like_one_process(address, name, inside, dies):
    found = the_one(run_machines(address, name, SIZES, every_step, inside=inside, dies=dies))
    np.testing.assert_allclose(found, every_step_alone(), atol=1e-5)


@both
@current
def test_all_skip_the_step_in_which_one_process_overflows(address, name, inside):
    found = the_one(run_machines(address, name, SIZES, every_step, inside=inside, overflow=3))
    np.testing.assert_allclose(found, every_step_alone(overflow=3), atol=1e-5)


@both
def test_all_processes_have_the_same_buffers(address, name, inside):
    the_one(run_machines(address, name, (2, 2), every_step, inside=inside, dies=(1,),
                         norm=torch.nn.BatchNorm1d, clip=clip_norm))


@current
def test_norms_of_different_shards_do_not_let_machines_drift_in_silence(address, name):
    """See findings/clipping_depends_on_the_shards.sh. Rounding may also hide the difference."""
    try:
        the_one(run_machines(address, name, SIZES, every_step, inside="fsdp2", clip=clip_norm))
    except Failure as failure:
        assert "needs equally many processes" in str(failure)


def diloco(machine, again, inside, dies=(), overlap=False):
    model, process = wrapped(inside, machine, network())
    opt, schedule = optimizer_of(model)
    seen = []
    with gt.DiLoCo(opt, model, rounds=STEPS // EVERY, sync_every=EVERY, wire="f32", min_workers=2,
                   outer_momentum=0, overlap=overlap, fragments=1 + overlap,
                   grace=1, stateful=[schedule]) as outer:
        while not outer.done:
            if machine in dies and outer.round >= 1 and not again:
                die()
            opt.zero_grad()
            loss_of(model, len(seen), [process]).backward()
            opt.step()
            schedule.step()
            seen.append(weights_of(model))
            evaluate(model)
    return np.array([*seen, weights_of(model)])


@both
def test_each_process_counts_in_a_round_of_diloco(address, name, inside):
    models = [network(), network()]
    optimizers = [optimizer_of(model) for model in models]
    for step in range(STEPS):
        for model, (opt, schedule), processes in zip(models, optimizers, ([0, 1], [2])):
            opt.zero_grad()
            loss_of(model, step, processes).backward()
            opt.step()
            schedule.step()
        large, small = (copy.deepcopy(model.state_dict()) for model in models)
        for model in models if (step + 1) % EVERY == 0 else ():
            model.load_state_dict({key: (2 * large[key] + small[key]) / 3 for key in large})
    found = run_machines(address, name, SIZES, diloco, inside=inside)
    np.testing.assert_allclose(the_one([one[-1] for one in found]), weights_of(models[0]),
                               atol=1e-5)


@both
def test_a_machine_takes_results_in_one_step_and_returns_after_its_death(address, name, inside):
    found = run_machines(address, name, SIZES, diloco, inside=inside, dies=(0,), overlap=True)
    the_one(found[:2])
    the_one([one[-1] for one in found])


def misuse(machine, again, how):
    model, process = wrapped("ddp", machine, network())
    if how == "a part outside":
        model = torch.nn.Sequential(model, torch.nn.Linear(3, 3))
    opt, _ = optimizer_of(model)
    if how == "elastic":
        gt.ElasticOptimizer(opt, model, micro_batches=2)
    if how == "no rank":
        del os.environ["GRADFOLD_RANK"]
    place = {"rank": process, "world_size": 2} if how == "own ranks" else {}
    opt = gt.DistributedOptimizer(opt, model, **place)
    if how == "no_sync":
        with model.no_sync():
            loss_of(model, 0, [process]).backward()
        opt.step()
    opt.weight = 1 + process
    loss_of(model, 0, [process]).backward()


@pytest.mark.parametrize("how, said", [
    ("a part outside", "wrap the whole model"), ("elastic", "without DDP and FSDP2"),
    ("no rank", "set GRADFOLD_RANK"), ("own ranks", "the number of their machine"),
    ("own weights", "the same opt.weight"), ("no_sync", "has not averaged")])
def test_misuse_is_refused(address, name, how, said):
    with pytest.raises(Failure, match=f"Error: .*{said}"):
        run_machines(address, name, (2,), misuse, how=how)
