"""The buckets of gradients that travel with few bits, and what they carry from step to step.

Each bucket has parts of its own, because the servers carry their rests node by node. To drop these
rests, a bucket gets new parts. All workers make the same calls, and so decide alike.
"""

import dataclasses
from typing import NamedTuple

from gradfold._client.arrays import outline
from gradfold._client.job import Node
from gradfold.distributed._chunking import Kind
from gradfold.distributed._compression import DTYPES, Compressor, Spikes
from gradfold.distributed._pipeline import cut, piece_bytes

_IDLE_CALLS = 16  # after these, and four for each bucket, a new bucket replaces an unused one


class Bucket(NamedTuple):
    """name: the same in each step, and on all workers; version: changes with the parameters"""

    name: str
    version: int
    wire: str


@dataclasses.dataclass
class Carried:
    bucket: Bucket
    kind: Kind
    nodes: list[Node]  # the last one has the first piece
    rounded: Compressor
    spikes: Spikes
    is_spoiled: bool = False  # the rests are those of a spike
    used: int = 0  # the number of the last call


class Buckets:
    def __init__(self, servers: int, workers: int):
        self._servers, self._workers = servers, workers
        self._all: dict[str, Carried] = {}
        self._calls = 0

    def use(self, bucket: Bucket, elements: int) -> tuple[Carried, list[Kind]]:
        """Returns the state of a bucket, and the kinds of parts that are no longer needed."""
        self._calls += 1
        known, unused = self._all.get(bucket.name), []
        if known is None:
            oldest = self._calls - _IDLE_CALLS - 4 * len(self._all)
            unused = [
                self._all.pop(name).kind
                for name, one in list(self._all.items())
                if one.used < oldest
            ]
            known = self._new(bucket, elements, Spikes())
        elif known.is_spoiled or known.bucket != bucket:
            unused = [known.kind]
            spikes = known.spikes if known.bucket == bucket else Spikes()
            known = self._new(bucket, elements, spikes)
        known.used, self._all[bucket.name] = self._calls, known
        return known, unused

    def _new(self, bucket: Bucket, elements: int, spikes: Spikes) -> Carried:
        dtype = DTYPES[bucket.wire]
        lengths = cut(
            elements, dtype, piece_bytes(outline((elements,), dtype).nbytes, self._servers)
        )
        return Carried(
            bucket,
            Kind(f"{bucket.name}.{self._calls}", dtype, "mean", is_small=False),
            [
                Node("", (length,), dtype, expected=self._workers, auxiliary=True)
                for length in reversed(lengths)
            ],
            Compressor(lengths, dtype),
            spikes,
        )
