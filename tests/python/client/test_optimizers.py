# Tests gradfold/optim.py, _client/optimizers.py, _util/numbers.py, fold/update.c.
# Tests rounds/optimizer_check.c.
"""The server's optimizers: their bits, their learning rates, and their refusals."""

import hashlib

import harness
import numpy as np
import pytest
from optimizer_oracle import Contribution, Table
from proxy import Proxy
from server import wait_until

import gradfold
from gradfold import Node, Rows, Uniform, optim

WIDTH, WORKERS = 11, 3  # a row is longer than a vector, and no multiple of one
OF_JOB = optim.Adam(0.02, (0.8, 0.9), 1e-3, 0.1)
OPTIMIZERS = [
    None,
    optim.SGD(0.1),
    optim.SGD(0.1, 0.9, weight_decay=0.01),
    optim.SGD(0.1, 0.5, nesterov=True),
    optim.Adagrad(0.1),
    optim.Adagrad(0.1, weight_decay=0.1, initial_accumulator_value=0.3, eps=0.01),
    optim.Adagrad(0.1, weight_decay=0.1, rowwise=True),
    optim.AdamW(0.01, weight_decay=0.3),
    optim.Add(),
    optim.Replace(),
]
IDS = {"dense": [0], "fixed": [0, 1, 2, 3, 4], "raw": [-(2**63), -1, 0, 2**32, 2**63 - 1]}
NESTEROV, ROWWISE = optim.SGD(1, 0.5, nesterov=True), optim.Adagrad(rowwise=True)
ONE = {"w": np.ones(1, np.float32)}


def all_nodes(dtype):
    init = Uniform(-1, 1, seed=3)
    for i, optimizer in enumerate(OPTIMIZERS):
        if not getattr(optimizer, "rowwise", False):
            yield Node(f"dense.{i}", (WIDTH,), dtype, optimizer=optimizer)
        yield Node(f"fixed.{i}", (5, WIDTH), dtype, rows=2, init=init, optimizer=optimizer)
        yield Node(f"raw.{i}", (None, WIDTH), dtype, rows=2, init=init, optimizer=optimizer)


def ids_of(node):
    return IDS[node.name.partition(".")[0]]


def all_rows(client, job):
    """Returns the rows of each node by their ids, including those that are not stored."""
    pulled = client.pull(job, rows={node.name: ids_of(node) for node in job.nodes if node.rows})
    return {
        node.name: dict(zip(ids_of(node), pulled[node.name].reshape(-1, WIDTH)))
        for node in job.nodes
    }


def as_bytes(rows_of_nodes):
    return {(name, i): row.tobytes() for name, rows in rows_of_nodes for i, row in rows.items()}


def draw_push(random, nodes, dtype):
    """Returns the arguments of a push, and its contribution to each node."""
    weight = int(random.integers(1, 6))
    lr = [None, random.random() / 8, {}][random.integers(3)]
    share = random.choice([0, 0.5, 0.5, 1])  # of the nodes
    tensors, contributions = {}, {}
    for node in nodes:
        if random.random() >= share:
            continue
        ids = random.choice(ids_of(node), random.integers(4)).tolist() if node.rows else [0]
        shape = len(ids), WIDTH
        values = (random.normal(size=shape) * 2.0 ** random.integers(-9, 9, shape)).astype(dtype)
        tensors[node.name] = Rows(ids, values) if node.rows else values[0]
        rate = lr if isinstance(lr, float) and node.optimizer is None else None
        if isinstance(lr, dict) and hasattr(node.optimizer or OF_JOB, "lr") and len(tensors) % 2:
            rate = lr[node.name] = random.random() / 8
        contributions[node.name] = Contribution(ids, values, weight, rate)
    return {"tensors": tensors, "weight": weight, "lr": lr}, contributions


