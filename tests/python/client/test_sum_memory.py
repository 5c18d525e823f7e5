# Tests sum_memory.py, leases.py.
"""A pull reuses the memory of a sum only when the program has dropped all that points into it."""

import concurrent.futures
import copy
import pickle
import sys
import weakref

import numpy as np
import pytest

import gradfold

LARGE, TINY = (100, 50), (2, 3)


def gradients_of(value):
    shapes = {"large": LARGE, "tiny": TINY, "scalar": (), "other tiny": TINY, "other large": LARGE}
    return {
        name: np.full(shape, value + place, np.float32)
        for place, (name, shape) in enumerate(shapes.items())
    }


def sums_of(client, job, round):
    return client.push_pull(job, round, 0, 0, gradients_of(round))[1].arrays


def address_of(array):
    return array.__array_interface__["data"][0]


def as_tensor(array):
    return pytest.importorskip("torch").from_numpy(array)[1:]


def through_dlpack(array):
    return pytest.importorskip("numpy", minversion="1.23").from_dlpack(array)


HOLDERS = {
    "array": lambda array: array,
    "slice": lambda array: array[1:],
    "view of a view": lambda array: array.T[1:].T,
    "memoryview": memoryview,
    "frombuffer": lambda array: np.frombuffer(array, np.float32),
    "dlpack": through_dlpack,
    "tensor": as_tensor,
    "deepcopy": copy.deepcopy,
    "pickle": lambda array: pickle.loads(pickle.dumps(array)),
}


@pytest.mark.parametrize("hold", HOLDERS.values(), ids=HOLDERS)
def test_what_the_program_holds_is_never_overwritten(client, name, hold):
    job = client.create_job(name, gradients_of(0), 1)
    held = {node: hold(array) for node, array in sums_of(client, job, 0).items() if array.ndim}
    for round in range(1, 4):
        np.testing.assert_equal(sums_of(client, job, round), gradients_of(round))
    for node, holder in held.items():
        assert (np.asarray(holder) == gradients_of(0)[node].flat[0]).all()


def test_a_dropped_sum_gives_its_memory_to_the_next_even_if_it_was_changed(client, name):
    job = client.create_job(name, gradients_of(0), 1)
    first = sums_of(client, job, 0)["large"]
    address = address_of(first)
    for is_writeable in False, True, False:
        first.flags.writeable = is_writeable
    del first
    competitors = [np.empty(LARGE, np.float32) for _ in range(8)]  # they would get freed memory
    second = sums_of(client, job, 1)["large"]
    assert address_of(second) == address
    assert address not in map(address_of, competitors)
    assert second.flags.writeable


def test_dropping_a_sum_runs_no_python_that_could_swallow_an_interrupt(client, name):
    sums, events = sums_of(client, client.create_job(name, gradients_of(0), 1), 0), []
    sys.setprofile(lambda frame, event, argument: events.append(event))
    del sums
    sys.setprofile(None)
    assert "call" not in events


@pytest.mark.parametrize("end", ["close", "delete_job", "end_job"])
def test_spare_memory_is_freed_with_its_job_or_client(client, name, end):
    job = client.create_job(name, gradients_of(0), 1)
    memory = weakref.ref(sums_of(client, job, 0)["large"].base.base.memory.owner)
    assert memory() is not None
    getattr(client, end)(*[] if end == "close" else [name])
    assert memory() is None


@pytest.mark.parametrize("size", [4, 500, 3000, 40_000, 140_000])
def test_a_kept_sum_keeps_little_memory_of_other_sums(client, name, size):
    gradients = {f"t{i}": np.full(size, i, np.float32) for i in range(20)}
    sums = client.push_pull(client.create_job(name, gradients, 1), 0, 0, 0, gradients)[1].arrays
    np.testing.assert_equal(sums, gradients)
    for array in sums.values():
        kept_bytes = memoryview(array.base).nbytes
        assert kept_bytes <= max(8192, 8 * array.nbytes)
        assert kept_bytes <= max(512 << 10, array.nbytes)


def test_a_job_that_is_created_again_can_have_other_shapes(client, address, name):
    for size in 5000, 9000, 3000:
        gradients = {"large": np.arange(size, dtype=np.float32)}
        job = client.create_job(name, gradients, 1)
        np.testing.assert_equal(client.push_pull(job, 0, 0, 0, gradients)[1].arrays, gradients)
        with gradfold.connect(address) as other:
            other.delete_job(name)


def test_threads_that_hold_and_drop_sums_do_not_share_memory(client, name):
    rounds = 4
    job = client.create_job(name, gradients_of(0), 1, retain_rounds=rounds)
    for round in range(rounds):
        sums_of(client, job, round)

    def pull_often(round):
        for _ in range(100):
            rows = client.pull(job, round)["large"][1:]
            client.pull(job, (round + 1) % rounds)
            assert (rows == round).all()

    with concurrent.futures.ThreadPoolExecutor(rounds) as threads:
        list(threads.map(pull_often, range(rounds)))


def test_pulled_rows_use_memory_again_only_after_the_program_has_dropped_them(client, name):
    table = np.arange(4000 * 32, dtype=np.float32).reshape(4000, 32)
    nodes = [gradfold.Node("t", table.shape, rows=2000)]
    job = client.create_job(name, nodes, 1, initial={"t": table})

    def pull(ids):
        return client.pull(job, rows={"t": ids})["t"]

    kept, dropped = pull(np.arange(1000))[5:], pull(np.arange(1000, 2000))
    address = dropped.ctypes.data
    del dropped
    again = pull(np.arange(2000, 2990))  # a few rows fewer
    assert again.ctypes.data == address and again.flags.writeable
    assert (kept == table[5:1000]).all() and (again == table[2000:2990]).all()
