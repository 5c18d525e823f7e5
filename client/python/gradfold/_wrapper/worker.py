"""One worker of a job: it counts its steps on the server, so that it can be killed at any moment.

1. The push of a step adds 1 to the worker's row of the table `gradfold.steps`. So each version of
   the weights says how many steps of each worker it contains. In a spread job, the worker has a row
   on each server, and the largest counts.
2. The push's sequence follows from that count. If a killed process has pushed the step already, the
   server keeps only one of the two pushes, and the successor pulls the version that contains it.
3. finish() makes the worker final in round 0 of an internal part without nodes, because a push to
   the weights would make a version. Such a part cannot grow, so each world_size has its own.
   Whoever finds all workers in these parts ends the job.
"""

import dataclasses
import logging
import time
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from gradfold import errors, optim
from gradfold._client.client import Client
from gradfold._client.job import Job, Node, Part
from gradfold._client.operation import Operation, wait_any
from gradfold._client.rows import Rows
from gradfold._wrapper import settings
from gradfold._wrapper.embeddings import Tensors

logger = logging.getLogger(__name__)

STEPS = Node("gradfold.steps", (None, 1), "f64", auxiliary=True, rows=1, optimizer=optim.Add())
_SPREAD_ROWS = 128  # so many consecutive ids reach each of up to 64 servers
_FINISHED = "finished-"  # the name of a part, before its number of workers
_FIRST_STEP_SEQUENCE = 0x475246 << 40  # see "Retries" in docs/reference/protocol.md
_CHECK_SECONDS = 0.5  # how often a waiting worker looks for finished ones
_WARNING_SECONDS = 60


def _difference(own: Node | None, held: Node | None) -> str | None:
    if own is None or held is None:
        return "is only in the job" if own is None else "is only in the model"
    for field in "shape", "dtype", "init", "optimizer":
        values = getattr(own, field), getattr(held, field)
        if settings.differ(*values) if field == "optimizer" else values[0] != values[1]:
            return f"has the {field} {values[0]} in the model, but {values[1]} in the job"
    return None


def _nodes_to_continue(job: Job, nodes: Sequence[Node]) -> list[Node]:
    """Returns the nodes in the job's order and with its rates, or refuses a different model."""
    own, held = {node.name: node for node in nodes}, {node.name: node for node in job.nodes}
    for name in own | held:
        if difference := _difference(own.get(name), held.get(name)):
            raise errors.AlreadyExists(
                f"cannot continue job {job.name!r}: {name!r} {difference}. Use the job's model and "
                "optimizer, or a different job name"
            )
    return [dataclasses.replace(own[name], optimizer=held[name].optimizer) for name in held]


