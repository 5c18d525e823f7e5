"""gradfold/torch/_store.py: versions of some bytes on the server."""

import contextlib
import os
import re
import threading
import time
import tracemalloc

import numpy as np
import pytest
from conftest import die_with_the_tests, list_of
from proxy import Proxy
from server import Server, binary, has_sanitizer, wait_until

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
from gradfold.torch import DistributedOptimizer, ElasticOptimizer, _run, _store  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402
from gradfold.torch._state import pack, pieces, unpack  # noqa: E402

LARGE = 1 << 22  # elements


@pytest.fixture
def store(client, name):
    return _store.Store(client, Parts(name).states)


def pieces_of(*texts):
    return [np.frombuffer(text, np.uint8) for text in texts]


def read(store):
    version, data = store.read()
    return version, bytes(data)


def peak_bytes(call):
    """The most memory that Python and NumPy have during a call, which may fail."""
    tracemalloc.start()
    try:
        with contextlib.suppress(gradfold.Error):
            call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_the_newest_complete_version_is_read(store, client, name):
    assert store.read() is None
    assert store.write(3, pieces_of(b"three")) and read(store) == (3, b"three")
    assert not store.write(3, pieces_of(b"other"))  # the first write counts
    store.store(12, pieces_of(b""))
    store.finish()
    assert read(store) == (12, b"")
    # an incomplete version, as a killed process leaves it
    client.create_job(Parts(name).states[13], [gradfold.Node("", (2,), "i64")], 1)
    assert read(store) == (12, b"")


@pytest.mark.parametrize("shape, requires_grad", [((LARGE,), False), ((LARGE, 0), True)])
def test_a_version_is_no_larger_than_its_memory_on_the_server(store, client, name, shape,
                                                              requires_grad):
    """Another worker makes a node of any size, for which the server needs no memory."""
    nodes = [gradfold.Node("", (1, 2), "i64"),
             gradfold.Node("", shape, "i64", requires_grad=requires_grad)]
    job = client.create_job(Parts(name).states[0], nodes, 1)
    client.push_pull(job, 0, 0, 0, {0: np.array([[8 * LARGE, 0]])}, [0])
    assert peak_bytes(store.read) < LARGE


def test_old_versions_are_deleted(store, client, name):
    for version in range(5):
        store.write(version, pieces_of(b"x"))
    assert Parts(name).states.numbers(client) == [4, 3]


def test_large_content_goes_in_chunks(store, monkeypatch):
    monkeypatch.setattr(_store, "CHUNK", 64)
    data = os.urandom(1001)
    store.write(0, pieces_of(data[:3], b"", data[3:64], data[64:300], data[300:]))
    version, found = store.read()
    assert version == 0 and bytes(found) == data


@pytest.mark.parametrize("patience", [0, 3600])
@pytest.mark.parametrize("server", ["answers", "waits"])
def test_later_steps_do_not_change_a_stored_state(store, monkeypatch, patience, server):
    """The server that waits takes nothing before store() has returned."""
    monkeypatch.setattr(_store, "CHUNK", 64)
    changed = threading.Event()
    if server == "waits":
        monkeypatch.setattr(_store, "_PAUSE_SECONDS", 0.01)
        monkeypatch.setattr(store, "_delete_old", changed.wait)
    state = [np.arange(size) for size in (3, 100, 0, 50)]
    before = bytes(pack(state))
    store.store(1, pieces(state), patience)
    for array in state:
        array += 1
    changed.set()
    store.finish()
    assert read(store) == (1, before)


def test_an_interrupted_copy_leaves_no_complete_state(store, monkeypatch):
    """Ctrl-C comes when some chunks are sent."""
    def stop():
        raise KeyboardInterrupt

    monkeypatch.setattr(_store, "CHUNK", 64)
    monkeypatch.setattr(_store, "_PAUSE_SECONDS", 3600)
    data, divide = pieces_of(bytes(1000)), _store._chunks
    monkeypatch.setattr(_store, "_chunks", lambda some: divide(some) if some is data else stop())
    with pytest.raises(KeyboardInterrupt):
        store.store(1, data, patience=3600)
    store.finish()
    assert store.read() is None