@pytest.mark.parametrize(
    "dtype, reduction",
    [("float32", None), ("float64", None), ("float32", "sum"), ("float64", "mean")],
)
def test_each_version_has_the_bits_of_the_oracle_despite_kills(tmp_path, dtype, reduction):
    random = np.random.default_rng(list(f"{dtype}{reduction}".encode()))
    nodes = list(all_nodes(dtype))
    initial = {
        node.name: random.normal(size=WIDTH).astype(dtype) for node in nodes if not node.rows
    }
    with (
        harness.checked_server(state_dir=tmp_path / "state") as server,
        gradfold.connect(server.address) as client,
    ):
        job = client.create_job(
            "job", nodes, WORKERS, initial=initial, optimizer=OF_JOB, reduction=reduction
        )
        first = all_rows(client, job)
        oracle = {n.name: Table(n.optimizer or OF_JOB, reduction, first[n.name]) for n in nodes}
        kills = random.choice(10 * WORKERS, 3, replace=False)
        for round in range(1, 11):
            pushes = [draw_push(random, nodes, dtype) for _ in range(WORKERS)]
            for worker in random.permutation(WORKERS).tolist():
                client.push(job, round, worker, 0, final=True, **pushes[worker][0])
                if (round - 1) * WORKERS + worker in kills:
                    harness.restart(server)
            weight = sum(push["weight"] for push, contributions in pushes if contributions)
            for key, table in oracle.items():
                table.apply([given[key] for _, given in pushes if key in given], weight)
            expected = as_bytes((key, table.rows) for key, table in oracle.items())
            got = as_bytes(all_rows(client, job).items())
            assert not [key for key in expected if got[key] != expected[key]], f"round {round}"
        stored = {key: len(table.named) for key, table in oracle.items() if key.startswith("raw")}
        assert client.describe(job).stored_rows == stored


@pytest.mark.parametrize(
    "dtype, digest", [("float32", "b3fd6ef58ebf8b3e"), ("float64", "7d28428234a680fb")]
)
def test_the_formulas_and_first_values_have_the_bits_of_their_first_release(
    client, name, dtype, digest
):
    """Never change these digests: a restart replays the pushes that older releases have stored."""
    nodes = list(all_nodes(dtype))
    job = client.create_job(name, nodes, 1, initial={}, optimizer=OF_JOB)
    for step in range(1, 6):
        values = ((np.arange(5 * WIDTH) * step % 17 - 8) / 7).astype(dtype).reshape(5, WIDTH)
        tensors = {n.name: Rows(ids_of(n), values) if n.rows else values[0] for n in nodes}
        client.push(job, step, 0, 0, tensors, final=True)
    rows = as_bytes(all_rows(client, job).items())
    assert hashlib.sha256(b"".join(rows.values())).hexdigest()[:16] == digest


def test_a_job_describes_its_optimizers_and_can_be_joined_with_them(client, name):
    nodes = tuple(all_nodes("f32"))
    created = client.create_job(name, nodes, 1, initial={}, optimizer=OF_JOB)
    job = client.describe(name)
    assert (job.nodes, job.optimizer, job.reduction) == (nodes, OF_JOB, None)
    assert (created.optimizer, created.reduction) == (OF_JOB, None)
    rules = {"optimizer": job.optimizer, "reduction": job.reduction}
    assert not client.create_job(name, job.nodes, 1, initial={}, **rules).created
    with pytest.raises(gradfold.AlreadyExists, match="import"):
        client.create_job(name, nodes, 1, initial={}, optimizer=optim.Adam())
    adding = client.create_job(f"{name}-adds", ONE, 1, initial={})
    assert (adding.optimizer, adding.reduction) == (optim.Add(), "sum")
    assert client.create_job(f"{name}-sums", ONE, 1).optimizer is None


def test_numbers_of_numpy_and_lists_give_equal_optimizers():
    given = optim.Adam(np.float32(0.5), [np.array(0.25), 0], eps=1)
    assert given == optim.Adam(0.5, (0.25, 0.0), 1.0) and hash(given)
    with pytest.raises(TypeError, match="lr of SGD is '1e-3', but must be a number"):
        optim.SGD("1e-3")  # as PyYAML reads it
    with pytest.raises(TypeError, match="betas of AdamW .* two numbers"):
        optim.AdamW(betas=0.9)


# -- Learning rates --