class Worker:
    """Creates or continues the job. `load()` then sets `version` and `steps`."""

    def __init__(
        self,
        client: Client,
        name: str,
        nodes: Sequence[Node],
        initial: Mapping[str, Any],
        number: int,
        world_size: int,
        quorum: int,
        spread: bool,
    ) -> None:
        self.client, self.number = client, number
        self.version = self.steps = 0
        self._has_ended = False
        self._rows = np.array([number])
        if spread:
            self._rows = np.append(self._rows, ~(number * _SPREAD_ROWS + np.arange(_SPREAD_ROWS)))
        nodes = [*nodes, dataclasses.replace(STEPS, rows=len(self._rows))]
        try:
            self.job = client.create_job(
                name, nodes, world_size, quorum=quorum, initial=initial, spread=spread
            )
        except errors.AlreadyExists as refusal:  # only the rates may differ, or the job has ended
            try:
                self.job = client.describe(name)
            except errors.NotFound:  # the job has a different list of servers
                raise refusal from None
            if self.job.spread != spread:
                raise
            nodes = _nodes_to_continue(self.job, nodes)
            if self.job.quorum != quorum or (quorum > 1 and self.job.world_size != world_size):
                raise errors.AlreadyExists(
                    f"cannot continue job {name!r} with {world_size} workers and a quorum of "
                    f"{quorum}: it has {self.job.world_size} and {self.job.quorum}. Change these "
                    "with `gradfoldctl export` and `gradfoldctl import`, or use another job"
                ) from None
            try:
                self.job = client.create_job(
                    name,
                    nodes,
                    world_size,
                    quorum=quorum,
                    initial=initial,
                    spread=spread,
                    grace=self.job.grace,
                    retain_rounds=self.job.retain_rounds,
                    durability=self.job.durability,
                )
            except errors.AlreadyExists:
                self._has_ended = True
        self._has_finished = number in self._finished_workers()

    def load(self, into: Tensors, version: int | None) -> None:
        """Pulls the newest version, which is at least the given one, with its count of steps."""
        counts = np.zeros((len(self._rows), 1))
        targets, rows = {**into, STEPS.name: counts}, {STEPS.name: self._rows}
        pulled = self._wait(self.client.pull_async(self.job, version, targets, rows=rows))
        self.version, self.steps = pulled.round, int(counts.max())

    def step(self, tensors: Mapping[str, Any], rates: Mapping[str, float], into: Tensors) -> None:
        """Pushes the next step, and pulls a version that contains it."""
        if self._has_ended or self._has_finished:
            reason = "it has ended" if self._has_ended else f"worker {self.number} has finished"
            raise errors.InvalidArgument(
                f"cannot make a step in job {self.job.name!r}: {reason}. To train further, run "
                "`gradfoldctl export`, and import the file under a new name"
            )
        steps = self.steps + 1
        is_synchronous = self.job.quorum == self.job.world_size > 1
        pushed = {**tensors, STEPS.name: Rows(self._rows, np.ones((len(self._rows), 1)))}
        place = self.version + 1 if is_synchronous else None
        sequence = _FIRST_STEP_SEQUENCE + steps
        try:
            if into:
                operation = self.client.push_pull_async(
                    self.job, place, self.number, sequence, pushed, into, lr=rates
                )
                self.version, self.steps = self._wait(operation)[1].round, steps
            else:  # the model has only tables
                self.client.push(
                    self.job, place, self.number, sequence, pushed, final=True, lr=rates
                )
        except errors.Conflict:
            logger.info("gradfold keeps the push of step %d from before the restart", steps)
        while self.steps < steps:  # the slowest server of a pool may have had the push before
            self.load(into, None if self.job.spread else self.version + 1)

    def finish(self) -> None:
        if self._has_ended:
            return
        world_size = self.client.describe(self.job).world_size  # it may have grown
        if not self._has_finished:
            part = Part(self.job.name, f"{_FINISHED}{world_size}")
            marks = self.client.create_job(
                part, [], world_size, internal=True, job_id=self.job.job_id
            )
            self.client.push(marks, 0, self.number, 0, final=True)
            self._has_finished = True
        if len(self._finished_workers()) >= world_size:
            self.client.end_job(self.job.name)

    def _finished_workers(self) -> set[int]:
        finished: set[int] = set()
        for name in self.client.parts(self.job):
            if name.startswith(_FINISHED):
                marks = self.client.describe(Part(self.job.name, name))
                finished.update(marks.rounds[0].final_workers)
        return finished

    def _wait[Result](self, operation: Operation[Result]) -> Result:
        warning_time = time.monotonic() + _WARNING_SECONDS
        try:
            while not operation.done:
                try:
                    wait_any([operation], _CHECK_SECONDS)
                except TimeoutError:
                    missing = self._missing_workers()
                    if missing and time.monotonic() > warning_time:
                        logger.warning("gradfold waits for the workers %s", missing)
                        warning_time += _WARNING_SECONDS
            return operation.wait()
        finally:
            operation.cancel()

    def _missing_workers(self) -> list[int]:
        """Returns those for which this worker waits. Raises if too many of them have finished."""
        if self.job.quorum == 1:
            return []
        finished = self._finished_workers()  # first, so that the round has their last pushes
        open_round = self.client.describe(self.job).rounds[-1]
        if self.number not in open_round.final_workers:
            return []
        missing = set(range(self.job.world_size)) - set(open_round.final_workers)
        if self.job.world_size - len(missing & finished) < self.job.quorum:
            names = ", ".join(f"worker {number}" for number in sorted(missing & finished))
            raise errors.InvalidArgument(
                f"cannot complete round {open_round.round} of job {self.job.name!r}: it needs "
                f"{names}, which has finished. Give all workers the same number of steps, or use "
                "quorum=1"
            )
        return sorted(missing)
