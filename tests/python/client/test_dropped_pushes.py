# Tests async_pushes.py.
"""Asynchronous pushes whose operations the program does not keep."""

import gc
import subprocess
import sys
import weakref

import numpy as np
import pytest
from proxy import Proxy
from server import SCALE, wait_until

import gradfold
from gradfold._client import async_pushes

ONES = {"w": np.ones(2**21, np.float32)}  # more than the buffers of a socket hold
NOT_FINITE = {"w": ONES["w"] * np.nan}


@pytest.fixture
def job(client, name):
    return client.create_job(name, ONES, 1)


@pytest.mark.parametrize("method", ["push_async", "push_pull_async"])
def test_dropped_pushes_are_in_the_sum(client, job, method):
    for sequence in range(7):
        getattr(client, method)(job, 0, 0, sequence, {"w": ONES["w"].copy()}, final=False)
    _, sums = client.push_pull(job, 0, 0, 7, ONES)
    assert (sums["w"] == 8).all()


def test_the_arrays_of_a_dropped_push_are_released_after_its_answer(client, job):
    array = ONES["w"].copy()
    kept = weakref.ref(array)
    client.push_async(job, 0, 0, 0, {"w": array})
    del array
    gc.collect()
    assert kept() is not None
    wait_until(lambda: client.ping() and kept() is None, "the release of the array")


def test_the_failure_of_a_dropped_push_is_raised_once_by_the_next_call(client, job):
    operation = client.push_async(job, 0, 0, 5, NOT_FINITE)
    gradfold.wait_any([operation])
    client.ping()  # the program can still ask the operation
    del operation
    with pytest.raises(gradfold.NonFinite, match=r"an earlier push \(.* sequence 5\) .* NaN"):
        client.ping()
    client.ping()


def test_no_sum_that_lacks_a_dropped_push_is_returned(client, job):
    client.push_async(job, 0, 0, 0, NOT_FINITE)
    with pytest.raises(gradfold.NonFinite, match="an earlier push"):
        client.push_pull(job, 0, 0, 1, ONES)


def test_an_outcome_that_the_program_has_seen_is_not_reported_again(client, job, caplog):
    with pytest.raises(gradfold.NonFinite):
        client.push_async(job, 0, 0, 0, NOT_FINITE).wait()
    client.push_async(job, 0, 0, 1, ONES).cancel()
    gc.collect()
    client.close()
    assert not caplog.records


def test_close_waits_for_pushes_and_raises_their_failure(client, address, job):
    with pytest.raises(gradfold.NonFinite), gradfold.connect(address) as worker:
        kept = worker.push_async(job, 0, 0, 0, ONES)
        worker.push_async(job, 0, 0, 1, ONES)
        worker.push_async(job, 0, 0, 2, NOT_FINITE)
    assert not kept.wait().duplicate
    client.close_round(job, 0)
    assert (client.pull(job, 0)["w"] == 2).all()


def test_close_names_the_pushes_that_get_no_answer(running, job, monkeypatch, caplog):
    monkeypatch.setattr(async_pushes, "FLUSH_SECONDS", 0.1)
    with (
        Proxy(running.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as worker,
    ):
        proxy.is_deaf = True
        worker.push_async(job, 0, 0, 3, ONES)
    [message] = caplog.messages
    assert "drops pushes" in message and f"job {job.name}, round 0, worker 0, sequence 3" in message


def run_worker(address, job, last_lines):
    """Returns the standard error of a program that never closes its client."""
    program = f"""
import atexit, os, sys
late = []
atexit.register(lambda: [function() for function in late])  # runs after the handler of gradfold
import numpy as np, gradfold
os.client = client = gradfold.connect({address!r})  # it outlives the modules of gradfold
os.ones = ones = client.buffer(2**21)
ones[:] = 1
def push(array):
    client.push_async({job.name!r}, 0, 0, 0, {{"w": array}}, final=True)
os.pull = client.pull_async({job.name!r}, 0)
{last_lines}
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60 * SCALE
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.parametrize("line", ["push(ones.copy())", "late.append(lambda: push(ones.copy()))"])
def test_the_exit_waits_for_pushes_and_prints_nothing(client, address, job, line):
    assert run_worker(address, job, line) == ""
    assert client.describe(job).open_round == 1
    assert (client.pull(job, 0)["w"] == 1).all()


def test_the_exit_reports_a_failure(address, job):
    [line] = run_worker(address, job, "push(ones * np.nan)").splitlines()
    assert line.startswith("an earlier push") and "NaN" in line


IN_A_CYCLE = """
import gc
cycle = [gradfold.connect(address, shared_memory=False)]
cycle.append(cycle)
gc.collect(0)  # the client is now finalized after the push
cycle[0].push_async(job, 0, 0, 0, ones, final=True)
del cycle
gc.collect()
"""
IN_A_FORKED_PROCESS = """
import multiprocessing
def work():
    global client
    client = gradfold.connect(address, shared_memory=False)
    client.push_async(job, 0, 0, 0, ones, final=True)
multiprocessing.get_context("fork").Process(target=work).start()
"""


@pytest.mark.parametrize("body", [IN_A_CYCLE, IN_A_FORKED_PROCESS], ids=["cycle", "fork"])
def test_the_last_push_of_a_client_that_is_never_closed_counts(client, address, job, body):
    start = f"import gradfold, numpy\naddress, job = {address!r}, {job.name!r}\n"
    start += "ones = {'w': numpy.ones(2**21, 'f4')}"
    subprocess.run([sys.executable, "-c", start + body], check=True)
    assert (client.pull(job, 0)["w"] == 1).all()
