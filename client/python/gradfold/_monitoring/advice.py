"""Says when the network is the limit, and predicts what compression or DiLoCo would change.

The model: the link keeps the rate at which it has carried the gradients so far. Buckets overlap
with the backward pass as before, except for the last one. DiLoCo's rounds overlap with steps, but
take CPU time from them. All other costs stay.
"""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from gradfold._monitoring.progress import StepCost
from gradfold._monitoring.words import duration

_LIMITING_SHARE = 0.25  # of a step, from which the network is worth a message
_INT8_BYTES, _INT4_BYTES = 1.0, 0.55  # on the wire for an element, with scales and headers
# Estimated CPU seconds for an element
_INT8_SECONDS, _DILOCO_SECONDS = 4e-9, 9e-9
_DILOCO_MARGIN = 1.25  # a round that is a little late should not stop the script


class Prediction(NamedTuple):
    """Times are the seconds of an optimizer step."""

    int8_seconds: float
    sync_every: int
    diloco_seconds: float


def predict(costs: Sequence[StepCost]) -> Prediction | None:
    """Takes the cost of each machine. Returns None unless DDP's gradients fill the links."""
    cost = _of_slowest(costs)
    sent_bytes = statistics.fmean(cost.sent_bytes for cost in costs)
    sent_elements = cost.gradient_elements * 2 * (len(costs) - 1) / len(costs)
    gradient_wait = cost.gradient_wait - cost.straggler
    if gradient_wait <= cost.network / 2 or sent_bytes <= sent_elements * _INT8_BYTES:
        return None
    seconds_per_byte = (gradient_wait + cost.gradient_overlap) / sent_bytes
    other_seconds = cost.seconds - gradient_wait

    transfer = max(
        sent_elements * _INT8_BYTES * seconds_per_byte, cost.gradient_elements * _INT8_SECONDS
    )
    last_bucket = transfer * cost.last_bucket_elements / cost.gradient_elements
    int8_seconds = other_seconds + max(transfer - cost.gradient_overlap, last_bucket)

    round_cpu_seconds = cost.gradient_elements * _DILOCO_SECONDS
    round_seconds = sent_elements * _INT4_BYTES * seconds_per_byte + round_cpu_seconds
    sync_every = max(math.ceil(_DILOCO_MARGIN * round_seconds / other_seconds), 2)
    return Prediction(int8_seconds, sync_every, other_seconds + round_cpu_seconds / sync_every)


def advise(costs: Sequence[StepCost]) -> str:
    """Takes the cost of each machine. Returns "" if the network is not the limit."""
    cost = _of_slowest(costs)
    if len(costs) < 2 or cost.network <= _LIMITING_SHARE * cost.seconds:
        return ""
    advice = (
        f"the network is the limit: a step takes {duration(cost.seconds)}, and "
        f"{100 * cost.network / cost.seconds:.0f} % of it waits for the network"
    )
    if prediction := predict(costs):
        advice += (
            f". It would take about {duration(prediction.int8_seconds)} with --compression int8, "
            f"or {duration(prediction.diloco_seconds)} with --sync-every {prediction.sync_every}. "
            "Both options change the training, so compare the loss"
        )
    return advice


def _of_slowest(costs: Sequence[StepCost]) -> StepCost:
    """The machine that computes longest sets the pace."""
    return max(costs, key=lambda cost: cost.compute)
