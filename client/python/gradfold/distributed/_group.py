"""A process group on the communicator of the C library, which does all the work of a collective.

This file only submits collectives, warns of stragglers, and turns errors into those of PyTorch.
"""

import collections
import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence

import torch

from gradfold import errors
from gradfold._torch_utils.streams import SharedBuffer
from gradfold.distributed import _arithmetic
from gradfold.distributed._bootstrap import PREFIX, Topology
from gradfold.distributed._communicator import (
    Call,
    Collective,
    Communicator,
    Rank,
    Reduction,
    Segment,
    ShardServer,
)
from gradfold.distributed._compression import Bucket
from gradfold.distributed._watchdog import CALL_SECONDS, TICK, Failure, Wait

logger = logging.getLogger(__name__)

_CHECK_SECONDS = 1.0  # how often a rank that waits asks the private servers who has died
_CALL_CHARACTERS = 200  # most characters of a call's description in a warning


class Group:
    """The collectives of some ranks. `call` names one in messages, and must be equal on all ranks.

    Args:
        seconds: The timeout of a collective that makes no progress.
        is_shown: The dashboard shows the collectives.
        parent: A group with these and more ranks. A rank that has left it has left this one, too.

    Attributes:
        in_buffers: The newest pinned buffers, each with the functions that complete its pieces.
    """

    def __init__(
        self, topology: Topology, seconds: float, is_shown: bool, parent: Topology | None = None
    ) -> None:
        self.topology, self.seconds = topology, seconds
        self.calls = 0
        self.stop = threading.Event()
        self.in_buffers = collections.deque[tuple[SharedBuffer, list[Callable[[], None]]]]()
        self.me, self.all = topology.me, range(len(topology.ranks))
        worker_of = {rank: i for i, local in enumerate(topology.workers()) for rank in local}
        try:
            self._communicator = Communicator(
                topology.job,
                PREFIX + topology.name,
                self.me,
                len(self.all),
                address=topology.client().address,
                token=topology.main.token if topology.main else None,
                private_server=topology.main is not None,
                ranks=[Rank(worker_of[r], topology.ranks[r], topology.hosts[r]) for r in self.all],
                servers=() if parent else _shard_servers(topology, worker_of),
                parent=PREFIX + parent.name if parent else None,
                shown=is_shown,
            )
        except errors.Error as error:
            self._check_alive("the creation of a process group")
            who = topology.describe(topology.me)
            raise Failure(f"{who} cannot connect to the servers of the group: {error}") from error

    def leave(self) -> None:
        """Leaves the group. Later collectives of the other ranks fail."""
        if self.stop.is_set():
            self._communicator.abort()
        self._communicator.close()

    def end_job(self) -> None:
        """Marks the job as ended, so the server may reclaim its memory."""
        with _best_effort():
            self.topology.client().end_job(self.topology.job, CALL_SECONDS)

    def show(self, text: str | None) -> None:
        """Puts a warning on the dashboard of the job, or removes it."""
        with _best_effort():
            self.topology.show(text)

    def wait(self, call: str, seconds: float) -> Wait:
        return Wait(self.topology.describe(self.topology.me), call, seconds, self.stop, self.show)

    # -- Submitting. `memory` is kept alive until the collective is complete ----------------------

    def exchange(
        self,
        call: str,
        segments: Sequence[Segment],
        memory: object,
        kind: tuple[torch.dtype, Reduction] | None = None,
        seconds: float | None = None,
        shape: str | None = None,
    ) -> Pending:
        """Moves bytes, or with `kind` reduces elements.

        Args:
            seconds: A different timeout.
            shape: Must be equal on all ranks that give one.
        """
        arguments = self._next_call(call, seconds)._replace(shape=shape)
        names = (_arithmetic.name_of(kind[0]), kind[1]) if kind else None
        return Pending(
            self, call, self._communicator.exchange_at(segments, names, memory, arguments)
        )

    def average(
        self, call: str, bucket: Bucket, segment: Segment, dtype: torch.dtype, memory: object
    ) -> Pending:
        """Replaces the elements of a segment by the mean, which is compressed between machines."""
        collective = self._communicator.quantize_at(
            segment.send,
            segment.length,
            _arithmetic.name_of(dtype),
            bucket.for_communicator(),
            memory,
            self._next_call(call, None),
        )
        return Pending(self, call, collective)

    def _next_call(self, call: str, seconds: float | None) -> Call:
        self.calls += 1
        return Call(call, max(self.seconds if seconds is None else seconds, 0.001))

    # -- Waiting ----------------------------------------------------------------------------------

    def complete(self, collective: Collective, call: str, is_quiet: bool) -> None:
        """Raises Failure. The first error of a job is the cause, and goes to the dashboard."""
        try:
            try:
                collective.wait(TICK)
            except errors.Pending:
                self._watch(collective, call, is_quiet)
        except errors.Error as error:
            # Different calls are the cause, even if a rank has already died of that error.
            if not (self.stop.is_set() or isinstance(error, errors.Conflict)):
                self._check_alive(call)
            if not (self.stop.is_set() or is_quiet):
                with _best_effort():
                    self.topology.show(str(error), if_absent=True)
            raise Failure(str(error)) from None

    def _watch(self, collective: Collective, call: str, is_quiet: bool) -> None:
        wait, last_stall = self.wait(call, math.inf), 0.0  # the communicator has the timeout
        wait.is_quiet = is_quiet
        check_time = time.monotonic() + _CHECK_SECONDS
        try:
            while True:
                stall = self._communicator.stalled_seconds
                if stall <= last_stall:
                    wait.progress()
                last_stall = stall
                try:
                    if time.monotonic() > check_time:
                        self._check_alive(call)
                        check_time = time.monotonic() + _CHECK_SECONDS
                    wait.tick(self._communicator.missing)
                except Failure as reason:
                    self._communicator.abort(str(reason))
                with contextlib.suppress(errors.Pending):
                    return collective.wait(TICK)
        finally:
            wait.progress()  # progress removes the warning of this rank

    def _check_alive(self, call: str) -> None:
        """Raises Failure if a private server or one of its ranks has died."""
        topology = self.topology
        if topology.servers and (
            death := topology.servers.find_death(topology.machines, topology.ranks)
        ):
            raise Failure(f"{topology.describe(self.me)} cannot finish {call}: {death}") from None


class Pending:
    """A collective that the communicator works on."""

    def __init__(self, group: Group, call: str, collective: Collective) -> None:
        self._group, self._collective = group, collective
        self._call = f"collective {group.calls}, {call[:_CALL_CHARACTERS]}"

    def wait(self, is_quiet: bool = False) -> None:
        """Raises Failure. is_quiet: a long wait is no reason for a warning"""
        self._group.complete(self._collective, self._call, is_quiet)


def _shard_servers(topology: Topology, worker_of: dict[int, int]) -> list[ShardServer]:
    """Returns the private servers of a group's machines, if the group has several machines."""
    workers = {machine: worker_of[rank] for rank, machine in enumerate(topology.machines)}
    if not topology.servers or len(workers) == 1:
        return []
    servers = topology.servers.of_machine
    return [
        ShardServer(servers[machine].client.address, servers[machine].token, machine=worker)
        for machine, worker in workers.items()
    ]


@contextlib.contextmanager
def _best_effort() -> Iterator[None]:
    """For requests that training does not depend on."""
    try:
        yield
    except errors.Error as error:
        logger.debug("cannot update the status of the job: %r", error)
