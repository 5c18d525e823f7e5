# Tests _devices.py, _attributes.py, _stop.py, _interrupt.py.
"""States and signals of a training whose model is on a device. The oracle is the same training on
the CPU, or without a failure."""

import functools
import logging
import os
import signal
import threading
import time

import pytest
import ranks
import simulated
from server import wait_until
from simulated import DEVICE, batch, sha_of, torch

import gradfold.torch as gt
from gradfold.torch._parts import Parts

nn = torch.nn


class Average:
    """Keeps the tensors that it loads, as EMAModel of diffusers does. `late` begins without one."""

    def __init__(self, model):
        self.state = {"weights": [one.detach().clone() for one in model.parameters()],
                      "late": None, "host": torch.zeros(2)}

    def update(self, model):
        for average, one in zip(self.state["weights"], model.parameters()):
            average.lerp_(one.detach(), 0.1)
        late = self.state["late"]
        self.state["late"] = model.bias.detach() + (0 if late is None else late)
        self.state["host"] += torch.ones(2)

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state

    def tensors(self):
        return [*self.state["weights"], self.state["late"], self.state["host"]]


def tempered(device):
    torch.manual_seed(0)
    model = nn.Linear(8, 8).to(device)
    model.written, model.replaced, first, second = (torch.ones(8, device=device) for _ in range(4))
    model.pair, model.host = (first, {"second": second}), None
    return model, torch.optim.SGD(model.parameters(), 0.1), Average(model)


def loss_of(model, x):
    scale = model.written * model.replaced * model.pair[0] * model.pair[1]["second"]
    return (model(x) * scale).square().mean()


def after_step(model, average):
    model.written.data.mul_(0.9)
    model.replaced = model.replaced * 0.9
    model.pair = model.pair[0] * 0.9, model.pair[1]
    model.pair[1]["second"].data.mul_(0.9)
    model.host = torch.ones(2) + (0 if model.host is None else model.host)
    average.update(model)


def outcome(model, average):
    return sha_of([*model.parameters(), model.written, model.host, *average.tensors()])


def restarted(rank, dies, device, address, job):
    model, inner, average = tempered(device)
    opt = gt.DistributedOptimizer(inner, model, address, job=job, rank=rank, world_size=2,
                                  stateful=[average])
    for step in opt.steps(7):
        if dies and step == 4:
            simulated.die()
        opt.zero_grad()
        loss_of(model, batch(step, rank, device)).backward()
        opt.step()
        after_step(model, average)
    return outcome(model, average)


def undisturbed(rank, *arguments):
    return restarted(rank, False, *arguments)


def test_a_restarted_worker_gets_attributes_and_averages_on_their_devices(address, name):
    right = simulated.together(undisturbed, 2, "cpu", address, f"{name}-cpu")
    assert simulated.with_restart(restarted, DEVICE, address, name) == right


def elastic(device, address, job, total):
    model, inner, average = tempered(device)
    opt = gt.ElasticOptimizer(inner, model, address, job=job, micro_batches=2, state_every=3,
                              stateful=[average])
    for step in opt.steps(total):
        for j in opt.mine():
            loss_of(model, batch(step, j, device)).backward()
        opt.step()
        after_step(model, average)
    return outcome(model, average)


def test_a_later_elastic_process_gets_them(address, name):
    simulated.call(elastic, DEVICE, address, name, 5)
    assert simulated.call(elastic, DEVICE, address, name, 7) == \
        simulated.call(elastic, "cpu", address, f"{name}-cpu", 7)


def diloco(address, job, rounds):
    model, inner, average = tempered(DEVICE)
    with gt.DiLoCo(inner, model, address, job=job, rounds=rounds, sync_every=2, overlap=False,
                   grace=0.01, stateful=[average]) as outer:
        while not outer.done:
            loss_of(model, batch(0, 0, DEVICE)).backward()
            inner.step()
            after_step(model, average)
    return sha_of([model.written, model.replaced, model.pair[0], average.state["host"]])


