"""The meter, the advice and the history, with a clock that the tests move."""

import dataclasses
import json
import math
import os
import random
import statistics
import subprocess
import sys
from unittest import mock

import pytest
import stores

from gradfold._monitoring import advice
from gradfold._monitoring.history import MAX_POINTS, History
from gradfold._monitoring.meter import Awaited, Meter
from gradfold._monitoring.progress import Progress, StepCost, with_stragglers
from gradfold._monitoring.status import MachineReport, Status


class Worker:
    """A meter, and its launcher."""

    def __init__(self):
        self.now, self.launcher = 0.0, stores.Launcher()
        self.meter = Meter(lambda: self.now)

    def step(self, forward, backward, wait, device_lag=0.0):
        """The last of three buckets ends `wait` seconds after the device is done."""
        self.now += forward
        for key in range(3):
            self.now += backward / 3
            self.meter.begin_wait(Awaited(key, lambda: device_lag > 0, bucket_elements=100))
        with self.meter.copying_inputs():
            self.now += device_lag
        for key in range(3):
            self.now += wait / 3
            self.meter.end_wait(key)
        self.meter.on_optimizer_step(self)

    @property
    def progress(self):
        return self.launcher.catch_up().heard[-1]


@pytest.fixture
def worker():
    worker = Worker()
    with mock.patch.dict(os.environ, worker.launcher.variables, LOCAL_RANK="0"):
        yield worker


@pytest.mark.parametrize("device_lag", [0.0, 5.0])
def test_only_the_wait_after_the_last_bucket_counts(worker, device_lag):
    worker.step(60, 3, 2)  # compiles
    for _ in range(8):
        worker.step(1, 3, 2, device_lag)
        worker.meter.on_optimizer_step("a second optimizer")
        with worker.meter.saving():
            worker.meter.begin_wait(Awaited(7, bool, 0))
            worker.now += 20
            worker.meter.end_wait(7)
    cost = worker.progress.cost
    assert (cost.compute, cost.wait) == pytest.approx((4 + device_lag, 2))
    assert cost.gradient_overlap == pytest.approx(2 + device_lag)
    assert cost.gradient_elements == 300
    assert worker.progress.step == 9


def test_a_loop_over_epochs_has_the_costs_of_optimizer_steps(worker):
    worker.meter.begin_loop(0, 3, is_resuming=True)
    for epoch in range(3, 6):
        worker.meter.on_loop_step(epoch, 10)
        for _ in range(7):
            worker.step(1, 0, 1)
    measured = worker.progress
    assert (measured.step, measured.total, measured.saved_step) == (5, 10, 3)
    assert (measured.step_seconds, measured.cost.seconds) == pytest.approx((14, 2))


def test_steps_after_a_break_have_no_total(worker):
    worker.meter.begin_loop(0, 0, is_resuming=False)
    worker.meter.on_loop_step(12, 1000)
    worker.meter.end_loop()
    worker.step(1, 0, 0)
    assert (worker.progress.step, worker.progress.total) == (13, 0)


def test_a_child_process_does_not_report_for_its_worker(worker):
    worker.step(1, 0, 0)
    code = "from gradfold._monitoring.meter import meter; meter.on_checkpoint(5)"
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", code], env=variables, check=True)
    assert (worker.progress.step, worker.progress.saved_step) == (1, None)


def test_a_pipeline_waits_for_other_ranks(worker):
    for _ in range(4):
        worker.meter.begin_wait(Awaited(7, bool, 0, is_message=True))
        worker.now += 3
        worker.meter.end_wait(7)
        worker.step(3, 0, 0)
    assert [cost.network for cost in with_stragglers([worker.progress] * 2)] == [0, 0]


def test_logged_numbers_are_averaged_and_limited(worker):
    for value in (9, 1, 2):
        worker.meter.log({"loss": value})
    worker.step(2, 0, 0)
    assert worker.progress.metrics == {"loss": 1.5}
    for wrong in ({"train/loss": 1}, {"n" * 32: 1}, {"": 1}, dict.fromkeys("abcdefgh", 1)):
        with pytest.raises(ValueError, match="up to 8 numbers"):
            worker.meter.log(wrong)


