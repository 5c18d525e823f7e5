# Tests no_inherit.c.
"""A forked child has a copy of a view or a buffer, or no access to it."""

import contextlib
import ctypes
import faulthandler
import multiprocessing
import resource
import signal

import numpy as np
import pytest
from server import SCALE

import gradfold
from gradfold.distributed._communicator import ALL_RANKS, Call, Communicator, Rank, Segment

BIG = 1 << 18  # elements; smaller sums do not lie in a segment
SECONDS = 30 * SCALE
NO_ACCESS = -signal.SIGSEGV
FORKING = multiprocessing.get_context("fork")


def all_reduce(communicator, array):
    segment = Segment(ALL_RANKS, ALL_RANKS, array.size, array.ctypes.data, array.ctypes.data)
    return communicator.exchange_at([segment], ("f32", "sum"), array, Call("all_reduce"))


class Child:
    """A forked process that calls `body` later. Its status is 0 if `body` returns a true value."""

    def __init__(self, body):
        self._may_begin = FORKING.Event()
        self._process = FORKING.Process(target=self._run, args=[body], daemon=True)
        self._process.start()

    def _run(self, body):
        faulthandler.disable()
        signal.signal(signal.SIGSEGV, signal.SIG_DFL)  # a sanitizer's handler would exit with 1
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        self._may_begin.wait(SECONDS)
        raise SystemExit(0 if body() else 1)

    def status(self):
        self._may_begin.set()
        self._process.join(SECONDS)
        return self._process.exitcode


@pytest.fixture(params=[True, False], ids=["shared", "not shared"])
def shares(request):
    return request.param


@pytest.fixture
def client(address, shares):
    with gradfold.connect(address, shared_memory=shares) as connected:
        assert connected.ping().shared_memory == shares
        yield connected


@pytest.fixture
def job(client, name):
    return client.create_job(name, {"w": np.zeros(BIG, np.float32)}, 1)


def view_of_round(client, job, number):
    client.push(job, number, 0, 0, {"w": np.full(BIG, number + 1, np.float32)}, final=True)
    return client.pull_view(job, number)


def test_a_child_reads_no_later_sums_in_a_view(client, job, shares):
    with view_of_round(client, job, 0) as first:
        child = Child(lambda: (first["w"] == 1).all())
        assert (first["w"] == 1).all()
    for number in range(1, 10):
        with view_of_round(client, job, number) as sums:
            assert (sums["w"] == number + 1).all()
    assert child.status() == (NO_ACCESS if shares else 0)


def test_a_view_that_outlives_its_client_is_not_shared_with_a_child(client, job, shares):
    with view_of_round(client, job, 0) as sums:
        client.close()
        assert Child(lambda: (sums["w"] == 1).all()).status() == (NO_ACCESS if shares else 0)


def test_a_child_reads_no_later_gradient_in_a_buffer(client, shares):
    buffer = client.buffer(BIG)
    child = Child(lambda: not buffer.any())
    buffer[:] = 1
    assert child.status() == (NO_ACCESS if shares else 0)


def test_a_child_cannot_write_to_the_buffer_of_its_parent(client):
    buffer = client.buffer(BIG)
    Child(lambda: buffer.fill(1)).status()
    assert not buffer.any()


def test_new_memory_of_a_child_is_not_at_the_address_of_a_buffer(client):
    buffer = client.buffer(BIG)
    mmap = ctypes.CDLL(None).mmap
    mmap.argtypes = [ctypes.c_size_t] * 2 + [ctypes.c_int] * 3 + [ctypes.c_long]
    mmap.restype = ctypes.c_size_t
    readable, private_and_anonymous = 0x1, 0x22

    def address_is_taken():
        wish = buffer.ctypes.data
        return mmap(wish, buffer.nbytes, readable, private_and_anonymous, -1, 0) != wish

    assert Child(address_is_taken).status() == 0


def test_a_child_keeps_memory_that_lies_where_a_buffer_or_a_view_was(address, name):
    with gradfold.connect(address) as client:
        job = client.create_job(name, {"w": np.zeros(BIG, np.float32)}, 1)
        with view_of_round(client, job, 0):
            client.buffer(64 * BIG)
    arrays = [np.ones(size, np.float32) for size in (64 * BIG, *[BIG] * 8)]
    assert Child(lambda: all(array.all() for array in arrays)).status() == 0


def test_a_child_can_share_memory_on_its_own_connection(client, job, address):
    inherited = client.buffer(BIG)

    def pushes():
        with gradfold.connect(address) as own:
            buffer = own.buffer(inherited.shape)
            buffer[:] = 3
            own.push(job, 0, 0, 0, {"w": buffer}, final=True)
            with own.pull_view(job, 0) as sums:
                return (sums["w"] == 3).all()

    assert Child(pushes).status() == 0


def shared_mappings():
    with open("/proc/self/maps", encoding="utf-8") as file:
        return [line for line in file if "/memfd:gradfold" in line]


def test_a_child_has_no_shared_memory_of_a_communicator(address, name):
    ranks = [Rank(machine, rank) for rank, machine in enumerate([0, 0, 1])]
    with contextlib.ExitStack() as stack:
        communicators = [
            stack.enter_context(Communicator(name, "all", rank, 3, address=address, ranks=ranks))
            for rank in range(3)
        ]
        for _ in range(2):  # the ranks continue after the fork
            arrays = np.ones((3, 4 * BIG), np.float32)
            for collective in [all_reduce(c, array) for c, array in zip(communicators, arrays)]:
                collective.wait()
            assert (arrays == 3).all() and shared_mappings()
            assert Child(lambda: not shared_mappings()).status() == 0