@pytest.mark.parametrize("shared_memory", [True, False])
def test_a_training_makes_no_copy_of_its_state(address, client, name, monkeypatch, shared_memory):
    """tracemalloc counts the arrays of NumPy. The weights are 256 chunks."""
    monkeypatch.setattr(_store, "CHUNK", 1 << 16)
    monkeypatch.setattr(_store, "_PAUSE_SECONDS", 3600)
    model = torch.nn.Linear(2048, 2048, bias=False)
    inner = torch.optim.SGD(model.parameters(), lr=1)
    with DistributedOptimizer(inner, model, address, rank=0, world_size=1, job=name,
                              timeout=3600, shared_memory=shared_memory) as opt:
        def step():
            opt.zero_grad()
            model.weight.sum().backward()
            opt.step()

        step()
        weights, states = model.weight.detach().clone(), _store.Store(client, Parts(name).states)
        tracemalloc.start()
        try:
            step()
            states.send(1000, pieces(weights), hashes=True)  # as at the start of a training
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        wait_until(lambda: states.receive(1) is not None, "the state after the first step")
        assert torch.equal(unpack(states.receive(1))[name]["weights"]["weight"], weights)
    assert peak < 4 * weights.numel() / 2


def test_an_elastic_training_makes_no_copy_of_its_state(address, client, name, monkeypatch):
    monkeypatch.setattr(_store, "CHUNK", 1 << 16)
    monkeypatch.setattr(_store, "_PAUSE_SECONDS", 3600)
    model = torch.nn.Linear(2048, 2048, bias=False)
    inner = torch.optim.SGD(model.parameters(), lr=1)
    with ElasticOptimizer(inner, model, address, job=name, micro_batches=1, state_every=1,
                          patience=3600, timeout=3600) as opt:
        tracemalloc.start()
        try:
            for _ in opt.steps(2):
                tracemalloc.clear_traces()
                for _ in opt.mine():  # the state is stored before the first micro-batch
                    _, peak = tracemalloc.get_traced_memory()
                    model.weight.sum().backward()
                opt.step()
        finally:
            tracemalloc.stop()
    assert Parts(name).states.numbers(client) == [1, 0]
    assert peak < 4 * model.weight.numel() / 2


def resident(server, field):
    """Returns the bytes that the server has now (VmRSS), or had at its peak (VmHWM)."""
    with open(f"/proc/{server.process.pid}/status", encoding="ascii") as file:
        return int(re.search(rf"{field}:\s*(\d+) kB", file.read())[1]) << 10


@pytest.mark.parametrize("shared_memory", [True, False])
def test_the_server_of_a_training_needs_the_sums_and_one_state(name, monkeypatch, shared_memory):
    """The sums of two rounds and a state with momentum are four times the model. The gradient is
    the fifth: in the worker's buffer, which the server maps, or in the staging."""
    if has_sanitizer(binary()):
        pytest.skip("a sanitizer needs memory of its own")
    monkeypatch.setattr(_store, "CHUNK", 1 << 18)
    monkeypatch.setattr(_store, "_LINK_COST", float("inf"))
    monkeypatch.setattr(_run, "_STORE_COST", float("inf"))
    model = torch.nn.Linear(4096, 2048, bias=False)
    size = 4 * model.weight.numel()
    inner = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
    with Server(unix=True, preexec=die_with_the_tests) as server, DistributedOptimizer(
            inner, model, list_of([server]), rank=0, world_size=1, job=name,
            shared_memory=shared_memory) as opt, gradfold.connect(list_of([server])) as client:
        def step():
            opt.zero_grad(set_to_none=True)
            model.weight.sum().backward()
            opt.step()
            opt._run._states.finish()
            return Parts(name).states.numbers(client)

        idle = resident(server, "VmRSS")
        assert [step(), step()] == [[], [1]]
        assert opt._run._exchange.shares_memory == shared_memory
        assert 4 < (resident(server, "VmHWM") - idle) / size < 5.5
        assert [step(), step()] == [[2], [3]]
        assert (resident(server, "VmHWM") - idle) / size < 7.5  # a state replaces another one
        wait_until(lambda: (resident(server, "VmRSS") - idle) / size < 5.5, "only one state")


