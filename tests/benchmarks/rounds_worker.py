"""The workers in Python of tests/benchmarks/rounds. Prints a line of JSON for each row.

    rounds_worker.py SYSTEM SECONDS ROW...

1. Each worker is a process. It passes a dict of arrays to its system, and gets a dict of the sums.
2. The workers make rounds without a barrier, as in a training. The first rounds do not count.
3. When the time is over, worker 0 announces the last round before it begins that round.
4. While all workers rest, worker 0 reads the CPU time of all processes.
5. One more round has other values, so that an old sum is noticed. Worker 0 checks all its sums.
"""

import argparse
import asyncio
import contextlib
import ctypes
import gc
import importlib
import itertools
import json
import logging
import math
import multiprocessing
import multiprocessing.connection
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from launch import JOB
from numpy.typing import NDArray
from rounds_row import Row

Tree = dict[str, Any]
Exchange = Callable[[Tree, int], Tree]  # takes the gradients and the round, and returns the sums
Report = dict[str, float]

WARM_UP_ROUNDS = 6  # afterwards, the server's memory and files have their final size
SLOW_WARM_UP_ROUNDS = 2  # Ray and RPC need up to a second for a round of many tensors
ROUNDS_MIN = 3
DISTINCT_VALUES = 100_003


# -- Measuring ------------------------------------------------------------------------------------


def values_of(row: Row, seed: int) -> NDArray[Any]:
    scale = 1000 if row.dtype.startswith("int") else 1
    return (scale * np.random.default_rng(seed).standard_normal(DISTINCT_VALUES)).astype(row.dtype)


def views_of(row: Row, values: NDArray[Any]) -> Tree:
    """Fills the model with the values, again and again. The arrays overlap in memory."""
    repeated = np.resize(values, len(values) + max(map(math.prod, row.shapes())))
    views, start = {}, 0
    for i, shape in enumerate(row.shapes()):
        end = start + math.prod(shape)
        views[f"layer.{i}.weight"] = repeated[start:end].reshape(shape)
        start = end % len(values)
    return views


def gradients_of(row: Row, seed: int) -> Tree:
    """Returns separate arrays, with the type of the row's client."""
    copy: Any = np.copy
    if row.client == "torch":
        copy = importlib.import_module("torch").tensor
    arrays = {name: copy(view) for name, view in views_of(row, values_of(row, seed)).items()}
    if row.tree == "flat":
        return arrays
    layers = itertools.batched(arrays.items(), 2, strict=False)
    return {f"layer{number}": dict(layer) for number, layer in enumerate(layers)}


def check_sums(row: Row, sums: Tree, seeds: range) -> None:
    """Allows the rounding error of a system that adds in the dtype."""
    if row.tree == "nested":
        sums = {name: array for layer in sums.values() for name, array in layer.items()}
    factor = 1 / row.workers if row.reduction == "mean" else row.pushes
    terms = factor * np.array([values_of(row, seed) for seed in seeds], np.float64)
    tolerance: Any = 0.5
    if not row.dtype.startswith("int"):
        limits = np.finfo(row.dtype)
        tolerance = row.workers * limits.eps * (abs(terms).sum(axis=0) + limits.tiny)
    lowest = views_of(row, terms.sum(axis=0) - tolerance)
    highest = views_of(row, terms.sum(axis=0) + tolerance)
    for name in lowest:
        array = np.asarray(sums[name])
        if not ((lowest[name] <= array) & (array <= highest[name])).all():
            raise RuntimeError(f"cannot report the time of '{row}': the sum of {name} is wrong")


def cpu_seconds_of_family(ancestors: list[int]) -> float:
    """Returns the CPU time of some processes and of all their descendants, except for this one."""
    library, clock, seconds = ctypes.CDLL(None), ctypes.c_int(), 0.0
    parents = {}
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # the process has ended
            parents[int(path.parent.name)] = int(path.read_bytes().rpartition(b")")[2].split()[1])
    family = list(ancestors)
    for process_id in family:
        family += [child for child, parent in parents.items() if parent == process_id]
        has_clock = library.clock_getcpuclockid(process_id, ctypes.byref(clock)) == 0
        if has_clock and process_id != os.getpid():
            with contextlib.suppress(OSError):
                seconds += time.clock_gettime(clock.value)
    return seconds


