# Tests elastic/loop.c, elastic/step/step.c, open.c, means.c, uploads.c, layout.c, determinism.c,
# user_state.c, checkpoints.c, recovery.c, elastic/state/finite.c, diagnostics.c, loop_job.c,
# _elastic/loop.py, state_trees.py, _elastic/log.py.
"""The elastic loop, one situation at a time. tests/fault_injection/elastic has random faults."""

import collections
import concurrent.futures
import contextlib
import itertools
import logging
import operator
import re
import signal
import threading
import time
from fractions import Fraction

import numpy as np
import pytest
import server
from proxy import Proxy
from server import SCALE, wait_until

import gradfold

N = 3
LIKE = {"w": np.zeros(5, np.float32)}


def new_state():
    return {"w": np.arange(5, dtype=np.float32), "moments": {}, "count": 0}


def gradient(state, step, index):
    """Small integers, so that NumPy's mean is exact."""
    return {"w": (np.round(state["w"]) + step + index).astype(np.float32) * N}


def update(state, mean):
    moment = state["moments"].setdefault("w", np.zeros(5, np.float32))
    moment[:] = moment / 2 + mean["w"]
    state["w"] -= moment / 16
    state["count"] += 1


def expected(steps):
    state = new_state()
    for step in range(steps):
        update(state, {"w": sum(gradient(state, step, i)["w"] for i in range(N)) / np.float32(N)})
    return bits(state)


def bits(state):
    return state["w"].tobytes(), state["moments"]["w"].tobytes(), state["count"]


class Worker:
    def __init__(self, client, name, **options):
        self.state = new_state()
        options.setdefault("checkpoint_every", 4)
        self.loop = gradfold.ElasticLoop(client, name, self.state, LIKE, N, **options)
        self.seen = []  # (step, is_replay, loss)

    def each_step(self, steps):
        for step in self.loop.steps(steps):
            for index in self.loop.microbatches():
                self.loop.push(index, gradient(self.state, step, index), loss=step + index)
            update(self.state, self.loop.mean())
            self.seen.append((step, self.loop.is_replay, self.loop.loss()))
            yield step

    def run(self, steps, leave_after=None):
        for step in self.each_step(steps):
            if step == leave_after:
                break
        return self


@pytest.fixture
def logged(caplog):
    """Counts the lines of the loops that match a pattern."""
    caplog.set_level(logging.INFO)
    return lambda pattern: sum(bool(re.search(pattern, line)) for line in caplog.messages)


# -- Coming and going -----------------------------------------------------------------------------


@pytest.mark.usefixtures("pushes_alone")
def test_a_new_worker_replays_the_steps_since_the_checkpoint(client, name, logged):
    Worker(client, name).run(20, leave_after=6)
    assert (
        logged("is new, and begins with this worker's state") == logged("power failure|ends") == 1
    )
    second = Worker(client, name, check_determinism=False).run(9)
    assert logged("resumes from step 7, with the checkpoint of step 4") == 1
    assert second.seen == [(step, step < 6, step + 1) for step in range(4, 9)]  # 6 was cut short
    assert bits(second.state) == expected(9)


@pytest.mark.slow
def test_a_worker_that_joins_during_a_long_step_suspects_no_network(client, name, logged):
    def open_loop():
        options = {"checkpoint_every": 1000, "check_determinism": False}
        return gradfold.ElasticLoop(client, name, new_state(), LIKE, 600, **options)

    joiner = None
    with concurrent.futures.ThreadPoolExecutor(1) as pool, open_loop() as loop:
        for step in loop.steps(5):
            for index in loop.microbatches():
                if step == 3 and not logged("joins after|waiting"):
                    joiner = joiner or pool.submit(open_loop)
                    time.sleep(0.1)  # the step lasts until the joiner has said why it waits
                loop.push(index, LIKE)
            loop.mean()
    joiner.result().close()
    assert (logged("joins after its next checkpoint"), logged("waiting")) == (1, 0)


def test_a_loop_without_a_name_takes_that_of_the_environment(client, name, monkeypatch):
    monkeypatch.setenv("GRADFOLD_JOB", name)
    Worker(client, None).run(2)
    assert gradfold.read_checkpoint(client, name).step == 2


def test_the_loss_does_not_count_as_a_gradient_that_differs(client, name, logged):
    loop, numbers = gradfold.ElasticLoop(client, name, new_state(), LIKE, 1), itertools.count(100)
    next(steps := loop.steps(1))
    for index in loop.microbatches():
        loop.push(index, {"w": np.full(5, next(numbers), "f4")}, loss=next(numbers))
    steps.close()
    assert logged("gave a different gradient: 'w' differs by") == 1


def test_the_first_state_counts_and_arrays_are_filled_in_place(client, name):
    Worker(client, name)
    weights = np.ones(5, np.float32)
    gradfold.ElasticLoop(client, name, new_state() | {"w": weights}, LIKE, N)
    assert weights.tolist() == [0, 1, 2, 3, 4]


