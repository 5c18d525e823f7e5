"""gradfold/torch/_store.py: versions of some bytes on the server."""

import contextlib
import os
import tracemalloc

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import gradfold  # noqa: E402
from gradfold._checkpoint import server_store  # noqa: E402
from gradfold._checkpoint.serialization import pieces, unpack  # noqa: E402
from gradfold._checkpoint.server_parts import Parts  # noqa: E402

LARGE = 1 << 22  # elements


@pytest.fixture
def store(client, name):
    return server_store.Store(client, Parts(name).saved(0))


def pieces_of(*texts):
    return [np.frombuffer(text, np.uint8) for text in texts]


def peak_bytes(call):
    """The most memory that Python and NumPy have during a call, which may fail."""
    tracemalloc.start()
    try:
        with contextlib.suppress(gradfold.Error):
            call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("shape, requires_grad", [((LARGE,), False), ((LARGE, 0), True)])
def test_a_version_is_no_larger_than_its_memory_on_the_server(
    store, client, name, shape, requires_grad
):
    """Another worker makes a node of any size, for which the server needs no memory."""
    nodes = [
        gradfold.Node("", (1,), "i64"),
        gradfold.Node("", shape, "i64", requires_grad=requires_grad),
    ]
    job = client.create_job(Parts(name).saved(0)[0], nodes, 1)
    client.push_pull(job, 0, 0, 0, {0: np.array([8 * LARGE])}, [0])
    assert peak_bytes(lambda: store.receive(0)) < LARGE


def test_large_content_goes_in_chunks(store, monkeypatch):
    monkeypatch.setattr(server_store, "CHUNK", 64)
    data = os.urandom(1001)
    store.send(0, pieces_of(data[:3], b"", data[3:64], data[64:300], data[300:]))
    assert bytes(store.receive(0)) == data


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


@pytest.mark.parametrize("table", [[8], [16, 0], [-8, 24], [16] * 9])
def test_the_table_of_a_version_must_describe_its_chunks(store, client, name, table):
    nodes = [gradfold.Node("", shape, "i64") for shape in ((len(table),), (2,), (0,))]
    job = client.create_job(Parts(name).saved(0)[0], nodes, 1)
    client.push_pull(job, 0, 0, 0, {0: np.array(table)}, [0])
    with pytest.raises(gradfold.ProtocolError, match="did not write it"):
        store.receive(0)


def test_an_incomplete_version_is_not_read(store, client, name):
    client.create_job(Parts(name).saved(0)[1], [gradfold.Node("", (2,), "i64")], 1)
    for version in (0, 1):
        assert store.receive(version) is None and not store.is_complete(version)


def test_parts_without_a_number_are_ignored(client, name):
    for part in ("saved0.x", "saved0.", "saved0.1.2", "saved0.7"):
        client.create_job(gradfold.Part(name, part), [], 1, internal=True)
    assert Parts(name).saved(0).numbers(client) == [7]


def test_sending_makes_no_copy_of_the_checkpoint(store, monkeypatch):
    monkeypatch.setattr(server_store, "CHUNK", 1 << 16)
    weights = torch.ones(LARGE)
    assert peak_bytes(lambda: store.send(0, pieces(weights))) < weights.nbytes / 2
    assert torch.equal(unpack(store.receive(0)), weights)
