# Tests arithmetic.c, buckets.c, collectives.c, client/lib/quantize.c, _client/communicator.py.
"""Collectives of NumPy arrays. One thread submits for all ranks, since submitting never waits."""

import contextlib

import numpy as np
import pytest
from harness import list_of

import gradfold
from gradfold._client.communicator import Communicator

RANKS = range(3)


@pytest.fixture
def communicators(servers, name):
    with contextlib.ExitStack() as stack:
        yield [
            stack.enter_context(
                Communicator(name, "all", rank, len(RANKS), address=list_of(servers[:2]))
            )
            for rank in RANKS
        ]


def wait_all(collectives):
    for collective in list(collectives):
        collective.wait()


def test_uint16_is_moved_but_not_added(communicators):
    counts = np.array([[300, 1000, rank] for rank in RANKS], np.uint16)
    for reduce in (
        lambda: communicators[0].all_reduce(counts[0]),
        lambda: communicators[0].reduce_scatter(counts[1, :1], counts[0]),
        lambda: communicators[0].all_reduce_quantized(counts[0], "bucket"),
    ):
        with pytest.raises(TypeError, match="cannot add uint16"):
            reduce()
    gathered = np.empty((len(RANKS), *counts.shape), np.uint16)
    wait_all(communicators[rank].all_gather(gathered[rank], counts[rank]) for rank in RANKS)
    assert (gathered == counts).all()


def test_each_collective_gives_what_numpy_computes(communicators):
    inputs = np.random.default_rng(0).integers(-999, 999, (3, 3, 50_001)).astype(np.float32)
    sums, roots = inputs.copy(), inputs.copy()
    shards, gathered, exchanged = np.empty_like(inputs[0]), *np.empty((2, *inputs.shape), "f4")
    wait_all(
        collective
        for rank, communicator in enumerate(communicators)
        for collective in (
            communicator.all_reduce(sums[rank]),
            communicator.reduce_scatter(shards[rank], inputs[rank], "mean"),
            communicator.all_gather(gathered[rank], inputs[rank, 0]),
            communicator.all_to_all(exchanged[rank], inputs[rank]),
            communicator.broadcast(roots[rank], root=2),
            communicator.barrier(),
        )
    )
    assert (sums == inputs.sum(axis=0)).all() and (shards == inputs.mean(axis=0)).all()
    assert (gathered == inputs[:, 0]).all() and (exchanged == inputs.swapaxes(0, 1)).all()
    assert (roots == inputs[2]).all()


def by_the_rule(values, dtype):
    """The rule of docs/reference/protocol.md. The products are exact, as on the server."""
    block, limit = {"i8_block": (2048, 127), "i4_block": (128, 7)}[dtype]
    rows = np.pad(values, (0, -values.size % block)).reshape(-1, block)
    scales = np.abs(rows).max(axis=1, keepdims=True) / np.float32(limit)
    return (np.rint(rows / scales).astype(np.float64) * scales).reshape(-1)[: values.size]


@pytest.mark.parametrize("dtype", ["i8_block", "i4_block"])
def test_ranks_and_servers_quantize_and_carry_by_the_rule(communicators, dtype):
    draw, length = np.random.default_rng(1), 300_131
    residuals, server_residual = np.zeros((3, length), np.float32), np.zeros(length, np.float32)
    for _ in range(4):
        gradients = draw.normal(size=(3, length)).astype(np.float32)
        residuals += gradients
        sent = np.stack([by_the_rule(row, dtype) for row in residuals])
        residuals -= sent.astype(np.float32)
        server_residual += sent.mean(axis=0).astype(np.float32)
        expected = by_the_rule(server_residual, dtype)
        server_residual -= expected
        wait_all(
            communicator.all_reduce_quantized(gradient, "bucket", dtype)
            for communicator, gradient in zip(communicators, gradients)
        )
        assert (gradients == expected.astype(np.float32)).all()


def test_a_wait_can_end_before_its_collective(communicators):
    first = communicators[0].barrier()
    with pytest.raises(gradfold.Pending):
        first.wait(0.01)
    wait_all([first, *(communicator.barrier() for communicator in communicators[1:])])


def test_unfit_arrays_are_refused_and_break_nothing(communicators):
    first = communicators[0]
    with pytest.raises(ValueError, match="contiguous"):
        first.all_reduce(np.ones((4, 4))[:, 0])
    with pytest.raises(ValueError, match="cannot"):
        first.all_gather(np.ones(5), np.ones(2))
    whole = np.ones(6)
    with pytest.raises(gradfold.InvalidArgument, match="overlap"):
        communicators[1].all_gather(whole, whole[:2])
    with pytest.raises(gradfold.InvalidArgument, match="overlap"):
        first.reduce_scatter(whole[1:3], whole)
    with pytest.raises(gradfold.InvalidArgument, match="overlap"):
        first.all_to_all(whole[:3], whole[2:5])
    with pytest.raises(gradfold.InvalidArgument):
        first.all_reduce(np.ones(2, np.int32), "mean")
    wait_all(communicator.barrier() for communicator in communicators)


def test_what_only_the_backend_needs_is_private():
    assert not {"Collective", "Communicator", "Rank", "ShardServer"} & set(dir(gradfold))
    assert not {"put", "read"} & set(dir(gradfold.Client))