def test_after_the_end_a_worker_gets_the_final_state_or_continues(client, name, logged):
    Worker(client, name).run(6)
    late = Worker(client, name).run(6)
    assert logged("has already done its 6 steps.*new job name") == 1
    assert (late.seen, bits(late.state)) == ([], expected(6))
    assert bits(late.run(11).state) == expected(11)
    with pytest.raises(gradfold.InvalidArgument, match="cannot run 10 steps.* has done 11"):
        Worker(client, name).run(10)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("steps", [24, 28])
def test_a_worker_whose_mean_is_gone_takes_a_checkpoint(client, name, steps, monkeypatch):
    monkeypatch.setenv("GRADFOLD_MEAN_CACHE_MIB", "0")
    frozen = Worker(client, name, check_determinism=False)
    for step in frozen.each_step(steps):
        if step == 2:
            Worker(client, name).run(24)
    assert frozen.seen[3:] == [(step, False, step + 1) for step in range(24, steps)]
    assert bits(frozen.state) == expected(steps)


def test_others_take_over_and_a_late_gradient_with_other_bytes_is_logged_once(client, name, logged):
    frozen = Worker(client, name, check_determinism=False)
    for step in frozen.loop.steps(2):
        for index in frozen.loop.microbatches():
            Worker(client, name, check_determinism=False).run(2, leave_after=step)
            frozen.loop.push(index, {"w": np.full(5, 99, np.float32)})
        update(frozen.state, frozen.loop.mean())
    assert bits(frozen.state) == expected(2)
    assert logged("another worker pushed a different gradient for micro-batch") == 1


def test_divergence_is_logged_once_and_repaired(client, name, logged):
    exact, diverging = (
        Worker(client, name, check_determinism=False),
        Worker(client, name, check_determinism=False),
    )
    leader = exact.each_step(10)
    next(leader)
    for _ in diverging.each_step(10):
        diverging.state["w"][0] += 1e-3
        while len(exact.seen) < min(diverging.seen[-1][0] + 2, 11) and next(leader, None):
            pass
        if diverging.seen[-1][0] == 9:
            list(leader)
    assert bits(diverging.state) == bits(exact.state) == expected(10)
    assert logged(r"differs from the checkpoint of step 1: 'w' differs by \d") == 1
    assert logged("differs from the checkpoint") == 1


@pytest.mark.parametrize(
    "key, change, is_rounding", [("w", 1e-7, True), ("w", 1e-3, False), ("count", 1, False)]
)
def test_a_large_integer_does_not_make_a_divergence_look_like_rounding(
    client, name, logged, key, change, is_rounding
):
    def each_step(drift):
        state = {"w": np.ones(1), "count": np.array([1 << 40])}
        options = {"checkpoint_every": 1, "check_determinism": False}
        with gradfold.ElasticLoop(client, name, state, state["w"], 1, **options) as loop:
            for step in loop.steps(4):
                for index in loop.microbatches():
                    loop.push(index, np.zeros(1))
                loop.mean()
                state[key] += drift
                yield step

    for _ in itertools.zip_longest(each_step(0), each_step(change)):
        pass
    assert logged("differs from the checkpoint") >= 1
    assert logged("is only rounding") == is_rounding


@pytest.mark.slow
def test_a_worker_waits_for_its_server_and_says_so_once(tmp_path, logged):
    with server.Server("--state-dir", str(tmp_path)) as first:
        address = "{}:{}".format(*first.address)
        with gradfold.connect(address) as client, concurrent.futures.ThreadPoolExecutor(1) as pool:
            worker = Worker(client, "job")
            steps = worker.each_step(9)
            list(itertools.islice(steps, 7))
            first.stop()
            rest = pool.submit(list, steps)
            wait_until(lambda: logged("waiting for the server") or rest.done(), "the line")
            assert not rest.done(), rest.exception()
            with server.Server("--state-dir", str(tmp_path), listen=[address]):
                rest.result()
    assert bits(worker.state) == expected(9)
    assert logged("waiting for the server") == 1


def test_ctrl_c_ends_the_wait_for_a_server(request):
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores it
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))
    with server.Server() as own, gradfold.connect("{}:{}".format(*own.address)) as client:
        worker = Worker(client, "job")
        own.stop()
        main = threading.main_thread().ident
        threading.Timer(0.2, signal.pthread_kill, [main, signal.SIGINT]).start()
        with pytest.raises(KeyboardInterrupt):
            worker.run(5)


@pytest.mark.parametrize("how", ["break", "exception", "with"])
def test_a_loop_that_was_left_holds_no_work(client, name, how):
    left = Worker(client, name, check_determinism=False)
    if how == "with":
        with left.loop as loop:
            steps = loop.steps(9)
            next(steps)
            next(loop.microbatches())
        with pytest.raises(RuntimeError, match="after close"):
            loop.mean()
    else:
        with contextlib.suppress(MemoryError):
            for _ in left.loop.steps(9):
                next(left.loop.microbatches())
                if how == "exception":
                    raise MemoryError
                break
    other = Worker(client, name).run(9)
    assert (other.loop.info.workers, bits(other.state)) == (1, expected(9))


