"""A round of push_pull() stores one model, and a push that the server holds still counts."""

import contextlib
import re
import signal
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from harness import checked_server, restart
from proxy import Proxy
from server import parse_address, wait_until

import gradfold

ELEMENTS = 3 * 2**20 + 5  # several tasks of a fold, and several pieces of the store
MODEL_BYTES = 4 * ELEMENTS
TRANSPORTS = pytest.mark.parametrize("is_shared", [False, True], ids=["tcp", "shared"])


def gradient(worker, number=0):
    values = np.random.default_rng([worker, number]).integers(-999, 999, ELEMENTS)
    return {"w": values.astype(np.float32)}


def sum_of(workers, number=0):
    return sum(gradient(worker, number)["w"] for worker in workers)


class Rig:
    def __init__(self, started, stack):
        self.server, self._stack = started, stack

    def connect(self, is_shared=False, address=None):
        client = gradfold.connect(address or self.server.address, shared_memory=is_shared)
        return self._stack.enter_context(client)

    def metric(self, name):
        with urllib.request.urlopen(f"http://{self.server.admin_address}/metrics") as answer:
            return float(re.search(rf"^gradfoldd_{name} (\S+)$", answer.read().decode(), re.M)[1])

    def until_held(self, pushes):
        wait_until(lambda: self.metric("pushes_waiting_in_place") == pushes, f"{pushes} held")

    def written_models(self):
        text = Path(f"/proc/{self.server.pid}/io").read_text()
        return int(re.search(r"wchar: (\d+)", text)[1]) / MODEL_BYTES


@contextlib.contextmanager
def running(**options):
    with checked_server(state_dir=None, unix=None, **options) as started:
        with contextlib.ExitStack() as stack:
            yield Rig(started, stack)


@pytest.fixture
def rig():
    with running() as made:
        yield made


def begin(client, worker, job="j", number=0, **options):
    return client.push_pull_async(job, number, worker, 0, gradient(worker, number), **options)


@pytest.mark.slow
@pytest.mark.ci
@TRANSPORTS
@pytest.mark.parametrize("checksum", [False, True])
def test_a_round_stores_only_its_sums_and_a_restart_has_them(rig, is_shared, checksum):
    clients = [rig.connect(is_shared) for _ in range(3)]
    clients[0].create_job("j", gradient(0), 3)
    before = rig.written_models()
    with ThreadPoolExecutor(3) as threads:
        calls = []
        for worker, client in enumerate(clients):
            rig.until_held(worker)
            calls.append(
                threads.submit(
                    client.push_pull, "j", 0, worker, 0, gradient(worker), checksum=checksum
                )
            )
        for call in calls:
            assert np.array_equal(call.result()[1].arrays["w"], sum_of(range(3)))
    assert 1 <= rig.written_models() - before < 1.5
    restart(rig.server)
    assert np.array_equal(clients[0].pull("j", 0).arrays["w"], sum_of(range(3)))
    repeated = clients[1].push("j", 0, 1, 0, gradient(1), final=True, checksum=checksum)
    assert repeated.duplicate


def test_a_held_worker_is_not_shown_as_missing(rig):
    worker, observer = rig.connect(), rig.connect()
    worker.create_job("j", gradient(0), 2)
    call = begin(worker, 0)
    rig.until_held(1)
    assert list(observer.describe("j").rounds[-1].final_workers) == [0]
    with pytest.raises(gradfold.DeadlineExceeded, match="worker 1 is missing"):
        observer.pull("j", 0, timeout=0.2)
    begin(observer, 1).wait()
    call.wait()


@pytest.mark.slow
@pytest.mark.ci
@TRANSPORTS
def test_a_push_counts_although_its_call_times_out(rig, is_shared):
    client = rig.connect(is_shared)
    client.create_job("j", gradient(0), 2)
    with pytest.raises(gradfold.DeadlineExceeded, match="worker 1 is missing"):
        client.push_pull("j", 0, 0, 0, gradient(0), timeout=2)
    restart(rig.server)
    assert np.array_equal(begin(client, 1).wait()[1].arrays["w"], sum_of([0, 1]))


