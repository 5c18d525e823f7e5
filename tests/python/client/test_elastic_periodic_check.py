# Tests elastic/state/comparison.c, fingerprints.c.
"""The periodic part of the determinism check, and options for programs with their own checks."""

import collections
import concurrent.futures
import itertools
import re
import threading

import numpy as np
import pytest
from server import SCALE

import gradfold

NEVER = 10_000
EARLY_CHECKS = [1, 2, 4, 8, 16, 32]


def unchanged(step, gradient):
    return gradient


class Worker:
    """Fits a linear model. `layer` may change each gradient, or return None to skip it."""

    def __init__(self, client, name, microbatches=4, layer=unchanged, **options):
        self.state = {"w": np.zeros((4, 8), np.float32)}
        self.layer = layer
        self.computed = collections.defaultdict(list)  # the indices of each step
        self.loop = gradfold.ElasticLoop(
            client,
            name,
            self.state,
            self.state["w"],
            microbatches,
            checkpoint_every=NEVER,
            **options,
        )

    def compute(self, step):
        for index in self.loop.microbatches():
            self.computed[step].append(index)
            target = np.random.default_rng([step, index]).normal(size=(4, 8)).astype(np.float32)
            gradient = self.layer(step, self.state["w"] - target)
            self.loop.push(index, gradient, weight=0 if gradient is None else 1 + index)
        self.state["w"] -= self.loop.mean() / 100

    def run(self, steps):
        for step in self.loop.steps(steps):
            self.compute(step)
        return self

    def repetitions(self, share):
        """Lists a step once for each micro-batch that the worker has computed beyond its share."""
        return [step for step, indices in self.computed.items() for _ in indices[share:]]


def run_in_turns(workers, steps):
    """All workers begin each step. The first computes all of it, so the others only compare."""
    barrier = threading.Barrier(len(workers), timeout=20 * SCALE)

    def run(worker):
        for step in worker.loop.steps(steps):
            barrier.wait()
            if worker is workers[0]:
                worker.compute(step)
            barrier.wait()
            if worker is not workers[0]:
                worker.compute(step)
            barrier.wait()  # else a late worker would load and check the next step's checkpoint

    with concurrent.futures.ThreadPoolExecutor(len(workers)) as pool:
        list(pool.map(run, workers))


@pytest.fixture
def differences(caplog):
    """Returns the warnings of all parts of the determinism check."""
    pattern = "has repeated|computed twice|does not compute what|this worker skips"
    return lambda: [line for line in caplog.messages if re.search(pattern, line)]


# -- Sound programs -------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_schedule_adds_less_than_one_percent(client, name):
    """Four micro-batches are a worker's share if four workers divide 16."""
    worker = Worker(client, name, repeat_first_microbatch=False).run(1000)
    assert worker.repetitions(4) == [*EARLY_CHECKS, *range(64, 1000, 64)]
    assert len(worker.repetitions(4)) == 21 < 0.01 * 4 * 1000


def test_each_of_four_workers_repeats_one_microbatch(client, name, differences):
    options = {"repeat_first_microbatch": False, "repeat_steps": False}
    first, *others = workers = [Worker(client, name, 16, **options) for _ in range(4)]
    run_in_turns(workers, 18)
    assert first.repetitions(16) == [1, 2, 4, 8, 16]
    for worker in others:  # the comparison in step 0 checks the join
        assert worker.repetitions(0) == [0, 1, 2, 4, 8, 16]
    assert not differences()


@pytest.mark.parametrize(
    "options", [{}, {"rounding": "coarse"}, {"rounding": "fine"}, {"reduction": "sum"}], ids=str
)
@pytest.mark.parametrize("pushes", ["0", "1"], ids=["kept", "pushed"])
def test_a_sound_program_keeps_its_bits(client, name, caplog, monkeypatch, options, pushes):
    monkeypatch.setenv("GRADFOLD_PUSH_ALONE", pushes)
    plain = Worker(client, name, check_determinism=False, **options).run(20)
    client.delete_job(name)
    caplog.set_level("INFO")
    checked = Worker(client, name, **options).run(20)
    assert checked.repetitions(4) == [0, 1, 2, 4, 8, 16]
    assert checked.state["w"].tobytes() == plain.state["w"].tobytes()
    assert not re.search("differ", caplog.text)


def test_a_step_without_a_fingerprint_is_not_checked(client, name, differences):
    worker = Worker(client, name, layer=lambda step, gradient: None if step == 4 else gradient)
    assert worker.run(9).repetitions(4) == [0, 1, 2, 8]
    assert not differences()


def test_a_worker_prefers_a_microbatch_of_another(client, name):
    """Each of three micro-batches has a fingerprint. A worker's last one is its repetition."""
    barrier = threading.Barrier(2, timeout=20 * SCALE)

    def run(worker):
        def wait_in_first_microbatch(step, gradient):
            if step in EARLY_CHECKS and len(worker.computed[step]) == 1:
                barrier.wait()
            return gradient

        worker.layer = wait_in_first_microbatch
        for step in worker.loop.steps(33):
            barrier.wait()  # so that the step is no replay for either worker
            worker.compute(step)

    workers = [Worker(client, name, 3, repeat_steps=False) for _ in range(2)]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        list(pool.map(run, workers))
    for worker, step in itertools.product(workers, EARLY_CHECKS):
        *own, repeated = worker.computed[step]
        assert own and (repeated not in own or len(set(own)) == 3)