class Run:
    """The measurement of one row. Its workers coordinate through a file that all of them map."""

    def __init__(self, row: Row, seconds: float, charged_processes: list[int]):
        self.row = row
        self._seconds = seconds
        self._charged_processes = charged_processes
        self._path = f"{tempfile.mkdtemp()}/board"
        # The barriers that each worker has reached, and then the last measured round
        np.zeros(row.workers + 1, np.int64).tofile(self._path)

    @property
    def _board(self) -> memoryview:
        return np.memmap(self._path, np.int64).data

    def barrier(self, worker: int) -> None:
        reached = self._board[:-1]
        reached[worker] += 1
        while min(reached) < reached[worker]:
            time.sleep(0.002)

    def cpu_seconds_of_others(self, worker: int) -> float:
        self.barrier(worker)
        seconds = cpu_seconds_of_family(self._charged_processes) if worker == 0 else 0
        self.barrier(worker)
        return seconds

    def work(self, worker: int, exchange: Exchange, warm_up_rounds: int) -> Report | None:
        """Returns None except for worker 0."""
        board = self._board
        gradients = gradients_of(self.row, worker)
        gc.collect()  # the collection that the imports have made due would hit a random round
        for number in range(warm_up_rounds):
            sums = exchange(gradients, number)
        cpu_seconds = -self.cpu_seconds_of_others(worker) - time.process_time()
        times = [time.perf_counter()]
        while number != board[-1]:
            number += 1
            if worker == 0 and len(times) >= ROUNDS_MIN and times[-1] - times[0] > self._seconds:
                board[-1] = number
            sums = exchange(gradients, number)  # as in a training, the last sums live until now
            times.append(time.perf_counter())
        cpu_seconds += time.process_time() + self.cpu_seconds_of_others(worker)

        seeds = range(self.row.workers, 2 * self.row.workers)
        sums = exchange(gradients_of(self.row, seeds[worker]), number + 1)
        if worker == 0:
            check_sums(self.row, sums, seeds)
        self.barrier(worker)
        # The workers take turns in waiting for each other, so single rounds alternate in length.
        pairs = [(later - earlier) / 2 for earlier, later in zip(times, times[2:])]
        cpu_us, round_us = 1e6 * cpu_seconds / (len(times) - 1), 1e6 * statistics.median(pairs)
        return {"cpu_us": cpu_us, "round_us": round_us} if worker == 0 else None


def print_report(report: Report | None) -> None:
    if report:
        print(json.dumps(report), flush=True)


def run_processes(function: Callable[[int], None], count: int) -> None:
    """Calls function(0) to function(count - 1) in processes, until all end or one fails."""
    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=function, args=[i], daemon=True) for i in range(count)]
    for process in processes:
        process.start()
    running = {process.sentinel: process for process in processes}
    while running:
        process = running.pop(multiprocessing.connection.wait(running)[0])
        process.join()
        if process.exitcode != 0:
            sys.exit("cannot report the time: a worker has failed")


# -- gradfold -------------------------------------------------------------------------------------


def gradfold_exchange(client: Any, row: Row, worker: int) -> Exchange:
    into = gradients_of(row, worker)
    job = client.create_job(
        JOB, into, row.workers, reduction=row.reduction, durability=row.durability
    )

    def exchange(gradients: Tree, number: int) -> Any:
        for sequence in range(row.pushes - 1):
            client.push(job, number, worker, sequence, gradients)
        push = job, number, worker, row.pushes - 1, gradients
        if row.calls == "separate":
            client.push(*push, final=True)
            return client.pull(job, number).arrays
        if row.calls == "each":
            for sequence, (name, array) in enumerate(gradients.items(), row.pushes):
                client.push_async(job, number, worker, sequence, {name: array})
            client.push(job, number, worker, row.pushes - 1, final=True)
            return client.pull(job, number).arrays
        if row.calls == "async":
            return client.push_pull_async(*push).wait()[1].arrays
        return client.push_pull(*push, into if row.calls == "into" else None)[1].arrays

    return exchange


def run_gradfold(runs: list[Run]) -> None:
    """The environment names the server, which is new for each row."""
    import gradfold

    [run] = runs
    if run.row.client == "torch":
        importlib.import_module("torch")  # once, before the fork

    def work(worker: int) -> None:
        with gradfold.connect(shared_memory=run.row.path == "local") as client:
            exchange = gradfold_exchange(client, run.row, worker)
            print_report(run.work(worker, exchange, WARM_UP_ROUNDS))

    run_processes(work, run.row.workers)


# -- The rivals. All rows of one process have the same number of workers --------------------------


def gloo_exchange(row: Row) -> Exchange:
    """Like DDP, copies the gradients to a bucket that lasts. The sums are lasting views of it."""
    import torch

    like = gradients_of(row, 0)
    bucket = torch.nn.utils.parameters_to_vector(like.values())
    pieces = bucket.split([tensor.numel() for tensor in like.values()])
    views = list(map(torch.Tensor.view_as, pieces, like.values()))
    sums = dict(zip(like, views))

    def exchange(gradients: Tree, _: int) -> Tree:
        torch._foreach_copy_(views, list(gradients.values()))
        torch.distributed.all_reduce(bucket)
        return sums

    return exchange


