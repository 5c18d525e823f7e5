"""The gradients of a device on their way to the host, for DistributedOptimizer.

1. When autograd has started the last gradient of a bucket, the bucket's copy is started, too.
   The copy waits for the streams of all these gradients: a model may compute in several.
2. Later hooks take the buckets that have arrived. A hook never waits.
3. The host ends its part of the backward pass before the device does. It then waits for one bucket
   after the other, and sends each while the device computes the next ones.
"""

import collections
from typing import Any, DefaultDict, Deque, Dict, Iterator, Mapping, Set, Tuple

import torch

from ._copies import Copy, on_host, streams_of

Tensors = Dict[int, torch.Tensor]  # by their nodes


class Arrivals:
    """The copies of one backward pass, in pinned memory."""

    def __init__(self) -> None:
        self._under_way: Deque[Tuple[int, Tensors, Copy]] = collections.deque()
        self._started: Tensors = {}
        self._streams: DefaultDict[int, Set[Any]] = collections.defaultdict(set)  # of each bucket

    def __contains__(self, node: int) -> bool:
        return node in self._started

    def note(self, bucket: int, device: torch.device) -> None:
        """Called in the hook of each gradient, which runs in the stream of this gradient."""
        self._streams[bucket].update(streams_of([device]))

    def start(self, bucket: int, gradients: Mapping[int, torch.Tensor]) -> None:
        if len(streams := self._streams.pop(bucket, ())) > 1:
            Copy(streams).precede()
        hosts, copy = on_host(list(gradients.values()))
        tensors = dict(zip(gradients, hosts))
        self._started.update(tensors)
        self._under_way.append((bucket, tensors, copy))

    def take(self, waits: bool) -> Iterator[Tuple[int, Tensors]]:
        """Yields each bucket that has arrived, once. waits: True for all that were started"""
        while self._under_way and (waits or self._under_way[0][2].is_complete()):
            bucket, tensors, copy = self._under_way.popleft()
            copy.wait()
            yield bucket, tensors

    def finish(self, gradients: Mapping[int, torch.Tensor]) -> Tensors:
        """Returns all gradients on the host, and forgets them. Those that were not started share
        one wait."""
        self.start(-1, {node: one for node, one in gradients.items() if node not in self})
        list(self.take(waits=True))
        found, self._started = self._started, {}
        return {node: found[node] for node in gradients}