# -- Differences ----------------------------------------------------------------------------------


class MemoryBank:
    """From `first_step` on, adds the mean of the gradients that this worker has seen."""

    def __init__(self, first_step=0):
        self.first_step = first_step
        self.bank = []

    def __call__(self, step, gradient):
        self.bank.append(gradient)
        return gradient + np.mean(self.bank, axis=0) if step >= self.first_step else gradient


@pytest.mark.slow
@pytest.mark.parametrize("first_step, found_in", [(0, 1), (7, 8), (70, 128)])
def test_a_memory_of_earlier_batches_causes_one_warning(
    client, name, differences, first_step, found_in
):
    Worker(client, name, layer=MemoryBank(first_step)).run(200)
    (warning,) = differences()
    assert re.search(f"of step {found_in}, which it had computed.* Either computation", warning)
    assert "memory bank" in warning


def test_a_difference_at_the_start_is_not_reported_again(client, name, differences):
    counter = itertools.count(20)
    Worker(client, name, layer=lambda _, gradient: gradient * next(counter)).run(9)
    (warning,) = differences()
    assert re.search("computed twice.* a counter", warning)


@pytest.mark.parametrize(
    "result, text",
    [(np.full((4, 8), np.nan, np.float32), "it has a NaN"), (None, "its weight is 0, and was")],
    ids=["NaN", "skipped"],
)
def test_a_failed_repetition_does_not_harm_the_training(client, name, differences, result, text):
    worker = Worker(client, name)
    worker.layer = lambda step, gradient: (
        result if step == 4 and len(worker.computed[4]) > 4 else gradient
    )
    worker.run(9)
    (warning,) = differences()
    assert f"which it had computed, and got a different result: {text}" in warning
    plain = Worker(client, f"{name}-plain").run(9)
    assert worker.state["w"].tobytes() == plain.state["w"].tobytes()


# -- Exemptions -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options, variable, repetitions",
    [
        ({}, "", [0, 1, 2, 4]),
        ({}, "1", [0, 1, 2, 4]),
        ({}, "0", [0]),
        ({"periodic_check": False}, "1", [0]),
        ({"local_steps": 2}, "1", [0]),
        ({"check_determinism": False}, "1", []),
        ({"repeat_first_microbatch": False}, "", [1, 2, 4]),
    ],
    ids=str,
)
def test_what_turns_a_repetition_off(client, name, monkeypatch, options, variable, repetitions):
    monkeypatch.setenv("GRADFOLD_PERIODIC_CHECK", variable)
    assert Worker(client, name, **options).run(6).repetitions(4) == repetitions


def test_a_wrong_value_of_the_variable_is_refused(client, name, monkeypatch):
    monkeypatch.setenv("GRADFOLD_PERIODIC_CHECK", "never")
    with pytest.raises(gradfold.InvalidArgument, match="CHECK 'never': expected on or off"):
        Worker(client, name)


def test_a_leaving_worker_repeats_nothing(client, name):
    worker = Worker(client, name)
    for step in worker.loop.steps(9):
        if step == 4:
            worker.loop.leave()
        worker.compute(step)
    assert (worker.loop.has_left, worker.repetitions(4)) == (True, [0, 1, 2])


@pytest.mark.usefixtures("pushes_alone")
def test_a_replay_has_only_the_comparison_of_the_join(client, name):
    founder = Worker(client, name, check_determinism=False)
    for step in itertools.islice(founder.loop.steps(NEVER), 12):
        founder.compute(step)
    founder.loop.close()
    joiner = Worker(client, name).run(12)
    assert joiner.repetitions(0) == [11]  # its checkpoint has no witness


# -- Programs with their own checks ---------------------------------------------------------------


def test_a_first_microbatch_that_is_not_repeated_may_not_change_the_state(client, name):
    worker = Worker(client, name, repeat_first_microbatch=False)
    worker.layer = lambda _, gradient: np.add(worker.state["w"], 1, out=worker.state["w"])
    with pytest.raises(gradfold.InvalidArgument, match="has changed the state.* was deleted"):
        worker.run(3)


@pytest.mark.parametrize("after_update", [False, True])
@pytest.mark.parametrize("last_step, outcome", [(0, "deleted"), (2, "deleted"), (3, None)])
def test_only_a_new_job_is_abandoned(client, name, after_update, last_step, outcome):
    worker = Worker(client, name)
    steps = worker.loop.steps(9)
    while (step := next(steps)) < last_step:
        worker.compute(step)
    if after_update:
        worker.compute(step)
    sentence = worker.loop._abandon_new_job()
    assert sentence.startswith("The job was deleted, so") if outcome else sentence == ""
    assert (name in client.jobs()) == (outcome is None)
    assert worker.loop._abandon_new_job() == ""
    with pytest.raises(gradfold.InvalidArgument, match="own check has refused"):
        next(steps)


def test_the_job_of_another_worker_is_not_abandoned(client, name):
    founder, joiner, other = workers = [Worker(client, name) for _ in range(3)]
    passes = [worker.loop.steps(9) for worker in workers]
    assert [next(steps) for steps in passes] == [0, 0, 0]
    assert joiner.loop._abandon_new_job() == ""
    assert founder.loop._abandon_new_job().startswith("The job was kept. ")
    other.compute(0)
