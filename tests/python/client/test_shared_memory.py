# Tests lib/spare.c.
"""Memory shared with the server: buffers and views, over TCP and over the Unix socket."""

import ctypes
import gc
import subprocess
import sys
import weakref

import numpy as np
import pytest
from server import SCALE

import gradfold

BIG = 1 << 18  # elements; smaller sums do not lie in a segment


@pytest.fixture(params=["unix", "tcp", "tcp, no shared memory"])
def sharing(request, running, address):
    where = running.unix if request.param == "unix" else address
    with gradfold.connect(
        where, call_timeout=20 * SCALE, shared_memory=request.param != "tcp, no shared memory"
    ) as client:
        # A client on the same machine finds the Unix socket over TCP.
        assert client.ping().shared_memory == (request.param != "tcp, no shared memory")
        yield client


@pytest.fixture
def job(sharing, name):
    return sharing.create_job(name, {"a": np.zeros(BIG, np.float32), "b": np.zeros((2, 2))}, 1)


def test_buffers_are_arrays_that_are_pushed_in_place(sharing, job):
    a, b = sharing.buffer(BIG), sharing.buffer((2, 2), "f64")
    assert a.dtype == np.float32 and b.shape == (2, 2) and not a.any()
    for number in range(5):
        a[:] = number
        a[-1] = 1.5
        b[1] = number
        into = {"a": sharing.buffer(BIG), "b": np.empty((2, 2))}
        _, sums = sharing.push_pull(job, number, 0, 0, {"a": a, "b": b}, into)
        assert np.array_equal(sums["a"], a) and np.array_equal(sums["b"], b)
    assert sharing.buffer((3, 0)).size == 0 and sharing.buffer((), "bf16").dtype == np.uint16


def test_a_buffers_memory_lives_as_long_as_any_part_of_it(sharing, job):
    part = sharing.buffer((4, BIG))[2]
    gc.collect()
    part[:] = 3
    operation = sharing.push_async(job, 0, 0, 0, {"a": part}, final=True)
    del part
    gc.collect()
    operation.wait()
    left = sharing.buffer(BIG)
    assert (sharing.pull(job, 0, ["a"])["a"] == 3).all()
    sharing.close()
    left[:] = 1
    assert left.sum() == BIG


def test_views_show_sums_read_only(sharing, job):
    for number in range(5):
        sharing.push(
            job,
            number,
            0,
            0,
            {"a": np.full(BIG, number, np.float32), "b": np.ones((2, 2))},
            final=True,
        )
        with sharing.pull_view(job, number) as sums:
            assert sums.contributions == {"a": 1, "b": 1} and sums.round == number
            assert (sums["a"] == number).all() and (sums["b"] == 1).all()
            with pytest.raises(ValueError):
                sums["a"][0] = 1
            with pytest.raises(ValueError):
                sums["a"].flags.writeable = True
        assert sums.arrays == {}
    with pytest.raises(gradfold.FutureRound):
        with sharing.pull_view(job, 17):
            pass


