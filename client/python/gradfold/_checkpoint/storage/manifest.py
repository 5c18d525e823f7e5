"""What a checkpoint consists of.

The state of a rank is a list of *blobs*: one for its structure, and one for each tensor. The name
of a blob is its XXH3-128 and its size. So a name is also a checksum, and equal tensors of different
ranks are one blob.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass

from _gradfold_startup.messages import Checkpoint


def blob_name(digest: str, size: int) -> str:
    return f"{digest}-{size}"


def size_of(name: str) -> int:
    return int(name.partition("-")[2])


def total_size(names: Iterable[str]) -> int:
    return sum(map(size_of, names))


@dataclass(frozen=True)
class RankBlobs:
    """The names of the blobs of one rank.

    Attributes:
        state: What the rank needs to resume.
        replica: With --sync-every, the weights and optimizers of the rank's machine. Those of any
            other machine can replace them, so they need no second copy.
    """

    machine: int
    state: list[str]
    replica: list[str]


@dataclass(frozen=True)
class Manifest:
    id: str  # random
    generation: int  # when the run started from scratch, in microseconds since 1970
    loop: int  # the number of the loop in the script
    step: int
    rank_steps: int  # the sum of the world sizes of all steps so far
    is_final: bool  # the loop has ended
    ranks: list[RankBlobs]

    @property
    def progress(self) -> tuple[int, int, bool, str]:
        """Orders checkpoints. Steps alone would favor a lone machine, which waits for nobody."""
        return self.rank_steps, self.step, self.is_final, self.id

    @property
    def summary(self) -> Checkpoint:
        """What the launcher needs to know."""
        return Checkpoint(
            self.id, self.generation, self.loop, self.step, self.rank_steps, self.is_final
        )

    def ranks_of(self, machine: int) -> list[RankBlobs]:
        return [rank for rank in self.ranks if rank.machine == machine]

    def replica_of(self, machine: int) -> set[str]:
        return {name for rank in self.ranks_of(machine) for name in rank.replica}

    def to_json(self) -> str:
        return json.dumps(self, default=vars)

    @classmethod
    def from_json(cls, string: str) -> "Manifest":
        fields = json.loads(string)
        return cls(**fields | {"ranks": [RankBlobs(**rank) for rank in fields["ranks"]]})
