"""Memory that the server keeps for parts that a training creates later.

The server reserves the memory of a part when the part is created. But a training replaces parts: a
state by the next one, a run by a state for new workers. Another job could take the memory in
between. So a helper part without nodes asks for this memory with `reserve_bytes`. It survives a
restart of the server. The sizes follow the formula of gradfoldd(8).
"""

import contextlib
import math
from typing import Sequence

from .. import errors
from .._arrays import outline
from .._client import Client
from .._job import Node, Part
from .._log import warn
from ._store import CHUNK, UNDER_WAY

SMALL = 1 << 20  # bytes for small differences, such as between two versions of a state
# Upper bounds for the server's lists, in bytes
_NODE = 2 << 10
_KEY = 192  # for a push, in each round that the server has
_TENSOR = 128  # for a tensor of a push


def _push_key_bytes(nodes: int, world_size: int, retain_rounds: int) -> int:
    """The memory for the push keys of a part. The server plans at most 4096 in a round."""
    return _KEY * (retain_rounds + 4) * (world_size + min(world_size * max(nodes, 16), 4096))


def run_bytes(nodes: Sequence[Node], world_size: int, carries: bool = False) -> int:
    """The memory of a part that retains one round, and gets all nodes from each worker."""
    size = sum(outline(node.shape, node.dtype).nbytes for node in nodes)
    elements = sum(math.prod(node.shape) for node in nodes)
    accumulators = 16 * elements + elements // 32  # with the lists of their blocks
    pushes = min(world_size * (size + _TENSOR * len(nodes)), size + accumulators)
    extra = min(accumulators, 1 << 20)  # a small part gets accumulators in any case
    lists = _NODE * len(nodes) + _push_key_bytes(len(nodes), world_size, 1)
    return 2 * (size + 4 * elements * carries) + pushes + extra + lists


def version_bytes(size: int) -> int:
    """The memory of a version of a Store that has so many bytes."""
    return size + min(size, UNDER_WAY * CHUNK) + 4 * _NODE * (size // CHUNK)


class Reservation:
    """The reservation of one job on one server. All processes of the job share it."""

    def __init__(self, client: Client, part: Part):
        self._client, self._part = client, part

    def require(self, size: int) -> None:
        """Increases the reservation to so many bytes, or raises ResourceExhausted."""
        self._client.create_job(self._part, [], 1, retain_rounds=1, helper=True,
                                reserve_bytes=size + SMALL)

    def wish(self, size: int, purpose: str) -> None:
        """Like require(), but the training goes on after a refusal."""
        try:
            self.require(size)
        except errors.ResourceExhausted as error:
            warn(f"the server may lack the memory to {purpose}: {error}")

    def withdraw(self) -> None:
        """Deletes the reservation. It may have come after the job was deleted."""
        with contextlib.suppress(errors.Error):
            self._client.delete_job(self._part)
