# Tests fold/rounding.c, layout.c.
"""Stochastic rounding. tests/fault_injection/elastic has it with random faults."""

import concurrent.futures
import threading

import numpy as np
import pytest
import rounding_oracle
from harness import list_of
from proxy import Proxy
from server import SCALE

import gradfold

SHAPE, WEIGHTS = (3, 2999), [1, 0, 3, 1000, 7]  # several slices, and a short last block


def means_of(client, name, gradient, weights=WEIGHTS, steps=3, meet=lambda: None, **options):
    """Calls meet() at the beginning and at the end of each step."""
    state, means = {"count": np.zeros(1)}, {}
    with gradfold.ElasticLoop(client, name, state, gradient(0, 0), len(weights), **options) as loop:
        for step in loop.steps(steps):
            meet()
            for index in loop.microbatches():
                loop.push(index, gradient(step, index), loss=0.7, weight=weights[index])
            means[step] = loop.mean()
            assert loop.loss() == 0.7
            state["count"] += 1
            meet()
    return means


def usual(step, index):
    return np.random.default_rng([step, index]).standard_normal(SHAPE, np.float32)


def any_bits(step, index):
    return np.random.default_rng([step, index]).integers(2**32, size=SHAPE, dtype="u4").view("f4")


def bits(array):
    return np.where(np.isnan(array), np.float32("nan"), array).tobytes()


@pytest.mark.parametrize("rounding", ["coarse", "fine"])
@pytest.mark.slow
@pytest.mark.ci
def test_any_workers_and_servers_give_the_bits_of_the_oracle(servers, name, rounding):
    def gradient(step, index):
        return [any_bits(step, index), None if index == 2 else usual(step, index)]

    lockstep = threading.Barrier(3, timeout=20 * SCALE)  # so that no worker misses a mean
    options = {"rounding": rounding, "non_finite": "propagate", "repeat_steps": False}

    def work(_):
        with gradfold.connect(list_of(servers)) as client:
            return means_of(client, name, gradient, meet=lockstep.wait, **options)

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        results = list(pool.map(work, range(3)))
    for step, array in np.ndindex(3, 2):
        pushed = [gradient(step, index)[array] for index in range(len(WEIGHTS))]
        wanted = rounding_oracle.step_mean(rounding, pushed, WEIGHTS, step, array)
        assert {bits(means[step][array]) for means in results} == {bits(wanted)}


def test_bfloat16_follows_the_same_rule(client, name):
    torch = pytest.importorskip("torch")

    def gradient(step, index):
        return torch.from_numpy(usual(step, index)).bfloat16()

    pushed = [gradient(2, index).float().numpy() for index in range(len(WEIGHTS))]
    mean = means_of(client, name, gradient, rounding="fine")[2].float().numpy()
    assert bits(mean) == bits(rounding_oracle.step_mean("fine", pushed, WEIGHTS, 2, 0))


def test_only_gradients_are_rounded(client, name, monkeypatch, caplog):
    monkeypatch.setenv("GRADFOLD_ROUNDING", "coarse")
    matrix = usual(0, 0)
    pushed = {"w": matrix, "bias": matrix[0], "wide": matrix.astype("f8"), "norm": [matrix]}
    mean = means_of(client, name, lambda *_: pushed, unrounded=["norm"])[2]
    assert [key for key in pushed if not np.array_equal(mean[key], pushed[key])] == ["w"]
    assert "less than half" in caplog.text
    with pytest.raises(ValueError, match="must list paths"):
        means_of(client, name, lambda *_: pushed, unrounded=["nor"])
    with pytest.raises(gradfold.AlreadyExists, match="rounds other ones"):
        means_of(client, name, lambda *_: pushed)


def test_the_server_and_the_folder_refuse_another_setting(client, servers, name, tmp_path):
    means_of(client, name, usual, rounding="fine", checkpoint_dir=tmp_path)
    with pytest.raises(gradfold.AlreadyExists, match="the rounding 'fine', not 'off'"):
        means_of(client, name, usual)
    with gradfold.connect(list_of(servers)) as empty:
        with pytest.raises(gradfold.AlreadyExists, match="the rounding 'fine', not 'coarse'"):
            means_of(empty, name, usual, rounding="coarse", checkpoint_dir=tmp_path)


@pytest.mark.parametrize("bad_index", [2, 4])
@pytest.mark.parametrize("value, text", [(np.nan, "element 89969 of"), (3e38, "times its weight")])
def test_a_nan_or_an_overflow_is_refused(client, name, bad_index, value, text):
    def gradient(step, index):
        array = np.tile(usual(step, index), 10)  # several chunks
        array[-1, -1] = value if (step, index) == (2, bad_index) else 0
        return array

    with pytest.raises(gradfold.NonFinite, match=f"micro-batch {bad_index} of step 2.*{text}"):
        means_of(client, name, gradient, rounding="fine")
    repaired = means_of(
        client,
        name,
        lambda step, index: gradient(min(step, 1), index) * (step < 2),
        rounding="fine",
    )
    assert not repaired[2].any()


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.usefixtures("pushes_alone")
def test_a_step_sends_one_compressed_sum_even_on_a_fast_link(far, name):
    def small_matrices(step, index):
        return list(np.random.default_rng([step, index]).standard_normal((200, 4, 192), np.float32))

    with (
        Proxy(far.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as client,
    ):
        means_of(client, name, small_matrices, [1] * 8, steps=10, rounding="coarse")
    assert 0.3 < proxy.bytes / (10 * 200 * 4 * 192 * 4) < 0.65  # models, up and down together