@pytest.mark.parametrize("call", ["push", "push_pull", "push_async", "push_pull_async"])
def test_each_kind_of_push_takes_rates(client, name, call):
    ones = {"layer": {"dense/kernel": np.ones(1)}, "bias": np.ones(1)}
    job = client.create_job(name, ones, 1, initial={}, optimizer=optim.SGD(1))
    expected = np.zeros(2)
    for lr, rates in [
        (np.float32(0.5), [0.5, 0.5]),
        (0, [0, 0]),
        (None, [1, 1]),
        ({}, [1, 1]),
        ({"bias": np.array(4)}, [1, 4]),
        ({1: 2, "layer.dense/kernel": 8}, [8, 2]),
        ({"layer": {"dense/kernel": 16}}, [16, 1]),
    ]:
        result = getattr(client, call)(job, None, 0, None, ones, final=True, lr=lr)
        if call.endswith("async"):
            result.wait()
        expected -= rates
        pulled = client.pull(job)
        assert [pulled["layer"]["dense/kernel"][0], pulled["bias"][0]] == expected.tolist()


@pytest.mark.parametrize(
    "lr, error, words",
    [
        (0.1, gradfold.InvalidArgument, "rate"),  # the job only adds
        ({"count": 0.1}, gradfold.InvalidArgument, "rate"),
        ({"w": -0.1}, gradfold.InvalidArgument, "'w': lr is"),
        ({"w": np.nan}, gradfold.InvalidArgument, "'w': lr is"),
        ({"w": 2.0**21}, gradfold.InvalidArgument, "'w': lr is"),
        ({"w": 0.1, 0: 0.2}, gradfold.InvalidArgument, "rate"),
        ({"v": 0.1}, gradfold.UnknownNode, "'v'"),
        ([0.1], TypeError, r"lr is \[0.1\], but must be a number"),
        ({"w": np.ones(2)}, TypeError, "must be a number"),
    ],
)
def test_a_push_with_a_bad_rate_changes_nothing(client, name, lr, error, words):
    nodes = [Node("w", (1,), optimizer=optim.SGD()), Node("count", (), "f64")]
    job = client.create_job(name, nodes, 1, initial={})
    with pytest.raises(error, match=words):
        client.push(job, None, 0, None, ONE, final=True, lr=lr)
    assert client.pull(job).round == 0


def test_a_numbered_push_is_repeated_only_with_its_rate(client, name):
    job = client.create_job(name, ONE, 2, initial={}, optimizer=optim.SGD())
    client.push(job, 1, 0, 0, ONE, final=True, lr=0.5)
    assert client.push(job, 1, 0, 0, ONE, final=True, lr=0.5).duplicate
    for other in 0.25, None:
        with pytest.raises(gradfold.Conflict):
            client.push(job, 1, 0, 0, ONE, final=True, lr=other)


@pytest.mark.parametrize("second_rate, expected", [(1, -1), (2, -3)])
def test_a_retry_counts_once_only_with_the_same_rate(running, client, name, second_rate, expected):
    with (
        Proxy(running.address) as proxy,
        gradfold.connect(proxy.address, shared_memory=False) as proxied,
    ):
        job = proxied.create_job(name, ONE, 1, initial={}, optimizer=optim.SGD())
        proxy.is_deaf = True
        with pytest.raises(gradfold.DeadlineExceeded):
            proxied.push(job, None, 0, None, ONE, final=True, lr=1, timeout=0.2)
        wait_until(lambda: client.pull(job).round == 1, "the push")
        proxy.is_deaf = False
        proxy.cut_all()
        proxied.push(job, None, 0, None, ONE, final=True, lr=second_rate)
        assert proxied.pull(job)["w"][0] == expected


# -- Refusals --


@pytest.mark.parametrize(
    "optimizer, error, words",
    [
        (optim.SGD(-0.1), gradfold.InvalidArgument, "lr"),
        (optim.SGD(np.nan), gradfold.InvalidArgument, "lr"),
        (optim.SGD(momentum=-1), gradfold.InvalidArgument, "momentum"),
        (optim.SGD(nesterov=True), gradfold.InvalidArgument, "momentum"),
        (optim.Adagrad(eps=0), gradfold.InvalidArgument, "eps"),
        (optim.Adagrad(initial_accumulator_value=-1), gradfold.InvalidArgument, "initial_acc"),
        (optim.Adagrad(rowwise=True), gradfold.InvalidArgument, "rowwise"),
        (optim.Adam(betas=(0.9, 1)), gradfold.InvalidArgument, "beta2"),
        (optim.Adam(betas=(-0.1, 0.9)), gradfold.InvalidArgument, "beta1"),
        (optim.AdamW(weight_decay=np.inf), gradfold.InvalidArgument, "weight_decay"),
        (optim.Adam, TypeError, "Use an instance"),
        ("adam", TypeError, "gradfold.optim"),
    ],
)
def test_a_bad_optimizer_leaves_no_job(client, name, optimizer, error, words):
    with pytest.raises(error, match=words):
        client.create_job(name, ONE, 1, initial=ONE, optimizer=optimizer)
    with pytest.raises(error, match=words):
        client.create_job(name, [Node("w", (1,), optimizer=optimizer)], 1, initial=ONE)
    assert name not in client.jobs()


