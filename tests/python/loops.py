"""The usual training loops of the three optimizers, for workers that are threads of one process."""

import math
import random
import threading

import torch
from server import SCALE

import gradfold.torch as gt
from gradfold.torch import _generators
from gradfold.torch._parts import Parts

KINDS = ("DistributedOptimizer", "ElasticOptimizer", "DiLoCo")
draw = random.SystemRandom()  # tests set the seeds of the process
building = threading.Lock()  # threads share the generator of random numbers
_worker = threading.local()  # `reach` of the thread's Pace, if run_workers() has started the thread


def _between_builds(change):
    """The optimizers set generators in each step, also while another thread builds its model."""
    def locked(*arguments):
        with building:
            change(*arguments)
    return locked


_generators._seed = _between_builds(_generators._seed)
_generators.set_process_state = _between_builds(_generators.set_process_state)


def build(make, seed=0):
    """Returns make(), whose random weights depend on the seed alone."""
    with building:
        torch.manual_seed(seed)
        return make()


class Pace:
    """Lets workers begin each step together. Those of ElasticOptimizer do not wait for each other,
    so a slow thread would load a later state and miss the step that a test is about."""

    def __init__(self, count):
        self._steps, self._changed = [-1] * count, threading.Condition()

    def reach(self, number, step):
        """Waits until all workers have reached the step. Infinite: this worker has ended."""
        with self._changed:
            self._steps[number] = step
            self._changed.notify_all()
            assert step == math.inf or self._changed.wait_for(
                lambda: min(self._steps) >= step, 120 * SCALE), self._steps


def run_workers(count, work):
    """Runs work(number) in a thread for each worker. Returns the results, or raises the first
    exception."""
    results, failures, pace = [None] * count, [], Pace(count)

    def body(number):
        _worker.reach = lambda step: pace.reach(number, step)
        try:
            results[number] = work(number)
        except BaseException as failure:
            failures.append(failure)
        pace.reach(number, math.inf)

    threads = [threading.Thread(target=body, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if failures:
        raise failures[0]
    return results


def stop_others(client, job):
    """Deletes the runs of a job, so that workers do not wait for one that has stopped."""
    Parts(job).runs.clear(client)


def data(step, j, rows=5, width=6):
    """The batch of micro-batch or worker j."""
    return torch.randn(rows, width, generator=torch.Generator().manual_seed(1000 * step + j))


def loss_of(model, step, j):
    """Differs between workers."""
    return (model(data(step, j)) - 0.5).square().mean()


def nothing(*_):
    pass


def train(kind, address, job, number, count, model, inner, steps, loss=loss_of, before=nothing,
          between=nothing, after=nothing, set_to_none=True, **options):
    """Trains with one of the KINDS. With ElasticOptimizer, there are `count` micro-batches, and any
    number of processes, which begin each step together.

    before(step): is called before the forward pass; between(): between backward() and step();
    after(step): after step(). set_to_none: of zero_grad()"""
    def play(optimizer, numbers):
        for step in numbers(steps):
            before(step)
            optimizer.zero_grad(set_to_none=set_to_none)
            loss(model, step, number).backward()
            between()
            optimizer.step()
            after(step)

    options = {"timeout": 30 * SCALE, **options}
    if kind == "DiLoCo":
        options = {"sync_every": 2, "overlap": False, "wire": "f32", "min_workers": count,
                   "grace": 0.1, **options}
        with gt.DiLoCo(inner, model, address, job=job, **options):
            play(inner, range)
    elif kind == "DistributedOptimizer":
        with gt.DistributedOptimizer(inner, model, address, rank=number, world_size=count, job=job,
                                     **options) as opt:
            play(opt, opt.steps)
    else:
        with gt.ElasticOptimizer(inner, model, address, job=job, micro_batches=count,
                                 **options) as opt:
            for step in opt.steps(steps):
                getattr(_worker, "reach", nothing)(step)
                before(step)
                if not set_to_none:
                    opt.zero_grad(set_to_none=False)
                for j in opt.mine():
                    loss(model, step, j).backward()
                between()
                opt.step()
                after(step)


def train_alone(model, inner, count, steps, loss=loss_of, before=nothing, between=nothing,
                set_to_none=True):
    """Trains with the mean gradient of all workers in one process."""
    for step in range(steps):
        before(step)
        inner.zero_grad(set_to_none=set_to_none)
        (sum(loss(model, step, j) for j in range(count)) / count).backward()
        between()
        inner.step()
