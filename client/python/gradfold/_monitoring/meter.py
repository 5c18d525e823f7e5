"""Measures the steps of a worker, and where their time goes.

A collective costs only the time in which the script waits for it. That wait begins with a blocking
call, or with DDP's last bucket. So each bucket begins a wait, and the next bucket cancels it.
"""

import collections
import contextlib
import operator
import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import astuple
from typing import NamedTuple

from _gradfold_startup import messages
from gradfold._monitoring.progress import Progress, StepCost
from gradfold._util import env

STALL_SECONDS = 5.0  # a shorter wait for a collective is not reported
_PUBLISHER = "GRADFOLD_METER_PID"
_WINDOW_SECONDS = 30.0
_WAITING_SECONDS = 1.0
_SAMPLE_SECONDS = 0.25  # the shortest time between two samples of a window
_METRIC_SECONDS = 1.0  # logged values are averaged for so long
_METRIC_NAME = re.compile(r"[A-Za-z0-9._-]{1,31}")
_MAX_METRICS = 8
_COMPUTE_TIMES = 32  # the number of steps whose compute times the launcher gets
# The meter counts the steps of one optimizer. It switches to a different one after this many steps
# in which only other optimizers have stepped.
_IDLE_OPTIMIZER_STEPS = 100


class _Window:
    """Means over the newer half of all steps, but over about 30 seconds at most."""

    def __init__(self) -> None:
        self.mean = StepCost()
        self.steps = 0  # the number of steps in the mean
        self._count = 0
        self._first_seconds = 0.0
        self._samples = collections.deque[tuple[int, StepCost]]()

    def add_step(self, seconds: float, totals: Callable[[], StepCost]) -> None:
        """The first call only marks the beginning."""
        samples = self._samples
        self._count += 1
        if not samples:
            self._first_seconds = seconds
        elif len(samples) > 1 and seconds < samples[-1][1].seconds + _SAMPLE_SECONDS:
            return
        samples.append((self._count, totals()))
        start = seconds - min((seconds - self._first_seconds) / 2, _WINDOW_SECONDS)
        while len(samples) > 2 and samples[1][1].seconds <= start:
            samples.popleft()
        self.steps = self._count - samples[0][0]
        if self.steps:
            changes = map(operator.sub, astuple(samples[-1][1]), astuple(samples[0][1]))
            self.mean = StepCost(*(change / self.steps for change in changes))


class Awaited(NamedTuple):
    """A collective for which the script may wait."""

    key: int
    is_computing: Callable[[], bool]  # a device has not finished the inputs yet
    bucket_elements: int  # 0 unless it is a bucket of DDP
    is_message: bool = False  # a send or a receive, which mostly waits for the other rank


