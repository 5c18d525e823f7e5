# Tests _client/async_pushes.py.
"""Asynchronous pushes that meet those of a killed worker with other gradients."""

import contextlib

import numpy as np
import pytest

import gradfold


def full(value):
    return {"w": np.full(2, float(value))}


@contextlib.contextmanager
def failing_client(address):
    """The client ends without a goodbye, like a killed one."""
    with contextlib.suppress(KeyError), gradfold.connect(address) as client:
        yield client
        raise KeyError


def vanish_in_pull(address, job, pushes):
    with failing_client(address) as client:
        for sequence, tensors in enumerate(pushes):
            client.push(job, 0, 0, sequence, tensors, final=sequence == len(pushes) - 1)
        pull = client.pull_async(job, 0)
        client.ping()
    pull.cancel()


@pytest.mark.parametrize("has_empty_final", [False, True])
def test_a_conflict_confirms_the_old_push_only_when_the_program_has_seen_it(
    client, address, name, has_empty_final
):
    job = client.create_job(name, full(0), 2)
    finals = [()] if has_empty_final else []
    vanish_in_pull(address, job, [full(1000), *finals])
    with gradfold.connect(address) as restarted:
        pushes = [
            restarted.push_async(job, 0, 0, sequence, tensors, final=sequence == len(finals))
            for sequence, tensors in enumerate([full(1), *finals])
        ]
        gradfold.wait_any(pushes[-1:])
        client.push(job, 0, 1, 0, full(3), final=True)
        with pytest.raises(gradfold.DeadlineExceeded, match="vanished"):
            restarted.pull(job, 0, wait=False)
        for push in pushes:
            with pytest.raises(gradfold.Conflict):
                push.wait()
        assert restarted.pull(job, 0)["w"].tolist() == [1003, 1003]


def test_a_final_push_that_the_round_lacks_is_no_conflict(client, address, name):
    """After a conflict, a worker would pull a round that still waits for its final push."""
    job = client.create_job(name, full(0), 1)
    with failing_client(address) as killed:
        killed.push(job, 0, 0, 0, full(1000))
    first = client.push_async(job, 0, 0, 0, full(1))
    with pytest.raises(gradfold.InvalidArgument, match="repeat the final push"):
        client.push(job, 0, 0, 1, full(2), final=True)
    with pytest.raises(gradfold.Conflict):
        first.wait()
    assert client.push_pull(job, 0, 0, 1, full(2))[1]["w"].tolist() == [1002, 1002]
