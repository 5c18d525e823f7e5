"""Says when the network or the CPU is the limit, and predicts what an option would change.

The model: the link keeps the rate at which it has carried the gradients so far. The communicator's
threads work while the link does, so the slower of the two sets the time. Buckets overlap with the
backward pass as before, except for the last one. DiLoCo's rounds overlap with steps, but take CPU
time from them. All other costs stay.

The CPU times are those of one CPU model. So an option is recommended only if it would also gain
on a much slower CPU.
"""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

from gradfold._monitoring.progress import StepCost
from gradfold._util.formatting import duration

# CPU nanoseconds of all threads of a worker, without its server, on an AMD EPYC. The benchmark
# tests/benchmarks/side_by_side shows the first two as "CPU time of a worker".
_EXACT_NS_PER_BYTE = 1.9  # of a tensor, in an exact sum of two machines
_INT8_NS_PER_ELEMENT = 3.3
_DILOCO_NS_PER_ELEMENT = 5.5  # in one round, with the outer step (tests/benchmarks/diloco.py)

# The default number of a communicator's threads, as client/comm/shards.c chooses it
_THREADS_MAX, _CORES_PER_THREAD = 4, 3

_INT8_BYTES, _INT4_BYTES = 1.0, 0.55  # on the wire for an element, with scales and headers
_LIMITING_SHARE = 0.25  # of a step, from which the wait is worth a message
_BUSY_SHARE = 0.75  # of the time of transfers, from which the threads count as the limit
_SLOW_CPU_FACTOR = 2.0  # an option must not lose on a CPU that needs so many times as long
_WORTHWHILE_SHARE = 0.9  # of today's step, which a step with an option may take at most
_DILOCO_MARGIN = 1.25  # a round that is a little late should not stop the script


class Host(NamedTuple):
    """What shares the CPU work of a machine's collectives."""

    ranks: int = 1  # the threads of one worker add the tensors of all ranks
    cores: int = 1
    chosen_threads: int = 0  # by GRADFOLD_THREADS, or 0

    def seconds(self, nanoseconds: float) -> float:
        """Takes the CPU time for one rank. Returns the time for which each thread is busy."""
        spare = min((self.cores - self.ranks) // _CORES_PER_THREAD, _THREADS_MAX)
        threads = min(self.chosen_threads or spare, self.cores - self.ranks)
        return 1e-9 * nanoseconds * self.ranks / max(threads, 1)


class Prediction(NamedTuple):
    """Times are the seconds of an optimizer step."""

    int8_seconds: float
    sync_every: int
    diloco_seconds: float


def predict(costs: Sequence[StepCost], host: Host, cpu_factor: float = 1.0) -> Prediction | None:
    """Takes the cost of each machine. Returns None unless DDP's gradients fill the links.

    cpu_factor: multiplies all CPU times
    """
    cost = _of_slowest(costs)
    sent_bytes = statistics.fmean(cost.sent_bytes for cost in costs)
    sent_elements = cost.gradient_elements * 2 * (len(costs) - 1) / len(costs)
    gradient_wait = cost.gradient_wait - cost.straggler
    if gradient_wait <= cost.network / 2 or sent_bytes <= sent_elements * _INT8_BYTES:
        return None
    seconds_per_byte = (gradient_wait + cost.gradient_overlap) / sent_bytes
    other_seconds = cost.seconds - gradient_wait

    transfer = max(
        sent_elements * _INT8_BYTES * seconds_per_byte,
        cpu_factor * host.seconds(cost.gradient_elements * _INT8_NS_PER_ELEMENT),
    )
    last_bucket = transfer * cost.last_bucket_elements / cost.gradient_elements
    int8_seconds = other_seconds + max(transfer - cost.gradient_overlap, last_bucket)

    round_cpu_seconds = cpu_factor * 1e-9 * cost.gradient_elements * _DILOCO_NS_PER_ELEMENT
    round_seconds = sent_elements * _INT4_BYTES * seconds_per_byte + round_cpu_seconds
    sync_every = max(math.ceil(_DILOCO_MARGIN * round_seconds / other_seconds), 2)
    return Prediction(int8_seconds, sync_every, other_seconds + round_cpu_seconds / sync_every)


def advise(costs: Sequence[StepCost], host: Host) -> str:
    """Takes the cost of each machine. Returns "" if collectives are not the limit."""
    cost = _of_slowest(costs)
    if len(costs) < 2 or cost.network <= _LIMITING_SHARE * cost.seconds:
        return ""
    step = (
        f"a step takes {duration(cost.seconds)}, and "
        f"{100 * cost.network / cost.seconds:.0f} % of it waits for"
    )
    if _is_cpu_the_limit(costs, host):
        sentences = [
            f"the host's CPU is the limit: {step} collectives",
            "--backend native needs less CPU time, but does not encrypt",
        ]
    else:
        sentences = [f"the network is the limit: {step} the network"]
    if options := _faster_options(costs, host):
        subject = "Both options change" if len(options) > 1 else "That option changes"
        sentences.append(f"A step would take about {', or '.join(options)}")
        sentences.append(f"{subject} the training, so compare the loss")
    return ". ".join(sentences)


def _is_cpu_the_limit(costs: Sequence[StepCost], host: Host) -> bool:
    cost = _of_slowest(costs)
    sent_bytes = statistics.fmean(cost.sent_bytes for cost in costs)
    tensor_bytes = sent_bytes * len(costs) / (2 * (len(costs) - 1))
    busy_seconds = host.seconds(tensor_bytes * _EXACT_NS_PER_BYTE)
    return busy_seconds >= _BUSY_SHARE * (cost.network + cost.gradient_overlap)


def _faster_options(costs: Sequence[StepCost], host: Host) -> list[str]:
    """Returns texts such as "214 ms with --compression int8"."""
    usual, slow = predict(costs, host), predict(costs, host, _SLOW_CPU_FACTOR)
    if usual is None or slow is None:
        return []
    seconds, options = _of_slowest(costs).seconds, []
    if usual.int8_seconds <= _WORTHWHILE_SHARE * seconds and slow.int8_seconds < seconds:
        options.append(f"{duration(usual.int8_seconds)} with --compression int8")
    if usual.diloco_seconds <= _WORTHWHILE_SHARE * seconds and slow.diloco_seconds < seconds:
        options.append(f"{duration(usual.diloco_seconds)} with --sync-every {usual.sync_every}")
    return options


def _of_slowest(costs: Sequence[StepCost]) -> StepCost:
    """The machine that computes longest sets the pace."""
    return max(costs, key=lambda cost: cost.compute)