def create_table(client, name, of_job=None, reduction=None, height=4, **options):
    node = Node("t", (height, 2), rows=2, **options)
    rules = {"reduction": reduction} if reduction else {}
    return client.create_job(name, [node], 1, initial={}, optimizer=of_job, **rules)


@pytest.mark.parametrize(
    "first, second, words",
    [
        ({"of_job": optim.SGD()}, {}, "the optimizer is SGD, not Add"),
        ({"of_job": optim.SGD(1)}, {"of_job": optim.SGD(2)}, "lr is 1, not 2 .a push can"),
        ({"optimizer": optim.SGD(1, 0.5)}, {"optimizer": optim.SGD(1)}, "momentum is 0.5, not 0"),
        ({"of_job": NESTEROV}, {"of_job": optim.SGD(1, 0.5)}, "nesterov is on"),
        ({"of_job": optim.SGD(1, 0.5)}, {"of_job": NESTEROV}, "nesterov is off"),
        ({"of_job": ROWWISE}, {"of_job": optim.Adagrad()}, "rowwise is on"),
        ({"optimizer": optim.Adagrad()}, {"optimizer": ROWWISE}, "rowwise is off"),
        ({"optimizer": ROWWISE}, {}, "node 0: it has an optimizer of its own"),
        ({}, {"optimizer": ROWWISE}, "node 0: it has no optimizer of its own"),
        ({"height": None}, {"height": 0}, "it takes raw ids"),
        ({"height": 0}, {"height": None}, "it takes no raw ids"),
        ({}, {"init": Uniform(0, 1)}, "it has no init"),
        ({"init": Uniform(0, 1, seed=3)}, {}, r"init is Uniform\(0, 1, seed=3\)"),
        ({"init": Uniform(0, 1)}, {"init": Uniform(-1, 1)}, "init is Uniform"),
        ({"init": Uniform(0, 1)}, {"init": Uniform(0, 2)}, "init is Uniform"),
        ({"init": Uniform(0, 1)}, {"init": Uniform(0, 1, seed=9)}, "init is Uniform"),
        ({"of_job": ROWWISE}, {"of_job": ROWWISE, "reduction": "sum"}, "without reduction"),
        ({"of_job": ROWWISE, "reduction": "sum"}, {"of_job": ROWWISE}, "with reduction"),
    ],
)
def test_a_different_optimizer_or_table_is_refused_and_named(client, name, first, second, words):
    assert create_table(client, name, **first).created
    with pytest.raises(gradfold.AlreadyExists, match=words):
        create_table(client, name, **second)
    assert not create_table(client, name, **first).created


def test_an_optimizer_needs_held_weights(client, name):
    with pytest.raises(gradfold.InvalidArgument, match="initial"):
        client.create_job(name, ONE, 1, optimizer=optim.SGD())


@pytest.mark.parametrize("optimizer", [optim.SGD(2.0**20), optim.Adagrad(), optim.AdamW()])
@pytest.mark.parametrize("shape", [(1, 2), (None, 2)])
def test_an_overflow_keeps_its_weight_and_stops_the_job(client, name, optimizer, shape):
    def leaf(*values):
        array = np.array([values], np.float32)
        return array if shape[0] else Rows([7], array)

    job = client.create_job(
        name, [Node("w", shape)], 1, initial={"w": leaf(5, 5)}, optimizer=optimizer
    )
    _, pulled = client.push_pull(job, 1, 0, 0, {"w": leaf(3e38, 1)})
    [[kept, updated]] = pulled["w"] if shape[0] else pulled["w"].values
    assert kept == 5 and -np.inf < updated < 5
    with pytest.raises(gradfold.OutOfRange, match="'w'"):
        client.push(job, 2, 0, 0, {"w": leaf(1, 1)}, final=True)
