# Tests client/lib/quantize.c.
"""Chunks of a bucket: their compression, their flow control, and a restart of their server."""

import numpy as np
import pytest
from harness import Restartable, list_of
from proxy import Proxy
from server import wait_until

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
from gradfold import Node, Part  # noqa: E402
from gradfold.distributed import _pipeline  # noqa: E402
from gradfold.distributed._compression import DTYPES, Compressor, chosen_compression  # noqa: E402
from gradfold.distributed._flow_control import SMALLEST, Window  # noqa: E402
from gradfold.distributed._pipeline import Rounds  # noqa: E402


@pytest.mark.parametrize("wire", DTYPES)
def test_a_worker_rounds_and_carries_by_the_rule_of_the_server(wire):
    dtype, lengths, draw = DTYPES[wire], [4096, 2048, 131], np.random.default_rng(1)
    rounded, rest = Compressor(lengths, dtype), np.zeros(sum(lengths), np.float32)
    for number in range(4):
        gradient = (draw.normal(size=rest.size) * 10.0 ** draw.integers(-6, 3, rest.size)).astype(
            np.float32
        )
        gradient[5000] = np.inf if number == 1 else gradient[5000]
        rounded.encode(gradient)
        wanted, got = rest + gradient, np.empty_like(rest)
        for sent, received in zip(rounded.sent, rounded.received):
            getattr(received, "memory", received)[:] = getattr(sent, "memory", sent)
        rounded.decode(got)
        with np.errstate(invalid="ignore"):
            values = by_the_rule(wanted, wire)
            rest = np.nan_to_num(wanted - values, posinf=0, neginf=0)
        assert np.array_equal(got, values, equal_nan=True)
        assert np.isfinite(got[5000]) == (number != 1)


def by_the_rule(values, wire):
    """The rule of docs/reference/protocol.md."""
    if wire == "bf16":
        return torch.from_numpy(values).bfloat16().float().numpy()
    block, limit = {"int8": (2048, 127), "int4": (128, 7)}[wire]
    rows = np.pad(values, (0, -values.size % block)).reshape(-1, block)
    scales = np.abs(rows).max(axis=1, keepdims=True) / np.float32(limit)
    return (np.rint(rows / scales) * scales).reshape(-1)[: values.size]


@pytest.mark.parametrize("rate", [1e6, 25e6, 1e9])
@pytest.mark.parametrize("round_trip", [0.0002, 0.04])
def test_the_window_fills_a_link_and_keeps_its_queue_short(rate, round_trip):
    window, now = Window(), 0.0
    window.see_round_trip(0, round_trip)
    while now < 10:
        stripe = window.bytes // 6
        now += stripe / min(rate, window.bytes / round_trip)
        window.see_arrival(stripe, now, is_full=True)
    assert rate * round_trip <= window.bytes <= max(SMALLEST, rate * (round_trip + 0.06))


@pytest.fixture
def doomed():
    with Restartable() as server:
        yield server


def test_a_part_that_a_straggler_recreates_is_noticed(servers, doomed, name):
    """The server has accepted the pushes of the early worker, and lost them. No call fails."""
    proxy = Proxy(doomed.address)
    with (
        proxy,
        gradfold.connect(proxy.address) as cut_off,
        gradfold.connect(doomed.where) as direct,
        gradfold.connect(list_of(servers[:1])) as other,
    ):
        early, late = (
            Rounds(
                [_pipeline.Server(other), _pipeline.Server(client)],
                [Node("", (), "i32")] * 2,
                worker,
                2,
                [0, 1],
            )
            for worker, client in enumerate((cut_off, direct))
        )
        early.begin(lambda _: Part(name))
        early.finish({1: np.ones((), np.int32)}, {})
        wait_until(lambda: direct.describe(name).rounds[-1].final_workers, "the final push")
        proxy.forget()  # so the early worker does not repeat its pull while the part is missing
        doomed.restart()
        late.begin(lambda _: Part(name))
        proxy.cut_all()
        wait_until(lambda: early.wait(0.1), "the end of the round")
        with pytest.raises(_pipeline.ServerLost, match=proxy.address):
            early.results()
        early.cancel()


def test_a_sum_that_lacks_a_lost_first_push_is_refused(doomed, name):
    with gradfold.connect(doomed.where) as client:
        nodes, ones = [Node("", (), "i32", expected=2)], np.ones((), np.int32)
        late = Rounds([_pipeline.Server(client)], nodes, 1, 2)
        late.begin(lambda _: Part(name))
        client.push(name, 0, 0, 1, final=True)  # all that the new part gets from the early worker
        late.send([_pipeline.Chunk(0, ones, np.empty_like(ones))], 1)
        late.finish({}, {})
        wait_until(lambda: late.wait(0.1), "the end of the round")
        with pytest.raises(_pipeline.ServerLost):
            late.results()


def test_an_unknown_compression_raises(monkeypatch):
    monkeypatch.setenv("GRADFOLD_COMPRESSION", "int3")
    with pytest.raises(ValueError, match="choose none, bf16, int8, int4"):
        chosen_compression()
