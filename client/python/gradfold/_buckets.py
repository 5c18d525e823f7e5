"""The one way in which buckets of gradients travel, for DistributedOptimizer and for the backend.

A bucket is a set of arrays, one for each of some nodes. `Memory` lends the memory in which its
arrays lie. `Rounds` pushes buckets and pulls their sums.

Parts are in memory only, so that no step waits for a disk. If the server loses a part, results()
raises NotFound, and the caller repeats the round in a new part.
"""

import contextlib
import math
import sys
import time
from typing import Any, Dict, List, Optional, Sequence

from numpy.typing import NDArray

from ._arrays import Into, Tensors
from ._client import AnyJob, Client
from ._job import Node, Part, Round
from ._operation import Operation, PullResult, wait_any


def _references(buffers: List[Any], i: int) -> int:
    return sys.getrefcount(buffers[i])


_UNUSED = _references([object()], 0)  # references to an object that only a list holds


class Memory:
    """Buffers of one size, which a server on the same machine reads without a copy."""

    def __init__(self, client: Client):
        self._client = client
        self._buffers: List[NDArray[Any]] = []

    def take(self, words: int) -> NDArray[Any]:
        """Returns so many int32 that no array or tensor uses any more. Their values are unknown."""
        self._buffers = [one for one in self._buffers if not self._client.is_stale(one)]
        for i in range(len(self._buffers)):
            if _references(self._buffers, i) == _UNUSED:
                return self._buffers[i]
        self._buffers.append(self._client.buffer(words, "i32"))
        return self._buffers[-1]

    @property
    def is_stale(self) -> bool:
        """True if the server cannot read the newest buffer where it lies."""
        return not self._buffers or self._client.is_stale(self._buffers[-1])

    def abandon(self) -> None:
        """No earlier buffer is used again."""
        self._buffers.clear()


class Rounds:
    """The buckets of one worker in the rounds of a part. rules: of Client.create_job()"""

    def __init__(self, client: Client, nodes: Sequence[Node], worker: int, world_size: int,
                 **rules: Any):
        self._client, self._nodes, self._worker = client, nodes, worker
        self._world_size, self._rules = world_size, rules
        self._sent: Dict[int, Operation[Any]] = {}
        self.part: AnyJob = ""
        self.round = 0

    def begin(self, part: Part, timeout: Optional[float] = None) -> None:
        """Cancels all buckets, and continues with round 0 of a part, which is created if needed."""
        self.cancel()
        self.part = self._client.create_job(part, self._nodes, self._world_size, retain_rounds=1,
                                            durability="memory", timeout=timeout, **self._rules)
        self.round = 0

    def send(self, bucket: int, arrays: Tensors, into: Into, **options: Any) -> None:
        """Starts to push a bucket and to pull sums, without a timeout. The arrays must not change
        until the bucket is complete.

        bucket: a new number in this round; options: of Client.push_pull_async()"""
        self._sent[bucket] = self._client.push_pull_async(
            self.part, self.round, self._worker, bucket, arrays, into, timeout=math.inf, **options)

    @property
    def started(self) -> bool:
        """True if anything of this round was sent."""
        return bool(self._sent)

    def is_sent(self, bucket: int) -> bool:
        return bucket in self._sent

    def is_under_way(self, bucket: int) -> bool:
        return bucket in self._sent and not self._sent[bucket].done

    def wait(self, seconds: float, *others: Operation[Any]) -> bool:
        """Returns True when all buckets are complete or have failed. Returns False after `seconds`,
        or as soon as one of the other operations ends."""
        end = time.monotonic() + seconds
        with contextlib.suppress(TimeoutError):
            return all(wait_any([one, *others], max(0.0, end - time.monotonic())) is one
                       for one in self._sent.values())
        return False

    def results(self) -> List[PullResult]:
        """The sums, in the order of send(). Raises the first error."""
        return [operation.wait()[1] for operation in self._sent.values()]

    def newest(self, timeout: float) -> Round:
        """Asks the server for the open round."""
        return self._client.describe(self.part, timeout).rounds[-1]

    def cancel(self) -> None:
        """Forgets the buckets of this round. The server may have accepted them."""
        for operation in self._sent.values():
            operation.cancel()
        self._sent.clear()

    def next(self) -> None:
        self.cancel()
        self.round += 1