@TRANSPORTS
def test_the_push_of_a_killed_worker_is_stored(rig, is_shared):
    client = rig.connect()
    client.create_job("j", gradient(0), 2)
    code = f"""import gradfold, numpy
client = gradfold.connect({rig.server.address!r}, shared_memory={is_shared})
client.push_pull("j", 0, 0, 0, {{"w": numpy.ones({ELEMENTS}, "f4")}})"""
    with subprocess.Popen([sys.executable, "-c", code]) as worker:
        rig.until_held(1)
        worker.send_signal(signal.SIGKILL)
    wait_until(lambda: rig.metric("pushes_accepted_total") == 1, "the push to count")
    restart(rig.server)
    client.push("j", 0, 1, 0, gradient(1), final=True)
    client.close_round("j", 0)  # the round waits for the vanished worker
    assert np.array_equal(client.pull("j", 0)["w"], gradient(1)["w"] + 1)


@pytest.mark.slow
@pytest.mark.ci
@TRANSPORTS
def test_a_second_run_does_not_displace_a_held_push(rig, is_shared):
    first, second, intruder = (rig.connect(is_shared) for _ in range(3))
    first.create_job("j", gradient(0), 2)
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(first.push_pull, "j", 0, 0, 0, gradient(0))
        rig.until_held(1)
        with pytest.raises(gradfold.AlreadyExists):
            intruder.push("j", 0, 0, 0, gradient(7), final=True)
        for _, sums in begin(second, 1).wait(), call.result():
            assert np.array_equal(sums.arrays["w"], sum_of([0, 1]))


def cancel_call(rig, client, tensors):
    call = client.push_pull_async("j", 0, 0, 0, tensors)
    rig.until_held(1)
    call.cancel()


def interrupt_call(rig, client, tensors):
    def press_ctrl_c():
        rig.until_held(1)
        signal.raise_signal(signal.SIGINT)

    with ThreadPoolExecutor(1) as threads, pytest.raises(KeyboardInterrupt):
        threads.submit(press_ctrl_c)
        client.push_pull("j", 0, 0, 0, tensors)


def close_during_call(rig, client, tensors):
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(client.push_pull, "j", 0, 0, 0, tensors)
        rig.until_held(1)
        client.close()
        assert isinstance(call.exception(), gradfold.Cancelled)


@pytest.mark.parametrize("end_call", [cancel_call, interrupt_call, close_during_call])
def test_a_buffer_may_change_when_the_call_of_its_held_push_has_ended(rig, end_call):
    first, second = rig.connect(True), rig.connect(True)
    first.create_job("j", gradient(0), 2)
    buffer = first.buffer(ELEMENTS)
    buffer[:] = gradient(0)["w"]
    end_call(rig, first, {"w": buffer})
    buffer[:] = 12345
    assert rig.metric("pushes_accepted_total") == 1
    assert np.array_equal(begin(second, 1).wait()[1].arrays["w"], sum_of([0, 1]))


def test_held_pushes_are_folded_as_soon_as_an_absent_worker_returns(rig):
    near = rig.connect()
    near.create_job("j", gradient(0), 2)
    code = f"""import gradfold, numpy
client = gradfold.connect({rig.server.address!r})
client.push_pull("j", 0, 0, 0, {{"w": numpy.ones({ELEMENTS}, "f4")}})"""
    with subprocess.Popen([sys.executable, "-c", code]) as worker:
        wait_until(lambda: rig.metric("pulls_waiting") == 1, "the pull")
        worker.send_signal(signal.SIGKILL)
    wait_until(lambda: rig.metric("pulls_waiting") == 0, "the end of the connection")
    call = begin(near, 1)
    rig.until_held(1)
    rig.connect().push_pull("j", 0, 0, 0, {"w": np.ones(ELEMENTS, "f4")})
    assert np.array_equal(call.wait()[1].arrays["w"], gradient(1)["w"] + 1)
    assert rig.metric("folds_in_place_total") == 1  # and not after the end of the hold


