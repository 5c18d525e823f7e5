"""Says when the network or the CPU limits a step, and names the options that can help.

Whether the CPU is the limit is an estimate, from a step's bytes and the speed of one CPU model.
"""

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from gradfold._monitoring.progress import StepCost
from gradfold._util.formatting import duration

# CPU nanoseconds of all threads of a worker for a byte of a tensor, in an exact sum of two
# machines, on an AMD EPYC. tests/benchmarks/side_by_side shows it as "CPU time of a worker".
_EXACT_NS_PER_BYTE = 1.9

# The default number of a communicator's threads, as client/comm/shards.c chooses it
_THREADS_MAX, _CORES_PER_THREAD = 4, 3

_LIMITING_SHARE = 0.25  # a wait for the network above this share of a step is worth a message
_BUSY_SHARE = 0.75  # threads that are busy for this share of the transfer time are the bottleneck


class Host(NamedTuple):
    """What shares the CPU work of a machine's collectives."""

    ranks: int = 1  # the threads of one worker add the tensors of all ranks
    cores: int = 1
    chosen_threads: int = 0  # the value of GRADFOLD_THREADS, or 0

    def seconds(self, nanoseconds: float) -> float:
        """Takes the CPU time for one rank. Returns the time for which each thread is busy."""
        spare = min((self.cores - self.ranks) // _CORES_PER_THREAD, _THREADS_MAX)
        threads = min(self.chosen_threads or spare, self.cores - self.ranks)
        return 1e-9 * nanoseconds * self.ranks / max(threads, 1)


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
        return (
            f"the host's CPU is the limit: {step} collectives. "
            "--backend native needs less CPU time, but does not encrypt"
        )
    diagnosis = f"the network is the limit: {step} the network"
    if not _can_compress(costs):
        return diagnosis
    return (
        f"{diagnosis}. Less is sent with --compression int8, or with --sync-every N. "
        "Both options change the training, so compare the loss"
    )


def _is_cpu_the_limit(costs: Sequence[StepCost], host: Host) -> bool:
    cost = _of_slowest(costs)
    sent_bytes = statistics.fmean(cost.sent_bytes for cost in costs)
    tensor_bytes = sent_bytes * len(costs) / (2 * (len(costs) - 1))
    busy_seconds = host.seconds(tensor_bytes * _EXACT_NS_PER_BYTE)
    return busy_seconds >= _BUSY_SHARE * (cost.network + cost.gradient_overlap)


def _can_compress(costs: Sequence[StepCost]) -> bool:
    """True if DDP's gradients fill the links, with more than the one byte an element of int8."""
    cost = _of_slowest(costs)
    sent_bytes = statistics.fmean(cost.sent_bytes for cost in costs)
    sent_elements = cost.gradient_elements * 2 * (len(costs) - 1) / len(costs)
    waits_for_gradients = cost.gradient_wait - cost.straggler > cost.network / 2
    return waits_for_gradients and sent_bytes > sent_elements


def _of_slowest(costs: Sequence[StepCost]) -> StepCost:
    """The machine that computes longest sets the pace."""
    return max(costs, key=lambda cost: cost.compute)