def test_a_view_stays_while_an_array_of_it_is_in_use(sharing, job):
    sharing.push(job, 0, 0, 0, {"a": np.full(BIG, 7, np.float32)}, final=True)
    with sharing.pull_view(job, 0, ["a", 1]) as sums:
        half = sums["a"][BIG // 2 :]
    for number in range(1, 5):
        sharing.push(job, number, 0, 0, {"a": np.full(BIG, number, np.float32)}, final=True)
    sharing.delete_job(job)
    assert (half == 7).all()
    sharing.close()
    assert (half == 7).all()


def test_views_go_back_and_can_be_had_without_end(sharing, job):
    """A connection can have 64 views at a time, so the test frees them."""
    sharing.push(job, 0, 0, 0, {"a": np.ones(BIG, np.float32)}, final=True)
    for _ in range(200):
        with sharing.pull_view(job, 0, ["a"]) as sums:
            assert sums["a"][-1] == 1


def mapping_of(array):
    """The name of the memory mapping that contains the array."""
    address = array.ctypes.data
    with open("/proc/self/maps", encoding="ascii") as maps:
        for line in maps:
            first, last = (int(n, 16) for n in line.split(" ", 1)[0].split("-"))
            if first <= address < last:
                return line.split(None, 5)[5].strip() if len(line.split(None, 5)) > 5 else ""
    return ""


def test_on_one_host_it_is_the_very_memory_of_the_server(running, name):
    with gradfold.connect(running.unix) as client:
        job = client.create_job(name, {"a": np.zeros(BIG, np.float32)}, 1)
        array = client.buffer(BIG)
        assert "memfd:" in mapping_of(array)
        client.push(job, 0, 0, 0, {"a": array}, final=True)
        with client.pull_view(job, 0) as sums:
            assert "memfd:" in mapping_of(sums["a"])
        assert "memfd:" not in mapping_of(client.pull(job, 0)["a"])


def test_a_push_whose_pull_has_timed_out_keeps_its_bytes_when_the_next_one_is_made(sharing, name):
    """A blocking push_pull() copies its arrays to a buffer, which it uses again."""
    ones, twos = {"a": np.ones(BIG, np.float32)}, {"a": np.full(BIG, 2, np.float32)}
    slow, other = sharing.create_job(name, ones, 2), sharing.create_job(f"{name}-other", ones, 1)
    sharing.push_pull(other, 0, 0, 0, twos)
    with pytest.raises(gradfold.DeadlineExceeded):
        sharing.push_pull(slow, 0, 0, 0, ones, timeout=1)
    sharing.push_pull(other, 1, 0, 0, twos)
    sharing.push(slow, 0, 0, 0, ones, final=True)
    assert (sharing.push_pull(slow, 0, 1, 0, ones)[1]["a"] == 2).all()


def shared_mappings(kind):
    with open("/proc/self/maps", encoding="ascii") as maps:
        return {line.split()[4] for line in maps if f"memfd:gradfold-{kind}" in line}


def written_buffers(before):
    """Returns the first float32 of each buffer that this process has mapped since `before`."""
    with open("/proc/self/maps", encoding="ascii") as maps:
        lines = [line.split() for line in maps if "memfd:gradfold-buffer" in line]
    addresses = [int(words[0].split("-")[0], 16) for words in lines if words[4] not in before]
    return [ctypes.c_float.from_address(address).value for address in addresses]


CALLS = {
    "not final": lambda client, *push: (client.push(*push), client.push(*push[:3], 1, final=True)),
    "checksum": lambda client, *push: client.push(*push, final=True, checksum=True),
    "weight": lambda client, *push: client.push_pull(*push, weight=3),
    "asynchronous": lambda client, *push: client.push_pull_async(*push).wait(),
}


@pytest.mark.parametrize("quorum", [0, 1])
@pytest.mark.parametrize("call", CALLS)
def test_each_way_of_calling_uses_shared_memory_again_and_again(client, name, call, quorum):
    buffers, segments = shared_mappings("buffer"), shared_mappings("results")
    job = client.create_job(name, {"a": np.zeros(BIG, "f4")}, 1, quorum=quorum, reduction="mean")
    for round in range(4):
        CALLS[call](client, job, round, 0, 0, {"a": np.full(BIG, round, "f4")})
        assert (client.pull(job, round)["a"] == round).all()
    assert written_buffers(buffers) == [3]
    assert shared_mappings("results") - segments


def test_pushes_in_flight_together_keep_their_own_bytes(running, client, name):
    gradient, buffers = np.zeros(BIG, "f4"), shared_mappings("buffer")
    job = client.create_job(name, {"a": gradient}, 1)
    for round in range(7):
        with running.paused():
            for sequence in range(6):
                gradient[:] = round + 2**sequence
                client.push_async(job, round, 0, sequence, {"a": gradient})
            gradient[:] = 1000
        client.push(job, round, 0, 6, final=True)
        assert (client.pull(job, round)["a"] == 6 * round + 63).all()
    assert sorted(written_buffers(buffers)) == [6 + 1, 6 + 2, 6 + 4, 6 + 8]


def test_an_asynchronous_push_keeps_no_array_of_the_program(running, client, name):
    gradient = np.ones(BIG, "f4")
    job, reference = client.create_job(name, {"a": gradient}, 1), weakref.ref(gradient)
    with running.paused():
        client.push_async(job, 0, 0, 0, {"a": gradient}, final=True)
        del gradient
        assert reference() is None
    assert (client.pull(job, 0)["a"] == 1).all()


def test_neighboring_sums_reach_their_own_rows_and_nothing_else(sharing, name):
    values = np.arange(600 * 128, dtype="f4").reshape(600, 128)
    job = sharing.create_job(name, {f"t{i}": row for i, row in enumerate(values)}, 1)
    pushed = [i for i in range(600) if i % 7]
    pulled = [i for i in range(600) if i % 11]
    sharing.push(job, 0, 0, 0, {i: values[i] for i in pushed}, final=True)
    into, expected = np.full_like(values, -1), np.full_like(values, -1)
    sharing.pull(job, 0, {i: into[i] for i in pulled})
    expected[pulled] = [values[i] if i % 7 else 0 * values[i] for i in pulled]
    assert np.array_equal(into, expected)


def test_a_worker_without_a_free_descriptor_uses_its_socket(running, name):
    program = f"""
import contextlib, os, resource, gradfold, numpy
ones = {{"a": numpy.ones({BIG}, "f4")}}
client = gradfold.connect({running.unix!r})
job = client.create_job({name!r}, ones, 1)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
with contextlib.suppress(OSError):
    while True:
        os.dup(0)
for round in range(3):
    assert (client.push_pull(job, round, 0, 0, ones)[1]["a"] == 1).all()
"""
    subprocess.run([sys.executable, "-c", program], stdin=subprocess.DEVNULL, check=True)
