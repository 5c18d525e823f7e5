"""The rows of the results. Each row compares variants in one situation."""

import os
import statistics
import sys
from dataclasses import dataclass, field

from process import FOLDER_IN_MEMORY, Failed

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30

# The key in a report, its heading, and the number of digits.
ROUND = (("round_ms", "round ms", 3), ("push_gbps", "push GB/s", 2), ("pull_gbps", "pull GB/s", 2))
MEMORY = (
    ("peak_models", "peak, models", 2),
    ("peak_mib", "peak MiB", 0),
    ("private_mib", "private MiB", 0),
    ("shared_mib", "shared MiB", 0),
)
STEP = (("step_ms", "step ms", 1), ("peak_mib", "peak MiB", 0))


def bytes_text(n):
    for unit, name in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if n % unit == 0:
            return f"{n // unit} {name}"
    return f"{n} bytes"


@dataclass
class Row:
    kind: str
    title: str
    settings: dict
    metrics: tuple
    variants: list
    results: dict = field(default_factory=dict)  # for each variant: the reports of its runs
    failures: dict = field(default_factory=dict)  # for each variant that failed: the reason
    load_after: float = 0

    def take_turns(self, runs):
        """Runs each variant once, then each again, so that other load on the machine slows all
        of them."""
        self.results = {c.name: [] for c in self.variants}
        for run in range(runs):
            for c in self.variants:
                self.run_once(c)
            print(f"bench: {self.title}: run {run + 1} of {runs}", file=sys.stderr)
        self.load_after = os.getloadavg()[0]

    def run_once(self, variant):
        if variant.name in self.failures:
            return
        try:
            self.results[variant.name].append(variant.once())
        except Failed as problem:
            self.failures[variant.name] = str(problem)
            print(f"bench: {problem}", file=sys.stderr)

    def spread(self, name, key):
        """Returns (min, median, max) of the runs, or None if there are no values."""
        values = [r[key] for r in self.results.get(name, []) if key in r]
        return (min(values), statistics.median(values), max(values)) if values else None

    def ratio(self, name, peer, key):
        """Returns (min, median, max) of the ratios between two variants in the same run."""
        pairs = zip(self.results.get(name, []), self.results.get(peer, []))
        values = [a[key] / b[key] for a, b in pairs if key in a and key in b]
        return (min(values), statistics.median(values), max(values)) if values else None


def words(workers, size, rounds, **more):
    return [
        f"workers={workers}",
        f"bytes={size}",
        f"rounds={rounds}",
        *(f"{key.replace('_', '-')}={value}" for key, value in more.items()),
    ]


