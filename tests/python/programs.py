"""Training programs as people write them, for tests that start and kill real processes. `Workers`
of workers.py starts this file.
"""

import contextlib
import time

import workers


def model_of(seed, width):
    import torch
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(6, width), torch.nn.Dropout(0.3),
                               torch.nn.Linear(width, 2))


def loss_of(model):
    """Draws the batch from the random numbers of the process."""
    import torch
    return (model(torch.randn(8, 6)) - 1).square().mean()


def add_noise(model, generator=None):
    """Changes the mean gradients."""
    import torch
    for p in model.parameters():
        p.grad.add_(torch.randn(p.shape, generator=generator), alpha=0.1)


def noisy(kind):
    """An optimizer that adds random numbers to the weights, as Langevin dynamics does."""
    import torch

    class Noisy(kind):
        @torch.no_grad()
        def step(self, closure=None):
            super().step()
            for group in self.param_groups:
                for p in group["params"]:
                    p.add_(torch.randn_like(p), alpha=0.01)

    return Noisy


@contextlib.contextmanager
def other_weights(opt, model, way):
    """During the block, the weights are binary, or those that SAM uses for its second pass."""
    import torch
    weights = [p.detach().clone() for p in model.parameters()]
    if way == "sam":
        loss_of(model).backward()
        with torch.no_grad():
            for p in model.parameters():
                p.add_(p.grad, alpha=0.2)
        opt.zero_grad()
    for p in model.parameters() if way == "binary" else ():
        p.data.copy_(p.data.sign())  # PyTorch does not count this change
    print("other weights in step", opt.round)
    yield
    for p, weight in zip(model.parameters(), weights):
        p.data.copy_(weight)


def train_distributed(opt, model, steps, delay, way, hold):
    import torch
    for step in opt.steps(steps):
        opt.zero_grad()
        with other_weights(opt, model, way):
            if step == hold:
                workers.wait_for_signal()
            time.sleep(delay)
            loss_of(model).backward()
        add_noise(model, torch.Generator().manual_seed(step))
        time.sleep(delay)
        opt.step()
        print("step", step + 1)


def train_elastic(opt, model, steps, delay):
    for step in opt.steps(steps):
        for _ in opt.mine():
            time.sleep(delay)
            loss_of(model).backward()
        add_noise(model)
        opt.step()
        print("step", step + 1)


def train(kind, address, job, rank, world_size, steps=20, closes=True, delay=0.0, width=8,
          lr=0.05, way="", hold=None):
    """Prints "joined at STEP", "step N" for each step, and "weights HASH" at the end.

    closes: with a `with` block; way: of other_weights(); hold: the step in which the worker waits
    for a signal"""
    import torch
    from processes import sha_of

    import gradfold.torch
    model = model_of(rank, width)
    inner = noisy(torch.optim.Adam)(model.parameters(), lr=lr)
    if kind == "DistributedOptimizer":
        opt = gradfold.torch.DistributedOptimizer(inner, model, address, job=job, rank=rank,
                                                  world_size=world_size)
    else:
        opt = gradfold.torch.ElasticOptimizer(inner, model, address, job=job, micro_batches=4)
    print("joined at", opt.round)
    with opt if closes else contextlib.nullcontext():
        if kind == "DistributedOptimizer":
            train_distributed(opt, model, steps, delay, way, hold)
        else:
            train_elastic(opt, model, steps, delay)
    print("weights", sha_of(model))


if __name__ == "__main__":
    workers.main(train)
