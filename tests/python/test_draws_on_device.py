"""Random numbers of the simulated accelerator."""

import simulated
from simulated import DEVICE, batch, sha_of, torch

import gradfold.torch as gt
from gradfold.torch._objects import Objects
from gradfold.torch._state import pack, unpack


class Rounding(torch.optim.SGD):
    """Draws on the device, as stochastic rounding does."""

    @torch.no_grad()
    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            parameter.add_(torch.rand_like(parameter), alpha=0.01)


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Dropout(0.5)).to(DEVICE)


def distributed(rank, dies, address, job):
    """Each worker seeds only its device."""
    model = network()
    opt = gt.DistributedOptimizer(Rounding(model.parameters(), lr=0.1), model, address, job=job,
                                  rank=rank, world_size=2)
    torch.simgpu.manual_seed(100 + rank)
    for step in opt.steps(5):
        if dies and step == 3:
            simulated.die()
        opt.zero_grad()
        model(batch(step, rank, DEVICE)).square().mean().backward()
        opt.step()
    return sha_of(model.parameters()), torch.rand(1, device=DEVICE).item()


def plain(rank):
    model = network()
    torch.simgpu.manual_seed(100 + rank)
    for step in range(5):
        model(batch(step, rank, DEVICE))
    return torch.rand(1, device=DEVICE).item()


def test_dropout_is_that_of_each_worker_and_rounding_is_common(address, name):
    (first, drawn), (second, other) = simulated.with_restart(distributed, address, name)
    assert first == second and [drawn, other] == simulated.together(plain, 2)


def elastic(rank, address, job):
    model = network()
    opt = gt.ElasticOptimizer(Rounding(model.parameters(), lr=0.1), model, address, job=job,
                              micro_batches=4)
    for step in opt.steps(5):
        torch.rand(1 + rank, device=DEVICE)
        for j in opt.mine():
            model(batch(step, j, DEVICE)).square().mean().backward()
        opt.step()
    return sha_of(model.parameters())


def test_elastic_weights_do_not_depend_on_the_processes(address, name):
    alone = simulated.call(elastic, 7, address, f"{name}-alone")
    assert simulated.together(elastic, 2, address, name) == [alone, alone]


def draws_after_a_load():
    objects = Objects([network()])
    state = unpack(pack(objects.state()))
    first = torch.rand(3, device=DEVICE).tolist()
    objects.load(state, is_own=True)
    return first == torch.rand(3, device=DEVICE).tolist()


def test_a_state_of_steps_has_the_generator_of_the_device():
    assert simulated.call(draws_after_a_load)
