"""The workers of tests/benchmarks/rounds for tables with Adagrad. Prints JSON for each row.

    adagrad_worker.py SYSTEM SECONDS ROW...

1. Worker 0 makes one step on every row, so that all exist.
2. The workers make steps without waiting for each other. A step is one call, which pushes the
   gradients of one batch and pulls the rows of the next.
3. Worker 0 compares some rows with Adagrad's formula.

gradfold gets the ids spread over 64 bits. The rival gets them as indices.
"""

import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import rounds_worker
from launch import JOB
from rounds_row import Row
from rounds_worker import Report, print_report, run_processes
from weights_worker import DRAWN_IDS, Array, AsynchronousRun, run_by_rpc

# Takes the ids of all tables, their pulled rows, and the next ids. Returns the next rows.
Call = Callable[[Any, Any, Any], Any]

RATE, GRADIENT, FIRST_SUM = 0.01, 0.1, 1.0
FILLED_IDS = 10_000


def batches_of(row: Row, worker: int) -> Array:
    """Returns ids by step, table and place. One table has distinct ids, and several follow Zipf."""
    random, height = np.random.default_rng(worker), row.shapes()[0][0]
    shape = DRAWN_IDS // (row.tables * row.step_rows) + 1, row.tables, row.step_rows
    if row.tables == 1:
        return np.array([random.choice(height, shape[1:], replace=False) for _ in range(shape[0])])
    ranks = (height ** random.random(shape)).astype(np.int64)
    return ranks * 7919 % height  # frequent rows are no neighbors


def check_rows(row: Row, pulled: Array, steps: list[int]) -> None:
    """Checks the ids of the first batch that no batch has twice. pulled: their rows in table 0."""
    updates, repeats = np.ones(row.shapes()[0][0], np.int64), np.zeros(row.shapes()[0][0], bool)
    for worker, count in enumerate(steps):
        batches = batches_of(row, worker)[:, 0]
        for number, batch in enumerate(batches[:count]):
            ids, times = np.unique(batch, return_counts=True)
            updates[ids] += len(range(number, count, len(batches)))
            repeats[ids] |= times > 1
    ids = batches_of(row, 0)[0, 0]
    sums = FIRST_SUM + GRADIENT**2 * np.arange(1, updates.max() + 1)
    expected = np.cumsum(-RATE * GRADIENT / np.sqrt(sums))[updates[ids] - 1, np.newaxis]
    checked = ~repeats[ids]
    if not (checked.any() and np.allclose(pulled[checked], expected[checked], 1e-4, 0)):
        raise RuntimeError(f"cannot report the time of '{row}': the weights are wrong")


def train(
    run: AsynchronousRun, worker: int, call: Call, convert: Callable[[Array], Any]
) -> Report | None:
    """convert: gives ids the system's form, as a data loader would outside the measured time."""
    row, height = run.row, run.row.shapes()[0][0]
    for first in range(0, height if worker == 0 else 0, FILLED_IDS):
        ids = convert(np.tile(np.arange(first, min(first + FILLED_IDS, height)), (row.tables, 1)))
        call(ids, call(None, None, ids), ids)
    batches = [convert(batch) for batch in batches_of(row, worker)]
    run.barrier(worker)
    pulled = call(None, None, batches[0])

    def step(number: int) -> None:
        nonlocal pulled
        pulled = call(batches[number % len(batches)], pulled, batches[(number + 1) % len(batches)])

    def check(steps: list[int]) -> None:
        check_rows(row, np.asarray(call(None, None, batches[0])[0]), steps)

    return run.measure(worker, step, check)


def run_gradfold(runs: list[AsynchronousRun]) -> None:
    """The environment names the server, which is new for each row."""
    import gradfold

    [run] = runs
    row, (height, width) = run.row, run.row.shapes()[0]
    names = [f"table{i}" for i in range(row.tables)]
    nodes = [gradfold.Node(n, (None, width), capacity=height, rows=row.step_rows) for n in names]
    adagrad = gradfold.optim.Adagrad(RATE, initial_accumulator_value=FIRST_SUM)
    rules: dict[str, Any] = {"quorum": 1, "durability": row.durability, "optimizer": adagrad}

    def work(worker: int) -> None:
        def call(batch: Any, pulled: Any, following: Any) -> Any:
            rows = dict(zip(names, following))
            if batch is None:
                return list(client.pull(job, rows=rows).arrays.values())
            gradients = {
                name: gradfold.Rows(ids, np.maximum(values, np.float32(GRADIENT)))
                for name, ids, values in zip(names, batch, pulled)
            }
            _, result = client.push_pull(job, None, worker, None, gradients, rows=rows)
            return list(result.arrays.values())

        with gradfold.connect(shared_memory=row.path == "local") as client:
            job = client.create_job(JOB, nodes, row.workers, initial={}, **rules)
            print_report(train(run, worker, call, lambda ids: list(ids * -0x61C8864680B583EB)))

    run_processes(work, row.workers)


class Tables:
    """The rival's server. It is faster than torch.optim.Adagrad, and has one tensor for all."""

    def __init__(self, row: Row):
        import torch

        torch.set_num_threads(1)
        height, width = row.shapes()[0]
        self._weights = torch.zeros(row.tables * height, width)
        self._sums = torch.full_like(self._weights, FIRST_SUM)
        self._first_rows = height * torch.arange(row.tables).unsqueeze(1)
        self._lock = threading.Lock()

    def call(self, batch: Any, gradients: Any, following: Any) -> Any:
        with self._lock:
            if batch is not None:
                self._update((batch + self._first_rows).ravel(), gradients.flatten(0, 1))
            rows = self._weights.index_select(0, (following + self._first_rows).ravel())
        return rows.unflatten(0, following.shape)

    def _update(self, ids: Any, gradients: Any) -> None:
        if len(self._first_rows) > 1:
            ids, places = ids.unique(return_inverse=True)
            zeros = gradients.new_zeros(len(ids), gradients.shape[1])
            gradients = zeros.index_add_(0, places, gradients)
        sums = self._sums.index_select(0, ids).addcmul_(gradients, gradients)
        self._sums.index_copy_(0, ids, sums)
        rows = self._weights.index_select(0, ids).addcdiv_(gradients, sums.sqrt_(), value=-RATE)
        self._weights.index_copy_(0, ids, rows)


def run_rpc(runs: list[AsynchronousRun]) -> None:
    import torch

    def work(run: AsynchronousRun, worker: int, remote: Callable[..., Any]) -> Report | None:
        def call(batch: Any, pulled: Any, following: Any) -> Any:
            gradients = None if batch is None else pulled.clamp_(min=GRADIENT)
            return remote("call", batch, gradients, following)

        return train(run, worker, call, torch.tensor)

    run_by_rpc(runs, Tables, work)


if __name__ == "__main__":
    rounds_worker.main({"gradfold": run_gradfold, "rpc": run_rpc}, AsynchronousRun)
