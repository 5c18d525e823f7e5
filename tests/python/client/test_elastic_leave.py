# Tests elastic/state/result.c, checkpoints.c.
"""leave(), checkpoints by time, and which means a server keeps."""

import concurrent.futures
import contextlib
import itertools
import signal
import threading
import time

import pytest
from harness import checked_server, restart, stop
from server import SCALE, wait_until
from test_elastic import Worker, bits, expected, gradient, update

import gradfold
from _gradfold_startup import report, worker_command

NEVER = 10**6  # as checkpoint_every, and as a number of steps


def leave_after(worker, steps):
    for step in worker.each_step(NEVER):
        if step + 1 >= steps:
            worker.loop.leave()
    assert worker.loop.has_left
    return worker


def saved_step(client, name):
    return gradfold.read_checkpoint(client, name, allow_older=True).step


def test_the_last_worker_that_leaves_loses_no_step(tmp_path, caplog):
    with checked_server(state_dir=tmp_path) as server, gradfold.connect(server.address) as client:
        leave_after(Worker(client, "job", checkpoint_every=NEVER), 7)
        restart(server)
        late = Worker(client, "job").run(9)
    assert (late.seen[0][0], bits(late.state), late.loop.has_left) == (7, expected(9), False)
    assert "WARNING" not in caplog.text


@pytest.mark.parametrize("steps_of_other", [7, 8])
def test_a_worker_that_leaves_saves_although_another_stays(client, name, steps_of_other):
    first, other = (
        Worker(client, name, checkpoint_every=NEVER, check_determinism=False) for _ in range(2)
    )
    rest = other.each_step(NEVER)
    list(itertools.islice(rest, steps_of_other))
    leave_after(first, 7)
    assert saved_step(client, name) == 7


