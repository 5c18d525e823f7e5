# Tests _stop.py.
"""Programs that draw random numbers, and programs whose workers are all killed."""

import os
import re
import signal

import pytest
from conftest import HERE
from server import wait_until
from workers import Workers

pytest.importorskip("torch")

from gradfold.torch._parts import Parts  # noqa: E402
from loops import draw  # noqa: E402


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    with Workers(tmp_path_factory.mktemp("programs"), os.path.join(HERE, "programs.py")) as started:
        yield started


def start_all(workers, address, job, size=2, kind="DistributedOptimizer", **options):
    return [workers.start(address, job, rank, size, kind=kind, **options) for rank in range(size)]


def joined_at(worker):
    worker.wait_for("joined at ")
    return int(re.search(r"joined at (\d+)", worker.log())[1])


def steps_of(worker):
    return len(re.findall(r"^step \d+$", worker.log(), re.MULTILINE))


def test_random_numbers_do_not_depend_on_the_number_of_processes(workers, address, name):
    """Dropout, the data, and noise that is added by the program or by its optimizer."""
    found = {size: [w.weights() for w in
                    [workers.start(address, f"{name}-{size}", 0, 1, kind="ElasticOptimizer",
                                   delay=0.001) for _ in range(size)]]
             for size in (1, 2, 3)}
    assert len({weights for some in found.values() for weights in some}) == 1, found


def test_a_restarted_worker_draws_the_same_random_numbers(workers, address, name):
    """Each worker has another seed, but the optimizer draws equal numbers on all of them."""
    undisturbed = {w.weights() for w in start_all(workers, address, name)}
    assert len(undisturbed) == 1
    victims = draw.sample(range(2), 2)
    both = [workers.start(address, name, rank, 2, kind="DistributedOptimizer", delay=0.03,
                          hold=10 if rank == victims[0] else 18) for rank in range(2)]
    for victim in victims:
        both[victim].wait_for(f"step {draw.randint(1, 7)}\n")
        both[victim].kill()
        both[victim] = workers.start(address, name, victim, 2, kind="DistributedOptimizer",
                                     delay=0.03)
        joined_at(both[victim])
    assert {w.weights() for w in both} == undisturbed


@pytest.mark.parametrize("closes", [True, False])
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
def test_a_training_goes_on_after_all_workers_were_killed(workers, address, client, name, stop,
                                                          closes):
    """With SIGTERM, no step is lost. The weights are those of a training without interruption."""
    undisturbed = {w.weights() for w in start_all(workers, address, name, closes=closes)}
    both = start_all(workers, address, name, closes=closes, delay=0.05, hold=18)
    assert {joined_at(worker) for worker in both} == {0}, "the first training was complete"
    both[0].wait_for(f"step {draw.randint(2, 12)}\n")
    wait_until(lambda: any(job.open_round for _, job in Parts(name).states.describe(client)),
               "a stored state")
    for worker in draw.sample(both, 2):
        worker.kill(stop)
    made = max(map(steps_of, both))
    both = start_all(workers, address, name, closes=closes)
    [first] = {joined_at(worker) for worker in both}
    low, high = (made, made + 1) if stop == signal.SIGTERM else (1, made)
    assert low <= first <= high, both[0].log()
    assert {w.weights() for w in both} == undisturbed
    assert {joined_at(w) for w in start_all(workers, address, name, closes=closes)} == {0}


@pytest.mark.parametrize("way", ["binary", "sam"])
@pytest.mark.parametrize("stop", [signal.SIGTERM, signal.SIGKILL])
def test_weights_that_are_used_only_during_a_step_do_not_stay(workers, address, client, name, stop,
                                                              way):
    """The workers are stopped when their weights are other ones than before and after the step."""
    options = {"way": way, "steps": 12}
    undisturbed = {w.weights() for w in start_all(workers, address, name, **options)}
    step = draw.randint(4, 8)
    both = [workers.start(address, name, rank, 2, kind="DistributedOptimizer", delay=0.05,
                          hold=step if rank else None, **options) for rank in range(2)]
    wait_until(lambda: any(job.open_round for _, job in Parts(name).states.describe(client)),
               "a stored state")
    both[1].wait_for(f"other weights in step {step}\n")
    both[1].kill()
    both[0].kill(stop)
    both = start_all(workers, address, name, **options)
    assert min(map(joined_at, both)) > 0, both[0].log()
    assert {w.weights() for w in both} == undisturbed


@pytest.mark.parametrize("size", [1, 3])
def test_a_training_goes_on_with_another_number_of_workers(workers, address, name, size):
    both = start_all(workers, address, name, delay=0.05, hold=18)
    both[0].wait_for(f"step {draw.randint(2, 12)}\n")
    for worker in both:
        worker.kill(signal.SIGTERM)
    made = max(map(steps_of, both))
    others = start_all(workers, address, name, size)
    assert {joined_at(worker) for worker in others} <= {made, made + 1}
    assert len({w.weights() for w in others}) == 1


@pytest.mark.parametrize("change, reason", [
    ({"width": 9}, "whose model is another one: 0"),
    ({"lr": 0.06}, "which began with another learning rate")])
def test_another_program_does_not_go_on_with_the_old_state(workers, address, name, change, reason):
    both = start_all(workers, address, name, delay=0.05, hold=18)
    both[0].wait_for("step 3\n")
    for worker in both:
        worker.kill(signal.SIGTERM)
    both = start_all(workers, address, name, **change)
    assert {joined_at(worker) for worker in both} == {0}
    assert re.search("this training begins with step 0, although .* has made \\d+ steps, " + reason,
                     both[0].log())
    assert len({w.weights() for w in both}) == 1