def rounds_of(chosen, size):
    """Small sizes get more rounds."""
    return (
        max(chosen.rounds, min(200, chosen.rounds * 64 * MIB // size))
        if chosen.rounds > 2
        else chosen.rounds
    )


def round_row(bench, chosen, workers, size, touch):
    w = words(workers, size, rounds_of(chosen, size), **({"touch": 1} if touch else {}))
    variants = [bench.gradfold_round(over, w) for over in chosen.transports]
    variants += [bench.raw(over, w) for over in ("tcp", "unix") if over in chosen.transports]
    variants += [bench.raw_memory(w)] if "shm" in chosen.transports else []
    variants += [bench.mpi(over, workers, w) for over in ("tcp", "shm")]
    if workers > 1:
        variants += [bench.mpi_allreduce(over, workers, w) for over in ("tcp", "shm")]
        variants += [bench.gloo(w)]
    title = f"round, {workers} worker{'s' * (workers > 1)}, {bytes_text(size)} each"
    return Row(
        "round",
        title + (", all memory written and read" if touch else ""),
        {"workers": workers, "bytes": size, "touch": touch},
        ROUND,
        bench.present(variants),
    )


def round_rows(bench, chosen, skipped):
    if 1 in chosen.workers:
        skipped.append("an all-reduce with 1 worker: it has nobody to exchange with")
    for size in chosen.sizes:
        for workers in chosen.workers:
            for touch in (False, True) if chosen.touch else (False,):
                yield round_row(bench, chosen, workers, size, touch)


def training_rows(bench, chosen, skipped):
    if "gloo all_reduce" in bench.missing:
        skipped.append("training: no current PyTorch")
        return
    for parameters, text, steps in (
        ("small", "0.13", 150),
        ("medium", "3.3", 60),
        ("large", "25", 25),
    ):
        for workers in chosen.workers:
            if workers > 1:
                yield Row(
                    "training",
                    f"a step with {text} million parameters, {workers} workers",
                    {"workers": workers, "parameters": text},
                    STEP,
                    [
                        bench.training(
                            exchange, workers, parameters, steps if chosen.rounds > 2 else 2
                        )
                        for exchange in ("none", "ddp", "gradfold")
                    ],
                )


def many_rows(bench, chosen, skipped):
    skipped.append("gloo all_reduce with many tensors: its users put them into one buffer before")
    for tensors in chosen.tensors:
        size = tensors * KIB
        w = words(1, size, rounds_of(chosen, size), tensors=tensors)
        one = [*w[:-1], "tensors=1"]
        variants = [bench.gradfold_round(over, w) for over in chosen.transports]
        variants += [
            bench.gradfold_round(over, one, "gradfold, as one tensor,")
            for over in chosen.transports
        ]
        variants += [bench.raw("tcp", one)]
        variants += [bench.mpi(over, 1, w) for over in ("tcp", "shm")]
        yield Row(
            "many",
            f"{tensors:,} tensors of 1 KiB in one push, 1 worker",
            {"workers": 1, "bytes": size, "tensors": tensors},
            ROUND,
            bench.present(variants),
        )


def accumulation_rows(bench, chosen, _):
    workers, size = max(chosen.workers), max(chosen.sizes)
    variants = []
    for over in chosen.transports:
        for how in ("exact", "in-order"):
            w = words(workers, size, rounds_of(chosen, size), accumulation=how)
            variants.append(bench.gradfold_round(over, w, f"gradfold {how}"))
    yield Row(
        "accumulation",
        f"EXACT and IN_ORDER, {workers} workers, {bytes_text(size)} each",
        {"workers": workers, "bytes": size},
        ROUND,
        variants,
    )


def tls_rows(bench, chosen, _):
    size = max(chosen.sizes)
    w = words(1, size, rounds_of(chosen, size))
    yield Row(
        "tls",
        f"TLS beside plain TCP, 1 worker, {bytes_text(size)}",
        {"workers": 1, "bytes": size},
        ROUND,
        [bench.gradfold_round(over, w) for over in ("tcp", "tls")],
    )


def state_rows(bench, chosen, _):
    """Servers with a state directory in memory beside servers without one."""
    workers, size = max(chosen.workers), max(chosen.sizes)
    state = ("--state-dir", FOLDER_IN_MEMORY)
    w = words(workers, size, rounds_of(chosen, size))
    yield Row(
        "state",
        f"state in memory, {workers} workers, {bytes_text(size)} each",
        {"workers": workers, "bytes": size},
        ROUND,
        [
            bench.gradfold_round(over, w, name, server)
            for over in chosen.transports
            for name, server in (("gradfold", ()), ("with state,", state))
        ],
    )


class Weighed:
    """A variant whose result is the memory of the server."""

    def __init__(self, variant, model):
        self.variant, self.name, self.model = variant, variant.name, model

    @property
    def command(self):
        return self.variant.command

    def once(self):
        report = self.variant.once()
        mib = {
            key.replace("bytes", "mib"): report[key] / MIB
            for key in ("peak_bytes", "private_bytes", "shared_bytes")
        }
        return {**report, **mib, "peak_models": report["peak_bytes"] / self.model}


def memory_rows(bench, chosen, skipped):
    skipped.append("peers in the memory row: MPI and gloo have no server that holds a round")
    workers, size = max(chosen.workers), max(chosen.sizes)
    w = words(workers, size, chosen.rounds)
    memory = max(9 * size, 16 * MIB)  # the job reserves eight models at most
    variants = [bench.gradfold_round(over, w) for over in chosen.transports]
    variants += [
        bench.gradfold_round(over, w, f"--memory {bytes_text(memory)},", ["--memory", str(memory)])
        for over in chosen.transports
    ]
    yield Row(
        "memory",
        f"peak memory of the server, {workers} workers, {bytes_text(size)} each",
        {"workers": workers, "bytes": size, "memory": memory},
        MEMORY,
        [Weighed(c, size) for c in variants],
    )


def available_bytes():
    with open("/proc/meminfo", encoding="ascii") as f:
        return next(int(line.split()[1]) * 1024 for line in f if line.startswith("MemAvailable"))


def giant_rows(bench, chosen, skipped):
    """The worker needs memory for the gradient and the sums, the server for staging and two
    rounds."""
    size = chosen.giant
    need = 5 * size + size // 4
    if available_bytes() < need + 2 * GIB:
        skipped.append(
            f"giant: {bytes_text(size)} would need {bytes_text(need)} of free memory "
            "and 2 GiB to spare"
        )
        return
    server = ["--max-body-bytes", str(size), "--memory", str(5 * size)]
    w = words(1, size, 3)
    variants = [
        bench.gradfold_round(over, [*w, "retain=1"], server=server) for over in chosen.transports
    ]
    yield Row(
        "giant",
        f"one tensor of {bytes_text(size)}, 1 worker",
        {"workers": 1, "bytes": size},
        ROUND,
        [*variants, bench.raw("tcp", w)],
    )


KINDS = {
    "training": training_rows,
    "round": round_rows,
    "many": many_rows,
    "accumulation": accumulation_rows,
    "tls": tls_rows,
    "state": state_rows,
    "memory": memory_rows,
    "giant": giant_rows,
}