def test_finish_can_follow_a_break(client, name):
    Worker(client, name).run(20, leave_after=6).loop.finish()
    assert bits(Worker(client, name).run(20).state) == expected(7)


def test_a_faulty_worker_that_ends_first_does_not_outvote_two_others(client, name, logged):
    workers = [Worker(client, name, check_determinism=False) for _ in range(3)]
    barrier = threading.Barrier(3, timeout=20 * SCALE)

    def work(worker):
        for step in worker.each_step(3):
            barrier.wait()
            if step == 2 and worker is workers[0]:
                worker.state["w"][0] = 0
            elif step == 2:
                time.sleep(0.3)

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        list(pool.map(work, workers))
    assert {bits(worker.state) for worker in workers} == {expected(3)}
    assert logged("differs from the checkpoint of step 3") == 1


def test_a_step_cannot_be_closed_without_its_microbatches(client, name):
    Worker(client, name)
    with pytest.raises(gradfold.InvalidArgument, match="that would change its result"):
        client.close_round(name, 0)


# -- Gradients ------------------------------------------------------------------------------------


def test_weights_none_and_losses(client, name):
    Pair = collections.namedtuple("Pair", "a b")
    like = [Pair(np.zeros(2), np.zeros((), np.float16)), None, {"x/y": np.zeros(0, np.float32)}]
    pushes = [
        ([Pair(np.array([4.0, 8]), None), None, None], 10, 3),
        ([Pair(np.arange(4.0)[::2], 8), None, like[2]], np.float32(2), 1),
        ([Pair(np.full(2, np.nan), 1), None, None], np.nan, 0),
    ]
    loop = gradfold.ElasticLoop(client, name, {}, like, 3, check_determinism=False)
    for step in loop.steps(2):
        for index in loop.microbatches():
            gradients, loss, weight = pushes[index]
            loop.push(index, gradients, loss, weight if step == 0 else 0)
        (a, b), none, last = loop.mean()
        assert (a.tolist(), b, loop.loss()) == (
            ([3, 6.5], 2, 8) if step == 0 else ([0, 0], 0, None)
        )
        assert (b.dtype, none, last["x/y"].shape) == (np.float16, None, (0,))
        assert loop.mean()[0].a is not a


@pytest.mark.parametrize(
    "pushed, error, text",
    [
        ({"w": np.zeros(4, np.float32)}, gradfold.ShapeMismatch, r"\['w'\].* \(4,\), not \(5,\)"),
        ({"w": np.zeros(5)}, gradfold.DtypeMismatch, "it is f64, and `like` has f32"),
        ({}, gradfold.ShapeMismatch, r"\['w'\] is missing"),
        (LIKE | {"v": LIKE["w"]}, gradfold.ShapeMismatch, "`like` lacks it"),
        ({"w": LIKE["w"] + np.nan}, gradfold.NonFinite, r"micro-batch \d of step 0"),
        (None, gradfold.InvalidArgument, r"micro-batch \d was not pushed"),
    ],
)
def test_a_wrong_push_is_an_error_and_the_job_continues(client, name, pushed, error, text):
    loop = Worker(client, name).loop
    with pytest.raises(error, match=text):
        for _ in loop.steps(1):
            for index in loop.microbatches():
                if pushed is not None:
                    loop.push(index, pushed)
    assert bits(Worker(client, name).run(2).state) == expected(2)


def test_an_infinite_loss_is_named_with_the_remedy_for_loss_scaling(client, name):
    loop = Worker(client, name).loop
    with pytest.raises(
        gradfold.NonFinite, match=r"micro-batch \d of step 0: the loss is NaN.*propagate"
    ):
        for _ in loop.steps(1):
            for index in loop.microbatches():
                loop.push(index, LIKE, loss=np.inf)


