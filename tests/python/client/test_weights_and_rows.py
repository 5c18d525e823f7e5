# Tests _client/initial.py, _client/rows.py, row_entries.py, lib/loading.c.
"""Jobs that hold weights: their loading, their versions, and the rows of tables."""

import logging
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from harness import list_of
from proxy import Proxy
from server import SCALE, Server, wait_until

import gradfold
from gradfold import Node, Part, Rows

TABLE = np.arange(40, dtype=np.float32).reshape(10, 4)
BIAS = np.array([1, 2, 3], np.float32)
NODES = [Node("table", TABLE.shape, rows=4), Node("bias", BIAS.shape), Node("sums", (10,), rows=4)]
MIB = 1 << 20


def ones(*shape):
    return np.ones(shape, np.float32)


def same(array, expected):
    np.testing.assert_array_equal(array, expected)
    assert np.shape(array) == np.shape(expected)


def create_large(address, name, value, mebibytes=4, **options):
    weights = {"w": np.full(mebibytes * MIB // 4, value, np.float32)}
    with gradfold.connect(address, shared_memory=False) as client:
        job = client.create_job(name, weights, 2, initial=weights, **options)
        return job.created, np.unique(client.pull(job)["w"]).tolist()


@pytest.fixture
def job(client, name):
    return client.create_job(name, NODES, 2, quorum=1, initial={"table": TABLE, "bias": BIAS})


# -- Loading --


def test_a_job_begins_with_its_initial_weights_and_else_with_zeros(client, job):
    assert (job.created, job.holds_weights, job.version, job.open_round) == (True, True, 0, 1)
    assert client.describe(job.name).nodes == tuple(NODES)
    pulled = client.pull(job)
    assert pulled.round == 0
    for key, expected in ("table", TABLE), ("bias", BIAS), ("sums", np.zeros(10)):
        same(pulled[key], expected)
    plain = client.create_job(f"{job.name}-plain", {"bias": BIAS}, 1)
    assert (plain.holds_weights, plain.version) == (False, None)
    same(client.pull(client.create_job(f"{job.name}-0", NODES, 1, initial={}))["bias"], [0, 0, 0])


def test_pieces_respect_the_limit_of_a_body_and_the_borders_of_nodes():
    random = np.random.default_rng(0)
    first = {f"n{i}": random.normal(size=i % 7).astype("fd"[i % 2]) for i in range(700)}
    first |= {"table": random.normal(size=(5, 70_001)).T, "last": np.float32(3)}
    nodes = [Node(k, v.shape, v.dtype, rows=int(k == "table")) for k, v in first.items()]
    with (
        Server("--max-body-bytes", "100001") as small,
        gradfold.connect(list_of([small])) as client,
    ):
        pulled = client.pull(client.create_job("pieces", nodes, 1, initial=first))
    for key, expected in first.items():
        same(pulled[key], expected)


@pytest.mark.slow
def test_a_table_above_2_gib_loads():
    table = np.zeros((2**21 + 9, 256), np.float32)
    ids = np.array([0, 2**20, 2**21 - 1, 2**21, 2**21 + 8])
    table[ids] = np.arange(1, 6)[:, None]
    options = "--memory", str(3 << 30), "--state-dir", "off"
    with Server(*options) as large, gradfold.connect(list_of([large])) as client:
        job = client.create_job("large", [Node("t", table.shape, rows=8)], 1, initial={"t": table})
        same(client.pull(job, rows={"t": ids})["t"], table[ids])


def test_an_existing_job_continues_and_logs_its_version(client, job, caplog):
    client.push(job, None, 0, None, {"bias": BIAS}, final=True)
    same(client.pull(job)["bias"], 2 * BIAS)
    with caplog.at_level(logging.WARNING, "gradfold"):
        again = client.create_job(job.name, NODES, 2, quorum=1, initial={"bias": -BIAS})
    assert (again.created, again.version) == (False, 1) and "at version 1 " in caplog.text
    same(client.pull(again)["bias"], 2 * BIAS)


@pytest.mark.parametrize(
    "nodes, initial, error, words",
    [
        (NODES, {"table": TABLE.T}, gradfold.ShapeMismatch, r"'table'.*\[4,10\]"),
        (NODES, {"bias": np.ones(3)}, gradfold.DtypeMismatch, "'bias'.*f64"),
        (NODES, {"bais": BIAS}, gradfold.UnknownNode, "'bais'"),
        (NODES, [("bias", BIAS), (1, BIAS)], gradfold.InvalidArgument, "twice"),
        (NODES, {"bias": BIAS * np.nan}, gradfold.NonFinite, "initial weights"),
        (NODES, {"bias": np.arange(3)}, gradfold.InvalidArgument, "integers: 'bias'"),
        (NODES, None, gradfold.InvalidArgument, "table needs a job that holds weights"),
        ({"w": BIAS, "steps": 0}, {}, gradfold.InvalidArgument, "integers: 'steps'"),
        ([Node("w", (3,), "f16")], {"w": BIAS.astype("e")}, gradfold.InvalidArgument, "Use f32"),
    ],
)
def test_wrong_weights_leave_no_job(client, name, nodes, initial, error, words):
    with pytest.raises(error, match=words):
        client.create_job(name, nodes, 1, initial=initial)
    assert name not in client.jobs()


def test_a_nan_in_an_early_piece_is_not_followed_by_the_final_push(client, name):
    weights = {"w": ones(MIB)}
    weights["w"][5] = np.nan
    other = client.create_job(Part(name, "other"), {"bias": BIAS}, 1, initial={"bias": BIAS})
    with pytest.raises(gradfold.NonFinite):
        client.create_job(name, weights, 1, initial=weights)
    assert client.parts(name) == ["other"]
    same(client.pull(other)["bias"], BIAS)


def test_narrower_floats_and_numbers_get_the_dtype_of_their_node(client, name):
    nodes = [Node("half", (3,)), Node("number", ()), Node("single", (3,), "f64")]
    initial = {"half": BIAS.astype(np.float16), "number": 2, "single": BIAS}
    pulled = client.pull(client.create_job(name, nodes, 1, initial=initial))
    for key, expected in initial.items():
        same(pulled[key], expected)


def test_parts_on_several_servers_hold_weights(servers, name):
    with gradfold.connect(list_of(servers)) as client:
        parts = [Part(name, f"p{i}", i) for i in range(4)]
        for part in parts:
            client.create_job(part, NODES, 1, initial={"table": TABLE + part.number})
        for part in parts:
            change = {"table": Rows([7], ones(1, 4))}
            _, pulled = client.push_pull(part, None, 0, None, change, rows={"table": 7})
            same(pulled["table"], TABLE[7] + part.number + 1)


def test_a_creator_begins_again_after_a_lost_connection(far, name):
    with Proxy(far.address) as proxy:
        proxy.cut_after(2 * MIB)
        assert create_large(proxy.address, name, 1) == (True, [1])
        assert proxy.connections == 2


@pytest.mark.slow
@pytest.mark.ci
def test_no_creator_times_out_while_a_slow_load_advances(far, name):
    timeout = 1.0 * SCALE
    with (
        Proxy(far.address, bytes_a_second=5 * MIB / timeout) as proxy,
        ThreadPoolExecutor() as pool,
    ):
        weights = {"w": ones(3 * MIB)}
        with gradfold.connect(proxy.address, shared_memory=False) as slow:
            first = pool.submit(slow.create_job, name, weights, 2, initial=weights, timeout=timeout)
            wait_until(lambda: proxy.bytes > MIB, "the first piece")
            assert create_large(far.where, name, 2, 12, timeout=timeout) == (False, [1])
            assert first.result().created


@pytest.mark.slow
@pytest.mark.ci
def test_a_stalled_load_times_out_and_gives_way(far, name):
    with Proxy(far.address) as proxy, ThreadPoolExecutor() as pool:
        proxy.stall_after(2 * MIB)
        first = pool.submit(create_large, proxy.address, name, 1, timeout=1.5 * SCALE)
        wait_until(proxy.is_stalled, "the stall")
        with pytest.raises(gradfold.DeadlineExceeded, match="another creator"):
            create_large(far.where, name, 2, timeout=0.1)
        with pytest.raises(gradfold.DeadlineExceeded, match="has taken none"):
            first.result()
    assert create_large(far.where, name, 3) == (True, [3])


def test_ctrl_c_ends_a_load_and_leaves_no_job(far, name):
    def interrupt():
        wait_until(lambda: proxy.bytes > MIB, "the first piece")
        os.kill(os.getpid(), signal.SIGINT)

    weights = {"w": ones(8 * MIB)}
    with Proxy(far.address, bytes_a_second=8 * MIB) as proxy:
        with gradfold.connect(proxy.address, shared_memory=False) as client:
            threading.Thread(target=interrupt).start()
            with pytest.raises(KeyboardInterrupt):
                client.create_job(name, weights, 1, initial=weights)
            wait_until(lambda: name not in client.jobs(), "the deletion")


# -- Rounds --


def test_random_rows_are_added_like_numpy_adds_them(client, job):
    random, expected = np.random.default_rng(1), TABLE.copy()
    for version in range(1, 40):
        shape = [(), (0,), (9,), (2, 3)][version % 4]
        ids = random.integers(0, 10, shape).astype(random.choice(["u1", "i2", "i4", "i8", "u8"]))
        values = random.integers(-9, 9, (4, *shape[::-1])).astype("fe"[version % 2]).T
        np.add.at(expected, ids.astype(int), values)
        change = {"table": Rows(ids, values), "bias": ones(3)}
        arguments = job, None, version % 2, None, change
        if version % 3 == 0:
            client.push(*arguments, final=True)
            pulled = client.pull(job, rows={"table": ids})
        elif version % 3 == 1:
            pulled = client.push_pull(*arguments, rows={"table": ids})[1]
        else:
            operation = client.push_pull_async(*arguments, rows={"table": ids})
            values[...] = 99  # the call has copied them
            pulled = operation.wait()[1]
        assert pulled.round == version and list(pulled.arrays) == ["table", "bias"]
        same(pulled["table"], expected[ids])
        same(pulled["bias"], BIAS + version)
    same(client.pull(job)["table"], expected)


def test_into_chooses_the_nodes_and_takes_the_rows(client, job):
    into = {"sums": ones(3), "bias": ones(3), "table": ones(2, 1, 4)}
    pulled = client.pull_async(job, None, into, rows={0: [[9], [2]], "sums": [1, 1, 5]}).wait()
    assert all(pulled[key] is into[key] for key in into)
    same(into["table"], TABLE[[[9], [2]],])
    same(into["sums"], [0, 0, 0])
    same(into["bias"], BIAS)
    pulled = client.pull(job, into=["table", "sums"], rows={"sums": []})
    same(pulled["table"], TABLE)
    same(pulled["sums"], [])
    assert list(client.pull(job, rows={}).arrays) == ["bias"]


def test_rows_stand_anywhere_in_a_tree(client, name):
    nodes = [Node(f"layers.{i}", TABLE.shape, rows=2) for i in (0, 1)] + [Node("head.b", (3,))]
    job = client.create_job(name, nodes, 1, initial={"layers": [TABLE, -TABLE]})
    change = {"layers": [Rows([], []), Rows([3, 3], [[1] * 4, [2] * 4])], "head": {"b": BIAS}}
    _, pulled = client.push_pull(job, 1, 0, 0, change, rows={"layers": [None, [3, 0]]})
    assert pulled["layers"][0] is None
    same(pulled["layers"][1], [3 - TABLE[3], -TABLE[0]])
    same(pulled["head"]["b"], BIAS)
    same(client.pull(job, rows={"layers.0": [3]})["layers.0"], TABLE[[3]])


@pytest.mark.parametrize(
    "change, error, words",
    [
        ({"table": Rows([0, 10], ones(2, 4))}, gradfold.InvalidArgument, "no row 10"),
        ({"table": Rows([-1], ones(1, 4))}, gradfold.InvalidArgument, "no row -1"),
        ({"table": Rows([0.0], ones(1, 4))}, TypeError, "must be integers"),
        ({"table": Rows([True], ones(1, 4))}, TypeError, "must be integers"),
        ({"table": Rows([0, 1], ones(4, 2))}, gradfold.ShapeMismatch, r"\(2, 4\)"),
        ({"table": Rows([0], np.ones((1, 4), int))}, gradfold.DtypeMismatch, "i64"),
        ({"table": TABLE}, gradfold.ShapeMismatch, "takes gradfold.Rows"),
        ({"bias": Rows([0], ones(1))}, TypeError, "only a table"),
    ],
)
def test_wrong_rows_refuse_the_whole_push(client, job, change, error, words):
    with pytest.raises(error, match=words):
        client.push(job, None, 0, None, {"sums": Rows([1], [1]), **change}, final=True)
    pulled = client.pull(job)
    assert pulled.round == 0 and not pulled["sums"].any()


@pytest.mark.parametrize(
    "rows, into, error, words",
    [
        ({"table": [10]}, None, gradfold.InvalidArgument, "no row 10"),
        ({"bias": [0]}, None, gradfold.InvalidArgument, "not a table"),
        ({"tabel": np.arange(2)}, None, gradfold.UnknownNode, "'tabel'"),
        ({"tabel": [0]}, None, gradfold.UnknownNode, "'tabel"),
        ({"table": [0], 0: [1]}, None, ValueError, "twice"),
        (np.arange(2), None, TypeError, "must be a dict"),
        ({"table": [0]}, ["bias"], ValueError, "`into` lacks"),
        ({"table": [0]}, {"table": ones(2, 4)}, gradfold.BufferMismatch, r"\(1, 4\)"),
        ({"table": [0], "sums": np.zeros(500_000, int)}, None, gradfold.TooLarge, "500000"),
    ],
)
def test_a_pull_of_wrong_rows_says_what_to_change(client, job, rows, into, error, words):
    with pytest.raises(error, match=words):
        client.pull(job, into=into, rows=rows)


@pytest.mark.parametrize("ids", [[3, 10], [[-1]], np.int64(10)])
def test_a_bad_id_in_the_pull_of_a_push_pull_leaves_the_push_out(client, job, ids):
    with pytest.raises(gradfold.InvalidArgument, match="the table has 10 rows"):
        client.push_pull(job, None, 0, None, {"bias": BIAS}, rows={"table": ids})
    assert client.describe(job).version == 0


def test_a_pull_takes_500000_ids(client, job):
    ids = np.arange(500_000) % 10
    same(client.pull(job, rows={"table": ids})["table"], TABLE[ids])


def test_a_pull_waits_for_the_last_push_also_after_a_restart_of_the_server(name):
    weights = {"w": BIAS}
    with gradfold.testing.server() as running, gradfold.connect(running.address) as client:
        job = client.create_job(name, weights, 2, initial=weights)
        early = client.push_pull_async(job, None, 0, None, weights)
        wait_until(lambda: client.describe(job).rounds[-1].pushes == 1, "the push")
        running.kill()
        running.start()
        with pytest.raises(gradfold.DeadlineExceeded):
            client.pull(job, wait=False)
        assert not early.done
        with gradfold.connect(running.address) as other:
            other.push(name, None, 1, None, weights, final=True)
        same(early.wait()[1]["w"], 3 * BIAS)


# -- Pushes to the open round, also of plain jobs --


def test_pushes_in_flight_count_once_after_their_answers_were_lost(far, name):
    one = {"x": ones(1)}
    with Proxy(far.address) as proxy, gradfold.connect(far.where) as other:
        with gradfold.connect(proxy.address) as client:
            job = client.create_job(name, one, 2, quorum=1)
            proxy.is_deaf = True
            pushes = [client.push_async(job, None, 0, None, one, final=True) for _ in range(3)]
            behind = client.pull_async(job, 7)  # fails if it overtakes a push
            wait_until(lambda: other.describe(name).open_round > 0, "the first push")
            for _ in range(5):
                other.push(name, None, 1, None, one, final=True)
            proxy.cut_all()
            proxy.is_deaf = False
            assert [push.wait().round for push in pushes] == [0, 6, 7]
            assert behind.wait().round == 7
        assert other.describe(name).open_round == 8


def test_a_timeout_names_the_drawn_sequence_for_a_repeat(far, name):
    one = {"x": ones(1)}
    with Proxy(far.address) as proxy, gradfold.connect(proxy.address) as client:
        job = client.create_job(name, one, 1, initial=one)
        proxy.is_deaf = True
        with pytest.raises(gradfold.DeadlineExceeded, match="only with the sequence") as raised:
            client.push(job, None, 0, None, one, final=True, timeout=0.2)
    with gradfold.connect(far.where) as client:
        client.push(job, None, 0, int(str(raised.value).split()[-1]), one, final=True)
        same(client.pull(job)["x"], [2])


def test_a_new_sequence_tells_a_final_push_from_equal_earlier_ones(client, name):
    job = client.create_job(name, {"bias": BIAS}, 1)
    client.push_async(job, 0, 0, 0, {"bias": BIAS})
    client.push(job, 0, 0, 1, {"bias": BIAS})
    same(client.push_pull(job, 0, 0, None, {"bias": BIAS})[1]["bias"], 3 * BIAS)
    with pytest.raises(gradfold.InvalidArgument, match=r"pull\(job, pushed.round\)"):
        client.push_pull(job, None, 0, None, {"bias": BIAS})
    assert client.describe(job).open_round == 1
