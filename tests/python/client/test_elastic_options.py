# Tests elastic/step/metrics.c, elastic/state/result.c, _elastic/loop.py.
"""What the elastic loop has for programs like a Trainer: an end for all, sums, metrics and more."""

import itertools
import random
from fractions import Fraction

import numpy as np
import pytest
from test_elastic import LIKE, N, Worker, bits, expected, gradient, new_state, update

import gradfold


def paused(worker, steps, after):
    rest = worker.each_step(steps)
    list(itertools.islice(rest, after))
    return rest


def finish_after(worker, steps):
    for step in worker.each_step(100):
        if step + 1 == steps:
            worker.loop.finish()
    return worker


# -- finish() -------------------------------------------------------------------------------------


@pytest.mark.parametrize("others_steps", [1, 5, 6, 7], ids=["far", "behind", "equal", "ahead"])
def test_finish_ends_the_job_for_all_workers_and_for_later_ones(client, name, others_steps):
    first, other = (
        Worker(client, name, check_determinism=False),
        Worker(client, name, check_determinism=False),
    )
    rest = paused(other, 100, others_steps)
    finish_after(first, 6)
    list(rest)
    late = Worker(client, name).run(200)
    assert bits(first.state) == bits(other.state) == bits(late.state) == expected(6)
    assert not late.seen and gradfold.read_checkpoint(client, name).step == 6


def test_finish_ends_a_worker_within_its_step(client, name):
    first, other = (
        Worker(client, name, check_determinism=False),
        Worker(client, name, check_determinism=False),
    )
    rest = paused(first, 100, 6)
    for step in other.loop.steps(100):
        for number, index in enumerate(other.loop.microbatches()):
            if (step, number) == (6, 1):
                first.loop.finish()
            other.loop.push(index, gradient(other.state, step, index))
        update(other.state, other.loop.mean())
    assert not list(rest) and bits(other.state) == expected(6)


@pytest.mark.slow
@pytest.mark.ci
def test_a_late_finish_takes_no_checkpoint_back(client, name):
    frozen = Worker(client, name, check_determinism=False)
    rest = paused(frozen, 100, 3)
    other = Worker(client, name, check_determinism=False)
    others_rest = paused(other, 100, 14)
    frozen.loop.finish()
    assert not list(rest)
    list(others_rest)
    assert bits(frozen.state) == bits(other.state) == expected(12)


def test_finish_at_the_beginning_of_a_step(client, name):
    worker = Worker(client, name).run(100, leave_after=4)
    worker = Worker(client, name)
    for step in worker.loop.steps(100):
        if step == 7:
            worker.loop.finish()
            continue
        for index in worker.loop.microbatches():
            worker.loop.push(index, gradient(worker.state, step, index), loss=step + index)
        update(worker.state, worker.loop.mean())
    assert bits(Worker(client, name).run(100).state) == bits(worker.state) == expected(7)


# -- Sums and metrics -----------------------------------------------------------------------------


def test_a_sum_is_exact_and_is_not_divided(client, name, caplog):
    terms = np.float32([[2**30, 1, 3], [1, 2**-30, 3], [-(2**30), -1, 1]])
    for _ in range(2):  # the second worker replays, and compares its gradients with the job's
        loop = gradfold.ElasticLoop(client, name, {"w": 0}, terms[0], 3, reduction="sum")
        next(loop.steps(1))
        for index in loop.microbatches():
            loop.push(index, terms[index], loss=index, weight=2)
        assert (loop.mean().tolist(), loop.loss()) == ([2, 2**-29, 14], 6)
    assert "does not compute" not in caplog.text
    with pytest.raises(gradfold.AlreadyExists, match="the other reduction"):
        gradfold.ElasticLoop(client, name, {"w": 0}, terms[0], 3)


def test_metrics_reach_a_worker_that_has_computed_nothing(client, name):
    draw = random.Random(0)
    names = [f"rewards/näme {number}" for number in range(60)]
    pushes = [
        (draw.choice([0, 1, 7, 2**24]), {key: draw.gauss(0, 1e9) for key in draw.sample(names, 40)})
        for _ in range(12)
    ]
    results = []
    for _ in range(2):
        loop = gradfold.ElasticLoop(
            client, name, {"w": 0}, LIKE, 12, metrics=True, check_determinism=False
        )
        next(loop.steps(1))
        for index in loop.microbatches():
            loop.push(index, LIKE, weight=pushes[index][0], metrics=pushes[index][1])
        results.append(loop.metrics())
    right = {}
    for key in names:
        given = [(weight, metrics[key]) for weight, metrics in pushes if weight and key in metrics]
        if given:
            total = sum(weight * Fraction(value) for weight, value in given)
            right[key] = float(total / sum(weight for weight, _ in given))
    assert results[0] == results[1] == pytest.approx(right, rel=1e-9)


