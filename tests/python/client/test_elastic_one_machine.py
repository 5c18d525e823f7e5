# Tests shared_sums.c, means.c, mean_memory.py.
"""What the elastic loop saves on one machine: copies of the mean, the socket, and the only worker's
pushes. The simulation has their faults."""

import concurrent.futures
import re
import threading

import numpy as np
import pytest
import server
from harness import list_of

import gradfold

ELEMENTS = 300_000
LIKE = np.zeros(ELEMENTS, np.float32)


def traffic_of(running):
    """The bytes that the server's sockets have carried so far."""
    metrics = running.http("/metrics")
    counts = re.findall(r"^gradfoldd?_(?:received|sent)_bytes_total\S* (\d+)", metrics, re.M)
    assert len(counts) == 2
    return sum(map(int, counts))


def constant_steps(loop, count):
    """Yields each step when its mean, which is step + 1, can be taken."""
    for step in loop.steps(count):
        for index in loop.microbatches():
            loop.push(index, LIKE + (step + 1))
        yield step


# -- The memory of the means ----------------------------------------------------------------------


def as_tensor(mean):
    return pytest.importorskip("torch").from_numpy(mean)[5:].detach()


@pytest.mark.parametrize("hold", [np.asarray, lambda mean: mean[7::3].T, memoryview, as_tensor])
def test_a_mean_that_the_program_holds_is_never_overwritten(client, name, hold):
    with gradfold.ElasticLoop(client, name, {}, LIKE, 2, check_determinism=False) as loop:
        held = [hold(loop.mean()) for _ in constant_steps(loop, 6)]
    del loop
    assert [set(np.asarray(mean).tolist()) for mean in held] == [{n + 1} for n in range(6)]


@pytest.mark.parametrize("keeps_last, n_blocks", [(False, 1), (True, 2)])
def test_the_memory_of_a_dropped_mean_is_used_again(client, name, keeps_last, n_blocks):
    loop = gradfold.ElasticLoop(client, name, {}, LIKE, 2, check_determinism=False)
    addresses, others = set(), []
    for _ in constant_steps(loop, 8):
        mean = loop.mean()
        addresses.add(mean.ctypes.data)
        if not keeps_last:
            del mean
        others.append(np.empty_like(LIKE))  # would get the memory of a freed mean
    assert len(addresses) == n_blocks


def test_the_repeated_update_gets_the_mean_that_the_program_has_clipped_in_place(client, name):
    state = {"w": np.zeros_like(LIKE)}
    loop = gradfold.ElasticLoop(client, name, state, LIKE, 2)
    steps = []
    for step in constant_steps(loop, 3):
        mean = loop.mean()
        mean /= 2
        assert loop.mean()[0] == mean[0] == (step + 1) / 2
        state["w"] += mean
        steps.append(step)
    assert steps == [0, 1, 1, 2] and set(state["w"].tolist()) == {3}


def test_a_push_that_has_raised_can_be_repeated(client, name):
    loop = gradfold.ElasticLoop(client, name, {}, LIKE, 2, metrics=True, check_determinism=False)
    for _ in loop.steps(1):
        for index in loop.microbatches():
            with pytest.raises(gradfold.ShapeMismatch):
                loop.push(index, LIKE[1:], metrics={"index": 9})
            loop.push(index, LIKE, metrics={"index": index})
        assert loop.metrics() == {"index": 0.5}


# -- Shared memory --------------------------------------------------------------------------------


def train_two_workers(address, name, steps, at_step, **options):
    """Each changes its mean, which the other must not see. Calls at_step() between the steps."""
    between_steps = threading.Barrier(2, at_step)
    gradients = np.random.default_rng(0).integers(-(2**22), 2**22, (6, ELEMENTS)).astype("f4")
    expected = gradients.astype("f8").mean(0).astype("f4")

    def work(loop):
        for _ in loop.steps(steps):
            for index in loop.microbatches():
                loop.push(index, gradients[index])
            mean = loop.mean()
            is_right = np.array_equal(mean, expected)
            mean[:] = 0
            between_steps.wait(60)
            assert is_right

    with gradfold.connect(address, **options) as client:
        loops = [
            gradfold.ElasticLoop(client, name, {}, LIKE, 6, check_determinism=False)
            for _ in range(2)
        ]
        with concurrent.futures.ThreadPoolExecutor(2) as pool:
            list(pool.map(work, loops))


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.usefixtures("pushes_alone")
@pytest.mark.parametrize("io_threads", ["0", "3"])
@pytest.mark.parametrize("n_servers", [1, 2])
def test_sums_and_means_pass_by_the_sockets_of_local_servers(
    name, monkeypatch, n_servers, io_threads, tmp_path
):
    monkeypatch.setenv("GRADFOLD_IO_THREADS", io_threads)
    with (
        server.Server("--unix", str(tmp_path / "1")) as first,
        server.Server("--unix", str(tmp_path / "2")) as second,
    ):
        used, counts = [first, second][:n_servers], []
        address = list_of(used)
        train_two_workers(address, name, 10, lambda: counts.append(sum(map(traffic_of, used))))
    assert np.median(np.diff(counts)) < LIKE.nbytes / 4