def test_a_later_diloco_worker_gets_them(address, name):
    simulated.call(diloco, address, name, 2)
    assert simulated.call(diloco, address, name, 3) == \
        simulated.call(diloco, address, f"{name}-whole", 3)


def launched(device, address, job, dies):
    if job:
        os.environ.update(GRADFOLD_START="1", GRADFOLD_SERVER=address, GRADFOLD_JOB=job)
    model, opt, average = tempered(device)
    variables = {"hidden": None}
    for step in gt.steps(7, model, opt, average, variables, every=2):
        if dies and step == 5:
            simulated.die()
        x = batch(step, 0, device)
        variables["hidden"] = x if step == 0 else x + variables["hidden"] / 2
        opt.zero_grad()
        loss_of(model, variables["hidden"]).backward()
        opt.step()
        after_step(model, average)
    return outcome(model, average)


def test_a_new_start_of_steps_gets_them(address, name):
    assert simulated.call(launched, DEVICE, address, name, True) is None
    assert simulated.call(launched, DEVICE, address, name, False) == \
        simulated.call(launched, "cpu", address, None, False)


def checkpoint(path):
    model, opt, average = tempered(DEVICE)
    after_step(model, average)
    opt.param_groups[0]["lr"] = torch.tensor(0.1, device=DEVICE)
    gt.save_checkpoint(path, model, opt, average=average.state_dict())
    model, opt, average = tempered(DEVICE)
    average.load_state_dict(gt.load_checkpoint(path, model, opt)["average"])
    return [one.device.type for one in (opt.param_groups[0]["lr"], *average.tensors())]


def test_the_tensors_of_a_checkpoint_come_back_on_their_devices(tmp_path):
    assert simulated.call(checkpoint, str(tmp_path / "file")) == [DEVICE] * 4 + ["cpu"]


def with_attributes(address, job, count):
    """Returns the waits in a step, and the warnings until a forward pass has written to `.data`."""
    said = []
    logging.getLogger("gradfold").addFilter(lambda record: said.append(record.getMessage()))
    model = nn.Linear(8, 8).to(DEVICE)
    for i in range(count):
        setattr(model, f"scale{i}", [torch.ones(2, device=DEVICE)])
    opt = gt.ElasticOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, address, job=job,
                              micro_batches=1, state_every=63)
    steps, waits = opt.steps(20), []
    for step in range(17):
        with torch.simgpu.counting() as counted:
            next(steps)
            for j in opt.mine():
                model(batch(step, j, DEVICE)).sum().backward()
                if step == 9 and count:
                    model.scale1[0].data.add_(1)
            opt.step()
            for i in range(count):
                getattr(model, f"scale{i}")[0].mul_(0.9)
        waits.append(counted.waits)
    return waits[6], said


def test_attributes_are_watched_without_a_wait_in_a_step(address, name):
    waits, [said] = simulated.call(with_attributes, address, name, 10)
    assert (waits, []) == simulated.call(with_attributes, address, f"{name}-none", 0)
    assert "the forward pass changes the attribute scale1" in said