class Meter:
    """Any thread may call the methods. Only a worker of `gradfold run` publishes the results."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.RLock()
        self._progress = Progress()
        self._totals = dict.fromkeys(vars(StepCost()), 0.0)
        # Time of the first step, moved forward by the duration of saves.
        self._start_time: float | None = None
        self._step_time = clock()  # time of the last step
        self._loop_steps: _Window | None = None
        self._optimizer_steps = _Window()
        self._optimizer_id = self._other_steps = 0
        self._computed_seconds: float | None = None  # compute time up to the last optimizer step
        self._awaited: Awaited | None = None
        self._wait_time = 0.0  # when the wait for `_awaited` began
        self._is_saving = False
        self._logged: dict[str, list[float]] = {}  # the sum and the count since `_logged_time`
        self._logged_time = -_METRIC_SECONDS
        self._asked_time = 0.0  # when the servers were asked who is missing
        # When Waiting was last sent, and whether data has moved since then.
        self._waiting_time, self._has_moved = 0.0, False

    @property
    def is_on(self) -> bool:
        return messages.VARIABLE in os.environ

    def publish(self) -> None:
        """A process that this one starts afterwards, as for an evaluation, publishes nothing."""
        if self.is_on and os.environ.setdefault(_PUBLISHER, str(os.getpid())) == str(os.getpid()):
            with self._lock:
                self._progress.attempt = os.environ.get(env.ATTEMPT_ID, "")
                fields = vars(self._progress) | {"cost": vars(self._progress.cost)}
                messages.tell(messages.Progressed(fields))

    def set_foreign_backend(self, name: str) -> None:
        with self._lock:
            self._progress.foreign_backend = name

    # -- Steps ------------------------------------------------------------------------------------

    def begin_loop(self, number: int, step: int, is_resuming: bool) -> None:
        with self._lock:
            self._loop_steps = _Window()
            self._progress.loop, self._progress.step = number, step
            self._progress.resumed_step = step or self._progress.resumed_step
            self._progress.step_seconds = 0.0
            self._progress.saved_step = step if is_resuming else None

    def end_loop(self) -> None:
        with self._lock:
            self._loop_steps = None

    def on_loop_step(self, completed: int, total: int) -> None:
        """Is called before each step of a checkpointed loop, and after the last one."""
        with self._lock:
            if self._loop_steps is None:
                return
            self._add_step(self._loop_steps)
            self._progress.step, self._progress.total = completed, total
            self._progress.step_seconds = self._loop_steps.mean.seconds
            if not self._optimizer_steps.steps:  # a compiled optimizer calls no hook
                self._set_cost(self._loop_steps)
            self.publish()

    def on_optimizer_step(self, optimizer: object) -> None:
        """With several optimizers, only the steps of one are counted."""
        with self._lock:
            self._other_steps += 1
            is_replaced = not self._optimizer_id or self._other_steps > _IDLE_OPTIMIZER_STEPS
            if id(optimizer) != self._optimizer_id and not is_replaced:
                return
            self._optimizer_id, self._other_steps = id(optimizer), 0
            self._add_step(self._optimizer_steps)
            self._add_compute_time()
            if self._optimizer_steps.steps:
                self._set_cost(self._optimizer_steps)
            if self._loop_steps is None:
                self._progress.step, self._progress.total = self._progress.step + 1, 0
                self._progress.step_seconds = self._optimizer_steps.mean.seconds
            self.publish()

    def _add_step(self, window: _Window) -> None:
        self._step_time = self._clock()
        if self._start_time is None:
            self._start_time = self._step_time
        seconds = self._progress.trained_seconds = self._step_time - self._start_time
        window.add_step(
            seconds,
            lambda: StepCost(**self._totals | {"seconds": seconds, "sent_bytes": _sent_bytes()}),
        )
        self._take_logged()

    def _add_compute_time(self) -> None:
        times, seconds = self._progress.compute_times, self._progress.trained_seconds
        before, self._computed_seconds = self._computed_seconds, seconds - self._totals["wait"]
        self._progress.optimizer_steps += 1
        if before is not None:
            times.append(round(self._computed_seconds - before, 4))
            del times[: -min(max(self._optimizer_steps.steps, 1), _COMPUTE_TIMES)]

    def _set_cost(self, window: _Window) -> None:
        self._progress.cost, self._progress.measured_steps = window.mean, window.steps

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """The time in this block belongs to no step."""
        start_time, self._is_saving = self._clock(), True
        try:
            yield
        finally:
            with self._lock:
                self._is_saving = False
                if self._start_time is not None:
                    self._start_time += self._clock() - start_time

    def on_checkpoint(self, step: int) -> None:
        with self._lock:
            self._progress.saved_step = step
            self._progress.saved_seconds = self._progress.trained_seconds
            self.publish()

    # -- Metrics ----------------------------------------------------------------------------------

    def log(self, metrics: Mapping[str, float]) -> None:
        with self._lock:
            names = {*self._progress.metrics, *self._logged, *metrics}
            if len(names) > _MAX_METRICS or not all(map(_METRIC_NAME.fullmatch, metrics)):
                raise ValueError(
                    f"log() takes up to {_MAX_METRICS} numbers. A name has 1 to 31 of the "
                    "characters A-Z a-z 0-9 . _ -"
                )
            for name, value in metrics.items():
                total, count = self._logged.get(name, (0.0, 0))
                self._logged[name] = [total + value, count + 1]
            if self._take_logged():
                self.publish()

    def _take_logged(self) -> bool:
        if not self._logged or self._clock() < self._logged_time + _METRIC_SECONDS:
            return False
        means = {name: total / count for name, (total, count) in self._logged.items()}
        self._progress.metrics.update(means)
        self._progress.metrics_version += 1
        self._logged, self._logged_time = {}, self._clock()
        return True

    # -- Waits ------------------------------------------------------------------------------------

    def begin_wait(self, awaited: Awaited) -> None:
        with self._lock:
            if self._awaited is None or self._awaited.key != awaited.key:
                self._totals["gradient_elements"] += awaited.bucket_elements
            self._cancel_wait()
            self._awaited = awaited

    def _cancel_wait(self) -> None:
        """The script, or its device, has computed until now."""
        now = self._clock()
        if self._awaited and self._awaited.bucket_elements:
            self._totals["gradient_overlap"] += now - self._wait_time
        self._wait_time = now

    @contextlib.contextmanager
    def copying_inputs(self) -> Iterator[None]:
        """A script runs ahead of its device. Its wait begins only when the device is done, too."""
        awaited = self._awaited
        is_computing = awaited is not None and awaited.is_computing()
        yield
        if is_computing:
            with self._lock:
                self._cancel_wait()

    def end_wait(self, key: int) -> None:
        """Is called at the end of each collective."""
        with self._lock:
            awaited = self._awaited
            if awaited is None or awaited.key != key:
                return
            self._awaited = None
            seconds = 0.0 if self._is_saving else self._clock() - self._wait_time
            self._totals["wait"] += seconds
            if awaited.is_message:
                self._totals["straggler"] += seconds
            if awaited.bucket_elements:
                self._totals["gradient_wait"] += seconds

    def on_long_collective(self, is_moving: bool) -> None:
        """Is called several times a second. A slow link needs too little CPU time to show there."""
        self._has_moved |= is_moving
        if self.is_on and self._clock() > self._waiting_time + _WAITING_SECONDS:
            messages.tell(messages.Waiting(self._has_moved))
            self._waiting_time, self._has_moved = self._clock(), False

    def on_stall(self, seconds: float, missing: Callable[[], str]) -> None:
        """Is called again and again while a collective makes no progress, and then with 0."""
        seconds = min(seconds, self._clock() - self._step_time)  # the script may continue meanwhile
        if not self.is_on or (seconds < STALL_SECONDS and not self._progress.waited_seconds):
            return
        if seconds < STALL_SECONDS:
            seconds, self._asked_time = 0.0, 0.0
        elif self._clock() > self._asked_time + STALL_SECONDS:
            self._progress.waiting_for, self._asked_time = missing()[:300], self._clock()
        self._progress.waited_seconds = seconds
        self.publish()


def _sent_bytes() -> int:
    """Takes the busiest interface, because bridges and tunnels count the same packets again."""
    try:
        with open("/proc/net/dev", encoding="ascii") as file:
            rows = [line.replace(":", " ").split() for line in file if ":" in line]
        return max((int(row[9]) for row in rows if row[0] != "lo"), default=0)
    except (IndexError, OSError, ValueError):
        return 0


meter = Meter()
