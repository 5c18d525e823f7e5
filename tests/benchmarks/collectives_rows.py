"""The rows of tests/benchmarks/collectives."""

from typing import NamedTuple

ELEMENTS = 6_000_000  # about one bucket of DDP
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Row(NamedTuple):
    title: str
    calls: int
    warm_up_calls: int = 3


class Cost(NamedTuple):
    """The cost of one call."""

    seconds: float
    cpu_seconds: float  # of all processes on all machines
    sent_bytes: float  # by the machine that sends most


# Each name is also a method of collectives_worker.Calls.
ROWS = {
    "small": Row("all_reduce, 4 bytes", 500),
    "large": Row("all_reduce, 24 MB", 10),
    "busy": Row("all_reduce, 24 MB, Python busy", 4, 1),
    "bfloat16": Row("all_reduce, 12 MB of bfloat16", 10),
    "all_gather": Row("all_gather, 24 MB", 10),
    "reduce_scatter": Row("reduce_scatter, 24 MB", 10),
    "backward": Row("DDP's backward, 48 MB", 6),
    "autocast": Row("DDP's backward, 48 MB, autocast", 6),
    "model": Row("SmolLM2's backward, autocast", 1, 1),
}