def exact_mean(arrays, weights):
    """The weighted mean of each element, by rational numbers."""
    columns = zip(*([Fraction(x) for x in array.tolist()] for array in arrays))
    return [sum(map(operator.mul, column, weights)) / sum(weights) for column in columns]


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("dtype", ["f2", "f4", "f8"])
def test_partial_sums_have_the_bits_of_single_pushes(client, name, dtype):
    """The values cancel, are subnormal, and have partial sums that overflow."""
    limits, draw, n = np.finfo(dtype), np.random.default_rng(0), 48
    subnormal = limits.tiny * limits.eps  # NumPy 1.21 has no finfo.smallest_subnormal
    sizes = np.array([limits.max, subnormal * 9, 1, limits.eps, 0], dtype)
    arrays = [
        draw.choice(sizes, 20_000) * draw.uniform(-1, 1, 20_000).astype(dtype) for _ in range(n)
    ]
    arrays[n // 2 : -2] = [-array for array in arrays[: n // 2 - 2]]
    weights = [1, 2**24, 7, 2**24 - 1] * (n // 4)
    plain = client.create_job(f"{name}-plain", {"w": arrays[0]}, n, reduction="mean")
    for index in range(n):
        client.push(plain, 0, index, 0, {"w": arrays[index]}, final=True, weight=weights[index])
    right = client.pull(plain, 0)["w"]
    loop = gradfold.ElasticLoop(client, name, {}, arrays[0], n, check_determinism=False)
    for _ in loop.steps(3):
        for index in loop.microbatches():
            loop.push(index, arrays[index], weight=weights[index])
        assert loop.mean().tobytes() == right.tobytes()
    assert (
        client.describe(name).rounds[-2].bytes < n * arrays[0].nbytes * 20
    )  # pushes were combined
    for mean, exact in zip(right, exact_mean([array[:200] for array in arrays], weights)):
        assert abs(Fraction(float(mean)) - exact) <= abs(Fraction(float(np.spacing(abs(mean))))) / 2


# -- Traffic --------------------------------------------------------------------------------------


def connect(own):
    return gradfold.connect("{}:{}".format(*own.address), shared_memory=False)


def transferred_bytes(own):
    counters = re.findall(
        r"^gradfoldd_(?:received|sent)_bytes_total (\d+)", own.http("/metrics"), re.M
    )
    return sum(map(int, counters))


def test_the_upload_does_not_grow_with_the_microbatches():
    gradient = np.random.default_rng(0).standard_normal(500_000, "f4")
    with server.Server("--max-body-bytes=1M") as own, connect(own) as client:
        loop = gradfold.ElasticLoop(client, "job", {}, gradient, 64, check_determinism=False)
        for _ in loop.steps(3):
            for index in loop.microbatches():
                loop.push(index, gradient)
            assert loop.mean().tobytes() == gradient.tobytes()
        assert client.describe("job").rounds[-2].bytes <= 8 * 2 * gradient.nbytes


@pytest.mark.slow
def test_only_blobs_travel_that_the_other_side_lacks():
    base = np.random.default_rng(0).standard_normal(5_000_000, "f4")

    def train(steps, own_base):
        state = {"w": np.zeros(5, "f4"), "base": own_base, "tied": own_base}
        before = transferred_bytes(own)
        loop = gradfold.ElasticLoop(client, "job", state, LIKE, 1, checkpoint_every=2)
        for _ in loop.steps(steps):
            for index in loop.microbatches():
                loop.push(index, {"w": state["w"] + 1})
            state["w"] += loop.mean()["w"]
        assert state["tied"].tobytes() == base.tobytes()
        return round((transferred_bytes(own) - before) / base.nbytes, 1)

    with server.Server("--max-body-bytes=1M") as own, connect(own) as client:
        assert train(8, base.copy()) == 1
        assert train(10, base.copy()) == 0
        assert train(12, np.zeros_like(base)) == 1


@pytest.mark.slow
def test_two_first_workers_on_slow_links_do_not_take_the_save_from_each_other():
    def begin(seed):
        state = {"w": np.random.default_rng(seed).standard_normal(250_000, "f4")}
        with Proxy(own.address, bytes_a_second=150_000) as proxy:
            with gradfold.connect(proxy.address, shared_memory=False) as client:
                gradfold.ElasticLoop(client, "job", state, LIKE, 1)
        return state["w"].tobytes()

    with server.Server() as own, concurrent.futures.ThreadPoolExecutor(2) as pool:
        first, second = pool.map(begin, [1, 2])
        assert first == second and transferred_bytes(own) < 2.5 * len(first)


@pytest.mark.slow
def test_a_slow_link_gets_one_warning_that_names_rounding_and_local_steps(far, name, logged):
    gradient = np.random.default_rng(0).standard_normal((250, 200), "f4")
    all_have_joined = threading.Barrier(4, timeout=60 * server.SCALE)

    def work(_):
        with Proxy(far.address, bytes_a_second=200_000) as proxy:
            with gradfold.connect(proxy.address, shared_memory=False) as client:
                state = {"sum": np.zeros(1, "f4")}
                loop = gradfold.ElasticLoop(client, name, state, gradient, 20)
                all_have_joined.wait()
                for step in loop.steps(1000):  # a short job gets no advice of local steps
                    for index in loop.microbatches():
                        time.sleep(0.1)
                        loop.push(index, gradient)
                    state["sum"] += loop.mean()[0, 0]
                    if step >= 15:
                        break
                loop.finish()

    # A step takes 2.4 s, of which the exchange takes 1.8, and one machine would need 2 s. These
    # are sleeps, so the advice holds unless a busy machine adds most of a second to each step.
    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))
    assert 1 <= logged("--rounding fine would save .* --local-steps \\d+ would save") <= 4


