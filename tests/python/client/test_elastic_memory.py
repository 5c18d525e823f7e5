# Tests memory_estimate.c, neighbors.c, results.c, oom.py.
"""How much host memory an elastic job takes, and what its workers say about that."""

import concurrent.futures
import re
import threading
import time
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
from cluster import run_script
from harness import checked_server

import gradfold
from _gradfold_startup import worker_command

PARAMETERS = 2 << 20

SUM_BYTES = 8 * PARAMETERS
NOISE = np.random.default_rng(0).standard_normal(PARAMETERS + 999, np.float32)


def mapped_bytes(pid, name):
    """The size of the shared memory that has this name, whether it has been touched or not."""
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    ranges = [line.split()[0].split("-") for line in lines if name in line]
    return sum(int(end, 16) - int(begin, 16) for begin, end in ranges)


def open_loop(client, job, microbatches=6, **options):
    weights = np.zeros(PARAMETERS, np.float32)
    loop = gradfold.ElasticLoop(client, job, {"weights": weights}, weights, microbatches, **options)
    return loop, weights


def train(server, job, workers, steps, after_step=lambda worker, step: None):
    """Runs each worker in a thread. Returns their weights."""
    have_opened = threading.Barrier(workers)

    def work(worker):
        with gradfold.connect(server.address) as client:
            loop, weights = open_loop(client, job, check_determinism=False)
            have_opened.wait(60)
            with loop:
                for step in loop.steps(steps):
                    for index in loop.microbatches():
                        # One worker is late in each step, so the other gets a second assignment.
                        time.sleep(0.05 if worker == step % workers else 0)
                        loop.push(index, NOISE[6 * step + index :][:PARAMETERS])
                    weights += loop.mean()
                    after_step(worker, step)
            return weights

    with concurrent.futures.ThreadPoolExecutor(workers) as pool:
        return list(pool.map(work, range(workers)))


@pytest.mark.slow
def test_two_workers_make_memory_tight_and_keep_one_sum_each_with_the_same_bits(monkeypatch):
    results, sums = {}, {}
    # Two sums for each of two workers are exactly a quarter of the larger limit.
    for limit in (16 * SUM_BYTES, 16 * SUM_BYTES - 1):
        monkeypatch.setenv("GRADFOLD_HOST_MEMORY", str(limit))
        seen = []
        with checked_server(unix=None) as server:

            def note_sums(*_):
                seen.append(mapped_bytes(server.pid, "gradfold-buffer") / SUM_BYTES)

            results[limit] = train(server, "job", 2, 6, note_sums)
        sums[limit] = max(seen)
    assert sums[16 * SUM_BYTES - 1] < 2.5 and sums[16 * SUM_BYTES] > 4
    first, *others = (weights for pair in results.values() for weights in pair)
    assert first.any() and all(np.array_equal(first, weights) for weights in others)


