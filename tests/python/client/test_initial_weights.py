# Tests _client/initial.py, tied_weights.py.
"""Initial weights with which a job would silently hold a wrong model, and sound ones like them."""

import random

import numpy as np
import pytest

import gradfold
from gradfold import Node

MODEL = {"a": np.ones(2, np.float32), "b": {"c": np.ones(2, np.float32)}}


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


def test_initial_must_have_each_node_that_was_given_as_an_array(client, name):
    with pytest.raises(gradfold.InvalidArgument, match=r"lacks 'b\.c'.*Add the values"):
        client.create_job(name, MODEL, 1, initial={"a": MODEL["a"]})
    assert name not in client.jobs()


@pytest.mark.parametrize(
    "nodes, initial, expected",
    [
        (MODEL, {}, [0, 0]),
        (MODEL, {0: MODEL["a"], "b.c": MODEL["a"]}, [1, 1]),
        ([Node("a", (2,)), Node("b", (2,))], {"b": MODEL["a"]}, [0, 0]),
        ({"a": MODEL["a"], "empty": np.ones(0, np.float32)}, {"a": MODEL["a"]}, [1, 1]),
    ],
)
def test_other_nodes_may_begin_at_zero(client, name, nodes, initial, expected):
    job = client.create_job(name, nodes, 1, initial=initial)
    assert client.pull(job)["a"].tolist() == expected


def test_tied_weights_are_refused_only_if_the_job_holds_them(client, name, torch):
    weight = torch.ones(2, 2)
    tied = {"in": weight, "out": weight.T}
    separate = {key: value.clone() for key, value in tied.items()}
    of_numpy = {key: value.numpy() for key, value in tied.items()}
    declared = [Node(key, (2, 2)) for key in tied]
    for nodes, initial in (tied, separate), (tied, {}), (declared, tied), (of_numpy, of_numpy):
        with pytest.raises(gradfold.InvalidArgument, match="'in' and 'out' share.*named_param"):
            client.create_job(name, nodes, 1, initial=initial)
    assert client.create_job(name, tied, 1).created


def test_views_of_one_buffer_are_refused_exactly_if_they_share_an_element(client, name, torch):
    draws, outcomes = random.Random(0), set()
    buffer = torch.arange(36.0).view(6, 6)  # each element names its place

    def some():
        return slice(draws.randrange(4), draws.randrange(3, 7), draws.randrange(1, 4))

    for number in range(40):
        views = {key: buffer[some(), some()] for key in "abc"}
        places = torch.cat([view.flatten() for view in views.values()])
        are_disjoint = len(places.unique()) == len(places)
        outcomes.add(are_disjoint)
        if are_disjoint:
            job = client.create_job(f"{name}-{number}", views, 1, initial=views)
            assert all(map(torch.equal, client.pull(job).arrays.values(), views.values()))
        else:
            with pytest.raises(gradfold.InvalidArgument, match="share their memory"):
                client.create_job(name, views, 1, initial=views)
    assert outcomes == {False, True}
