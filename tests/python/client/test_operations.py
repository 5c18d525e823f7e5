# Tests operation.py, _client/guard.py.
"""Operations in progress: wait, cancel, close and fork."""

import functools
import gc
import itertools
import os
import sys
import threading
import weakref

import numpy as np
import pytest
from server import SCALE, wait_until

import gradfold

W = np.arange(6, dtype=np.float32).reshape(2, 3)


@pytest.fixture
def job(client, name):
    return client.create_job(name, {"weight": W}, world_size=2)


def finish_round(client, job, number=0, workers=(0, 1)):
    for worker in workers:
        client.push(job, number, worker, 99, final=True)


def test_an_operation_continues_while_nobody_waits(client, job):
    push = client.push_async(job, 0, 0, 0, {"weight": W}, final=True)
    pull = client.pull_async(job, 0, {"weight": np.zeros_like(W)})
    wait_until(lambda: push.done, "the push")
    assert not pull.done
    assert client.push_pull_async(job, 0, 1, 0, {"weight": W}).wait()[0].round == 0
    sums = pull.wait()
    assert pull.done and pull.wait() is sums and push.wait().duplicate is False
    assert np.array_equal(sums["weight"], 2 * W)


def test_wait_any_returns_the_one_that_is_complete(client, job):
    pull = client.pull_async(job, 0)
    pushes = [client.push_async(job, 0, 0, i, {"weight": W}) for i in range(5)]
    seen = set()
    while pushes:
        found = gradfold.wait_any([pull, *pushes], timeout=20 * SCALE)
        assert found is not pull and found.done
        seen.add(found.wait().round)
        pushes.remove(found)
    with pytest.raises(TimeoutError):
        gradfold.wait_any([pull], timeout=0.02)
    with pytest.raises(TimeoutError):
        pull.wait(timeout=0)
    finish_round(client, job)
    assert gradfold.wait_any([pull]).wait().contributions == {"weight": 5} and seen == {0}
    with pytest.raises(ValueError, match="the list is empty"):
        gradfold.wait_any([])


def test_wait_any_returns_the_first_complete_one_and_does_not_hinder_a_cancellation(client, job):
    pushes = [client.push_async(job, 0, 0, i, {"weight": W}) for i in range(3)]
    wait_until(lambda: all(push.done for push in pushes), "the pushes")
    pushes[2].wait()
    assert gradfold.wait_any(pushes) is pushes[0]
    pulls = [client.pull_async(job, 0) for _ in range(100)]

    def poll():
        while not all(pull.done for pull in pulls):
            gradfold.wait_any([pushes[0], *pulls])

    poller = threading.Thread(target=poll, daemon=True)
    poller.start()
    for pull in pulls:
        pull.cancel()
    poller.join(20 * SCALE)
    assert not poller.is_alive()


def test_operations_of_different_clients_are_not_waited_for_together(client, address, job):
    with gradfold.connect(address) as other:
        operations = [c.pull_async(job, 0) for c in (client, other)]
        with pytest.raises(ValueError, match="different clients"):
            gradfold.wait_any(operations)
        for operation in operations:
            operation.cancel()


def test_errors_come_from_wait_however_often(client, job):
    push = client.push_async(job, 0, 0, 0, {"weight": W * np.nan})
    for _ in range(3):
        with pytest.raises(gradfold.NonFinite):
            push.wait()
    both = client.push_pull_async(job, 5, 0, 0, {"weight": W})
    with pytest.raises(gradfold.FutureRound):
        both.wait()


def test_giving_up(client, job):
    pull = client.pull_async(job, 0)
    pull.cancel()
    pull.cancel()
    assert pull.done
    with pytest.raises(gradfold.Cancelled, match="was cancelled"):
        pull.wait()
    push = client.push_async(job, 0, 0, 0, {"weight": W})
    push.wait()
    push.cancel()
    assert push.wait().round == 0


def test_arrays_live_as_long_as_the_operation(client, job):
    array, into = client.buffer(W.shape), np.empty_like(W)
    kept = [weakref.ref(array), weakref.ref(into)]
    operation = client.push_pull_async(job, 0, 0, 0, {"weight": array}, {"weight": into})
    del array, into
    gc.collect()
    assert all(ref() is not None for ref in kept)
    finish_round(client, job, workers=(1,))
    _, result = operation.wait()
    gc.collect()
    assert kept[0]() is None and kept[1]() is result["weight"]


def test_a_forgotten_pull_is_given_up_with_a_warning(client, job):
    array = np.empty_like(W)
    kept = weakref.ref(array)
    with pytest.warns(ResourceWarning, match="deleted before it was complete"):
        client.pull_async(job, 0, {"weight": array})
        del array
        gc.collect()
    assert kept() is None
    finish_round(client, job)
    assert client.pull(job, 0)["weight"].sum() == 0


def test_closing_ends_what_other_threads_wait_for(address, name):
    client = gradfold.connect(address)
    job = client.create_job(name, {"weight": W}, 2)
    operation = client.pull_async(job, 0)
    failures = []

    def work():
        try:
            operation.wait()
        except gradfold.Cancelled as failure:
            failures.append(failure)

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    wait_until(lambda: operation._submission.waiting == 3, "three threads that wait")
    with pytest.raises(RuntimeError, match="another thread is waiting"):
        operation.cancel()
    client.close()
    for thread in threads:
        thread.join(20 * SCALE)
    assert len(failures) == 3 and operation.done


