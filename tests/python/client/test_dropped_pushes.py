# Tests async_pushes.py.
"""Asynchronous pushes: their arrays, and failures for which the program does not wait."""

import contextlib
import gc
import signal
import subprocess
import sys
import threading
import weakref

import numpy as np
import pytest
from proxy import Proxy
from server import SCALE, wait_until

import gradfold
from gradfold._client import async_pushes
from gradfold._client.operation import Submission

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


@contextlib.contextmanager
def stopped(running):
    running.process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        running.process.send_signal(signal.SIGCONT)


FORMS = {
    "numpy": lambda memory: memory,
    "strided": lambda memory: memory[::-1],
    "buffer protocol": memoryview,
    "torch": lambda memory: pytest.importorskip("torch").from_numpy(memory),
}


@pytest.mark.parametrize("method", ["push_async", "push_pull_async"])
@pytest.mark.parametrize("form", FORMS)
def test_an_array_may_change_as_soon_as_the_call_returns(running, client, job, method, form):
    memory = np.zeros_like(ONES["w"])
    tensors = {"w": FORMS[form](memory)}
    with stopped(running):
        for sequence in range(4):
            memory[:] = sequence + 1
            getattr(client, method)(job, 0, 0, sequence, tensors, final=sequence == 3)
        memory[:] = 0
    assert (client.pull(job, 0)["w"] == 10).all()


def test_a_quantized_array_may_change_as_soon_as_the_call_returns(running, client, name):
    array = gradfold.quantize(127 * np.ones(2**23, np.float32))
    job = client.create_job(name, {"w": array}, 1)
    with stopped(running):
        client.push_async(job, 0, 0, 0, {"w": array}, final=True)
        array.memory[:] = 0
    assert (gradfold.dequantize(client.pull(job, 0)["w"]) == 127).all()


def test_a_buffer_is_lent_to_a_dropped_push_until_its_answer(client, job):
    array = client.buffer((2, 2**21))[1]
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


def test_a_worker_is_final_only_when_the_program_has_got_each_error(client, job):
    first, second, third = (client.push_async(job, 0, 0, i, NOT_FINITE) for i in range(3))
    wait_until(lambda: third.done, "the refusals")
    del first, second
    for sequence in range(2):
        with pytest.raises(gradfold.NonFinite, match=f"an earlier push .* sequence {sequence}"):
            client.push(job, 0, 0, 3, ONES, final=True)
    with pytest.raises(gradfold.NonFinite, match="cannot make worker 0 final .* sequence 2"):
        client.push(job, 0, 0, 3, ONES, final=True)
    assert client.describe(job).open_round == 0
    third.cancel()
    assert (client.push_pull(job, 0, 0, 3, ONES)[1]["w"] == 1).all()


@pytest.mark.parametrize("are_kept", [True, False])
def test_a_call_looks_at_few_of_the_pushes_in_flight(running, client, name, monkeypatch, are_kept):
    small, count = {"w": np.ones(1)}, 400
    job = client.create_job(name, small, 1)
    looks, kept, done = [], [], Submission.done.fget
    counting = property(lambda submission: looks.append(None) or done(submission))
    monkeypatch.setattr(Submission, "done", counting)
    with stopped(running):
        for sequence in range(count):
            kept.append(client.push_async(job, 0, 0, sequence, small, final=sequence == count - 1))
            if not are_kept:
                kept.clear()
    assert client.pull(job, 0)["w"] == count and len(looks) < 25 * count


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


def test_close_raises_one_error_for_all_failures_also_of_kept_operations(client, job):
    kept = [client.push_async(job, 0, 0, sequence, NOT_FINITE) for sequence in range(3)]
    with pytest.raises(gradfold.NonFinite, match="sequence 0.*NaN.*sequence 1; .*sequence 2"):
        client.close()
    client.close()
    with pytest.raises(gradfold.NonFinite):
        kept[1].wait()


def test_an_orderly_close_outwaits_a_stalled_server(running, client, job, monkeypatch):
    monkeypatch.setattr(async_pushes, "FLUSH_SECONDS", 0)
    with stopped(running):
        push = client.push_async(job, 0, 0, 0, ONES)
        threading.Timer(0.3, running.process.send_signal, [signal.SIGCONT]).start()
        client.close()
    assert push.wait().round == 0


def test_close_raises_the_timeout_of_a_push(running, client, job):
    with stopped(running), pytest.raises(gradfold.DeadlineExceeded, match="an earlier push"):
        client.push_async(job, 0, 0, 0, ONES, timeout=0.2)
        client.close()


def test_close_after_an_exception_names_the_pushes_without_an_answer(
    running, job, monkeypatch, caplog
):
    monkeypatch.setattr(async_pushes, "FLUSH_SECONDS", 0.1)
    with (
        pytest.raises(KeyError),
        Proxy(running.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as worker,
    ):
        proxy.is_deaf = True
        push = worker.push_async(job, 0, 0, 3, ONES, timeout=float("inf"))
        raise KeyError
    [message] = caplog.messages
    assert "drops pushes" in message and f"job {job.name}, round 0, worker 0, sequence 3" in message
    with pytest.raises(gradfold.Cancelled):
        push.wait()


def run_worker(address, job, last_lines, status=0):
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
    assert done.returncode == status, done.stderr
    return done.stderr


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("line", ["push(ones.copy())", "late.append(lambda: push(ones.copy()))"])
def test_the_exit_waits_for_pushes_and_prints_nothing(client, address, job, line):
    assert run_worker(address, job, line) == ""
    assert client.describe(job).open_round == 1
    assert (client.pull(job, 0)["w"] == 1).all()


def test_the_exit_reports_a_failure(address, job):
    first, second = run_worker(address, job, "push(ones * np.nan)", status=1).splitlines()
    assert first.startswith("an earlier push") and "NaN" in first
    assert second.startswith("the program fails")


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


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("body", [IN_A_CYCLE, IN_A_FORKED_PROCESS], ids=["cycle", "fork"])
def test_the_last_push_of_a_client_that_is_never_closed_counts(client, address, job, body):
    start = f"import gradfold, numpy\naddress, job = {address!r}, {job.name!r}\n"
    start += "ones = {'w': numpy.ones(2**21, 'f4')}"
    subprocess.run([sys.executable, "-c", start + body], check=True)
    assert (client.pull(job, 0)["w"] == 1).all()


def test_a_layer_for_the_open_round_is_refused_before_a_final_push_can_follow(client, name):
    job = client.create_job(name, {"w": np.zeros(2)}, 1)
    with pytest.raises(gradfold.InvalidArgument, match="must be final"):
        client.push_async(job, None, 0, 0, {"w": np.ones(2)})