@TRANSPORTS
def test_closing_a_round_counts_the_pushes_that_are_held(rig, is_shared):
    worker, operator = rig.connect(is_shared), rig.connect()
    worker.create_job("j", gradient(0), 2)
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(worker.push_pull, "j", 0, 0, 0, gradient(0))
        rig.until_held(1)
        operator.close_round("j", 0)
        assert np.array_equal(call.result()[1].arrays["w"], gradient(0)["w"])


@pytest.mark.slow
@pytest.mark.ci
@TRANSPORTS
def test_a_further_request_ends_the_hold(rig, is_shared):
    first, second = rig.connect(is_shared), rig.connect(is_shared)
    for job in "ab":
        first.create_job(job, gradient(0), 2)
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(first.push_pull, "a", 0, 0, 0, gradient(0))
        rig.until_held(1)
        first.ping()
        assert rig.metric("pushes_accepted_total") == 1
        calls = [begin(first, 0, "b"), begin(second, 1, "b"), begin(second, 1, "a")]
        for _, sums in [*(each.wait() for each in calls), call.result()]:
            assert np.array_equal(sums.arrays["w"], sum_of([0, 1]))


def test_only_the_push_with_a_nan_is_refused(rig):
    good, bad = rig.connect(), rig.connect()
    good.create_job("j", gradient(0), 2)
    call = begin(good, 0)
    rig.until_held(1)
    spoiled = gradient(1)
    spoiled["w"][-1] = np.nan
    with pytest.raises(gradfold.NonFinite):
        bad.push_pull("j", 0, 1, 0, spoiled)
    begin(bad, 1).wait()
    assert np.array_equal(call.wait()[1].arrays["w"], sum_of([0, 1]))


def test_sums_that_overflow_at_their_end_are_not_kept(rig):
    clients = [rig.connect(), rig.connect()]
    clients[0].create_job("j", gradient(0), 2)
    huge = gradient(0)
    huge["w"][-1] = 3e38
    calls = [client.push_pull_async("j", 0, w, 0, huge) for w, client in enumerate(clients)]
    for call in calls:
        with pytest.raises(gradfold.OutOfRange):
            call.wait()
    restart(rig.server)
    calls = [begin(client, w, number=1) for w, client in enumerate(clients)]
    for call in calls:
        assert np.array_equal(call.wait()[1].arrays["w"], sum_of([0, 1], 1))


@pytest.mark.parametrize("cut_at", [0.6, None], ids=["during", "while_held"])
def test_an_upload_is_not_repeated_after_a_cut(rig, cut_at):
    with Proxy(parse_address(rig.server.address)) as proxy:
        far, near = rig.connect(address=proxy.address), rig.connect()
        near.create_job("j", gradient(0), 2)
        if cut_at:
            proxy.cut_after(int(cut_at * MODEL_BYTES))
        call = begin(far, 0)
        rig.until_held(1)
        if not cut_at:
            proxy.cut_all()
            wait_until(lambda: proxy.connections == 2, "a new connection")
        begin(near, 1).wait()
        assert np.array_equal(call.wait()[1].arrays["w"], sum_of([0, 1]))
        assert proxy.connections == 2
        assert proxy.bytes < 2.3 * MODEL_BYTES


@pytest.mark.slow
@pytest.mark.ci
def test_more_workers_than_the_memory_can_hold_get_their_sum():
    workers = 24
    with running(memory=f"{14 * MODEL_BYTES}") as small:
        clients = [small.connect() for _ in range(workers)]
        clients[0].create_job("j", gradient(0), workers)
        calls = [begin(client, worker) for worker, client in enumerate(clients)]
        expected = sum_of(range(workers))
        for call in calls:
            assert np.array_equal(call.wait()[1].arrays["w"], expected)
        assert small.metric("folds_early_total") > 0