def test_an_operation_is_not_done_while_another_thread_is_still_stopping_it(client, job):
    pull = client.pull_async(job, 0)
    free, events = pull._submission._free, []
    reader = threading.Thread(target=lambda: events.append(pull.done))

    def free_slowly(handle):
        reader.start()
        reader.join(0.05)
        free(handle)
        events.append("freed")

    pull._submission._free = free_slowly
    pull.cancel()
    reader.join()
    assert events == ["freed", True]


def interrupted(call, handler, place):
    """Runs call(), and handler() at the place-th point where Python could run a signal handler.

    Returns what the call returns or raises, and whether the handler has run."""
    left = place

    def count(frame, event, _):
        nonlocal left
        if event in ("call", "c_return") and "_client" in frame.f_code.co_filename:
            left -= 1
            if left == -1:
                handler()

    sys.setprofile(count)
    try:
        return call(), left < 0
    except BaseException as error:
        return error, left < 0
    finally:
        sys.setprofile(None)


@pytest.mark.parametrize("is_complete", [False, True])
@pytest.mark.parametrize("call", ["done", "wait", "cancel"])
def test_a_signal_handler_may_cancel_at_any_place(client, job, call, is_complete):
    client.push(job, 0, 0, 0, {"weight": W}, final=True)
    finish_round(client, job, workers=[1])
    for place in itertools.count():
        pull = client.pull_async(job, 0 if is_complete else 1)
        if is_complete:
            gradfold.wait_any([pull])
        calls = {"done": lambda p=pull: p.done, "wait": lambda p=pull: p.wait(0)}

        def handler(pull=pull):
            pull.cancel()
            assert pull.done  # so the library writes to no array any more

        outcome, has_run = interrupted(calls.get(call, pull.cancel), handler, place)
        if call != "wait":
            assert outcome in (None, True, is_complete)
        elif is_complete:
            assert np.array_equal(outcome["weight"], W)
        elif not isinstance(outcome, gradfold.Cancelled | TimeoutError):
            assert "a signal handler has interrupted a wait" in str(outcome)
        pull.cancel()
        assert not pull._submission.handle
        if not has_run:
            break
    assert place > 3


@pytest.mark.slow
def test_a_signal_handler_may_cancel_a_push_at_any_place_of_close(address, name):
    for place in itertools.count():
        client = gradfold.connect(address)
        job = client.create_job(f"{name}-{place}", {"weight": W}, 2)
        push = client.push_async(job, 0, 0, 0, {"weight": W})
        gradfold.wait_any([push])
        outcome, has_run = interrupted(client.close, push.cancel, place)
        assert outcome is None and push.wait().round == 0
        if not has_run:
            break
    assert place > 20


def test_a_signal_handler_may_close_while_a_call_looks_at_a_failed_push(address, name):
    for place in itertools.count():
        client = gradfold.connect(address)
        job = client.create_job(f"{name}-{place}", {"weight": W}, 2)
        client.push(job, 0, 0, 0, final=True)
        gradfold.wait_any([client.push_async(job, 0, 0, 1, {"weight": W})])  # after the final one
        failures = []

        def handler(client=client, failures=failures):
            try:
                client.close()
            except gradfold.Error as failure:
                failures.append(failure)

        outcome, has_run = interrupted(client.ping, handler, place)
        assert isinstance(outcome, gradfold.Error | RuntimeError)
        assert any("final" in str(error) for error in [outcome, *failures])
        client.close()
        if not has_run:
            break
    assert place > 20


def test_after_ctrl_c_at_any_place_of_a_wait_the_operation_can_be_cancelled(address, name):
    def ctrl_c():
        raise KeyboardInterrupt

    with gradfold.connect(address) as client:
        job = client.create_job(name, {"weight": W}, 2)
        for place in itertools.count():
            pull = client.pull_async(job, 0)
            outcome, has_run = interrupted(functools.partial(pull.wait, 0), ctrl_c, place)
            assert isinstance(outcome, KeyboardInterrupt if has_run else TimeoutError)
            pull.cancel()
            if not has_run:
                break
    assert place > 20


def test_a_timeout_must_be_a_number(client, job):
    pull = client.pull_async(job, 0)
    with pytest.raises(ValueError, match="timeout is NaN"):
        pull.wait(float("nan"))
    pull.cancel()


def test_many_threads_may_wait_for_one_operation(client, job):
    for number in range(20):
        operation = client.pull_async(job, number)
        threads = [threading.Thread(target=operation.wait) for _ in range(4)]
        for thread in threads:
            thread.start()
        finish_round(client, job, number)
        for thread in threads:
            thread.join(20 * SCALE)
        assert operation.wait().round == number


def child_of_fork(body):
    """Runs body() in a forked child. Returns 0 if body() returned True."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            status = 0 if body() else 2
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def test_a_forked_child_is_told_and_harms_nobody(client, job, address):
    operation = client.pull_async(job, 0)

    def body():
        for call in (
            client.ping,
            lambda: operation.done,
            operation.wait,
            operation.cancel,
            lambda: client.pull_async(job, 0),
        ):
            try:
                call()
                return False
            except RuntimeError as refusal:
                if "fork" not in str(refusal):
                    return False
        operation._submission.__del__()
        client.close()
        with gradfold.connect(address) as own:
            return own.describe(job).name == job.name

    assert child_of_fork(body) == 0
    finish_round(client, job)
    assert operation.wait().round == 0 and client.ping()
