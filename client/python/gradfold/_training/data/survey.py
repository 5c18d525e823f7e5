"""Describes a sample of a loader's batches, so that workers can compare their data.

The first worker reads for a limited time, and each other worker reads as many batches. A *digest*
has their number, a checksum of their integers and texts, and sketches of their floats.
"""

import contextlib
import itertools
import json
import math
import random
import time
from collections.abc import Callable, Generator, Iterable
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash

from gradfold._training import sketches
from gradfold._training.data.batches import Batch, add_to_checksum, floats_of, leaves_of

BATCHES_MAX = 20_000
_SECONDS_MAX = 2.0
# A short training must not take much longer, so a survey also ends when it has read this share of
# an epoch, after a time that is small beside the start of PyTorch.
_SHARE, _SECONDS_MIN = 1 / 25, 0.25
_BATCHES_WITHOUT_LENGTH = 64  # in place of that share
_SKETCHES = 4  # the floats of a batch take turns, so that large images hide no small targets
_ROUNDING = 1e-3  # as a fraction of the norm


class Digest(NamedTuple):
    """As a list, it is data for JSON."""

    batches: int
    checksum: int
    floats: list[sketches.Sketch]

    def as_text(self) -> str:
        """Returns JSON that is short enough for a key's value on the server."""
        floats = [[float(f"{number:.7g}") for number in sketch] for sketch in self.floats]
        return json.dumps(self._replace(floats=floats))

    def is_like(self, other: Digest) -> bool:
        if self[:2] != other[:2] or len(self.floats) != len(other.floats):
            return False
        return max(map(sketches.distance_of, self.floats, other.floats), default=0) <= _ROUNDING


def _as_image(leaf: object) -> torch.Tensor | None:
    """Machines may round a resized image differently, also if it has integers."""
    if isinstance(leaf, np.ndarray) and leaf.dtype == np.uint8 and leaf.ndim >= 3:
        return torch.from_numpy(leaf.copy())
    if isinstance(leaf, torch.Tensor) and leaf.dtype == torch.uint8 and leaf.dim() >= 3:
        return leaf if leaf.layout == torch.strided and not leaf.is_nested else None
    return None


def _digests_of(batches: Iterable[Batch]) -> Generator[Digest]:
    """Yields the digest of the first batch, then that of the first two, and so on."""
    hasher, signs = xxhash.xxh32(), random.Random(0)
    totals: list[sketches.Sketch] = []
    for count, batch in enumerate(batches, 1):
        tensors: list[torch.Tensor] = []
        for leaf in leaves_of(batch):
            image = _as_image(leaf)
            add_to_checksum(hasher, leaf if image is None else list(image.shape), with_floats=False)
            tensors += floats_of(leaf) if image is None else [image]
        for place in range(min(len(tensors), _SKETCHES)):
            norm, *sums = sketches.sketch_of(tensors[place::_SKETCHES])
            if place == len(totals):
                totals.append([0.0] * (1 + len(sums)))
            sign = 1 if signs.random() < 0.5 else -1
            # The rotation keeps two batches that have changed places from cancelling out.
            earlier_norm, first, *others = totals[place]
            added = (earlier + sign * own for earlier, own in zip([*others, first], sums))
            totals[place] = [math.hypot(earlier_norm, norm), *added]
        yield Digest(count, hasher.intdigest(), list(totals))


class Survey:
    """The constructor reads as many batches as the time allows.

    Args:
        read: Yields the same batches at each call.
        length: The number of batches in an epoch, or None.
        at_least: So many batches are read in any time.
    """

    def __init__(
        self, read: Callable[[], Generator[Batch]], length: int | None, at_least: int
    ) -> None:
        self._read, self._at_least = read, at_least
        enough = _BATCHES_WITHOUT_LENGTH if length is None else length * _SHARE
        self._digests = [Digest(0, 0, [])]
        start = None  # of the time, which omits the start of the loader's processes
        with contextlib.closing(self._digests_until(BATCHES_MAX)) as digests:
            for digest in digests:
                self._digests.append(digest)
                start = start or time.monotonic()
                limit = _SECONDS_MIN if digest.batches >= enough else _SECONDS_MAX
                if digest.batches >= at_least and time.monotonic() > start + limit:
                    break

    def _digests_until(self, count: int) -> Generator[Digest]:
        """Ends at a batch that cannot be read, because the training may never need that one."""
        with contextlib.suppress(Exception), contextlib.closing(self._read()) as batches:
            with_end = itertools.chain(batches, ["the end"])  # a longer stream differs there
            yield from _digests_of(itertools.islice(with_end, count))

    def summary(self) -> list[Digest]:
        """Returns the digest that every worker has, and that of all batches."""
        return [self._digests[: self._at_least + 1][-1], self._digests[-1]]

    def _read_again(self, count: int) -> list[Digest]:
        return [Digest(0, 0, []), *self._digests_until(count)]

    def differs_from(self, summary: list[Any], may_read: bool = True) -> bool:
        """Compares with another worker's `summary()`.

        A difference counts only if this worker can reproduce its own result. An error of the
        storage, or a batch that is different at each reading, says nothing about the two copies.
        """
        common, whole = (Digest(*fields) for fields in summary)
        if whole.batches >= len(self._digests) and may_read:
            self._digests = self._read_again(whole.batches)
        theirs = whole if may_read or whole.batches < len(self._digests) else common
        own = self._digests[: theirs.batches + 1][-1]
        if own.is_like(theirs):
            return False
        return not may_read or own.is_like(self._read_again(theirs.batches)[-1])