@pytest.mark.slow
def test_the_server_returns_the_means_that_it_has_kept_for_a_pause(monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    is_far_ahead = threading.Event()
    means = []
    with checked_server(unix=None) as server:

        def pause_once(worker, step):
            means.append(mapped_bytes(server.pid, "gradfold-results") / (4 * PARAMETERS))
            if worker == 1 and step == 8:
                is_far_ahead.set()
            if worker == 0 and step == 2:
                assert is_far_ahead.wait(60)

        train(server, "job", 2, 24, pause_once)
    assert max(means) > 6 and min(means[-6:]) < 4.5


def test_a_job_that_will_not_fit_is_told_before_its_first_step(monkeypatch, caplog, tmp_path):
    monkeypatch.setenv("GRADFOLD_HOST_MEMORY", "100GiB")
    with checked_server(unix=None) as server, gradfold.connect(server.address) as client:
        open_loop(client, "fits")[0].close()
        assert "memory" not in caplog.text
        # The command has 1,000 workers, of which it has started only this one.
        monkeypatch.setenv("GRADFOLD_HOST_MEMORY", "10GiB")
        monkeypatch.setenv("GRADFOLD_WORKER_REPORTS", str(tmp_path))
        monkeypatch.setenv("GRADFOLD_WORKER_COUNT", "1000")
        monkeypatch.setattr(worker_command, "report_loop", lambda: None)
        open_loop(client, "too-large", microbatches=2000)[0].close()
    need = re.search(r"needs about (\S+) GiB .* GRADFOLD_HOST_MEMORY allows 10.00 GiB", caplog.text)
    assert float(need[1]) > 1000 * 12 * PARAMETERS / 2**30
    assert "--microbatches" in caplog.text and "for the server" in caplog.text


def test_the_estimate_includes_the_arrays_that_a_checkpoint_has_added(monkeypatch, caplog):
    """Most optimizers have no arrays before their first update, or before they load some."""

    def run(client, steps):
        state = {"weights": np.zeros(PARAMETERS, np.float32)}
        holder = Holder(state)
        with gradfold.ElasticLoop(client, "job", {"all": holder}, state["weights"], 1) as loop:
            for _ in loop.steps(steps):
                for index in loop.microbatches():
                    loop.push(index, NOISE[:PARAMETERS])
                state.setdefault("moments", np.zeros(8 * PARAMETERS, np.float32))
                state["weights"] += loop.mean()

    class Holder:
        def __init__(self, state):
            self.state_dict = lambda: state
            self.load_state_dict = state.update

    with checked_server() as server, gradfold.connect(server.address) as client:
        run(client, 2)
        monkeypatch.setenv("GRADFOLD_HOST_MEMORY", "1MiB")
        run(client, 4)
    copy = re.search(r"skips the repeated update, because its copy of (\S+) GiB", caplog.text)
    assert float(copy[1]) > 36 * PARAMETERS / 2**30


def test_a_wrong_limit_is_refused(monkeypatch):
    monkeypatch.setenv("GRADFOLD_HOST_MEMORY", "much")
    with checked_server() as server, gradfold.connect(server.address) as client:
        with pytest.raises(gradfold.InvalidArgument, match="expected a size"):
            open_loop(client, "job")


@pytest.mark.parametrize("limit, has_room", [("100GiB", True), ("50MiB", False)])
def test_the_determinism_check_skips_copies_that_do_not_fit(monkeypatch, caplog, limit, has_room):
    monkeypatch.setenv("GRADFOLD_HOST_MEMORY", limit)
    with checked_server() as server, gradfold.connect(server.address) as client:
        loop, weights = open_loop(client, "job", microbatches=2)
        steps = []
        with loop:
            for step in loop.steps(3):
                for index in loop.microbatches():
                    loop.push(index, NOISE[index:][:PARAMETERS])
                weights += loop.mean()
                steps.append(step)
        assert steps == ([0, 1, 1, 2] if has_room else [0, 1, 2])
        assert np.allclose(weights, 1.5 * (NOISE[:PARAMETERS] + NOISE[1:][:PARAMETERS]), atol=1e-5)
        for part in ("the repeated update", "the comparison of two gradients"):
            assert (f"skips {part}" in caplog.text) != has_room

        # This part of the check needs no copy.
        loop, weights = open_loop(client, "wrong", microbatches=2)
        with loop, pytest.raises(gradfold.InvalidArgument, match="has changed the state"):
            for _ in loop.steps(1):
                for index in loop.microbatches():
                    weights += 1
                    loop.push(index, weights)


@pytest.mark.parametrize("bytes_per_parameter, fits", [(200, True), (34, False)])
@pytest.mark.slow
@pytest.mark.ci
def test_values_of_very_different_sizes_get_their_exact_sum_or_an_error(
    monkeypatch, bytes_per_parameter, fits
):
    """The sum has more components than the server can stage, so it needs wide accumulators."""
    values = np.array([2.0**100, 2.0**20, 1.0, 2.0**-60, -(2.0**100), -(2.0**20)], np.float32)
    parameters = 4 << 20
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    monkeypatch.setenv("GRADFOLD_PUSH_ALONE", "1")
    with (
        checked_server(memory=bytes_per_parameter * parameters) as server,
        gradfold.connect(server.address) as client,
    ):
        like = np.zeros(parameters, np.float32)
        with gradfold.ElasticLoop(client, "job", {"w": np.zeros(1)}, like, len(values)) as loop:

            def first_mean():
                for _ in loop.steps(1):
                    for index in loop.microbatches():
                        loop.push(index, like + values[index])
                    return loop.mean()

            try:
                mean = first_mean()
            except gradfold.ResourceExhausted as error:
                assert not fits and "extreme values" in str(error)
                return
    exact = sum(map(Fraction, values.tolist())) / len(values)
    assert np.all(mean == np.float32(float(exact)))


@pytest.mark.slow
@pytest.mark.parametrize("kills", [0, 1])
def test_the_command_says_if_the_kernel_has_killed_a_worker(tmp_path, kills):
    said = run_script(
        tmp_path,
        f"""
        mount -t tmpfs tmpfs /sys/fs/cgroup
        mkdir /sys/fs/cgroup/memory
        files="/sys/fs/cgroup/memory.events /sys/fs/cgroup/memory/memory.oom_control"
        echo oom_kill 7 | tee $files
        worker="sed -i s/7/{7 + kills}/ $files; kill -KILL \\$\\$"
        ! CUDA_VISIBLE_DEVICES= gradfold worker --job job sh -c "$worker"
        """,
    )
    assert ("out of memory" in said) == (kills == 1)
    assert ("To join the job again" in said) == (kills == 0)
