"""States and signals of a training whose model is on a device. The oracle is the same training on
the CPU, or without a failure."""

import functools
import os
import signal

import gpus
import pytest
import ranks
import stores
from gpus import DEVICE, torch
from server import wait_until
from tensors import batch, sha_of

import gradfold.torch as gt
from gradfold._checkpoint.serialization import pack, unpack
from gradfold._checkpoint.state.state_dict import TrainingState, with_replica

nn = torch.nn


class Average:
    """Keeps the tensors that it loads, as EMAModel of diffusers does. `late` begins without one."""

    def __init__(self, model):
        self.state = {
            "weights": [one.detach().clone() for one in model.parameters()],
            "late": None,
            "host": torch.zeros(2),
        }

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


def launched(device, address, job, dies):
    if job:
        os.environ.update(GRADFOLD_SERVER=address, GRADFOLD_JOB=job)
        stores.use(job)
    model, opt, average = tempered(device)
    variables = {"hidden": None}
    for step in gt.steps(7, model, opt, average, variables, every=2):
        if dies and step == 5:
            gpus.die()
        x = batch(step, 0, device)
        variables["hidden"] = x if step == 0 else x + variables["hidden"] / 2
        opt.zero_grad()
        loss_of(model, variables["hidden"]).backward()
        opt.step()
        after_step(model, average)
    return outcome(model, average)


def test_attributes_and_averages_are_resumed_on_their_devices(address, name):
    assert gpus.call(launched, DEVICE, address, name, True) is None
    assert gpus.call(launched, DEVICE, address, name, False) == gpus.call(
        launched, "cpu", address, None, False
    )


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
    gpus.run(
        functools.partial(interrupted, tmp_path / "ended"),
        [1, 1],
        far.where,
        name,
        seconds=10 * ranks.SECONDS,
    )
    assert (tmp_path / "ended").exists()


def lazy(address, job):
    import torch._lazy.ts_backend

    torch._lazy.ts_backend.init()
    os.environ.update(GRADFOLD_SERVER=address, GRADFOLD_JOB=job)
    stores.use(job)
    torch.distributed.init_process_group(
        "gradfold", store=torch.distributed.HashStore(), rank=0, world_size=1
    )
    model = nn.Linear(4, 4).to("lazy")
    opt = torch.optim.SGD(model.parameters(), 0.1)
    for call in (
        lambda: gt.steps(1, model, opt),
        lambda: torch.distributed.all_reduce(model.weight.detach()),
    ):
        with pytest.raises(TypeError, match="cannot use the device 'lazy'"):
            call()


def test_a_device_that_only_records_operations_is_refused(address, name):
    gpus.call(lazy, address, name)


def draws_twice():
    objects = TrainingState([nn.Linear(8, 8).to(DEVICE)])
    state = unpack(pack(with_replica(*objects.state_dict())))
    first = torch.rand(3, device=DEVICE).tolist()
    objects.load_state_dict(state, is_own=True)
    return first, torch.rand(3, device=DEVICE).tolist()


def test_a_checkpoint_has_the_rng_state_of_the_device():
    first, second = gpus.call(draws_twice)
    assert first == second
