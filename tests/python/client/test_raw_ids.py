# Tests _client/stored_rows.py, _client/rows.py, _client/job.py.
"""Tables with raw ids: their ids, their first values, their limits, and jobs that grow."""

import harness
import numpy as np
import pytest

import gradfold
from gradfold import Node, Rows, Uniform, optim

IDS = [-(2**63), -5, 0, 7, 2**63 - 1]
VALUES = np.arange(10, dtype=np.float32).reshape(5, 2)
BIAS = np.array([1, 2, 3], np.float32)
ROWWISE = optim.Adagrad(rowwise=True)
NODES = [Node("user", (None, 2)), Node("bias", (3,)), Node("item", (None,), "f64", capacity=3)]


def ones(ids, width=2):
    return Rows(ids, np.ones((len(ids), width), np.float32))


def push(client, job, tensors, worker=0):
    return client.push(job, None, worker, None, tensors, final=True)


def assert_rows(rows, ids, values):
    assert (type(rows), rows.ids.dtype, rows.ids.tolist()) == (Rows, np.int64, list(ids))
    np.testing.assert_array_equal(rows.values, values, strict=True)


@pytest.fixture
def job(client, name):
    initial = {"user": Rows(IDS[::-1], VALUES[::-1]), "bias": BIAS}
    return client.create_job(name, NODES, 2, quorum=1, initial=initial)


# -- Ids and whole pulls --


def test_each_kind_of_pull_gives_the_stored_rows_sorted(client, job):
    with client.pull_view(job) as view:
        viewed = dict(view.arrays)
    results = [
        viewed,
        client.pull(job),
        client.pull_async(job).wait(),
        client.push_pull(job, None, 0, None, {})[1],
        client.push_pull_async(job, None, 0, None, {}).wait()[1],
    ]
    for pulled in results:
        assert_rows(pulled["user"], IDS, VALUES)
        assert_rows(pulled["item"], [], np.zeros(0))
        assert pulled["bias"].tolist() == [1, 2, 3] and pulled["bias"].flags.writeable
    assert client.describe(job).stored_rows == {"user": 5, "item": 0}


def test_one_pull_reads_a_whole_table_and_some_rows_of_another(client, job):
    tensors = {"item": Rows([9, -9, 9], [1, 2, 4])}
    _, pulled = client.push_pull(
        job, None, 0, None, tensors, ["item", "user"], rows={"user": [[7]]}
    )
    assert_rows(pulled["item"], [-9, 9], np.array([2.0, 5.0]))
    assert pulled["user"].tolist() == [[[6, 7]]]
    assert list(client.pull(job, rows={"item": []}).arrays) == ["bias", "item"]


def test_into_takes_only_named_rows(client, job):
    into = {"user": np.zeros((5, 2), np.float32)}
    with pytest.raises(ValueError, match="'user' into an array.*`rows`"):
        client.push_pull(job, None, 0, None, {"bias": BIAS}, into)
    assert client.pull(job, None, into, rows={"user": IDS}).round == 0
    assert into["user"].tolist() == VALUES.tolist()


def test_many_rows_are_loaded_and_pulled_in_pieces():
    random = np.random.default_rng(0)
    ids = np.unique(random.integers(-(2**63), 2**63, 30_000))
    values = random.normal(size=(len(ids), 3))
    order = random.permutation(len(ids))
    with (
        harness.checked_server(max_body_bytes=100_001) as server,
        gradfold.connect(server.address) as client,
    ):
        initial = {"t": Rows(ids[order], values[order])}
        job = client.create_job("job", [Node("t", (None, 3), "f64")], 1, initial=initial)
        assert_rows(client.pull(job)["t"], ids, values)


@pytest.mark.parametrize(
    "ids",
    [
        [2**64 - 5, 7],
        (-5, np.int8(7)),
        [2**64 - 5, np.int64(7)],
        np.array([2**64 - 5, 7], np.uint64),
        np.array([-5, 7], np.int32),
        np.array([-5, 7], ">i8"),
        np.array([2**64 - 5, 7], object),
        np.array([-5, 0, 7])[::2],
    ],
)
def test_ids_of_any_type_name_the_rows_with_their_64_bits(client, job, ids):
    _, pulled = client.push_pull(job, None, 0, None, {"user": ones(ids)}, rows={"user": ids})
    assert pulled["user"].tolist() == [[3, 4], [7, 8]]
    assert client.pull(job)["user"].ids.tolist() == IDS


