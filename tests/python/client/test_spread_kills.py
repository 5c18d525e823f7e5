"""Workers and servers of a spread job get SIGKILL at random times."""

import contextlib
import multiprocessing
import os
import random
import time

import numpy as np
import pytest
from harness import checked_server, die_with_the_tests, restart
from server import wait_until

import gradfold

WORKERS = 3
KILLS = int(os.environ.get("GRADFOLD_TEST_FAULTS", 25))
FORK = multiprocessing.get_context("fork")


def lines_of(path):
    return [line.split() for line in path.read_text().splitlines()]


def outcome(client, job, round, worker, gradient):
    try:
        try:
            _, sums = client.push_pull(job, round, worker, 0, gradient)
        except gradfold.Conflict:
            sums = client.pull(job, round)
    except gradfold.RoundLost:
        return "lost"
    low, high = sums["w"].min(), sums["w"].max()
    return int(low) if low == high else "spliced"


def work(address, folder, worker, repeats_gradients):
    """Each worker has one byte of the sum."""
    die_with_the_tests()
    with (
        gradfold.connect(address, connect_timeout=60) as client,
        open(folder / f"pushed{worker}", "ab", buffering=0) as pushed,
        open(folder / f"pulled{worker}", "ab", buffering=0) as pulled,
    ):
        gradient = {"w": np.zeros(500_000, np.float32)}
        job = client.create_job("kills", gradient, WORKERS, spread=True)
        for round in range(len(lines_of(folder / f"pulled{worker}")), 10**6):
            value = 1 + (round if repeats_gradients else os.getpid() + round) % 255
            gradient["w"].fill(value << 8 * worker)
            pushed.write(f"{round} {value}\n".encode())
            pulled.write(f"{outcome(client, job, round, worker, gradient)}\n".encode())


@pytest.mark.parametrize("repeats_gradients", [True, False])
@pytest.mark.slow
@pytest.mark.ci
def test_no_sum_is_spliced_and_the_job_goes_on(tmp_path, repeats_gradients):
    chance = random.Random(repeats_gradients)

    def start(worker):
        (tmp_path / f"pulled{worker}").touch()
        process = FORK.Process(target=work, args=(address, tmp_path, worker, repeats_gradients))
        process.start()
        return process

    def end(process):
        process.kill()
        process.join()
        assert process.exitcode == -9

    def rounds_done():
        assert all(process.is_alive() for process in workers)
        return min(len(lines_of(tmp_path / f"pulled{worker}")) for worker in range(WORKERS))

    with contextlib.ExitStack() as stack:
        pool = [stack.enter_context(checked_server(state_dir=tmp_path / f"{i}")) for i in range(3)]
        address = ",".join(one.address for one in pool)
        workers = [start(worker) for worker in range(WORKERS)]
        stack.callback(lambda: [end(process) for process in workers])
        for kill in range(KILLS):
            time.sleep(chance.uniform(0, 0.05))
            victim = chance.randrange(WORKERS)
            if chance.random() < 0.2:
                restart(pool[victim])
            else:
                end(workers[victim])
                workers[victim] = start(victim)
            if kill % 5 == 4:
                goal = rounds_done() + 2
                wait_until(lambda goal=goal: rounds_done() >= goal, "two more rounds")

    pushed = [lines_of(tmp_path / f"pushed{worker}") for worker in range(WORKERS)]
    pushed = [{(int(round), int(value)) for round, value in lines} for lines in pushed]
    pulled = [lines_of(tmp_path / f"pulled{worker}") for worker in range(WORKERS)]
    for round, seen in enumerate(zip(*pulled, strict=False)):
        [result] = {words[0] for words in seen}
        assert result != "spliced"
        if result == "lost":
            assert not repeats_gradients
        else:
            assert all((round, int(result) >> 8 * w & 255) in pushed[w] for w in range(WORKERS))
    print(f"{round + 1} rounds, {pulled[0].count(['lost'])} lost")
