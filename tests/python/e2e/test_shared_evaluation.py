# Tests evaluation.py, shared_passes.py, result_cache.py, passes/traces.py.
"""Workers share an evaluation, and get the metrics of one undisturbed worker.

Tests _training/passes/shared_passes.py, result_cache.py and traces.py, and _trainer/evaluation.py.
"""

import os
import signal

import numpy as np
import pytest
from proxy import Proxy
from server import SCALE, wait_until

import gradfold
import gradfold.testing

pytest.importorskip("trl")

import evaluation_scripts as scripts
from team import assert_near, teams_of

from gradfold._elastic.loop import Coordinator
from gradfold._training.passes import result_cache

ALL_BATCHES = scripts.BATCHES * scripts.EVALUATIONS
ALONE = "computes an evaluation alone"


@pytest.fixture
def team(tmp_path, address, name):
    return teams_of(tmp_path, address, name)


def result_parts(client, job):
    return [part for part in client.parts(job) if part.startswith("results")]


@pytest.mark.slow
@pytest.mark.parametrize("script", scripts.SHARED)
def test_a_second_worker_takes_the_results_of_the_first(team, client, script):
    two = team(scripts.with_trainer, 2, name=script, is_staggered=True)
    result = two.result()
    assert result == team(scripts.with_trainer, 1, name=script).result()
    if script not in scripts.WITH_RANDOM_NUMBERS:
        assert_near(result, team(scripts.with_trainer, 0, name=script).result())
    assert two.count("evaluated", 0) == ALL_BATCHES
    assert two.count("evaluated", 1) < ALL_BATCHES / 2
    assert ALONE not in two.log(0) + two.log(1)
    assert not result_parts(client, two.job)


@pytest.mark.slow
def test_a_late_worker_takes_the_results_of_one_that_has_left_in_the_same_step(team):
    two = team(scripts.with_trainer, 2, name="compute_metrics", is_staggered=True, is_late=True)
    assert two.result() == team(scripts.with_trainer, 1, name="compute_metrics").result()
    assert two.count("evaluated", 1) < ALL_BATCHES / 2


@pytest.mark.slow
@pytest.mark.parametrize("script", scripts.NOT_SHARED)
def test_what_cannot_be_shared_is_computed_by_each_worker_which_says_why_once(team, script):
    two = team(scripts.with_trainer, 2, name=script)
    assert_near(two.result(), team(scripts.with_trainer, 0, name=script).result())
    for worker in range(2):
        assert two.count("evaluated", worker) == ALL_BATCHES
        [line] = [line for line in two.log(worker).splitlines() if ALONE in line]
        assert scripts.NOT_SHARED[script][1] in line


@pytest.mark.slow
def test_three_workers_on_a_long_path_get_the_metrics_of_one(tmp_path, running, team):
    with Proxy(running.address, delay_seconds=0.02) as proxy:
        far = teams_of(tmp_path, proxy.address, "far")(scripts.with_trainer, 3, name="generate")
        assert far.result() == team(scripts.with_trainer, 1, name="generate").result()


@pytest.mark.slow
def test_nobody_waits_for_a_worker_that_dies_with_a_claim(team):
    three = team(scripts.with_fault, 3, victim=1)
    three.processes[1].join(120 * SCALE)
    (three.folder / "fault").touch()
    (three.folder / "victim-1-has-ended").touch()
    result = three.result(killed=[1])
    assert result == team(scripts.with_fault, 1).result()
    assert sum("eval_loss" in line for line in result["log"]) == 3  # early stopping has ended it


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["loses its disk", "freezes"])
def test_the_metrics_survive_a_server_that_fails_in_an_evaluation(tmp_path, team, fault):
    with gradfold.testing.server(state_dir="off") as server:
        two = teams_of(tmp_path, server.address, "faulty")(scripts.with_fault, 2)
        wait_until((two.folder / "waits-for-fault").exists, "an evaluation", 120 * SCALE)
        if fault == "freezes":
            os.kill(server.pid, signal.SIGSTOP)
        else:
            server.kill()
            server.start()
        (two.folder / "fault").touch()
        wait_until(lambda: ALONE in two.log(0) + two.log(1), "a worker to give up", 120 * SCALE)
        os.kill(server.pid, signal.SIGCONT)
        assert two.result() == team(scripts.with_fault, 1).result()


@pytest.mark.parametrize("variant", ["loader", "list"])
@pytest.mark.sampled
def test_steps_share_a_validation_that_steers_the_training(team, variant):
    two = team(scripts.with_steps, 2, variant=variant)
    assert two.result() == team(scripts.with_steps, 1, variant=variant).result()
    assert two.count("evaluated", 1) < ALL_BATCHES / 2


@pytest.mark.parametrize(
    "variant, reason",
    [
        ("a trace", "changes a variable of the script"),
        ("an iterator", "no DataLoader of an indexed dataset"),
        ("other signs", "its data differ from another worker's"),
        ("a further call on one worker", None),
    ],
)
@pytest.mark.sampled
def test_steps_get_the_right_results_where_sharing_would_give_wrong_ones(team, variant, reason):
    two = team(scripts.with_steps, 2, variant=variant)
    assert two.result() == team(scripts.with_steps, 1, variant=variant).result()
    assert reason in two.log(1) if reason else ALONE not in two.log(1)


# -- The cache by itself ---------------------------------------------------------------------------


@pytest.fixture
def coordinator(client, address, name):
    job = client.create_job(name, {"w": np.zeros(1)}, world_size=1)
    return Coordinator(address, name, job.job_id)


def test_the_largest_results_take_less_than_256_mib(client, coordinator):
    before = client.ping().memory_left
    cache = result_cache.ResultCache(coordinator, 0, "a", result_cache.SHARES_MAX)
    while share := cache.claim(1):
        cache.store(share, [bytes(cache.batch_bytes_max)])
    reader = result_cache.ResultCache(coordinator, 0, "a", result_cache.SHARES_MAX)
    results = {}

    def has_all_results():
        reader.refresh()
        results.update(reader.take_results())
        return len(results) == result_cache.SHARES_MAX

    wait_until(has_all_results, "the downloads", 60 * SCALE)
    assert 100 << 20 <= before - client.ping().memory_left <= 256 << 20
    cache.close(has_failed=False)
    reader.close(has_failed=False)


def test_the_server_keeps_only_two_passes(client, coordinator):
    for step, name in [(1, "a"), (2, "c"), (2, "b"), (2, "a"), (1, "late")]:
        cache = result_cache.ResultCache(coordinator, step, name, 2)
        cache.store(cache.claim(2), [b"x", b"y"])
        wait_until(lambda: f"results-{step}-{name}-0-2" in client.parts(coordinator.job), "a share")
        wait_until(lambda: all(write.done() for write in cache._writes), "the deletions")
        cache.close(has_failed=False)
    passes = [part for part in result_parts(client, coordinator.job) if part.count("-") == 2]
    assert passes == ["results-2-b", "results-2-a", "results-1-late"]


def test_an_evaluation_does_not_bring_a_deleted_job_back(client, coordinator):
    client.delete_job(coordinator.job)
    with pytest.raises(gradfold.NotFound):
        result_cache.ResultCache(coordinator, 0, "a", 3)
    assert coordinator.job not in client.jobs()
