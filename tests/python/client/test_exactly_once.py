# Tests lib/failed_pushes.c, lib/lent_ranges.c.
"""Pushes count once, also if a proxy delivers them late or the program repeats them."""

import contextlib
import signal
import socket
import subprocess
import sys
import threading

import numpy as np
import pytest
from proxy import Proxy
from server import Server, wait_until

import gradfold

ONE = {"w": np.ones(1, np.float32)}


@pytest.fixture
def own_server(tmp_path):
    with Server("--state-dir", tmp_path / "state", unix=True) as server:
        yield server


def address_of(server):
    return "%s:%d" % server.address


def create(client, name, like=ONE):
    return client.create_job(name, like, 2, quorum=1, initial={})


def push(client, job, tensors=ONE, sequence=None, **options):
    return client.push(job, None, 0, sequence, tensors, final=True, **options)


def weight(client, job):
    return client.pull(job)["w"][0]


def push_without_answer(proxy, client, other, job, **options):
    """The push counts, and its call fails."""
    before = weight(other, job)
    client.ping()
    proxy.is_deaf = True
    with pytest.raises(gradfold.DeadlineExceeded):
        push(client, job, timeout=0.2, **options)
    wait_until(lambda: weight(other, job) == before + 1, "the push")
    proxy.is_deaf = False
    proxy.cut_all()


@pytest.fixture
def proxied(running):
    with Proxy(running.address) as proxy:
        with gradfold.connect(proxy.address, shared_memory=False) as client:
            yield proxy, client


# -- Late copies --


def test_a_copy_that_arrives_after_later_pushes_is_not_added(running, client, proxied, name):
    proxy, worker = proxied
    proxy.recordings = []
    proxy.cut_all()
    job = create(worker, name)
    for _ in range(7):
        push(worker, job)
    with socket.create_connection(running.address) as late:
        late.sendall(proxy.recordings[-1])
        late.shutdown(socket.SHUT_WR)
        while late.recv(1 << 16):
            pass
    assert weight(client, name) == 7


