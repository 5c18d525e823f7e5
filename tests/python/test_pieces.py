# Tests _pieces.py, _window.py, _wire.py, client/lib/quantize.c.
"""DistributedOptimizer in pieces: on several servers, and with few bits."""

import concurrent.futures
import contextlib
import threading

import numpy as np
import pytest
from conftest import Restartable, list_of
from proxy import Proxy
from server import SCALE, wait_until

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
import gradfold.torch as gt  # noqa: E402
from gradfold import Node, Part, _buckets  # noqa: E402
from gradfold._buckets import Rounds  # noqa: E402
from gradfold._window import SMALLEST, Window  # noqa: E402
from gradfold._wire import DTYPES, Rounded  # noqa: E402

WORKERS = 3
SHAPES = [(300, 1001), (), (70_000,), (5, 3)]


@pytest.mark.parametrize("wire", DTYPES)
def test_a_worker_rounds_and_carries_by_the_rule_of_the_server(wire):
    dtype, lengths, draw = DTYPES[wire], [4096, 2048, 131], np.random.default_rng(1)
    rounded, rest = Rounded(lengths, dtype), np.zeros(sum(lengths), np.float32)
    for number in range(4):
        gradient = (draw.normal(size=rest.size) * 10.0 ** draw.integers(-6, 3, rest.size)).astype(
            np.float32)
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
    """The rule of proto/README.md."""
    if wire == "bf16":
        return torch.from_numpy(values).bfloat16().float().numpy()
    block, limit = {"int8": (2048, 127), "int4": (128, 7)}[wire]
    rows = np.pad(values, (0, -values.size % block)).reshape(-1, block)
    scales = np.abs(rows).max(axis=1, keepdims=True) / np.float32(limit)
    return (np.rint(rows / scales) * scales).reshape(-1)[:values.size]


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


def gradients_of(rank, step):
    """In step 1, worker 1 lacks a large gradient. In step 2, all lack it."""
    generator = torch.Generator().manual_seed(10 * step + rank)
    return [None if i == 2 and step in (2, 1 if rank == 1 else 2) else
            torch.randn(shape, generator=generator) for i, shape in enumerate(SHAPES)]


def train(address, job, rank, wire, dtype, before_step):
    model = torch.nn.ParameterList(torch.zeros(shape, dtype=dtype) for shape in SHAPES)
    with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model, address, job=job,
                                 rank=rank, world_size=WORKERS, wire=wire,
                                 timeout=30 * SCALE) as opt:
        for step in opt.steps(6):
            before_step(rank, step)
            opt.zero_grad(set_to_none=True)  # PyTorch 1 would leave zeros, which are a gradient
            opt.weight = rank if step == 3 else 1
            sum((parameter * gradient).sum() for parameter, gradient in zip(
                model, gradients_of(rank, step)) if gradient is not None).backward()
            assert (model[2].grad is None) == (step == 2)
            opt.step()
    return torch.cat([parameter.detach().flatten() for parameter in model])


def train_all(address, job, wire="exact", dtype=torch.float32, before_step=lambda rank, step: None,
              meanwhile=lambda: None):
    """Returns the weights, which are equal on all workers."""
    with concurrent.futures.ThreadPoolExecutor(WORKERS) as pool:
        futures = [pool.submit(train, address, job, rank, wire, dtype, before_step)
                   for rank in range(WORKERS)]
        meanwhile()
        first, *others = [future.result() for future in futures]
    assert all(torch.equal(first, other) for other in others)
    return first


@pytest.fixture
def doomed():
    with Restartable() as server:
        yield server


@pytest.fixture(scope="module")
def exact(running):
    return train_all(running.unix, "exact")


def test_servers_share_the_bytes_and_change_no_bit(servers, name, exact):
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(server.address)) for server in servers[:3]]
        assert torch.equal(train_all(",".join(proxy.address for proxy in proxies), name), exact)
    carried = [proxy.bytes for proxy in proxies]
    assert max(carried) < 1.5 * min(carried)  # one server also carries the states


