"""Compares the data that a step's gradients come from with the data that this worker has read.

Each worker reads all batches of a step, or at least their indices. A micro-batch pushes the bytes
of its batches' checksum beside its gradients, so the step's sum of those bytes is known to every
worker in advance. One that gets another sum refuses the step before its update.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from gradfold._training.checks.findings import Findings
from gradfold._training.data.batches import checksum_of

Digits = npt.NDArray[np.float32]

KEY = "data_checksum"  # the last in the loop's tree of gradients
LIKE: Digits = np.zeros(4, np.float32)
# The server sees these numbers as a gradient, whose norm they must not change. Sums of 65,536
# bytes in this unit are exact in float32.
_UNIT = 2.0**-80


class Unsupported(Exception):
    """The job is older than format 2, so its gradients have no such array."""


def digits_of(checksums: Sequence[int], share: range) -> Digits:
    """Returns what a micro-batch pushes. `checksums` are those of the step's batches."""
    checksum = checksum_of([share.start, checksums[share.start : share.stop]])
    return np.array([(byte + 1) * _UNIT for byte in checksum.to_bytes(4)], np.float32)


def compare(
    sums: Mapping[str, Any], checksums: Sequence[int], shares: Sequence[range], findings: Findings
) -> None:
    """Refuses the step if its gradients come from batches that differ from this worker's."""
    total = sums.get(KEY)
    if total is None or not total.any():  # an older job, or the worker has missed the sums
        return
    own = sum(digits_of(checksums, share) for share in shares if share.start < len(checksums))
    if not np.array_equal(total, own):
        findings.report(
            "another worker has computed this step from different data than this one has read",
            "Give all workers the same files. If each has computed a part of the step, discard it: "
            "export the job with --allow-older, and import it under a new name",
        )