@pytest.mark.parametrize(
    "others", [3, *(pytest.param(n, marks=pytest.mark.slow) for n in (1000, 1100))]
)
def test_a_repetition_behind_other_clients_of_its_worker_is_never_added(own_server, others):
    with (
        Proxy(own_server.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as worker,
        gradfold.connect(address_of(own_server)) as client,
    ):
        job = create(worker, "shared")
        push_without_answer(proxy, worker, client, job)
        for _ in range(others):
            with gradfold.connect(address_of(own_server), shared_memory=False) as other:
                push(other, "shared")
        for _ in range(2):  # the second server reads the log that the first one has compacted
            own_server.restart()
        if others < 1024:
            assert push(worker, job).duplicate
        else:
            with pytest.raises(gradfold.StaleRound, match="may have counted"):
                push(worker, job)
        assert weight(client, job) == others + 1
        assert not push(worker, job, {"w": np.full(1, 2, np.float32)}).duplicate
        assert weight(client, job) == others + 3


def test_a_new_push_behind_pushes_of_unknown_outcome_counts_before_its_pull(client, proxied, name):
    proxy, worker = proxied
    job = create(worker, name)
    for sequence in 1, 2:
        push_without_answer(proxy, worker, client, job, sequence=sequence)
    for _ in range(3):
        client.push(job, None, 1, None, ONE, final=True)
    worker.ping()
    pushed, weights = worker.push_pull(job, None, 0, 3, ONE)
    assert (pushed.duplicate, weights["w"][0]) == (False, 6)
    with pytest.raises(gradfold.StaleRound, match="may have counted"):
        push(worker, job, sequence=1)
    assert weight(client, job) == 6


# -- The program's own retries --


@pytest.mark.parametrize("elements", [1, 100_000])
def test_an_equal_push_after_a_timeout_repeats_the_failed_one(own_server, elements):
    tensors = {"w": np.ones(elements, np.float32)}
    with gradfold.connect(address_of(own_server)) as client:
        job = create(client, "retried", tensors)
        push(client, job, tensors)
        with own_server.paused():
            for _ in range(2):
                with pytest.raises(gradfold.DeadlineExceeded):
                    push(client, job, tensors, timeout=0.05)
        push(client, job, {"w": tensors["w"].copy()})
        assert weight(client, job) == 2
        assert not push(client, job, tensors).duplicate


def test_a_different_push_after_a_failure_is_new_and_so_is_the_next(client, proxied, name):
    proxy, worker = proxied
    job = create(worker, name)
    push_without_answer(proxy, worker, client, job)
    push(worker, job, {"w": np.full(1, 10, np.float32)})
    push(worker, job)
    assert weight(client, job) == 12


@pytest.mark.parametrize(
    "first, second, is_duplicate",
    [(1, 1, True), (1, 0, False), (1, None, False), ({"w": 1}, {"w": 0}, False)],
)
def test_a_push_with_another_rate_repeats_no_failed_one(
    client, proxied, name, first, second, is_duplicate
):
    proxy, worker = proxied
    job = worker.create_job(name, ONE, 2, quorum=1, initial={}, optimizer=gradfold.optim.SGD(1))
    descent = {"w": -ONE["w"]}
    push_without_answer(proxy, worker, client, job, tensors=descent, lr=first)
    assert push(worker, job, descent, lr=second).duplicate == is_duplicate


def test_a_push_before_the_program_has_the_error_does_not_end_the_retry(client, proxied, name):
    proxy, worker = proxied
    job = create(worker, name)
    proxy.is_deaf = True
    first = worker.push_async(job, None, 0, None, ONE, final=True, timeout=0.2)
    wait_until(lambda: first.done and weight(client, job) == 1, "the timeout")
    proxy.is_deaf = False
    proxy.cut_all()
    push(worker, job, {"w": np.full(1, 10, np.float32)})
    with pytest.raises(gradfold.DeadlineExceeded):
        first.wait()
    with contextlib.suppress(gradfold.StaleRound):  # the server may have forgotten that round
        push(worker, job)
    assert weight(client, job) == 11


@pytest.mark.parametrize("pulls", [False, True])
def test_a_push_that_has_counted_does_not_raise_the_error_of_a_dropped_one(
    client, proxied, name, pulls
):
    proxy, worker = proxied
    job = create(worker, name)
    proxy.is_deaf = True
    worker.push_async(job, None, 1, None, {"w": np.zeros(1, np.float32)}, final=True, timeout=0.1)

    def recover():
        proxy.is_deaf = False
        proxy.cut_all()

    timer = threading.Timer(0.3, recover)
    timer.start()
    call = worker.push_pull if pulls else worker.push
    returned = []
    with pytest.raises(gradfold.DeadlineExceeded, match="an earlier push"):
        for _ in range(2):
            returned.append(call(job, None, 0, None, ONE, final=True))
    timer.join()
    assert weight(client, job) == len(returned)


def test_a_push_of_another_worker_does_not_end_the_retry(client, proxied, name):
    proxy, worker = proxied
    job = create(worker, name)
    push_without_answer(proxy, worker, client, job)
    assert not worker.push(job, None, 1, None, ONE, final=True).duplicate
    assert push(worker, job).duplicate


@pytest.mark.parametrize("elements", [1, 100_000])
@pytest.mark.parametrize("round", [None, 1])
def test_push_pull_is_repeated_if_only_its_pull_has_failed(client, name, round, elements):
    tensors = {"w": np.ones(elements, np.float32)}
    job = client.create_job(name, tensors, 2, initial={})
    with pytest.raises(gradfold.DeadlineExceeded):
        client.push_pull_async(job, round, 0, None, tensors, timeout=0.1).wait()
    client.push(job, round, 1, None, tensors, final=True)
    pushed, weights = client.push_pull(job, round, 0, None, tensors)
    assert (pushed.duplicate, weights.round, weights["w"][0]) == (True, 1, 2)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_failed_pull_that_the_program_never_sees_merges_no_pushes(client, name, is_cancelled):
    job = client.create_job(name, ONE, 2, initial={})
    operation = client.push_pull_async(job, None, 0, None, ONE, timeout=9 if is_cancelled else 0.2)
    client.ping()
    if is_cancelled:
        operation.cancel()
    gradfold.wait_any([operation])
    del operation
    for worker in 1, 0:
        pushed = client.push(job, None, worker, None, ONE, final=True)
    assert (pushed.duplicate, pushed.round) == ((True, 1) if is_cancelled else (False, 2))


def test_a_push_that_is_not_final_needs_a_sequence(client, name):
    job = client.create_job(name, ONE, 1)
    with pytest.raises(gradfold.InvalidArgument, match="restarted worker"):
        client.push(job, 0, 0, None, ONE)
    assert client.describe(name).rounds[-1].pushes == 0


# -- A restart of the server --


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_stored_push_counts_after_a_restart_only_if_its_client_returns(own_server, is_killed):
    address = address_of(own_server)
    code = (
        f"import gradfold, numpy as np; client = gradfold.connect({address!r})\n"
        "client.push_pull('run', 0, 0, 0, {'w': np.ones(1, np.float32)})"
    )
    with gradfold.connect(address) as client:
        job = client.create_job("run", ONE, 2)
        with subprocess.Popen([sys.executable, "-c", code]) as first:
            wait_until(lambda: client.describe("run").rounds[-1].final_workers, "the push")
            with contextlib.suppress(gradfold.Error):  # ends the hold, so the push is stored
                client.push(job, 0, 0, 9, ONE, timeout=10)
            if is_killed:
                first.kill()
            own_server.restart()
            client.push(job, 0, 1, 0, ONE, final=True)
            if is_killed:
                with pytest.raises(gradfold.DeadlineExceeded, match="worker 0, which has vanished"):
                    client.pull(job, 0, timeout=0.3)
                assert client.push(job, 0, 0, 0, ONE, final=True).duplicate
            assert client.pull(job, 0)["w"][0] == 2
        assert first.returncode == (-signal.SIGKILL if is_killed else 0)


# -- Buffers --


def test_a_range_of_a_buffer_is_in_one_push_at_a_time(own_server):
    with gradfold.connect(address_of(own_server)) as client:
        buffer = client.buffer(30)
        buffer[:] = 1
        job = client.create_job("lent", {"w": buffer[:10]}, 1)
        with own_server.paused():
            pushes = [client.push_async(job, 0, 0, 0, {"w": buffer[10:20]})]
            for call in client.push, client.push_async:
                with pytest.raises(gradfold.InvalidArgument, match="still in flight"):
                    call(job, 0, 0, 1, {"w": buffer[1:11]})
            pushes.append(client.push_async(job, 0, 0, 1, {"w": buffer[:10]}))
            pushes.append(client.push_async(job, 0, 0, 2, {"w": buffer[20:]}))
        for pushed in pushes:
            pushed.wait()
        client.push_async(job, 0, 0, 3, {"w": buffer[1:11]}, final=True).wait()
        assert weight(client, job) == 4


def test_a_numbered_step_is_refused_after_the_server_has_forgotten_it(own_server):
    first = 0x475246 << 40
    with gradfold.connect(address_of(own_server)) as client:
        job = create(client, "steps")
        for step in range(10):
            push(client, job, sequence=first + step)
        own_server.restart()
        with pytest.raises(gradfold.Conflict, match="a later step"):
            push(client, job, sequence=first + 2)
        push(client, job, sequence=2)  # other sequences have no order
        assert weight(client, job) == 11