@pytest.mark.parametrize("which", range(3))
def test_a_server_that_is_restarted_within_a_step_is_a_pause(servers, doomed, name, exact, which):
    """Two workers have pushed in step 4, and the third begins after the restart."""
    is_late, is_back = threading.Event(), threading.Event()
    listed = servers[:2]
    listed.insert(which, doomed)

    def before_step(rank, step):
        if (rank, step) == (2, 4):
            is_late.set()
            assert is_back.wait(60 * SCALE)

    def restart():
        assert is_late.wait(60 * SCALE)
        with gradfold.connect(doomed.where) as client:
            [run] = [part for part in client.parts(name) if part.startswith("run.")]
            wait_until(lambda: client.describe(Part(name, run)).rounds[-1].pushes > 2, "pushes")
        doomed.restart()
        is_back.set()

    assert torch.equal(train_all(list_of(listed), name, before_step=before_step,
                                 meanwhile=restart), exact)


def test_a_part_that_a_late_worker_creates_anew_is_noticed(servers, doomed, name):
    """The server has accepted the pushes of the early worker, and lost them. No call fails."""
    proxy = Proxy(doomed.address)
    with proxy, gradfold.connect(proxy.address) as cut_off, gradfold.connect(
            doomed.where) as direct, gradfold.connect(list_of(servers[:1])) as other:
        early, late = (Rounds([_buckets.Server(other), _buckets.Server(client)],
                              [Node("", (), "i32")] * 2, worker, 2, [0, 1])
                       for worker, client in enumerate((cut_off, direct)))
        early.begin(lambda _: Part(name))
        early.finish({1: np.ones((), np.int32)}, {})
        wait_until(lambda: direct.describe(name).rounds[-1].final_workers, "the final push")
        proxy.forget()  # so the early worker does not repeat its pull while the part is missing
        doomed.restart()
        late.begin(lambda _: Part(name))
        proxy.cut_all()
        wait_until(lambda: early.wait(0.1), "the end of the round")
        with pytest.raises(gradfold.NotFound):
            early.results()
        early.cancel()


@pytest.mark.parametrize("wire, dtype, error", [
    ("bf16", torch.float32, 0.04), ("int8", torch.float64, 0.06), ("int4", torch.float32, 1.0),
    ("int8", torch.bfloat16, 0.2)], ids=str)
def test_few_bits_stay_near_the_exact_training(servers, name, exact, wire, dtype, error):
    found = train_all(list_of(servers[:2]), name, wire, dtype)
    assert error / 20 < (found - exact).abs().max() < error


def with_a_bad_batch(address, job, rank, has_nan):
    """Returns the largest element of the means after the bad batch."""
    model, largest = torch.nn.ParameterList([torch.zeros(9000)]), []
    with gt.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.0), model, address, job=job,
                                 rank=rank, world_size=2, wire="int4", timeout=30 * SCALE) as opt:
        for step in range(6):
            gradient = torch.rand(9000)
            bad = gradient * 1e12
            bad[0] = torch.nan if has_nan else 0
            opt.zero_grad()
            try:
                (model[0] * (bad if (rank, step) == (1, 2) else gradient)).sum().backward()
            except gradfold.NonFinite:
                opt.zero_grad()
                (model[0] * gradient).sum().backward()
            largest.append(model[0].grad.abs().max().item())
            opt.step()
    return max(largest[3:])


@pytest.mark.parametrize("has_nan", [False, True])
def test_a_refused_or_clipped_batch_does_not_reach_later_steps(far, name, has_nan):
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        assert max(pool.map(lambda rank: with_a_bad_batch(far.where, name, rank, has_nan),
                            range(2))) < 1.3


def test_an_unknown_wire_is_refused(address):
    with pytest.raises(ValueError, match="choose exact, bf16, int8, int4"):
        train(address, "job", 0, "int3", torch.float32, None)
