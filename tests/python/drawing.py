"""A program that prints its random numbers. `Workers` of workers.py starts this file."""

import os
import random
import threading

import numpy as np
import torch
import workers

import gradfold.torch as gt


def seed(number):
    torch.manual_seed(number), np.random.seed(number), random.seed(number)


def drawn():
    return [torch.rand(1, dtype=torch.float64).item(), np.random.rand(), random.random()]


def program(kind, address, job, rank=0, world_size=1, first_seed=0, loop="steps", stop=None,
            noise=False, steps=6, data_seed=None):
    """Prints the numbers of each step. kind: None for no gradfold; stop: a step, a place in it and
    a signal; noise: all workers have one seed, and add noise to the means; data_seed: of NumPy and
    Python"""
    def reach(step, place):
        if stop and [step, place] == stop[:2]:
            workers.wait_until(lambda: not any(
                thread.name.endswith("(_store)") for thread in threading.enumerate()), "a state")
            os.kill(os.getpid(), stop[2])

    seed(first_seed + rank * (not noise))
    if data_seed is not None:
        np.random.seed(data_seed), random.seed(data_seed)
    model = torch.nn.Linear(2, 1)
    opt = torch.optim.SGD(model.parameters(), lr=0.1)
    numbers = range(steps)
    if kind == "DistributedOptimizer":
        opt = gt.DistributedOptimizer(opt, model, address, job=job, rank=rank,
                                      world_size=world_size)
        numbers = opt.steps(steps) if loop == "steps" else range(opt.round, steps)
    elif kind == "ElasticOptimizer":
        opt = gt.ElasticOptimizer(opt, model, address, job=job, micro_batches=2, state_every=2,
                                  patience=0.1)
        numbers = opt.steps(steps) if loop == "steps" else range(opt.round, steps)
    elif kind == "DiLoCo":
        outer = gt.DiLoCo(opt, model, address, job=job, sync_every=2, overlap=False, grace=0)
        numbers = range(2 * outer.__enter__().round, steps)
    if loop == "steps" and kind != "DiLoCo":
        print("data", drawn())
    for step in numbers:
        reach(step, "begin")
        print("step", step, drawn())
        opt.zero_grad()
        for j in opt.mine() if kind == "ElasticOptimizer" else [0]:
            if kind == "ElasticOptimizer":
                print("micro-batch", step, j, drawn())
            model(torch.full((1, 2), 1.0 + rank)).sum().backward()
        reach(step, "means")
        if noise:
            model.bias.grad += torch.randn(1)
        opt.step()
    print("after", drawn())


if __name__ == "__main__":
    workers.main(program)
