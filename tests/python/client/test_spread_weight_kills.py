# Tests lib/held_creation.c, lib/held_op.c.
"""Workers and servers of spread weights get SIGKILL at random times, also within a push."""

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import time

import numpy as np
import pytest
from harness import checked_server, die_with_the_tests, restart
from server import wait_until

import gradfold
from gradfold import Node, Rows

WORKERS = SERVERS = 3
KILLS = int(os.environ.get("GRADFOLD_TEST_FAULTS", 12))
FORK = multiprocessing.get_context("fork")
NODES = [Node("layer", (SERVERS, 65_536)), Node("pushes", (None,), rows=SERVERS)]


def join(client):
    return client.create_job("kills", NODES, WORKERS, quorum=1, initial={}, spread=True)


def push(client, job, worker, step):
    """Adds 1 to the whole layer, and to a row of its own on each server."""
    ids = (step * WORKERS + worker) * SERVERS + np.arange(SERVERS)
    tensors = {"layer": np.ones(NODES[0].shape, "f4"), "pushes": Rows(ids, np.ones(SERVERS, "f4"))}
    client.push(job, None, worker, step, tensors, final=True)


def work(address, worker, begun, acknowledged, repeats):
    die_with_the_tests()
    with gradfold.connect(address, connect_timeout=60) as client:
        job = join(client)
        for step in itertools.count(max(begun[worker] - repeats, 0)):
            begun[worker] = step + 1
            push(client, job, worker, step)
            acknowledged[step * WORKERS + worker] = 1


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("repeats", [True, False])
def test_nothing_counts_twice_and_no_acknowledged_push_is_lost(tmp_path, repeats):
    chance = random.Random(repeats)
    begun, acknowledged = FORK.RawArray("q", WORKERS), FORK.RawArray("b", 10**7)

    def start(worker):
        process = FORK.Process(target=work, args=(address, worker, begun, acknowledged, repeats))
        process.start()
        return process

    def end(process):
        process.kill()
        process.join()
        assert process.exitcode == -9

    def await_push(worker):
        goal = begun[worker] + 2
        wait_until(lambda: begun[worker] >= goal or not workers[worker].is_alive(), "a push")

    with contextlib.ExitStack() as stack:
        folders = [tmp_path / f"{i}" for i in range(SERVERS)]
        pool = [stack.enter_context(checked_server(state_dir=folder)) for folder in folders]
        address = ",".join(one.address for one in pool)
        workers = [start(worker) for worker in range(WORKERS)]
        with contextlib.ExitStack() as running:
            running.callback(lambda: [end(process) for process in workers])
            for kill in range(KILLS):
                victim = chance.randrange(WORKERS)
                if kill >= 3:  # the first kills hit the creation
                    await_push(victim)
                time.sleep(chance.uniform(0, 0.01))
                if kill % 4 == 3:  # the worker dies while its push has reached only the others
                    os.kill(pool[victim].pid, signal.SIGSTOP)
                    time.sleep(0.05)
                if kill % 4 != 1:
                    end(workers[victim])
                    workers[victim] = start(victim)
                if kill % 2 == 1:
                    restart(pool[victim])
        with gradfold.connect(address) as client:
            job = join(client)
            for worker in range(WORKERS):
                push(client, job, worker, begun[worker] - 1 if repeats else begun[worker])
            pulled = client.pull(job)

    ids, counts = pulled["pushes"].ids, pulled["pushes"].values
    servers_of_push = np.bincount(ids // SERVERS)
    assert (counts == 1).all()
    assert (servers_of_push[np.flatnonzero(acknowledged)] == SERVERS).all()
    slices = pulled["layer"]  # a push is atomic on each server
    assert (slices == slices[:, :1]).all() and slices[:, 0].sum() == len(ids)
    if repeats:
        assert (slices == sum(begun)).all()
    print(f"{sum(begun)} pushes, {np.isin(servers_of_push, [1, 2]).sum()} on only some servers")
