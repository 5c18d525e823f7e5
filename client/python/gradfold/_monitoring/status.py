"""Turns the reports of all machines into answers. These functions use no server and no clock."""

import math
import os
import re
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Literal

from gradfold._monitoring.history import History
from gradfold._monitoring.progress import Progress, StepCost, with_stragglers
from gradfold._monitoring.ranks import RankReport
from gradfold._util.formatting import counted, duration, size

State = Literal["running", "waiting", "restarting", "stopped", "failed", "finished"]
FINAL_STATES = ("stopped", "failed", "finished")
# A machine is a straggler if the others wait for it for this share of a step.
_STRAGGLER_SHARE = 0.15
_COLUMNS = ("machine", "step", "computing", "network", "waiting for others", "sends", "")


@dataclass(frozen=True)
class MachineReport:
    host: str
    rank: int
    progress: Progress
    file_step: int | None = None  # step of the newest checkpoint on the disk of this machine


@dataclass(frozen=True)
class Status:
    """One moment of a run, as one launcher sees it.

    Attributes:
        reason: Explains the state, such as "beta is missing". May be empty.
        progress: Of the launcher's machine.
        machines: Those that train in the current attempt, by rank.
        has_news: The reports of the other machines are up to date.
        directory: Of the checkpoints of the launcher's machine.
        ranks: What each does, if steps have stopped.
        spares: Their hosts.
    """

    name: str
    host: str
    time: float
    state: State
    reason: str
    progress: Progress
    machines: list[MachineReport]
    history: History
    useful_seconds: float
    directory: str
    advice: str
    has_news: bool = True
    ranks: list[RankReport] = field(default_factory=list)
    spares: list[str] = field(default_factory=list)

    @property
    def detail(self) -> str:
        """Continues the state."""
        progress, reason = self.progress, " ".join(self.reason.split())
        if not (progress.step or progress.total):
            return f"({reason})" if reason else ""
        step = f"at step {progress.step:,}" + (f" of {progress.total:,}" if progress.total else "")
        if reason:
            return f"{step}: {reason}"
        if self.state == "running" and self.remaining_seconds is not None:
            return f"{step}, {duration(self.remaining_seconds)} left"
        return step

    @property
    def remaining_seconds(self) -> float | None:
        progress = self.progress
        if not (progress.total and progress.step_seconds):
            return None
        return max(progress.total - progress.step, 0) * progress.step_seconds

    @property
    def goodput(self) -> float | None:
        """The share of the time in steps that did not have to be repeated."""
        seconds = self.history.seconds
        return min(self.useful_seconds / seconds, 1.0) if seconds and self.useful_seconds else None

    @property
    def resumed_steps(self) -> tuple[int | None, int | None]:
        """Where the run would resume without any one machine, and after a power cut of all."""
        files = [m.file_step for m in self.machines if m.file_step is not None]
        saved = [m.progress.saved_step for m in self.machines if m.progress.saved_step is not None]
        on_disk = max(files, default=None)
        if len(self.machines) == 1:
            return on_disk, on_disk
        return sorted(saved)[-2] if len(saved) > 1 else None, on_disk

    # -- For people -------------------------------------------------------------------------------

    def facts(self) -> Iterator[tuple[str, str]]:
        if self.progress.step_seconds:
            yield "speed", f"{duration(self.progress.step_seconds)} a step"
        for name, value in self.progress.metrics.items():
            yield name, f"{value:.4g}{self._trend(name)}"
        if self.goodput is not None:
            yield "goodput", f"{100 * self.goodput:.0f} % of {duration(self.history.seconds)}"
        if self.spares:
            yield "spare" if len(self.spares) == 1 else "spares", " ".join(self.spares)
        if backend := self.progress.foreign_backend:
            yield "not measured", f"network and stragglers, because {backend} all-reduces"

    def checkpoint_facts(self) -> Iterator[tuple[str, str]]:
        if self.progress.loop is None:
            if self.progress.step:
                yield "automatic checkpoints", "none: the script needs steps() or an integration"
            return
        without_one, on_disk = self.resumed_steps
        if self.has_news and len(self.machines) > 1:
            yield "if one machine dies", self._loss(without_one)
            yield "if all lose power", self._loss(on_disk)
        elif self.has_news:
            yield "if this machine loses power", self._loss(on_disk)
        files = [
            f"step {machine.file_step:,} on {name}"
            for name, machine in self._named_machines()
            if machine.file_step is not None and (self.has_news or machine.host == self.host)
        ]
        label = "checkpoint files" if self.has_news else "this machine's file"
        yield label, ", ".join(files) or "none of this loop"
        if files:
            yield f"directory on {self.host}", self.directory

    def _loss(self, resumed_step: int | None) -> str:
        steps = max(self.progress.step - (resumed_step or 0), 0)
        text = f"repeats {counted(steps, 'step')}"
        if steps and self.progress.step_seconds:
            text += f" ({duration(steps * self.progress.step_seconds)})"
        return text if resumed_step is not None else f"{text}: this loop has no checkpoint"

    def _trend(self, name: str) -> str:
        values = [value for _, value, _ in self.history.curves.get(name, []) if value is not None]
        return f", from {values[0]:.4g}" if len(values) > 1 else ""

    def _named_machines(self) -> list[tuple[str, MachineReport]]:
        hosts = [machine.host for machine in self.machines]
        return [
            (m.host if hosts.count(m.host) == 1 else f"{m.host}.{m.rank}", m) for m in self.machines
        ]

    def machine_rows(self) -> Iterator[dict[str, Any]]:
        """The costs are those of an optimizer step. `cells` has the texts of the columns."""
        measured = {n: m.progress for n, m in self._named_machines() if m.progress.cost.seconds}
        costs = with_stragglers(list(measured.values()))
        for name, cost in zip(measured, costs, strict=True):
            is_straggler = _is_straggler(cost, costs)
            sent = size(cost.sent_bytes) if len(self.machines) > 1 else "-"
            parts: list[float | None] = [cost.compute, cost.network, cost.straggler]
            if measured[name].foreign_backend:
                parts, is_straggler = [None, None, None], False
            times = [duration(cost.seconds), *("?" if t is None else duration(t) for t in parts)]
            yield {
                "name": name,
                "compute_seconds": parts[0],
                "network_seconds": parts[1],
                "straggler_seconds": parts[2],
                "sent_bytes": max(cost.sent_bytes, 0.0),
                "is_straggler": is_straggler,
                "cells": [name, *times, sent, "straggler" if is_straggler else ""],
            }

    def interruption_rows(self) -> Iterator[dict[str, Any]]:
        for interruption in reversed(self.history.interruptions):
            cause, seconds = interruption.cause, interruption.seconds
            text = " ".join(cause.text.split()).rstrip(".")
            if seconds is not None:
                text += f". After {duration(seconds)}, {interruption.outcome}"
            yield {
                "time": interruption.time,
                "step": interruption.step,
                "kind": cause.kind.name.lower(),
                "hosts": cause.hosts,
                "cause": cause.text,
                "seconds": seconds,
                "outcome": interruption.outcome,
                "text": text,
            }

    def rank_lines(self) -> list[str]:
        return [line for rank in self.ranks for line in rank.lines()]

    def lines(self) -> Iterator[str]:
        """What `gradfold status` prints below the state."""
        yield from _table([*self.facts(), *self.checkpoint_facts()])
        if rows := [row["cells"] for row in self.machine_rows()]:
            yield ""
            yield from _table([_COLUMNS, *rows])
        if self.ranks:
            yield from ("", *self.rank_lines())
        if self.advice:
            yield from ("", self.advice)
        if self.history.interruptions:
            yield from ("", f"{counted(self.history.interruption_count, 'interruption')}:")
        for row in self.interruption_rows():
            yield f"{time.strftime('%b %d %H:%M:%S', time.localtime(row['time']))}  {row['text']}"

    # -- For programs -----------------------------------------------------------------------------

    def to_fields(self) -> dict[str, Any]:
        """The answer of /v1/jobs/NAME/run. docs/reference/dashboard.md describes it."""
        return {
            "name": self.name,
            "host": self.host,
            "time": self.time,
            "state": self.state,
            "detail": self.detail,
            "step": self.progress.step,
            "total_steps": self.progress.total or None,
            "step_seconds": self.progress.step_seconds or None,
            "remaining_seconds": self.remaining_seconds,
            "goodput": self.goodput,
            "facts": list(self.facts()),
            "checkpoint": list(self.checkpoint_facts()),
            "columns": _COLUMNS,
            "machines": list(self.machine_rows()),
            "spares": self.spares,
            "ranks": [
                {"rank": rank.rank, "host": rank.host, "activity": rank.activity.name.lower()}
                | {"lines": list(rank.lines())}
                for rank in self.ranks
            ],
            "advice": self.advice,
            "interruptions": list(self.interruption_rows()),
            "curves": self.history.drawn_curves(),
            "lines": list(self.lines()),
        }

    def summary(self) -> str:
        """The state, its detail, and the samples for /metrics. server/admin/run.c reads it."""
        progress, (without_one, on_disk) = self.progress, self.resumed_steps
        samples: list[tuple[str, str, float | None]] = [
            ("step", "-", progress.step),
            ("planned_steps", "-", progress.total or None),
            ("step_seconds", "-", progress.step_seconds or None),
            ("remaining_seconds", "-", self.remaining_seconds),
            ("goodput_ratio", "-", self.goodput),
            ("interruptions_total", "-", self.history.interruption_count),
            *(("logged", name, value) for name, value in self.progress.metrics.items()),
        ]
        if progress.loop is not None and self.has_news:
            for loss, step in (("one_machine", without_one), ("all_machines", on_disk)):
                samples.append(("steps_at_risk", loss, max(progress.step - (step or 0), 0)))
        for row in self.machine_rows():
            label = re.sub(r"[^A-Za-z0-9._-]", "_", row["name"])
            for name in ("compute_seconds", "network_seconds", "straggler_seconds", "sent_bytes"):
                samples.append((name, label, row[name]))
        lines = [
            f"{name} {label} {value if math.isfinite(value) else math.nan:.12g}\n"
            for name, label, value in samples
            if value is not None
        ]
        return f"{self.state}\n{self.detail}\n{''.join(lines)}"


def before_the_job(name: str, state: State, reason: str) -> Status:
    """The status of a launcher whose supervisor has not begun."""
    host = os.uname().nodename
    return Status(name, host, 0.0, state, reason, Progress(), [], History(), 0.0, "", "")


def _is_straggler(own: StepCost, costs: list[StepCost]) -> bool:
    usual = statistics.median([cost.straggler for cost in costs if cost is not own] or [0.0])
    return usual > _STRAGGLER_SHARE * own.seconds and own.straggler < usual / 2


def _table(rows: list[Any]) -> Iterator[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        cells = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        yield "  ".join(cells).rstrip()
