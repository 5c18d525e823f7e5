"""The state that each compressed bucket keeps from step to step.

Each bucket has parts of its own, because the servers keep their residuals node by node. To drop
these residuals, a bucket gets new parts. All workers make the same calls, and so decide alike.
"""

import dataclasses
from typing import NamedTuple

from gradfold._client.arrays import outline
from gradfold._client.job import Node
from gradfold.distributed._chunking import Kind
from gradfold.distributed._compression import DTYPES, Compressor, SpikeDetector
from gradfold.distributed._pipeline import chunk_bytes, cut

_IDLE_CALLS = 16  # after these, and four for each bucket, a new bucket replaces an unused one


class Bucket(NamedTuple):
    name: str  # the same in each step, and on all workers
    version: int  # changes with the parameters
    compression: str


@dataclasses.dataclass
class BucketState:
    bucket: Bucket
    kind: Kind
    nodes: list[Node]  # the last one has the first chunk
    compressor: Compressor
    spikes: SpikeDetector
    is_spoiled: bool = False  # the residuals are those of a spike
    last_used: int = 0  # the number of the last call


class Buckets:
    def __init__(self, servers: int, workers: int):
        self._servers, self._workers = servers, workers
        self._all: dict[str, BucketState] = {}
        self._calls = 0

    def use(self, bucket: Bucket, elements: int) -> tuple[BucketState, list[Kind]]:
        """Returns the state of a bucket, and the kinds of parts that are no longer needed."""
        self._calls += 1
        state, unused = self._all.get(bucket.name), []
        if state is None:
            oldest = self._calls - _IDLE_CALLS - 4 * len(self._all)
            unused = [
                self._all.pop(name).kind
                for name, state in list(self._all.items())
                if state.last_used < oldest
            ]
            state = self._new(bucket, elements, SpikeDetector())
        elif state.is_spoiled or state.bucket != bucket:
            unused = [state.kind]
            spikes = state.spikes if state.bucket == bucket else SpikeDetector()
            state = self._new(bucket, elements, spikes)
        state.last_used, self._all[bucket.name] = self._calls, state
        return state, unused

    def _new(self, bucket: Bucket, elements: int, spikes: SpikeDetector) -> BucketState:
        dtype = DTYPES[bucket.compression]
        lengths = cut(
            elements, dtype, chunk_bytes(outline((elements,), dtype).nbytes, self._servers)
        )
        return BucketState(
            bucket,
            Kind(f"{bucket.name}.{self._calls}", dtype, "mean", is_small=False),
            [
                Node("", (length,), dtype, expected=self._workers, auxiliary=True)
                for length in reversed(lengths)
            ],
            Compressor(lengths, dtype),
            spikes,
        )