# -- The state ------------------------------------------------------------------------------------


def test_a_state_keeps_its_bits_and_types_and_may_grow(client, name):
    def grown(step):
        return {
            "floats": np.array([-0.0, np.nan, 1e-45], np.float32),
            "others": (np.array([True]), np.array(["ab"]), np.uint16(7), np.array([1], "M8[s]")),
            "plain": [1, 2.5, True, None, "text", 2**100, {3: -0.0}],
            "log": [np.full(3000, i, np.uint8) for i in range(step)],
        }

    state = {"grown": None}
    loop = gradfold.ElasticLoop(client, name, state, LIKE, 1, checkpoint_every=2)
    for step in loop.steps(7):
        for index in loop.microbatches():
            loop.push(index, LIKE)
        state["grown"] = grown(step + 1)
    late = {"grown": None}
    gradfold.ElasticLoop(client, name, late, LIKE, 1, checkpoint_every=2)
    assert repr(late["grown"]) == repr(grown(7))
    assert sum(part.startswith("checkpoint") for part in client.parts(name)) == 1


def test_arrays_that_share_memory_can_part(client, name):
    saved = {"half": np.ones(2), "flat": np.array([1.0, 1, 2, 2]), "best": np.zeros(2)}
    gradfold.ElasticLoop(client, name, saved, LIKE, 1)
    flat = np.zeros(4)
    state = {"half": flat[:2], "flat": flat, "best": flat[::-2]}
    gradfold.ElasticLoop(client, name, state, LIKE, 1)
    assert repr(state) == repr(saved)
    assert state["flat"] is state["half"].base is flat


class Model:
    def __call__(self):
        pass


@pytest.mark.parametrize(
    "change, error, text",
    [
        ({"microbatches": 4}, gradfold.AlreadyExists, "it has 3 micro-batches, not 4"),
        ({"settings": "lr=1"}, gradfold.AlreadyExists, "settings are '', not 'lr=1'"),
        ({"like": {"w": np.zeros(6, "f4")}}, gradfold.AlreadyExists, "other gradients"),
        ({"state": {"w": np.zeros(6)}}, gradfold.ShapeMismatch, r"'w' has the shape \[6\].* \[5\]"),
        ({"state": {"v": 1}}, gradfold.ShapeMismatch, r"lacks \['v'\]"),
        ({"state": {"v": Model()}}, TypeError, r"state\['v'\], a Model"),
        ({"state": {"v": np.random.default_rng()}}, TypeError, r"state\['v'\], a Generator"),
    ],
)
def test_another_program_is_refused_and_changes_nothing(client, name, change, error, text):
    Worker(client, name).run(9, leave_after=2)
    arguments = {"state": new_state(), "like": LIKE, "microbatches": N} | change
    with pytest.raises(error, match=text):
        gradfold.ElasticLoop(client, name, **arguments)
    assert bits(Worker(client, name).run(5).state) == expected(5)


@pytest.mark.parametrize("is_created_anew", [False, True])
def test_a_deleted_job_is_an_error_and_does_not_come_back(client, name, is_created_anew):
    worker = Worker(client, name)
    with pytest.raises(gradfold.NotFound, match="it was deleted"):
        for step in worker.each_step(9):
            if step == 3:
                client.delete_job(name)
                if is_created_anew:
                    Worker(client, name)
    if is_created_anew:
        assert client.describe(name).open_round == 0
    else:
        assert name not in client.jobs()


def test_a_job_without_its_means_continues_from_its_checkpoint(client, name):
    Worker(client, name).run(9, leave_after=6)
    client.delete_job(gradfold.Part(name, ""))
    worker = Worker(client, name, check_determinism=False).run(9)
    assert (worker.seen[0], bits(worker.state)) == ((4, False, 5), expected(9))


def test_a_job_without_its_checkpoint_is_an_error(client, name):
    Worker(client, name).run(3)
    client.delete_job(gradfold.Part(name, "checkpoint"))
    with pytest.raises(gradfold.AlreadyExists, match="but no checkpoint"):
        Worker(client, name)
    assert client.parts(name) == [""]


@pytest.mark.parametrize("at_start", [True, False])
def test_a_state_that_is_too_large_is_refused_by_the_second_step(at_start):
    large = np.random.default_rng(0).integers(256, size=70 << 20, dtype=np.uint8)
    with server.Server("--memory=64M") as small:
        client = gradfold.connect("{}:{}".format(*small.address))
        state, steps = {"large": large if at_start else None}, []
        with pytest.raises(gradfold.ResourceExhausted, match="cannot save the checkpoint"):
            loop = gradfold.ElasticLoop(client, "job", state, LIKE, 1)
            for step in loop.steps(9):
                steps.append(step)
                for index in loop.microbatches():
                    loop.push(index, LIKE)
                state["large"] = large
        assert (steps, client.jobs()) == (([], []) if at_start else ([0], ["job"]))
        client.close()