def test_where_no_memory_can_be_shared_the_socket_gives_the_same_means(far, name):
    counts = []
    train_two_workers(far.where, name, 4, lambda: counts.append(traffic_of(far)))
    assert np.median(np.diff(counts)) > 3 * LIKE.nbytes


# -- A job's only worker --------------------------------------------------------------------------


def drawn_gradients(step, index):
    """Values of very different sizes, so that some sums need spills and accumulators."""
    draw = np.random.default_rng([step, index])
    sizes = 2.0 ** draw.integers(-40, 40, (40, 250)) if step % 2 else 1
    wide = draw.standard_normal((40, 250)) * sizes
    special = draw.choice([0.0, -0.0, 1e-45, 3e38, -3e38, np.inf, -np.inf, np.nan], 200)
    return {
        "f32": wide.astype("f4"),
        "bf16": pytest.importorskip("torch").from_numpy(wide).bfloat16(),
        "f16": draw.standard_normal(99).astype("f2"),
        "f64": wide[0],
        "i32": draw.integers(-1000, 1000, 7, dtype="i4"),
        "special": special.astype("f4"),
        "absent": None if step > 0 else np.ones(3, "f4"),
    }


def outcomes_of(client, name, microbatches, **options):
    like = drawn_gradients(0, 0)
    options |= {"metrics": True, "non_finite": "propagate", "check_determinism": False}
    loop = gradfold.ElasticLoop(client, name, {}, like, microbatches, **options)
    outcomes = []
    for step in loop.steps(6):
        for index in loop.microbatches():
            loss = None if index == 1 else 0.1 * (step + index)
            weight = (step + 5 * index) % 4 if step < 5 else 0
            loop.push(index, drawn_gradients(step, index), loss, weight, {"index": index})
        means = loop.mean()
        if means["bf16"] is not None:
            means["bf16"] = means["bf16"].float().numpy()
        as_bytes = [None if mean is None else mean.tobytes() for mean in means.values()]
        outcomes.append((as_bytes, loop.loss(), loop.metrics()))
    return outcomes


@pytest.mark.parametrize("microbatches", [1, 5])
@pytest.mark.parametrize("options", [{}, {"reduction": "sum"}, {"rounding": "coarse"}])
def test_the_only_worker_makes_the_bits_that_a_server_makes(
    client, name, monkeypatch, microbatches, options
):
    own = outcomes_of(client, name, microbatches, **options)
    monkeypatch.setenv("GRADFOLD_PUSH_ALONE", "1")
    assert own == outcomes_of(client, f"{name}-pushed", microbatches, **options)


def test_the_only_worker_sends_no_gradient_and_the_server_still_shows_its_loss(far, name):
    with gradfold.connect(far.where) as client:
        loop = gradfold.ElasticLoop(client, name, {}, LIKE, 4, check_determinism=False)
        counts = []
        for step in loop.steps(10):
            for index in loop.microbatches():
                loop.push(index, LIKE + 1, loss=1000.0 * step + index)
            assert loop.mean().all()
            counts.append(traffic_of(far))
        assert counts[-1] - counts[0] < LIKE.nbytes / 10
        assert "9001.5" in far.http(f"/v1/jobs/{name}")


def test_an_integer_sum_out_of_range_is_an_error_also_for_the_only_worker(client, name):
    largest = np.full(3, 2**31 - 1, np.int32)
    loop = gradfold.ElasticLoop(client, name, {}, largest, 1, reduction="sum")
    with pytest.raises(gradfold.OutOfRange):
        for _ in loop.steps(1):
            for index in loop.microbatches():
                loop.push(index, largest, weight=2)
            loop.mean()