@pytest.mark.parametrize(
    "has_metrics, metrics, text",
    [(False, {"a": 1}, "opened for metrics"), (True, {"a" * 4000: 1}, "4,000 bytes")],
)
def test_metrics_that_cannot_travel_are_an_error(client, name, has_metrics, metrics, text):
    loop = gradfold.ElasticLoop(client, name, {"w": 0}, LIKE, 1, metrics=has_metrics)
    next(loop.steps(1))
    with pytest.raises(gradfold.InvalidArgument, match=text):
        loop.push(next(loop.microbatches()), LIKE, metrics=metrics)


# -- The state and the settings -------------------------------------------------------------------


class Logger(Worker):
    def __init__(self, client, name, own):
        self.state, self.seen = new_state() | {"log": [own]}, []
        self.loop = gradfold.ElasticLoop(client, name, self.state, LIKE, N, uncompared=["log"])


def test_an_uncompared_log_is_loaded_but_is_no_divergence(client, name, caplog):
    first, second = Logger(client, name, "first"), Logger(client, name, "second")
    assert second.state["log"] == ["first"]
    for _ in zip(first.each_step(10), second.each_step(10)):
        first.state["log"].append(np.float32(0.5))
        second.state["log"].append("other")
    assert "differs" not in caplog.text and set(second.state["log"][1:]) == {"other"}
    assert set(Logger(client, name, "third").state["log"]) == {"first", 0.5}


def test_without_repeated_steps_divergence_is_repaired_before_the_update(client, name, caplog):
    first, second = (Worker(client, name, repeat_steps=False) for _ in range(2))
    weights = second.state["w"]
    for _, step in zip(first.each_step(11), second.each_step(11)):
        weights += step == 5
    assert [step for step, _, _ in second.seen] == list(range(11))
    assert bits(second.state) == expected(11) and second.state["w"] is weights
    assert caplog.text.count("differs from the checkpoint of step 8") == 1


def test_settings_as_a_dict_name_the_key_that_differs(client, name):
    settings = {"a": list(range(100)), "learning_rate": 0.1, "z": None}
    Worker(client, name, settings=settings)
    Worker(client, name, settings=dict(reversed(settings.items())))
    with pytest.raises(
        gradfold.AlreadyExists, match="'learning_rate=0.1', not 'learning_rate=0.2'"
    ):
        Worker(client, name, settings=settings | {"learning_rate": 0.2})
    with pytest.raises(gradfold.AlreadyExists, match="have 'a=#"):
        Worker(client, name, settings=settings | {"a": [*range(99), 0]})


def reported(worker, steps):
    """Yields for each step a list with its number if the worker should report it."""
    for step in worker.each_step(steps):
        yield [step] if worker.loop.should_report else []


def take(reports, count=None):
    return sum(itertools.islice(reports, count), [])


def test_a_repeated_step_is_reported_once(client, name):
    worker = Worker(client, name)
    assert take(reported(worker, 5)) == list(range(5))
    assert len(worker.seen) > 5 and not worker.loop.should_report


@pytest.mark.parametrize("pause, successors_steps", [(3, False), (12, True)])
def test_each_step_is_reported_once_although_the_reporter_pauses(
    client, name, pause, successors_steps
):
    options = {"check_determinism": False, "checkpoint_every": 100}
    first, second = (reported(Worker(client, name, **options), 30) for _ in range(2))
    of_first, of_second = [], []
    for _ in range(3):
        of_first += take(first, 1)
        of_second += take(second, 1)
    of_second += take(second, pause)
    of_first += take(first, pause)
    for _ in range(30 - 3 - pause):
        of_first += take(first, 1)
        of_second += take(second, 1)
    assert of_first + of_second == list(range(30))
    assert bool(of_second) == successors_steps


def test_a_worker_that_ends_after_the_reporter_does_not_report_its_steps_again(client, name):
    options = {"check_determinism": False, "checkpoint_every": 100}
    first, second = (reported(Worker(client, name, **options), 4) for _ in range(2))
    steps = take(first, 1) + take(second, 1)
    assert steps + take(first) + take(second) == list(range(4))


def test_a_reporter_that_must_skip_steps_says_so(client, name, caplog, monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    first, second = (reported(Worker(client, name, check_determinism=False), 99) for _ in range(2))
    assert take(first, 1) + take(second, 1) == [0]
    take(second, 60)
    assert take(first, 1) == []
    assert "was to report step 1, but must skip" in caplog.text
