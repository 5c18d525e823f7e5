# Tests node_arrays.py, _client/results.py, _client/job.py.
"""A number or an array reaches the sum as the program means it, or is refused."""

from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest

import gradfold

W = {"w": np.arange(6.0).reshape(2, 3)}
NUMBER_TYPES = [float, np.float16, np.float32, np.longdouble, np.array, Fraction, Decimal]


@pytest.mark.parametrize("kind", NUMBER_TYPES)
def test_a_weight_of_any_type_must_be_whole(client, name, kind):
    job = client.create_job(name, W, 1)
    with pytest.raises(TypeError, match="must be a whole number"):
        client.push(job, 0, 0, 0, W, weight=kind(1.5))
    _, sums = client.push_pull(job, 0, 0, 0, W, weight=kind(3.0))
    assert np.array_equal(sums["w"], 3 * W["w"])


@pytest.mark.parametrize("argument", ["round", "worker", "sequence"])
def test_the_fraction_of_a_number_in_a_key_is_not_cut_off(client, name, argument):
    job = client.create_job(name, W, 1)
    key = {"round": 0, "worker": 0, "sequence": 0, argument: np.float32(0.5)}
    with pytest.raises(TypeError, match=f"{argument} is 0.5"):
        client.push(job, tensors=W, **key)


def test_the_default_weight_counts_beside_a_larger_one(client, name):
    job = client.create_job(name, {"x": 0.0}, 2, reduction="mean")
    client.push(job, 0, 0, 0, {"x": 4.0}, final=True)
    assert client.push_pull(job, 0, 1, 0, {"x": 8.0}, weight=3)[1]["x"] == 7


@pytest.mark.parametrize("reduction, expected", [("mean", 0.75), ("sum", 3)])
def test_only_the_mean_of_python_integers_is_a_float(client, name, reduction, expected):
    job = client.create_job(name, {"right": 0, "steps": np.array(0)}, 4, reduction=reduction)
    for worker, right in enumerate([np.int64(1), 0, 1, 1]):
        client.push(job, 0, worker, 0, {"right": right, "steps": np.array(5)}, final=True)
    sums = client.pull(job, 0)
    assert repr(sums["right"]) == repr(expected) and sums["steps"].dtype == np.int64


def test_a_stored_job_keeps_its_integer_node(client, name):
    client.create_job(name, [gradfold.Node("n", (), "i64")], 1, reduction="mean")
    job = client.create_job(name, {"n": 0}, 1, reduction="mean")
    assert not job.created and job.nodes[0].dtype == "i64"
    assert client.push_pull(job, 0, 0, 0, {"n": 2**60 + 1})[1]["n"] == 2**60 + 1
    with pytest.raises(gradfold.AlreadyExists):
        client.create_job(name, {"n": 0}, 2, reduction="mean")


def test_a_masked_array_is_refused(client, name):
    job = client.create_job(name, W, 1)
    masked = np.ma.masked_greater(W["w"], 3)
    client.push(job, 0, 0, 0, W)
    for push in client.push, client.push_async:
        with pytest.raises(TypeError, match="cannot push to node 'w': the array is masked"):
            push(job, 0, 0, 1, {"w": masked})
    with pytest.raises(TypeError, match="masked"):
        client.pull(job, 0, {"w": masked})
    with pytest.raises(TypeError, match="masked"):
        gradfold.quantize(masked)


@pytest.mark.parametrize("shape", [(3, 2), (6,), (1, 2, 3)])
def test_a_target_of_another_shape_is_refused(client, name, shape):
    job = client.create_job(name, W, 1)
    with pytest.raises(gradfold.BufferMismatch, match=r"the shape \(2, 3\)"):
        client.push_pull(job, 0, 0, 0, W, {"w": np.empty(shape)})
    assert client.describe(job).rounds[0].pushes == 0


def test_a_pull_may_repeat_a_name_but_not_add_the_id(client, name):
    job = client.create_job(name, W, 1)
    assert np.array_equal(client.push_pull(job, 0, 0, 0, W, ["w", "w"])[1]["w"], W["w"])
    with pytest.raises(ValueError, match="cannot pull node 'w' twice"):
        client.pull(job, 0, ["w", 0])
