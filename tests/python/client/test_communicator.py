# Tests arithmetic.c, buckets.c, collectives.c, client/lib/quantize.c, distributed/_communicator.py.
"""Collectives of NumPy arrays. One thread submits for all ranks, since submitting never waits."""

import contextlib

import numpy as np
import pytest
from harness import list_of

import gradfold
from gradfold.distributed._communicator import ALL_RANKS, Call, Communicator, Segment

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


def barrier(communicator):
    return communicator.exchange_at([], None, None, Call("barrier"))


def test_sums_and_moves_give_what_numpy_computes(communicators):
    inputs = np.random.default_rng(0).integers(-999, 999, (3, 3, 50_001)).astype(np.float32)
    shards, exchanged = np.empty_like(inputs[0]), np.empty_like(inputs)
    length, in_flight = inputs.shape[2], []
    for rank, communicator in enumerate(communicators):
        parts = [part.ctypes.data for part in inputs[rank]]
        scatter = [
            Segment(ALL_RANKS, to, length, parts[to], shards[rank].ctypes.data) for to in RANKS
        ]
        to_all = [
            Segment(source, to, 4 * length, parts[to], exchanged[rank, source].ctypes.data)
            for source in RANKS
            for to in RANKS
        ]
        in_flight += [
            communicator.exchange_at(scatter, ("f32", "mean"), None, Call("reduce_scatter")),
            communicator.exchange_at(to_all, None, None, Call("all_to_all")),
        ]
    wait_all(in_flight)
    assert (shards == inputs.mean(axis=0)).all() and (exchanged == inputs.swapaxes(0, 1)).all()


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
            communicator.quantize_at(
                gradient.ctypes.data, length, "f32", ("bucket", 0, dtype), None
            )
            for communicator, gradient in zip(communicators, gradients)
        )
        assert (gradients == expected.astype(np.float32)).all()


def test_a_wait_can_end_before_its_collective(communicators):
    first = barrier(communicators[0])
    with pytest.raises(gradfold.Pending):
        first.wait(0.01)
    wait_all([first, *(barrier(communicator) for communicator in communicators[1:])])


def test_a_refused_collective_breaks_nothing(communicators):
    counts = np.ones(2, np.int32)
    segment = Segment(ALL_RANKS, ALL_RANKS, 2, counts.ctypes.data, counts.ctypes.data)
    with pytest.raises(gradfold.InvalidArgument):
        communicators[0].exchange_at([segment], ("i32", "mean"), None, Call("mean"))
    wait_all(barrier(communicator) for communicator in communicators)


def test_what_only_the_backend_needs_is_private():
    assert not {"Collective", "Communicator", "Rank", "ShardServer"} & set(dir(gradfold))
    assert not {"put", "read"} & set(dir(gradfold.Client))
