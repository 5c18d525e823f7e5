"""Datasets and loaders for test_steps_data.py. A spawned process can import them from here."""

import itertools
import multiprocessing
import random

import numpy as np
import torch
from torch.utils import data

ROWS = 48
GLOBAL_GENERATOR = np.random.default_rng()


class Rows(data.Dataset):
    """The first number of a row is its index, and the second is random."""

    shift = 0

    def __len__(self):
        return ROWS

    def noise(self):
        return random.random() + np.random.rand() + torch.rand(()).item()

    def __getitem__(self, row):
        return torch.tensor([row, self.noise() + self.shift])


class CountedRows(Rows):
    """Counts the loads of each row in all forked processes."""

    def __init__(self):
        self.loads = multiprocessing.get_context("fork").Array("i", ROWS)

    def __getitem__(self, row):
        with self.loads.get_lock():
            self.loads[row] += 1
        return super().__getitem__(row)


class RowsWithGlobalGenerator(Rows):
    def noise(self):
        return GLOBAL_GENERATOR.random()


class RowsWithLateGenerator(Rows):
    """Gets its generator from `create_generator`, or else creates it for its first row."""

    generator = None

    def noise(self):
        self.generator = self.generator or np.random.default_rng()
        return self.generator.random()


def two_parts_with_late_generators():
    """A process that begins with the second part never creates the first one's generator."""
    half = range(ROWS // 2)
    return data.ConcatDataset([data.Subset(RowsWithLateGenerator(), half) for _ in range(2)])


class RowsWithGeneratorOfClass(Rows):
    generator = np.random.default_rng()

    def noise(self):
        return self.generator.random()


def rows_with_late_variable():
    generator = None

    class RowsWithVariable(Rows):
        def noise(self):
            nonlocal generator
            generator = generator or np.random.default_rng()
            return generator.random()

    return RowsWithVariable()


class RowsWithLargeSum(Rows):
    def noise(self):
        return torch.rand(1 << 18).sum().item()


def create_generator(process):
    data.get_worker_info().dataset.generator = np.random.default_rng(process)


class RowsWithHiddenGenerator(Rows):
    """No search finds the state of a generator in native code, for which the counter stands."""

    def noise(self):
        return next(self.counter)


def create_hidden_generator(_):
    data.get_worker_info().dataset.counter = itertools.count()


class RowsWithSeedOfProcess(Rows):
    def noise(self):
        return data.get_worker_info().seed % 1000


def stacked(rows):
    return torch.stack(rows) + torch.rand(())


class Stream(data.IterableDataset):
    """Shuffles by the number of its passes, as webdataset's detshuffle does."""

    epoch = shift = 0

    def __iter__(self):
        rows = random.Random(self.epoch).sample(range(ROWS), ROWS)
        self.epoch += 1
        return (torch.tensor([row, float(self.shift)]) for row in rows)


class StreamWithEpoch(Stream):
    def set_epoch(self, epoch):
        self.epoch = epoch


class Wrapper:
    """As timm's PrefetchLoader."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return (rows.to("cpu") for rows in self.loader)