def test_stragglers_are_found_also_if_they_take_turns():
    generator, network = random.Random(1), 0.3
    steps = [[generator.uniform(1, 2) + lag for lag in (0, 0, 0.2)] for _ in range(20)]
    seconds = statistics.fmean(map(max, steps)) + network
    machines = [
        Progress(
            cost=StepCost(seconds, wait=seconds - statistics.fmean(times)),
            compute_times=list(times),
            optimizer_steps=50,
        )
        for times in zip(*steps, strict=True)
    ]
    assert [cost.network for cost in with_stragglers(machines)] == pytest.approx([network] * 3)


HOST = advice.Host()


def simulated_cost(bytes_per_second, element_bytes, elements=1e7):
    """Ten equal buckets queue for a link. Two machines each send the size of the gradients."""
    forward, backward, link_free = 0.5, 1.0, 0.0
    transfer = elements / 10 * element_bytes / bytes_per_second
    for bucket in range(1, 11):
        link_free = max(link_free, backward * bucket / 10) + transfer
    wait = link_free - backward
    return StepCost(
        seconds=forward + link_free,
        wait=wait,
        sent_bytes=elements * element_bytes,
        gradient_wait=wait,
        gradient_overlap=10 * transfer - wait,
        gradient_elements=elements,
    )


@pytest.mark.parametrize("rate", [1e6, 5e6, 1e7, 2e7])
def test_a_slow_link_gets_both_options(rate):
    text = advice.advise([simulated_cost(rate, 4)] * 2, HOST)
    assert text.startswith("the network is the limit") and "native" not in text
    assert "--compression int8, or with --sync-every N" in text


def test_compression_is_not_recommended_where_the_cpu_is_the_limit():
    costs = [simulated_cost(1e9 / advice._EXACT_NS_PER_BYTE, 2, elements=1e9)] * 2
    text = advice.advise(costs, HOST)
    assert text.startswith("the host's CPU is the limit") and "--backend native" in text
    assert "--compression" not in text
    for host in (advice.Host(cores=16), advice.Host(cores=5, chosen_threads=4)):
        text = advice.advise(costs, host)
        assert "--compression int8" in text and "native" not in text
    assert "--backend native" in advice.advise(costs, advice.Host(ranks=4, cores=16))


def test_no_advice_without_a_cause():
    slow = simulated_cost(1e6, 4)
    assert advice.advise([simulated_cost(1e8, 4)] * 2, HOST) == advice.advise([slow], HOST) == ""
    assert advice.advise([dataclasses.replace(slow, straggler=slow.wait)] * 2, HOST) == ""
    sharded = dataclasses.replace(slow, gradient_wait=0, gradient_elements=0)
    assert advice.advise([sharded] * 2, HOST).endswith("waits for the network")


def test_a_long_curve_keeps_its_shape_and_stays_json():
    history = History()
    for step in range(20_000):
        history.move_to(0, step)
        history.add_point("loss", math.nan if step % 7 == 0 else step / 100)
    points = json.loads(json.dumps(history.curves["loss"], allow_nan=False))
    assert MAX_POINTS / 2 < len(points) <= MAX_POINTS
    assert points[0][0] < 200 and points[-1][0] > 19_800
    assert all(value == pytest.approx(step / 100, rel=0.01) for step, value, _ in points if value)


@pytest.mark.parametrize(
    "checkpoints, resumed",
    [
        ([(90, 60)], (60, 60)),
        ([(90, 60), (90, 70), (80, None)], (90, 70)),
        ([(90, 60), (80, 60)], (80, 60)),
        ([(90, 60), (None, None)], (None, 60)),
    ],
)
def test_a_lost_machine_may_have_the_newest_checkpoint(checkpoints, resumed):
    machines = [
        MachineReport("host", rank, Progress(step=100, saved_step=in_memory), on_disk)
        for rank, (in_memory, on_disk) in enumerate(checkpoints)
    ]
    status = Status("", "", 0, "running", "", machines[0].progress, machines, History(), 0, "", "")
    assert status.resumed_steps == resumed
