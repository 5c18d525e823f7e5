"""Measures the rates of the links, through the key-value stores of the servers that sum gradients.

1. Each launcher connects to all servers, and stores random values on its own one. The first
   launcher also stores them on the dedicated servers.
2. All launchers read these values from all other machines at the same time. A slow machine limits
   only its own connections, and the other connections fill the rest of a fast link.
3. The launchers all-gather what they have read. A machine's rate is that of its slower direction.
4. Steps 2 and 3 are repeated with the dedicated servers, if there are any.

After an error on any machine, there is no result.
"""

import collections
import contextlib
import dataclasses
import logging
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from gradfold import errors
from gradfold._client.client import Client
from gradfold._client.kv import Values
from gradfold._client.operation import Operation
from gradfold._launcher.network import links
from gradfold._launcher.network.rendezvous import Rendezvous

logger = logging.getLogger(__name__)

_SECONDS = 0.5
_KEY = "run/rate/{}"
_VALUE_BYTES = (4 << 10, 16 << 10, 64 << 10, 256 << 10)
_READS_IN_FLIGHT = 8
_LEASE_SECONDS = 60.0


@dataclasses.dataclass(frozen=True)
class _Report:
    has_failed: bool = False
    rates: list[float] = dataclasses.field(default_factory=list)  # bit/s from each server


class _MeasurementError(Exception):
    """A machine has failed. All machines raise this error in the same step."""


def measure(rendezvous: Rendezvous, servers: Sequence[tuple[str, str | None]]) -> list[float]:
    """Returns the bit/s of each server's link, or [] after an error. All members get one result.

    Args:
        servers: Addresses and tokens, first of the machines and then of the dedicated servers.

    Raises:
        AttemptAborted: A machine has left.
    """
    machines = len(rendezvous.attempt.members)
    try:
        received = _read_together(rendezvous, "machines", servers[:machines], rendezvous.rank)
        rates = [min(sum(row), sum(column)) for row, column in zip(received, zip(*received))]
        if dedicated := servers[machines:]:
            received = _read_together(rendezvous, "dedicated", dedicated, None)
            # The machines cannot fill the links of more servers than there are machines.
            factor = max(1, len(dedicated) / machines)
            rates += [factor * sum(column) for column in zip(*received)]
    except _MeasurementError:
        return []
    return rates


def _read_together(
    rendezvous: Rendezvous, name: str, servers: Sequence[tuple[str, str | None]], own: int | None
) -> list[list[float]]:
    """Returns the bit/s that each machine has received from each server.

    Args:
        own: The index of this machine's server. None if the servers are dedicated.
    """
    job = rendezvous.job
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(len(servers)) as pool:
        clients: dict[int, Client] = {}

        def prepare(index: int) -> float:
            clients[index] = stack.enter_context(links.connect(*servers[index], job))
            if index == own or (own is None and rendezvous.rank == 0):
                for size in _VALUE_BYTES:
                    value = os.urandom(size)  # incompressible
                    clients[index].put(job, _KEY.format(size), value, lease=_LEASE_SECONDS)
            return 0.0

        def read(index: int) -> float:
            with clients[index] as client:  # closing ends the reads that are still in flight
                return 0.0 if index == own else _read_rate(client, job)

        for step in (prepare, read):
            try:
                report = _Report(rates=list(pool.map(step, range(len(servers)))))
            except errors.Error as error:
                logger.info(
                    "cannot measure the links, so all are treated as equally fast: %s", error
                )
                report = _Report(has_failed=True)
            reports = rendezvous.all_gather(f"rates/{name}/{step.__name__}", report)
            if any(report.has_failed for report in reports):
                raise _MeasurementError
    return [report.rates for report in reports]


def _read_rate(client: Client, job: str) -> float:
    """Returns bit/s."""
    deadline = time.monotonic() + _SECONDS
    received_bytes = 0
    reads = collections.deque([_start_read(client, job, 0) for _ in range(_READS_IN_FLIGHT)])
    try:
        with contextlib.suppress(TimeoutError):
            while (remaining := deadline - time.monotonic()) > 0:
                _, entries = reads[0].wait(remaining)
                received_bytes += sum(len(value or b"") for _, value in entries.values())
                reads.popleft()
                reads.append(_start_read(client, job, received_bytes))
    finally:
        for read in reads:
            read.cancel()
    return 8 * received_bytes / _SECONDS


def _start_read(client: Client, job: str, received_bytes: int) -> Operation[tuple[int, Values]]:
    """The values grow with the bytes so far, so one reply is always a small part of the result."""
    sizes = [size for size in _VALUE_BYTES if size * _READS_IN_FLIGHT <= received_bytes]
    return client.read_async(job, _KEY.format(max(sizes, default=_VALUE_BYTES[0])), exact=True)