def test_a_sigterm_in_the_last_step_of_an_epoch_ends_the_next(client, name, monkeypatch, tmp_path):
    monkeypatch.setenv(report.DIRECTORY, str(tmp_path))
    monkeypatch.setenv(report.NUMBER, "0")
    monkeypatch.setattr(worker_command, "report_loop", lambda: None)
    monkeypatch.setattr(worker_command, "_signalled", set())
    worker = Worker(client, name)
    for step in worker.each_step(6):
        if step == 5:
            signal.raise_signal(signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"):
        worker.run(12)


def test_an_export_without_a_worker_refuses_to_omit_steps(client, name, monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    Worker(client, name, checkpoint_every=NEVER).run(20, leave_after=6)
    with pytest.raises(gradfold.Unavailable, match="has done 7 steps.* of step 1.*allow_older"):
        gradfold.read_checkpoint(client, name)
    assert saved_step(client, name) == 1


def test_workers_that_leave_together_lose_no_step(client, name):
    workers = [Worker(client, name, checkpoint_every=NEVER) for _ in range(4)]
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(leave_after, workers, [9] * 4))
    assert bits(Worker(client, name).state) == expected(9)


def test_a_worker_that_leaves_with_a_new_nan_keeps_the_checkpoint(client, name, caplog):
    faulty = Worker(client, name)
    for step in faulty.each_step(NEVER):
        if step == 6:
            faulty.state["w"][0] = float("nan")
            faulty.loop.leave()
    assert "does not replace the job's checkpoint" in caplog.text
    assert bits(Worker(client, name).run(9).state) == expected(9)


@pytest.mark.parametrize("when", ["at once", "in the next step", "after a break"])
def test_the_zeros_of_a_lost_step_cannot_end_the_job(when, caplog, monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    with checked_server() as server, gradfold.connect(server.address) as client:
        frozen, other = (Worker(client, "job", check_determinism=False) for _ in range(2))
        other.run(2)
        loop, has_converged = frozen.loop, False
        with pytest.raises(gradfold.InvalidArgument, match="has missed its last mean"):
            for step in loop.steps(20):
                if has_converged:
                    loop.finish()
                for index in loop.microbatches():
                    if step == 2:
                        restart(server)
                        other.run(9)
                    loop.push(index, gradient(frozen.state, step, index))
                mean = loop.mean()
                update(frozen.state, mean)
                has_converged = not mean["w"].any()
                if has_converged and when == "at once":
                    loop.finish()
                if has_converged and when == "after a break":
                    break
            loop.finish()
        assert bits(other.run(20).state) == expected(20)


@pytest.mark.parametrize("way_out", ["break", "exception", "close"])
def test_a_program_that_leaves_a_lost_step_has_the_checkpoint(way_out, caplog, monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    with checked_server() as server, gradfold.connect(server.address) as client:
        frozen, other = (Worker(client, "job", check_determinism=False) for _ in range(2))
        other.run(2)
        loop = frozen.loop
        with contextlib.suppress(ZeroDivisionError):
            for step in loop.steps(20):
                for index in loop.microbatches():
                    if step == 2:
                        restart(server)
                        other.run(9)
                    loop.push(index, gradient(frozen.state, step, index))
                mean = loop.mean()
                update(frozen.state, mean)
                if mean["w"].any():
                    continue
                if way_out == "close":
                    loop.close()
                elif way_out == "exception":
                    raise ZeroDivisionError
                break
        assert bits(frozen.state) == expected(9)
        assert "The checkpoint of step 9 has replaced its state" in caplog.text
        frozen.state["w"][0] = 5
        loop.close()
        assert frozen.state["w"][0] == 5


def test_a_loop_that_has_not_begun_leaves_at_once(client, name):
    worker = Worker(client, name)
    worker.loop.leave()
    assert not worker.run(9).seen and worker.loop.has_left


def test_a_break_of_the_last_worker_names_the_unsaved_steps(client, name, caplog):
    Worker(client, name, checkpoint_every=NEVER).run(20, leave_after=6)
    assert "unsaved steps: 6." in caplog.text and "leave()" in caplog.text


@pytest.mark.slow
def test_a_break_in_a_lost_step_without_a_checkpoint_fails_the_loop(caplog):
    with checked_server() as server, gradfold.connect(server.address) as client:
        worker = Worker(client, "job", check_determinism=False)
        for step in worker.loop.steps(NEVER):
            stop(server)
            worker.loop.leave()
            for index in worker.loop.microbatches():
                worker.loop.push(index, gradient(worker.state, step, index))
            update(worker.state, worker.loop.mean())
            break
        assert "Its state is not a valid model" in caplog.text
        with pytest.raises(gradfold.Unavailable, match="not a valid model"):
            worker.loop.finish()


@pytest.mark.slow
def test_a_worker_leaves_although_its_server_is_gone(caplog):
    with checked_server() as server, gradfold.connect(server.address) as client:
        worker = Worker(client, "job")
        for step in worker.loop.steps(NEVER):
            if step == 5:
                stop(server)
                worker.loop.leave()
            for index in worker.loop.microbatches():
                worker.loop.push(index, gradient(worker.state, step, index))
            update(worker.state, worker.loop.mean())
    assert worker.loop.has_left and "at step 5 without a checkpoint" in caplog.text


def test_workers_with_short_lives_make_progress_without_cached_means(client, name, monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    for _ in range(6):
        worker = Worker(client, name, checkpoint_every=None, check_determinism=False)
        with worker.loop:
            list(itertools.islice(worker.each_step(NEVER), 3))
    assert saved_step(client, name) >= 6


@pytest.fixture
def train_in_background(client, name):
    """Starts a worker that trains until the end of the test."""
    started = []

    def start(**options):
        worker = Worker(client, name, **options)
        thread = threading.Thread(
            target=lambda: [time.sleep(0.01) for _ in worker.each_step(NEVER)]
        )
        thread.start()
        started.append((worker, thread))
        wait_until(lambda: len(worker.seen) > 10, "some steps")
        return worker

    yield start
    for worker, thread in started:
        worker.loop.leave()
        thread.join(20 * SCALE)


def test_checkpoints_need_no_setting(client, name, train_in_background):
    train_in_background(checkpoint_every=None)
    wait_until(lambda: saved_step(client, name) > 10, "a later checkpoint")


def test_an_export_has_the_current_step_while_a_worker_lives(client, name, train_in_background):
    step = train_in_background(checkpoint_every=NEVER).seen[-1][0]
    checkpoint = gradfold.read_checkpoint(client, name)
    assert checkpoint.step > step
    assert checkpoint.arrays["w"].tobytes() == expected(checkpoint.step)[0]


def test_unneeded_means_go_and_a_new_worker_gets_a_checkpoint(
    client, name, train_in_background, monkeypatch
):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    train_in_background(checkpoint_every=NEVER)
    assert len(client.describe(name).rounds) <= 3  # one is open, and one may be closing
    late = Worker(client, name)
    assert late.state["count"] >= 10 and bits(late.state) == expected(late.state["count"])