@pytest.mark.parametrize(
    "ids, error, words",
    [
        ([2**64], ValueError, "more than 64 bits"),
        ([-(2**63) - 1], ValueError, "more than 64 bits"),
        ([1, 2.0], TypeError, "integers, not float"),
        (np.ones(1), TypeError, "integers, not float64"),
        (["alice"], TypeError, "integers"),
        ([None], TypeError, "integers"),
    ],
)
def test_other_ids_are_refused(client, job, ids, error, words):
    with pytest.raises(error, match=words):
        push(client, job, {"user": ones(ids)})
    with pytest.raises(error, match=words):
        client.pull(job, rows={"user": ids})


# -- First values --


def test_first_values_depend_only_on_the_seed_the_name_the_id_and_the_column(client, name):
    def first_values(job_name, table, seed, length=None):
        node = Node(table, (length, 50), rows=8, init=Uniform(-1, 3, seed))
        others = [Node("other", (1,))] if length else []
        job = client.create_job(f"{name}-{job_name}", [*others, node], 1, initial={})
        values = client.pull(job, rows={table: np.arange(200)})[table]
        assert not any(client.describe(job).stored_rows.values())
        push(client, job, {table: Rows([9, 3], np.zeros((2, 50), np.float32))})
        assert np.array_equal(client.pull(job, rows={table: [3, 9]})[table], values[[3, 9]])
        return values

    values = first_values("raw", "t", 1)
    assert -1 <= values.min() < -0.99 and 2.99 < values.max() <= 3
    assert abs(values.mean() - 1) < 0.05 and len(np.unique(values)) > 9_900
    assert np.array_equal(first_values("fixed", "t", 1, length=200), values)
    for other in first_values("seed", "t", 2), first_values("name", "u", 1):
        assert len(np.intersect1d(other, values)) < 50  # so the rows are not merely shifted


@pytest.mark.parametrize(
    "initial, error, words",
    [
        ({"user": VALUES}, gradfold.ShapeMismatch, r"'user'.*Rows\(ids, values\)"),
        ({"bias": Rows([0], [1])}, gradfold.ShapeMismatch, "'bias' has Rows"),
        ({"user": Rows([1], VALUES)}, gradfold.ShapeMismatch, "need values of the shape"),
        ({"user": ones([4, 5, 4])}, gradfold.InvalidArgument, "twice|distinct"),
        ({"item": Rows([1, 2, 3, 4], [0, 0, 0, 0])}, gradfold.Error, "capacity"),
        ({"item": Rows([1], [np.inf])}, gradfold.NonFinite, "initial"),
    ],
)
def test_wrong_initial_rows_leave_no_job(client, name, initial, error, words):
    with pytest.raises(error, match=words):
        client.create_job(name, NODES, 1, initial=initial)
    assert name not in client.jobs()


@pytest.mark.parametrize(
    "shape, options, error, words",
    [
        ((2, None), {}, ValueError, "only the first dimension"),
        ((9, 2), {"capacity": 9}, ValueError, r"such as \(None, 2\)"),
        ((None, 2), {"capacity": 0}, ValueError, "capacity is 0"),
        ((None, 2), {"init": 0.01}, TypeError, "gradfold.Uniform"),
        ((None, 2), {"init": Uniform(1, -1)}, gradfold.InvalidArgument, "init"),
        ((None, 2), {"init": Uniform(0, np.inf)}, gradfold.InvalidArgument, "init"),
        ((None, 2), {"init": Uniform(-np.inf, 0)}, gradfold.InvalidArgument, "init"),
        ((None, 2**28), {}, gradfold.ResourceExhausted, "a row has at most"),
        ((9, 2), {"init": Uniform(0, 1)}, gradfold.InvalidArgument, "table"),
        ((2**62, 0), {"rows": 1, "optimizer": ROWWISE}, gradfold.InvalidArgument, "elements"),
    ],
)
def test_a_wrong_table_is_refused(client, name, shape, options, error, words):
    with pytest.raises(error, match=words):
        client.create_job(name, [Node("t", shape, **options)], 1, initial={})


def test_no_node_has_the_name_that_an_export_gives_to_ids(client, name):
    tables = [Node("user.age", (None, 2)), Node("user", (None, 2))]
    with pytest.raises(gradfold.InvalidArgument, match="ids of the table 'user'"):
        client.create_job(name, [*tables, Node("user.ids", (2,))], 1, initial={})
    others = [Node("item.ids", (2,)), Node(".ids", (2,))]
    assert client.create_job(name, tables + others, 1, initial={}).created