def moved(rank, device, address, job):
    """As in a program that calls prepare() of Accelerate after it has made the optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
    opt = gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, address,
                                  job=job, rank=rank, world_size=2)
    model.to(device)
    for step in opt.steps(3):
        opt.zero_grad()
        model(batch(step, rank, device)).square().mean().backward()
        nn.utils.clip_grad_value_(model.parameters(), 0.01)
        opt.step()
        model.cpu().to(device)  # as for torch.save()
    return sha_of(model.state_dict().values())


def test_the_model_may_move_to_the_device_after_the_optimizer_was_made(address, name):
    assert simulated.together(moved, 2, DEVICE, address, name) == \
        simulated.together(moved, 2, "cpu", address, f"{name}-cpu")


def shared(rank, address, job):
    """Autograd gives both parameters of worker 0 one gradient."""
    a, b = model = nn.ParameterList([torch.zeros(4), torch.zeros(4)]).to(DEVICE)
    with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, address, job=job,
                                 rank=rank, world_size=2):
        sums = a.view(2, 2) * 3 if rank else a.view(2, 2) + b.view(2, 2)
        (sums * torch.ones(2, 2, device=DEVICE)).sum().backward()
        return a.grad[0].item(), b.grad[0].item()


def test_gradients_that_share_memory_get_their_own_means(address, name):
    assert simulated.together(shared, 2, address, name) == [(2, 0.5)] * 2


def signalled(rank, address, job, number):
    """Worker 1 dies in step 30, and worker 0 gets a signal while it waits."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    model = nn.Linear(8, 8, bias=False).to(DEVICE)
    with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, address, job=job,
                                 rank=rank, world_size=2, timeout=10 * ranks.SECONDS) as opt:
        if number is None:
            return opt.round
        try:
            for step in opt.steps(100):
                if step == 30 and rank == 1:
                    simulated.die()
                if step == 30:
                    model.weight.register_hook(
                        lambda _: threading.Timer(0.3, os.kill, (os.getpid(), number)).start())
                opt.zero_grad()
                model(batch(step, rank, DEVICE)).square().mean().backward()
                opt.step()
        except KeyboardInterrupt:
            time.sleep(0.1)  # a second KeyboardInterrupt would end the program's handler
    return opt.round, torch.autograd.is_multithreading_enabled()


def test_ctrl_c_ends_the_wait_for_a_dead_worker(address, name):
    assert simulated.together(signalled, 2, address, name, signal.SIGINT) == [(30, True), None]


def test_sigterm_in_the_wait_for_a_dead_worker_stores_the_state(address, client, name):
    with simulated.Process(signalled, 1, address, name, signal.SIGTERM), \
            simulated.Process(signalled, 0, address, name, signal.SIGTERM) as first, \
            pytest.raises(AssertionError, match="the exit status is -15"):
        first.result()
    assert Parts(name).states.numbers(client)[0] == 30
    assert simulated.together(signalled, 2, address, name, None) == [30, 30]


def interrupted(ended, rank):
    """Rank 1 stays away from the backward pass."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8, bias=False).to(DEVICE))
    if rank == 0:
        model.module.weight.register_hook(lambda _: os.kill(os.getpid(), signal.SIGINT))
        with pytest.raises(KeyboardInterrupt), pytest.raises(RuntimeError):
            model(batch(0, rank, DEVICE)).sum().backward()
        ended.touch()
    wait_until(ended.exists, "the end of the backward pass", ranks.SECONDS)
    os._exit(0)


def test_ctrl_c_ends_the_wait_of_ddp_for_another_rank(far, name, tmp_path):
    simulated.with_backend(functools.partial(interrupted, tmp_path / "ended"), [1, 1], far.where,
                           name, seconds=10 * ranks.SECONDS)
    assert (tmp_path / "ended").exists()


def lazy(address, job, path):
    import torch._lazy.ts_backend
    torch._lazy.ts_backend.init()
    os.environ.update(GRADFOLD_START="1", GRADFOLD_SERVER=address, GRADFOLD_JOB=job)
    torch.distributed.init_process_group("gradfold", store=torch.distributed.HashStore(), rank=0,
                                         world_size=1)
    model = nn.Linear(4, 4).to("lazy")
    opt = torch.optim.SGD(model.parameters(), 0.1)
    for call in (lambda: gt.DistributedOptimizer(opt, model, rank=0, world_size=1),
                 lambda: gt.ElasticOptimizer(opt, model, micro_batches=1),
                 lambda: gt.DiLoCo(opt, model), lambda: gt.steps(1, model, opt),
                 lambda: gt.save_checkpoint(path, model, opt),
                 lambda: torch.distributed.all_reduce(model.weight.detach())):
        with pytest.raises(TypeError, match="cannot use the device 'lazy'"):
            call()


def test_a_device_that_only_records_operations_is_refused(address, name, tmp_path):
    simulated.call(lazy, address, name, str(tmp_path / "file"))
    assert not list(tmp_path.iterdir())