# -- The determinism check ------------------------------------------------------------------------


@pytest.mark.parametrize(
    "mistake, text",
    [
        ("statistics", "a micro-batch has changed the state: 'count' differs\\. "),
        ("new name", "the update has not changed the state"),
        ("hidden moment", "step 1: the update was undone and repeated.* 'w' differs\\. "),
        ("iterator", "computed twice, and gave a different gradient, by \\d+ %.*ANYWAY=0"),
    ],
)
def test_a_mistake_shows_with_one_worker(client, name, logged, mistake, text):
    def train(**options):
        state, moment, data = {"w": np.ones(5, "f4"), "count": 0}, 0, itertools.count()
        loop = gradfold.ElasticLoop(client, f"{name}{len(options)}", state, LIKE, N, **options)
        for step in loop.steps(3):
            for index in loop.microbatches():
                state["count"] += mistake == "statistics"
                loop.push(
                    index, gradient(state, next(data) if mistake == "iterator" else step, index)
                )
            moment = loop.mean()["w"] + (moment if mistake == "hidden moment" else 0)
            if mistake == "new name":
                state = dict(state)
            state["w"] = state["w"] - moment / 100

    train(check_determinism=False)
    assert logged("computed twice") == 0
    with pytest.raises(gradfold.InvalidArgument, match=text):
        train()
    assert f"{name}0" not in client.jobs()


def test_a_change_before_the_microbatches_is_undone_with_the_update(client, name):
    state, steps = {"w": np.ones(5, "f4"), "count": 0}, []
    loop = gradfold.ElasticLoop(client, name, state, LIKE, N)
    for step in loop.steps(4):
        steps.append(step)
        state["count"] += 1
        for index in loop.microbatches():
            loop.push(index, gradient(state, step, index))
        state["w"] = state["w"] - loop.mean()["w"] / 100
    assert (steps, state["count"]) == ([0, 1, 2, 2, 3], 4)


def test_a_failed_check_does_not_delete_the_job_of_another_worker(client, name):
    sound = Worker(client, name, check_determinism=False)
    rest = sound.each_step(6)
    next(rest)
    faulty = Worker(client, name)
    with pytest.raises(gradfold.InvalidArgument, match="undone and repeated.* The job was kept"):
        for number, step in enumerate(faulty.each_step(6)):
            faulty.state["w"] += number * step
    list(rest)
    assert bits(sound.state) == expected(6)


def test_weights_outside_the_state_are_said_although_the_moments_change(client, name, logged):
    state = {"w": np.ones(5, "f4"), "moment": np.zeros(5, "f4")}
    loop, weights = gradfold.ElasticLoop(client, name, state, LIKE, 1), state["w"]
    for step in loop.steps(3):
        for index in loop.microbatches():
            loop.push(index, gradient({"w": weights}, step, index))
        state["moment"] += loop.mean()["w"]
        weights = weights - state["moment"] / 100
    assert logged("has not changed 'w'") == 1


def test_a_worker_can_join_when_updates_change_nothing_any_more(client, name):
    for steps in 8, 16:
        state = {"w": np.ones(5, "f4")}
        loop = gradfold.ElasticLoop(client, name, state, LIKE, 1)
        for step in loop.steps(steps):
            for index in loop.microbatches():
                loop.push(index, gradient(state, step, index))
            state["w"] -= loop.mean()["w"] * 100.0**-step


# -- Calls that can do nothing --------------------------------------------------------------------


def second_pass(worker):
    for _ in worker.each_step(9):
        list(worker.loop.microbatches())


def steps_for_each_epoch(worker):
    worker.run(9).run(9)


def finish_before_the_update(worker):
    for _ in worker.loop.steps(9):
        for index in worker.loop.microbatches():
            worker.loop.push(index, LIKE)
        worker.loop.finish()


def steps_after_finish(worker):
    for _ in worker.each_step(9):
        worker.loop.finish()
    worker.run(9)


@pytest.mark.parametrize(
    "program, text",
    [
        (second_pass, "one pass over its micro-batches.* Make a step of each pass"),
        (steps_for_each_epoch, "cannot run 9 steps again.* one loop over the steps of all epochs"),
        (finish_before_the_update, r"finish\(\) comes before the update"),
        (steps_after_finish, "no step follows finish"),
    ],
)
@pytest.mark.usefixtures("pushes_alone")
def test_a_call_that_can_do_nothing_is_an_error_also_in_a_replay(client, name, program, text):
    Worker(client, name).run(9, leave_after=6)
    with pytest.raises(gradfold.InvalidArgument, match=text):
        program(Worker(client, name, check_determinism=False))
    assert bits(Worker(client, name).run(9).state) == expected(
        5 if program is steps_after_finish else 9
    )


# -- A worker is compared with the job ------------------------------------------------------------


