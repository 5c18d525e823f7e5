"""The workers of tests/benchmarks/rounds for held weights. Prints a line of JSON for each row.

    weights_worker.py SYSTEM SECONDS ROW...

1. Each worker is a process, and makes steps without waiting for the others until the time is over.
2. A step pulls random rows or all weights, computes a change of 1 from each, and pushes it.
3. Worker 0 checks that some weights have grown by the number of their changes.
"""

import functools
import gc
import threading
import time
import warnings
from collections.abc import Callable
from typing import Any

import numpy as np
import rounds_worker
from launch import JOB
from numpy.typing import NDArray
from rounds_row import Row
from rounds_worker import ROUNDS_MIN, Report, Run, print_report, run_processes

Array = NDArray[Any]
Pull = Callable[[Array | None], Array]  # takes ids, or None for dense weights
Push = Callable[[Array | None, Array], object]

WARM_UP_STEPS = 20
DRAWN_IDS = 1 << 21  # so many that their rows do not stay in the processor's cache


def first_weights(row: Row) -> Array:
    return np.ones(row.shapes()[0], np.float32)


def batches_of(row: Row, worker: int) -> list[Any]:
    """Returns the ids of a worker's steps, which it uses in a cycle."""
    if not row.step_rows:
        return [None]
    shape = DRAWN_IDS // row.step_rows + 1, row.step_rows
    return list(np.random.default_rng(worker).integers(row.shapes()[0][0], size=shape))


def check_weights(row: Row, pull: Pull, steps: list[int]) -> None:
    """steps: the number that each worker has made."""
    ids = batches_of(row, 0)[0]
    changes: Any = sum(steps)
    if ids is not None:
        counts = np.zeros(row.shapes()[0][0], np.int64)
        for worker, count in enumerate(steps):
            batches = batches_of(row, worker)
            for step in range(count):
                np.add.at(counts, batches[step % len(batches)], 1)
        changes = counts[ids, np.newaxis]
    if not (pull(ids) == 1 + changes).all():
        raise RuntimeError(f"cannot report the time of '{row}': the weights are wrong")


class AsynchronousRun(Run):
    def train(self, worker: int, pull: Pull, push: Push) -> Report | None:
        """Returns None except for worker 0."""
        batches = batches_of(self.row, worker)

        def step(number: int) -> None:
            ids = batches[number % len(batches)]
            push(ids, np.minimum(pull(ids), np.float32(1)))

        return self.measure(worker, step, lambda steps: check_weights(self.row, pull, steps))

    def measure(
        self, worker: int, step: Callable[[int], None], check: Callable[[list[int]], None]
    ) -> Report | None:
        """check: gets the number of steps that each worker has made."""
        gc.collect()
        for number in range(WARM_UP_STEPS):
            step(number)
        cpu_seconds = -self.cpu_seconds_of_others(worker) - time.process_time()
        began, count = time.perf_counter(), 0
        while count < ROUNDS_MIN or time.perf_counter() - began < self._seconds:
            step(WARM_UP_STEPS + count)
            count += 1
        seconds = time.perf_counter() - began
        cpu_seconds += time.process_time() + self.cpu_seconds_of_others(worker)

        np.array([count, seconds]).tofile(f"{self._path}.{worker}")
        self.barrier(worker)
        results = np.array([np.fromfile(f"{self._path}.{i}") for i in range(self.row.workers)])
        if worker == 0:
            check([WARM_UP_STEPS + int(n) for n in results[:, 0]])
        self.barrier(worker)
        steps, all_seconds = results.sum(axis=0)
        report = {"cpu_us": 1e6 * cpu_seconds / steps, "round_us": 1e6 * all_seconds / steps}
        return report if worker == 0 else None


def run_gradfold(runs: list[AsynchronousRun]) -> None:
    """The environment names the server, which is new for each row."""
    import gradfold

    [run] = runs
    row = run.row

    def work(worker: int) -> None:
        def pull(ids: Array | None) -> Any:
            return client.pull(job, rows=None if ids is None else {"w": ids})["w"]

        def push(ids: Array | None, values: Array) -> None:
            change = values if ids is None else gradfold.Rows(ids, values)
            client.push(job, None, worker, None, {"w": change}, final=True)

        with gradfold.connect(shared_memory=row.path == "local") as client:
            if worker == 0:
                nodes = [gradfold.Node("w", row.shapes()[0], rows=row.step_rows)]
                rules: dict[str, Any] = {"quorum": 1, "durability": row.durability}
                client.create_job(
                    JOB, nodes, row.workers, initial={"w": first_weights(row)}, **rules
                )
            run.barrier(worker)
            job = client.describe(JOB)
            print_report(run.train(worker, pull, push))

    run_processes(work, row.workers)


