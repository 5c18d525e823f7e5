"""gradfold/torch/_store.py: versions of some bytes on the server."""

import os
import threading
import time

import numpy as np
import pytest
from proxy import Proxy
from server import wait_until

pytest.importorskip("torch")

import gradfold  # noqa: E402
from gradfold.torch import _store  # noqa: E402
from gradfold.torch._parts import Parts  # noqa: E402
from gradfold.torch._state import pack, unpack  # noqa: E402


@pytest.fixture
def store(client, name):
    return _store.Store(client, Parts(name).states)


def read(store):
    version, data = store.read()
    return version, bytes(data)


def test_the_newest_complete_version_is_read(store, client, name):
    assert store.read() is None
    assert store.write(3, b"three") and read(store) == (3, b"three")
    assert not store.write(3, b"other")  # the first write counts
    store.store(12, b"")
    store.finish()
    assert read(store) == (12, b"")
    # an incomplete version, as a killed process leaves it
    client.create_job(Parts(name).states[13], [gradfold.Node("", (2,), "i64")], 1)
    assert read(store) == (12, b"")


def test_old_versions_are_deleted(store, client, name):
    for version in range(5):
        store.write(version, b"x")
    assert Parts(name).states.numbers(client) == [4, 3]


def test_large_content_goes_in_chunks(store, monkeypatch):
    monkeypatch.setattr(_store, "CHUNK", 64)
    data = os.urandom(1001)
    store.write(0, data)
    version, found = store.read()
    assert version == 0 and bytes(found) == data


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
    return unpack(store.first(lambda: pack(state))[1])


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
    assert other.first(lambda: pack("new"))[1].view(np.int64).tolist() == list(range(20))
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