def fit(client, name, steps, *, rate=0.1, data=0, noise=0.0, frozen=False, weight=1, **options):
    """Leaves after `steps` of 20 steps. Returns how many micro-batches its replays had."""
    state, replayed = {"w": np.zeros(40), "b": np.zeros(())}, 0
    loop = gradfold.ElasticLoop(client, name, state, dict(state), 6, checkpoint_every=4, **options)
    for step in loop.steps(20):
        for index in loop.microbatches():
            x = np.random.default_rng([step, index, data]).normal(size=(8, 40))
            errors = x @ state["w"] + state["b"] - x[:, 0]
            gradients = {"w": x.T @ errors / 8, "b": None if frozen else errors.mean()}
            gradients["w"] *= 1 + noise * np.random.default_rng().normal(size=40)
            loop.push(index, gradients, np.mean(errors**2), weight=weight * (1 + index))
            replayed += loop.is_replay
        for key, mean in loop.mean().items():
            state[key] -= 0 if mean is None else rate * mean
        if step + 1 == steps:
            break
    return replayed


@pytest.mark.parametrize(
    "change, text",
    [
        ({"data": 1}, "from step 8: .* differs by .* its script or its data differ"),
        ({"frozen": True}, "it has gradients for 1 arrays, and the job had 2"),
        ({"rate": 0.05}, "of step 10, .* an update that differs from the job's"),
        ({"weight": 2}, r"its weight is \d+, and was \d"),
        ({"weight": 0}, "this worker skips micro-batch .* which another worker has computed"),
    ],
)
@pytest.mark.usefixtures("pushes_alone")
def test_a_worker_that_joins_and_differs_ends_alone(client, name, logged, change, text):
    fit(client, name, 11)
    with pytest.raises(gradfold.AlreadyExists, match=text):
        fit(client, name, 20, **change)
    assert fit(client, name, 11, data=1, check_determinism=False) == 0
    assert fit(client, name, 14) == 1  # the witness
    assert logged("different result|does not compute") == 0


@pytest.mark.parametrize("change", [{}, {"data": 1}, {"rate": 0.09}, {"noise": 0.3}], ids=str)
@pytest.mark.usefixtures("pushes_alone")
def test_with_local_steps_a_joining_worker_compares_one_replica(client, name, logged, change):
    fit(client, name, 11, local_steps=2)
    assert fit(client, name, 11, local_steps=2, **change) == 0  # in the replays of steps 8 and 9
    assert logged("has repeated micro-batch . of step 10, which another") == bool(change)


@pytest.mark.parametrize("noise", [0, 0.3])
def test_with_local_steps_the_only_worker_compares_with_itself(client, name, logged, noise):
    fit(client, name, 3, local_steps=2, noise=noise)
    assert logged("which it had computed, and got a different result") == bool(noise)


def test_with_local_steps_the_checks_cost_a_worker_one_replica(client, name):
    state, computed = new_state(), []
    loop = gradfold.ElasticLoop(client, name, state, LIKE, N, local_steps=2)
    for step in loop.steps(4):
        for index in loop.microbatches():
            computed.append((step, index))
            loop.push(index, gradient(state, step, index))
        update(state, loop.mean())
    assert computed[:N] == [(0, index) for index in range(N)]  # so the first one has counted
    assert (len(computed), bits(state)) == (4 * N + 1, expected(4))


def test_with_local_steps_a_replica_may_not_change_the_state(client, name):
    state = new_state()
    loop = gradfold.ElasticLoop(client, name, state, LIKE, N, local_steps=2)
    with pytest.raises(gradfold.Error, match="a micro-batch has changed the state"):
        for _ in loop.steps(1):
            for index in loop.microbatches():
                state["count"] += 1
                loop.push(index, LIKE)


@pytest.mark.usefixtures("pushes_alone")
def test_rounding_is_told_once_and_is_no_warning(client, name, caplog, logged):
    fit(client, name, 11)
    caplog.clear()
    fit(client, name, 14, noise=1e-7)
    assert logged(r"differ by \d\.\de-0[78], which is rounding") == 1
    warnings = [record.message for record in caplog.records if record.levelno > logging.INFO]
    assert all(re.search("only saved copy|unsaved", line) for line in warnings)


@pytest.mark.parametrize("is_broken", [True, False])
def test_a_worker_that_skips_what_another_computes_is_warned(client, name, logged, is_broken):
    """Otherwise, both skip the same micro-batches. With the determinism check, it would end."""

    def each_step(loop, skips):
        for step in loop.steps(12):
            for index in loop.microbatches():
                has_data = is_broken or (step + index) % 6 == 0
                loop.push(index, LIKE, weight=int(has_data and not skips))
            yield step

    options = {"checkpoint_every": 1000, "check_determinism": False}
    loops = [gradfold.ElasticLoop(client, name, {}, LIKE, 12, **options) for _ in range(2)]
    workers = [each_step(loops[0], skips=False), each_step(loops[1], skips=is_broken)]
    for step in range(12):  # the workers take turns to compute a whole step
        assert [next(worker) for worker in workers] == [step, step]
        workers.reverse()
    for worker in workers:
        list(worker)
    assert logged("this worker skips micro-batch") == is_broken


