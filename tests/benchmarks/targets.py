"""The targets for the speed of gradfold, and whether this run meets them.

A ratio compares variants in the same run. The median of the ratios counts. The targets for
rounds are defined for 64 MiB, and most for 4 workers. For other sizes the table shows no verdict.
"""

import statistics

from rows import MIB, bytes_text

STEADY_PUSHES = 5000  # a shorter run measures mostly the start


class Target:
    """One line of the table. measured: (min, median, max). stated: the target is defined for this
    row."""

    def __init__(self, what, wanted, enough, measured, stated, digits=2):
        self.what, self.measured, self.digits = what, measured, digits
        self.wanted = wanted if stated else "-"
        self.met = enough(measured[1]) if measured and stated else None

    def verdict(self):
        if self.measured is None:
            return "not measured"
        return {True: "met", False: "NOT MET", None: "no target"}[self.met]


def at_least(limit):
    return lambda value: value >= limit


def at_most(limit):
    return lambda value: value <= limit


def inverse(spread):
    """Turns a ratio of times into a ratio of speeds."""
    return spread and tuple(1 / value for value in reversed(spread))


def _rounds(rows):
    """Returns the round rows with the largest size."""
    found = [r for r in rows if r.kind == "round"]
    size = max((r.settings["bytes"] for r in found), default=0)
    return [r for r in found if r.settings["bytes"] == size]


def _where(row):
    touched = ", written and read" if row.settings["touch"] else ""
    return f"W={row.settings['workers']}, {bytes_text(row.settings['bytes'])}{touched}"


def _is_full(row):
    return row.settings["workers"] == 4 and row.settings["bytes"] == 64 * MIB


def _of_most_workers(row):
    where, stated = _where(row), _is_full(row) and not row.settings["touch"]
    yield Target(
        f"shm round, {where}: times faster than MPI shm",
        ">= 2.5",
        at_least(2.5),
        inverse(row.ratio("gradfold shm", "MPI_Accumulate shm", "round_ms")),
        stated,
    )
    yield Target(
        f"shm round, {where}: times faster than gloo",
        ">= 7",
        at_least(7),
        inverse(row.ratio("gradfold shm", "gloo all_reduce", "round_ms")),
        stated,
    )
    yield Target(
        f"TCP round, {where}: gloo's time",
        "<= 1.2",
        at_most(1.2),
        row.ratio("gradfold tcp", "gloo all_reduce", "round_ms"),
        stated,
    )


def _of_each(row):
    where, stated = _where(row), row.settings["bytes"] == 64 * MIB and not row.settings["touch"]
    for direction in ("push", "pull"):
        yield Target(
            f"TCP {direction}, {where}: raw sockets' GB/s",
            ">= 0.9",
            at_least(0.9),
            row.ratio("gradfold tcp", "raw sockets tcp", f"{direction}_gbps"),
            stated,
        )
    yield Target(
        f"TCP push, {where}: MPI_Accumulate's GB/s over TCP",
        ">= 2",
        at_least(2),
        row.ratio("gradfold tcp", "MPI_Accumulate tcp", "push_gbps"),
        stated,
    )


def _of_training(row):
    """What gradfold adds to a step, compared with what DDP adds."""
    runs = zip(*(row.results[name] for name in ("none", "ddp", "gradfold")))
    added = sorted(
        (ours["step_ms"] - alone["step_ms"]) / (ddp["step_ms"] - alone["step_ms"])
        for alone, ddp, ours in runs
        if ddp["step_ms"] > alone["step_ms"]
    )
    where = f"{row.settings['parameters']} million parameters, W={row.settings['workers']}"
    yield Target(
        f"a step, {where}: added time, of DDP's",
        "<= 1",
        at_most(1),
        (added[0], statistics.median(added), added[-1]) if added else None,
        True,
    )
    yield Target(
        f"a step, {where}: memory of a worker, of DDP's",
        "<= 1.1",
        at_most(1.1),
        row.ratio("gradfold", "ddp", "peak_mib"),
        True,
    )


def _of_small(row):
    stated = row.settings["pushes"] >= STEADY_PUSHES
    for by in ("frames", "library"):
        if row.settings["mode"] == "one":
            yield Target(
                f"64-byte push, one at a time, TCP, {by}: echo's p50",
                "<= 1.5",
                at_most(1.5),
                row.ratio(f"gradfold tcp, {by}", "echo tcp, frames", "p50_us"),
                stated,
            )


def _of_accumulation(row):
    for over in ("tcp", "unix", "shm"):
        ratio = row.ratio(f"gradfold exact {over}", f"gradfold in-order {over}", "round_ms")
        if ratio:
            yield Target(
                f"EXACT round, {over}: IN_ORDER's time",
                "<= 1.1",
                at_most(1.1),
                ratio,
                _is_full(row),
            )


def _of_tls(row):
    yield Target(
        f"TCP push over TLS, {bytes_text(row.settings['bytes'])}: time without TLS",
        "<= 3.5",
        at_most(3.5),
        row.ratio("gradfold tcp", "gradfold tls", "push_gbps"),
        row.settings["bytes"] == 64 * MIB,
    )


def _of_state(row):
    if "pushes" in row.settings:
        yield Target(
            "64-byte pushes with state in memory: a second, of those without",
            ">= 0.95",
            at_least(0.95),
            row.ratio("with state, tcp", "gradfold tcp", "pushes_per_s"),
            row.settings["pushes"] >= STEADY_PUSHES,
        )
        return
    for over in ("tcp", "unix", "shm"):
        ratio = row.ratio(f"with state, {over}", f"gradfold {over}", "round_ms")
        if ratio:
            yield Target(
                f"round with state in memory, {over}: time without",
                "<= 1.05",
                at_most(1.05),
                ratio,
                _is_full(row),
            )


def _of_memory(row):
    for name in row.results:
        if name.startswith("gradfold"):
            yield Target(
                f"peak memory of the server, EXACT, {name}: models",
                "<= 8",
                at_most(8),
                row.spread(name, "peak_models"),
                _is_full(row),
            )


OF_KIND = {
    "training": _of_training,
    "small": _of_small,
    "accumulation": _of_accumulation,
    "tls": _of_tls,
    "state": _of_state,
    "memory": _of_memory,
}


def targets(rows):
    rounds = _rounds(rows)
    most = max((r.settings["workers"] for r in rounds), default=0)
    for row in rounds:
        if row.settings["workers"] == most:
            yield from _of_most_workers(row)
    for row in rounds:
        yield from _of_each(row)
    for row in rows:
        if row.kind in OF_KIND:
            yield from OF_KIND[row.kind](row)