def test_a_node_among_arrays_is_refused_with_the_remedy(client, name):
    with pytest.raises(TypeError, match="'user'.*Give a list"):
        client.create_job(name, {"user": NODES[0], "bias": BIAS}, 1, initial={})


# -- Limits and growth --


def test_a_push_beyond_the_capacity_is_refused_whole(client, job):
    push(client, job, {"item": Rows([1, 2], [1, 1])})
    with pytest.raises(gradfold.ResourceExhausted, match="'item'.*capacity"):
        push(client, job, {"user": ones([1]), "bias": BIAS, "item": Rows([2, 3, 4], [1, 1, 1])})
    push(client, job, {"item": Rows([5, 1, 5, 5], [1, 1, 1, 1])})  # the refusal has claimed no row
    pulled = client.pull(job)
    assert_rows(pulled["item"], [1, 2, 5], np.array([2.0, 1.0, 3.0]))
    assert_rows(pulled["user"], IDS, VALUES)
    assert (pulled.round, pulled["bias"].tolist()) == (2, [1, 2, 3])


def test_the_pushes_of_an_open_round_share_the_capacity(client, name):
    job = client.create_job(name, [Node("t", (None, 2), capacity=3)], 2, initial={})
    client.push(job, 1, 0, 0, {"t": ones([1, 2])}, final=True)
    with pytest.raises(gradfold.ResourceExhausted):
        client.push(job, 1, 1, 0, {"t": ones([3, 4])}, final=True)
    client.push(job, 1, 1, 0, {"t": ones([2, 3])}, final=True)
    assert client.pull(job)["t"].values[:, 0].tolist() == [1, 2, 1]


def test_a_full_server_refuses_new_rows_and_still_trains_the_stored_ones(tmp_path):
    node, count = Node("t", (None, 256), rows=256, optimizer=optim.SGD(1, momentum=0.5)), 256
    with (
        harness.checked_server(memory="32MiB", state_dir=tmp_path / "state") as server,
        gradfold.connect(server.address) as client,
    ):
        job = client.create_job("job", [node], 1, initial={})
        with pytest.raises(gradfold.ResourceExhausted, match="memory"):
            for stored in range(0, 2**15, count):  # twice the server's memory
                push(client, job, {"t": ones(np.arange(stored, stored + count), 256)})
        assert stored >= 2**12
        harness.restart(server)
        assert "reserved more than --memory" not in server.log()
        push(client, job, {"t": ones([0], 256)})
        pulled = client.pull(job, rows={"t": [0, stored - 1, stored]})
        assert pulled["t"][:, 0].tolist() == [-2.5, -1, 0]
        assert client.describe(job).stored_rows == {"t": stored}


def test_a_job_grows_durably_and_workers_with_the_older_values_continue(tmp_path):
    def create(client, workers, **sizes):
        node = Node("t", (None, 2), optimizer=optim.SGD(1, momentum=0.5), **sizes)
        return client.create_job("job", [node], workers, quorum=1, initial={})

    with (
        harness.checked_server(state_dir=tmp_path / "state") as server,
        gradfold.connect(server.address) as old,
        gradfold.connect(server.address) as new,
    ):
        small = create(old, 1, capacity=2, rows=2)
        push(old, small, {"t": ones([1, 2])})
        assert create(new, 3, capacity=4, rows=8).version == 1
        harness.restart(server)
        push(old, small, {"t": ones([1, 3])}, worker=2)
        push(old, "job", {"t": ones([4])}, worker=1)
        assert not create(old, 1, capacity=2, rows=2).created
        harness.restart(server)
        job = old.describe("job")
        assert (job.world_size, job.nodes[0].capacity, job.nodes[0].rows) == (3, 4, 8)
        assert new.pull("job")["t"].values[:, 0].tolist() == [-2.5, -1, -1, -1]
        with pytest.raises(gradfold.ResourceExhausted):
            push(old, job, {"t": ones([5])})


def test_a_synchronous_job_does_not_take_more_workers(client, name):
    client.create_job(name, NODES, 2, initial={})
    with pytest.raises(gradfold.AlreadyExists, match="import"):
        client.create_job(name, NODES, 3, initial={})