# -- The rivals -----------------------------------------------------------------------------------


class Weights:
    """The server of both rivals. It takes tensors of PyTorch, which adds rows faster than NumPy."""

    def __init__(self, row: Row):
        import torch

        torch.set_num_threads(1)
        self._weights, self._lock = torch.from_numpy(first_weights(row)), threading.Lock()

    def pull(self, ids: Any) -> Any:
        with self._lock:  # a copy, so that the result is one version
            return self._weights.clone() if ids is None else self._weights.index_select(0, ids)

    def push(self, ids: Any, values: Any) -> None:
        with self._lock:
            if ids is None:
                self._weights.add_(values)
            else:
                self._weights.index_add_(0, ids, values)


def as_tensor(array: Array | None) -> Any:
    import torch

    return None if array is None else torch.from_numpy(array)


class RayWeights(Weights):
    """Ray passes the arrays of NumPy without a copy."""

    def pull_array(self, ids: Array | None) -> Any:
        warnings.simplefilter("ignore")  # PyTorch warns of Ray's read-only arrays
        if ids is None:
            return self._weights.numpy()  # Ray copies it before the next call
        return self.pull(as_tensor(ids)).numpy()

    def push_array(self, ids: Array | None, values: Array) -> None:
        self.push(as_tensor(ids), as_tensor(values))


def run_ray(runs: list[AsynchronousRun]) -> None:
    workers = runs[0].row.workers
    dense_bytes = [run.row.model_bytes() for run in runs if not run.row.step_rows]
    ray = rounds_worker.start_ray(workers, 2 * max(dense_bytes, default=0))

    def work(server: Any, run: AsynchronousRun, worker: int) -> Report | None:
        return run.train(
            worker,
            lambda ids: ray.get(server.pull_array.remote(ids)),
            lambda ids, values: ray.get(server.push_array.remote(ids, values)),
        )

    task, actor = ray.remote(work), ray.remote(num_cpus=0)(RayWeights)
    for run in runs:
        server = actor.remote(run.row)
        print_report(ray.get([task.remote(server, run, worker) for worker in range(workers)])[0])
        ray.kill(server)


_rpc_servers: list[Any] = []  # of each row


def serve_by_rpc(index: int, method: str, *arguments: Any) -> Any:
    return getattr(_rpc_servers[index], method)(*arguments)


def run_by_rpc(
    runs: list[AsynchronousRun],
    new_server: Callable[[Row], Any],
    train: Callable[[AsynchronousRun, int, Callable[..., Any]], Report | None],
) -> None:
    """train: gets a run, the worker, and a function that calls a method of the server by name."""
    from torch.distributed import rpc

    workers = runs[0].row.workers
    settings: dict[str, Any] = {"num_worker_threads": workers}
    if runs[0].row.path == "tcp":
        settings |= {"_transports": ["uv"], "_channels": ["basic"]}

    def remote(*arguments: Any) -> Any:
        return rpc.rpc_sync(str(workers), serve_by_rpc, arguments)

    def work(rank: int) -> None:
        if rank == workers:
            _rpc_servers.extend(new_server(run.row) for run in runs)
        options = rpc.TensorPipeRpcBackendOptions(**settings)
        rpc.init_rpc(str(rank), rank=rank, world_size=workers + 1, rpc_backend_options=options)
        for index, run in enumerate(runs if rank < workers else []):
            print_report(train(run, rank, functools.partial(remote, index)))
        rpc.shutdown()

    run_processes(work, workers + 1)


def run_rpc(runs: list[AsynchronousRun]) -> None:
    def train(run: AsynchronousRun, worker: int, remote: Callable[..., Any]) -> Report | None:
        return run.train(
            worker,
            lambda ids: remote("pull", as_tensor(ids)).numpy(),
            lambda ids, values: remote("push", as_tensor(ids), as_tensor(values)),
        )

    run_by_rpc(runs, Weights, train)


if __name__ == "__main__":
    rounds_worker.main({"gradfold": run_gradfold, "ray": run_ray, "rpc": run_rpc}, AsynchronousRun)