def test_a_failed_transfer_leaves_no_operation(store, client, name):
    job = client.create_job(name, [gradfold.Node("w", (2,))], 1)
    waiting = client.pull_async(job, 0, ["w"])

    def operations():
        yield waiting
        raise gradfold.NotFound("deleted")

    with pytest.raises(gradfold.NotFound):
        store._transfer("reads", 8, operations())
    assert waiting.done


def test_a_transfer_without_an_answer_ends(store, client, name):
    job = client.create_job(name, [gradfold.Node("w", (2,))], 1)
    with pytest.raises(gradfold.DeadlineExceeded):
        store._transfer("reads", 8, iter([client.pull_async(job, 0, ["w"], timeout=0.1)]))


def first(store, state):
    return unpack(store.first(lambda: pieces(state))[1])


def begin_to_write(client, part, chunks):
    """Returns the job and the arrays of a version that has the numbers from 0 on."""
    arrays = [np.array([(8, 0)] * chunks), *np.arange(chunks).reshape(chunks, 1)]
    return client.create_job(part, [gradfold.Node("", a.shape, "i64") for a in arrays], 1), arrays


def test_who_comes_first_decides(store):
    assert [first(store, text) for text in ("mine", "late")] == ["mine", "mine"]


def test_all_agree_on_one_state_after_a_dead_writer(client, name, monkeypatch):
    """They do not wait for their timeout, and the writer cannot complete its state later."""
    monkeypatch.setattr(_store, "_SILENT_SECONDS", 0.001)
    states, found = Parts(name).states, []
    dead, arrays = begin_to_write(client, states[0], 1)
    for i in range(6):
        threading.Thread(daemon=True, target=lambda i=i: found.append(
            first(_store.Store(client, states, patience=3600), i))).start()
    wait_until(lambda: len(found) == 6, "all states")
    assert len(set(found)) == 1
    with pytest.raises(gradfold.StaleRound):
        client.push(dead, 0, 0, 0, dict(enumerate(arrays)), final=True)


def test_a_slow_writer_is_not_replaced(client, name):
    """The limit is the time without progress."""
    slow, arrays = begin_to_write(client, Parts(name).states[0], 20)

    def write():
        for i, words in enumerate(arrays):
            time.sleep(0.1)
            client.push(slow, 0, 0, i, {i: words}, final=words is arrays[-1])

    thread = threading.Thread(target=write)
    thread.start()
    other = _store.Store(client, Parts(name).states, patience=1.5)
    assert other.first(lambda: pieces("new"))[1].view(np.int64).tolist() == list(range(20))
    thread.join()


@pytest.mark.parametrize("changed", [0, 1, 3])
def test_only_the_chunks_travel_that_a_reader_lacks(store, running, name, monkeypatch, changed):
    monkeypatch.setattr(_store, "CHUNK", 1 << 16)
    weights = np.frombuffer(os.urandom(1_000_001), np.uint8).copy()
    first(store, ["first", weights])
    mine = weights.copy()
    mine[200_000 * np.arange(changed)] ^= 1
    with Proxy(running.address) as proxy, \
            gradfold.connect(proxy.address, shared_memory=False) as far:
        text, found = first(_store.Store(far, Parts(name).states), ["a longer text", mine])
    assert text == "first" and np.array_equal(found, weights)
    assert proxy.bytes >> 16 == changed