# -- NaN and infinity -----------------------------------------------------------------------------


@pytest.mark.parametrize("where", ["weights", "moments", "complex"])
@pytest.mark.parametrize("steps", [8, 20], ids=["at the end", "in the middle"])
def test_one_workers_nan_does_not_replace_the_model(client, name, where, steps):
    """The faulty worker is the first to reach the checkpoint of step 8. Unless the NaN is in its
    weights, it could also end that step, and then leave the healthy worker far behind."""
    healthy, faulty = (Worker(client, name, check_determinism=False) for _ in range(2))
    healthy.state["phases"], faulty.state["phases"] = np.ones(2, "c16"), np.ones(2, "c16")
    rest, is_corrupted = healthy.each_step(steps), threading.Event()
    list(itertools.islice(rest, 7))

    def corrupt():
        for step in faulty.each_step(steps):
            faulty.state.setdefault("phases", np.ones(2, "c16"))
            arrays = {"weights": faulty.state["w"], "moments": faulty.state["moments"]["w"]}
            if step == 7 and not is_corrupted.is_set():
                arrays.get(where, faulty.state["phases"])[1] = np.nan
                is_corrupted.set()

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        corrupted = pool.submit(corrupt)
        is_corrupted.wait(20 * SCALE)
        concurrent.futures.wait([corrupted], timeout=0.3)  # it may have to wait for the healthy one
        list(rest)
        assert isinstance(corrupted.exception(), gradfold.NonFinite | None)
    late = Worker(client, name).state
    assert bits(healthy.state) == bits(late) == expected(steps)
    assert np.isfinite(late["phases"]).all()


def test_a_change_of_the_state_after_finish_is_an_error(client, name):
    worker = Worker(client, name, check_determinism=False)
    with pytest.raises(gradfold.InvalidArgument, match="the state has changed after finish"):
        for _ in worker.each_step(9):
            worker.loop.finish()
            worker.state["w"] += 1


def test_the_checkpoint_before_stays_if_the_only_worker_ends_with_a_nan(client, name):
    faulty = Worker(client, name, check_determinism=False)
    with pytest.raises(gradfold.NonFinite, match="step 8"):
        for step in faulty.each_step(12):
            faulty.state["w"][1] += np.nan if step == 7 else 0
    assert bits(Worker(client, name).run(12).state) == expected(12)


def test_with_propagate_the_mean_has_what_ieee_754_says(client, name):
    pushes = np.array([[np.inf, np.inf, np.nan, 1, 3e38]] + [[1, -np.inf, 1, 1, 3e38]] * 31, "f4")
    loop = gradfold.ElasticLoop(client, name, {}, pushes[0], 32, non_finite="propagate")
    for _ in loop.steps(4):
        for index in loop.microbatches():
            loop.push(index, pushes[index], loss=np.inf)
        np.testing.assert_array_equal(
            loop.mean(), np.array([np.inf, np.nan, np.nan, 1, 3e38], "f4")
        )
        assert loop.loss() == np.inf


# -- Nothing, and states as people have them ------------------------------------------------------


def test_a_gradient_that_no_microbatch_has_is_none(client, name):
    like = {"used": np.zeros(2), "rare": np.zeros(50_000)}
    loop = gradfold.ElasticLoop(client, name, {}, like, 4, check_determinism=False)
    for step in loop.steps(4):
        for index in loop.microbatches():
            rare = like["rare"] + 4 if index == 0 and step < 2 else None
            weight = 0 if step == 3 or (step, index) == (1, 0) else 1
            loop.push(index, {"used": like["used"], "rare": rare}, weight=weight)
        mean = loop.mean()
        assert mean["used"].tolist() == [0, 0]
        assert (mean["rare"] if mean["rare"] is None else mean["rare"][-1]) == [1, None, None, 0][
            step
        ]


def test_an_object_whose_state_is_one_number_is_loaded_in_place(client, name):
    class Tokens:
        def __init__(self, count):
            self.count = count

        def state_dict(self):
            return self.count

        def load_state_dict(self, count):
            self.count = count

    gradfold.ElasticLoop(client, name, {"tokens": Tokens(7)}, LIKE, 1)
    state = {"tokens": (tokens := Tokens(0))}
    gradfold.ElasticLoop(client, name, state, LIKE, 1)
    assert (state["tokens"], tokens.count) == (tokens, 7)


def test_the_loop_keeps_its_client_or_connects_by_itself(client, name, monkeypatch):
    monkeypatch.setenv("GRADFOLD_SERVER", client.address)
    assert bits(Worker(gradfold.connect(), name).run(2).state) == expected(2)
    assert bits(Worker(None, name).run(4).state) == expected(4)