def run_gloo(runs: list[Run]) -> None:
    import torch.distributed

    workers = runs[0].row.workers

    def work(worker: int) -> None:
        torch.distributed.init_process_group("gloo", rank=worker, world_size=workers)
        for run in runs:
            print_report(run.work(worker, gloo_exchange(run.row), WARM_UP_ROUNDS))

    run_processes(work, workers)


def start_ray(workers: int, largest_bytes: int) -> Any:
    """Returns the module."""
    # Without this file, Ray asks the metadata services of clouds where it runs.
    Path("~/ray_bootstrap_config.yaml").expanduser().write_text("{}", "ascii")
    import ray

    ray.init(
        num_cpus=workers,
        include_dashboard=False,
        object_store_memory=max(200 << 20, (2 * workers + 5) * largest_bytes),
        logging_level=logging.ERROR,
        _node_ip_address="127.0.0.1",
        _temp_dir=os.environ["HOME"],
    )
    return ray


def run_ray(runs: list[Run]) -> None:
    workers = runs[0].row.workers
    ray = start_ray(workers, max(run.row.model_bytes() for run in runs))

    @ray.remote(num_cpus=0)
    class Server:
        def __init__(self) -> None:
            self._pushes: list[Tree] = []

        async def add(self, gradients: Tree) -> Any:
            if not self._pushes:
                self._result: asyncio.Future[Any] = asyncio.Future()
            self._pushes.append(gradients)
            if len(self._pushes) == workers:
                sums = self._pushes.pop()
                while self._pushes:
                    sums = {name: sums[name] + array for name, array in self._pushes.pop().items()}
                is_large = sum(array.nbytes for array in sums.values()) > 100_000
                # All workers read one copy of large sums, in the object store.
                self._result.set_result(ray.put(sums) if is_large else sums)
            return await self._result

    @ray.remote
    def work(server: Any, run: Run, worker: int) -> Report | None:
        def exchange(gradients: Tree, _: int) -> Any:
            sums = ray.get(server.add.remote(gradients))
            return sums if isinstance(sums, dict) else ray.get(sums)

        is_slow = len(run.row.shapes()) > 1000
        return run.work(worker, exchange, SLOW_WARM_UP_ROUNDS if is_slow else WARM_UP_ROUNDS)

    server = Server.remote()
    for run in runs:
        print_report(ray.get([work.remote(server, run, worker) for worker in range(workers)])[0])


_rpc_pushes: list[tuple[Tree, Any]] = []
_rpc_lock = threading.Lock()


def add_by_rpc(gradients: Tree, workers: int) -> Any:
    import torch

    with _rpc_lock:
        future = _rpc_pushes[0][1] if _rpc_pushes else torch.futures.Future()
        if len(_rpc_pushes) + 1 < workers:
            _rpc_pushes.append((gradients, future))
            return future
        while _rpc_pushes:
            torch._foreach_add_(list(gradients.values()), list(_rpc_pushes.pop()[0].values()))
    future.set_result(gradients)
    return future


def run_rpc(runs: list[Run]) -> None:
    global add_by_rpc
    from torch.distributed import rpc

    add_by_rpc = rpc.functions.async_execution(add_by_rpc)
    workers = runs[0].row.workers

    def exchange(gradients: Tree, _: int) -> Any:
        return rpc.rpc_sync(str(workers), add_by_rpc, (gradients, workers))

    def work(rank: int) -> None:
        rpc.init_rpc(str(rank), rank=rank, world_size=workers + 1)
        if rank < workers:
            for run in runs:
                print_report(run.work(rank, exchange, SLOW_WARM_UP_ROUNDS))
        rpc.shutdown()

    run_processes(work, workers + 1)


SYSTEMS = {"gradfold": run_gradfold, "gloo": run_gloo, "ray": run_ray, "rpc": run_rpc}


def main(systems: Mapping[str, Callable[[list[Any]], None]], new_run: type[Run]) -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("system", choices=systems)
    parser.add_argument("seconds", type=float)
    parser.add_argument("rows", nargs="+", type=Row.parse)
    options = parser.parse_args()
    charged_processes = [os.getpid()]
    if options.system == "gradfold":
        charged_processes.append(int(os.environ["GRADFOLD_SERVER_PID"]))
    elif os.getpid() == 1:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    else:
        parser.error("a rival needs namespaces of its own: start it with tests/benchmarks/rounds")
    runs = [new_run(row, options.seconds, charged_processes) for row in options.rows]
    systems[options.system](runs)


if __name__ == "__main__":
    main(SYSTEMS, Run)
