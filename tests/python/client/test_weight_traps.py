"""What would silently spoil held weights is refused, and no error advises deleting them."""

import numpy as np
import pytest
from server import Server, wait_until

import gradfold

ONE = {"w": np.ones(1, np.float32)}
TWO = {"w": np.full(1, 2, np.float32)}


def error_of(kind, call, *arguments, **options):
    with pytest.raises(kind) as caught:
        call(*arguments, **options)
    assert "delete" not in str(caught.value).lower()
    return str(caught.value)


@pytest.mark.parametrize(("reduction", "expected"), [(None, None), ("sum", 501), ("mean", 2)])
def test_a_weight_needs_a_reduction_that_the_creator_has_named(tmp_path, reduction, expected):
    with Server("--state-dir", tmp_path) as server:
        with gradfold.connect("%s:%d" % server.address) as client:
            job = client.create_job("fed", ONE, 1, reduction=reduction, initial=ONE)
            server.restart()
            push = job, 1, 0, 0, ONE
            if expected is None:
                error = error_of(gradfold.InvalidArgument, client.push_pull, *push, weight=500)
                assert 'reduction="mean"' in error
            else:
                assert client.push_pull(*push, weight=500)[1]["w"][0] == expected


def test_a_late_push_does_not_change_the_weights_of_an_ended_job(address, name):
    with gradfold.connect(address) as worker:
        job = worker.create_job(name, ONE, 4, quorum=1, initial=ONE)
        worker.push(job, None, 0, 7, ONE, final=True)
        worker.end_job(name)

    def is_left():
        with gradfold.connect(address) as creator:
            try:
                creator.create_job(name, TWO, 3, initial=TWO)
            except gradfold.AlreadyExists as error:
                return "has ended" in str(error)

    wait_until(is_left, "the end of the worker")
    with gradfold.connect(address) as slow:
        for round in None, 1, 2:
            push = name, round, 3, None, ONE
            assert "export" in error_of(gradfold.InvalidArgument, slow.push, *push, final=True)
        assert slow.push(name, None, 0, 7, ONE, final=True).duplicate
        assert slow.pull(name)["w"][0] == 2
        error_of(gradfold.AlreadyExists, slow.create_job, name, ONE, 4, quorum=1, initial=ONE)


def test_a_version_has_no_counts(client, name):
    job = client.create_job(name, ONE, 1, reduction="mean", initial=ONE)
    weights = client.push_pull(job, 1, 0, 0, ONE, weight=3)[1]
    assert (weights.contributions, weights.weights) == (None, None)


def test_errors_of_an_open_round_name_their_cause(address, client, name):
    job = client.create_job(name, ONE, 100, quorum=3, initial=ONE)
    client.push(job, 1, 17, 0, ONE, final=True)
    assert "earlier in this round" in error_of(
        gradfold.Conflict, client.push, job, 1, 17, 0, TWO, final=True
    )
    error = error_of(gradfold.DeadlineExceeded, client.pull, job, 1, timeout=0.3)
    assert "the quorum is 3" in error and "worker 0" not in error
    assert "sequence=None" in error_of(
        gradfold.Conflict, client.push, job, None, 17, 0, TWO, final=True
    )
    with gradfold.connect(address) as other:
        error = error_of(gradfold.AlreadyExists, other.push, name, 1, 17, 0, TWO, final=True)
    assert "worker number of its own" in error
