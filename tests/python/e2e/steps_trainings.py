"""Trainings for test_steps.py. Each function runs in a process of its own."""

import hashlib
import os
import random
import signal
import time

import numpy as np
import torch
from torch import nn
from torch.utils import data

ROWS, ACCUMULATION = 90, 4  # with batches of 4, an epoch has 6 steps, and the last one is short


def table():
    return torch.randn(ROWS, 6, generator=torch.Generator().manual_seed(1))


class Rows(data.Dataset):
    """Adds noise from all kinds of generators, as an augmentation does."""

    def __init__(self, noise=0.1):
        self.values, self.noise, self.generator = table(), noise, np.random.default_rng()
        self.loads = 0

    def __len__(self):
        return ROWS

    def __getitem__(self, row):
        self.loads += 1
        shift = random.random() + np.random.rand() + self.generator.random()
        return self.values[row] + self.noise * (torch.randn(6) + shift)


class Stream(data.IterableDataset):
    def __init__(self, noise=0.1):
        self.rows = Rows(noise)

    def __iter__(self):
        process = data.get_worker_info()
        first, stride = (process.id, process.num_workers) if process else (0, 1)
        return (self.rows[row] for row in range(first, ROWS, stride))


def prepared(loader):
    import accelerate

    return accelerate.Accelerator(cpu=True).prepare(loader)


def with_batch_sampler(rows):
    sampler = data.BatchSampler(data.RandomSampler(rows, generator=torch.Generator()), 4, False)
    return data.DataLoader(rows, batch_sampler=sampler, collate_fn=torch.stack)


LOADERS = {
    "shuffled": lambda: data.DataLoader(Rows(), 4, shuffle=True),
    "processes": lambda: data.DataLoader(
        Rows(), 4, shuffle=True, num_workers=2, persistent_workers=True
    ),
    "weighted sampler": lambda: data.DataLoader(
        Rows(), 4, sampler=data.WeightedRandomSampler(range(ROWS), ROWS)
    ),
    "distributed sampler": lambda: data.DataLoader(
        Rows(), 4, sampler=data.DistributedSampler(range(ROWS), 1, 0)
    ),
    "batch sampler": lambda: with_batch_sampler(Rows()),
    "no batching": lambda: data.DataLoader(table().split(5), batch_size=None),
    "stream": lambda: data.DataLoader(Stream(), 4),
    "stream with processes": lambda: data.DataLoader(
        Stream(), 4, num_workers=2, drop_last=True, multiprocessing_context="fork"
    ),
    "accelerate": lambda: prepared(data.DataLoader(Rows(), 4, shuffle=True)),
    "accelerate with a stream": lambda: prepared(data.DataLoader(Stream(), 4)),
}
LOADERS_WITHOUT_NOISE = {
    "indexed": lambda: data.DataLoader(Rows(0), 4),
    "processes": lambda: data.DataLoader(Rows(0), 4, num_workers=2),
    "whole steps": lambda: data.DataLoader(Stream(0), 11, drop_last=True),
    "no batching": lambda: data.DataLoader(table().split(5), batch_size=None),
    "a list": lambda: list(table().split(5)),
}


def new_model(dropout=0.0):
    torch.manual_seed(0)
    layers = [nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 1)]
    model = nn.Sequential(*layers)
    model[0].bias.requires_grad_(False)
    return model, torch.optim.SGD(model.parameters(), 0.05, momentum=0.5)


def loss_of(model, rows):
    return (model(rows[:, 1:])[:, 0] - rows[:, 0]).square().mean()


def hash_of(model):
    bits = b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())
    return hashlib.sha256(bits).hexdigest()


def train(job, loader_name, result, dies_in=None, waits_in=None):
    """Writes the hash of the model to `result`.

    Args:
        dies_in: The process kills itself in that step.
        waits_in: In that step, the worker creates `result`.waits, and then goes on slowly.
    """
    from gradfold.torch import Steps

    torch.set_num_threads(1)
    model, optimizer = new_model(dropout=0.2)
    loader = LOADERS[loader_name]()
    state = {"optimizer": optimizer}
    steps = Steps(model, loader, ACCUMULATION, state, job=job, checkpoint_every=4)
    for step in steps.until(epochs=4):
        for rows in steps.batches():
            if step == dies_in:
                os.kill(os.getpid(), signal.SIGKILL)
            steps.backward(loss_of(model, rows.mul_(2)))  # a batch may be computed twice
        optimizer.step()
        if step == waits_in:
            result.with_suffix(".waits").touch()
        if waits_in is not None and step >= waits_in:
            time.sleep(0.2)
    result.write_text(hash_of(model))
