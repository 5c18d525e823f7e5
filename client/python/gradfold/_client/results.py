"""The results of a push and of a pull."""

import functools
from dataclasses import dataclass, field
from typing import Any

from gradfold._arrays import trees
from gradfold._arrays.trees import Structure, Tree
from gradfold._client.ffi import CData, ffi, lib


@dataclass(frozen=True)
class PushResult:
    """The result of a push.

    Attributes:
        round: The round to which the arrays were added.
        duplicate: True if the server had accepted the same push before; it was not added again.
        ignored: The number of arrays for nodes that require no gradient.
    """

    round: int
    duplicate: bool
    ignored: int


@dataclass(frozen=True)
class PullResult:
    """The result of a pull. `result["weight"]` is short for `result.arrays["weight"]`.

    Attributes:
        round: The round of the sums, or the version of held weights.
        state: State of the round: "open", "closing" or "closed".
        arrays: A tree with an array or a `Quantized` for each node. `Client.pull()` describes its
            structure.
    """

    round: int
    state: str
    arrays: Tree
    # Few programs read the counts, so their trees are made only on demand.
    _structure: Structure = field(repr=False)
    # The contributions of all nodes, and then their weights. None for held weights.
    _counts: bytes | None = field(repr=False)

    @functools.cached_property
    def contributions(self) -> Tree:
        """The number of arrays in each sum, structured as `arrays`. None for held weights."""
        if self._counts is None:
            return None
        counts = memoryview(self._counts).cast("I")
        return trees.unflatten(self._structure, counts[: len(counts) // 2].tolist())

    @functools.cached_property
    def weights(self) -> Tree:
        """The total `weight` of each sum, structured as `arrays`. None for held weights."""
        if self._counts is None:
            return None
        counts = memoryview(self._counts).cast("I")
        return trees.unflatten(self._structure, counts[len(counts) // 2 :].tolist())

    def __getitem__(self, key: Any) -> Any:
        return self.arrays[key]


def push_result(result: CData) -> PushResult:
    """Copies a gf_push_result."""
    return PushResult(result.round, result.verdict == lib.GF_DUPLICATE, result.ignored)


def push_result_of(handle: CData) -> PushResult:
    """Returns the result of the push of a complete gf_op."""
    result = ffi.new("gf_push_result *")
    lib.gf_op_push_result(handle, result)
    return push_result(result)
