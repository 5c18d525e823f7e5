# Tests lib/shares.c, lib/spread_job.c, lib/spread_op.c, lib/spread_pull.c, lib/spread_push.c.
"""Jobs that are spread over several servers. One server with the same pushes is the oracle."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from harness import checked_server, list_of, restart
from proxy import Proxy
from server import Server, wait_until

import gradfold
from gradfold import Node

MIB = 1 << 20


def model(value):
    shapes = {"table": (300, 1024), "layer": (140_001,), "bias": (7,)}
    return {name: np.full(shape, value, np.float32) for name, shape in shapes.items()}


def values(sums):
    return np.unique(np.concatenate([a.reshape(-1) for a in sums.arrays.values()])).tolist()


def jobs_on(some):
    with gradfold.connect(list_of(some)) as client:
        return client.jobs()


@pytest.fixture
def pool(servers):
    with gradfold.connect(list_of(servers[:3])) as client:
        yield client


@pytest.fixture
def job(pool, name):
    return pool.create_job(name, model(0), 2, spread=True)


def push_half(servers, job, round, worker, value):
    """A worker fails while the second server gets only the beginning of its pieces."""
    with Proxy(servers[1].address) as proxy:
        address = f"{list_of(servers[:1])},{proxy.address},{list_of(servers[2:3])}"
        with contextlib.suppress(KeyboardInterrupt), gradfold.connect(address) as client:
            client.describe(job.name)
            proxy.stall_after(1000)
            exchange = client.push_pull_async(job, round, worker, 0, model(value))
            wait_until(proxy.is_stalled, "the stall")
            wait_until(lambda: pool_has_pieces(servers, job, round, worker), "a piece")
            exchange.cancel()
            raise KeyboardInterrupt


def pool_has_pieces(servers, job, round, worker):
    with gradfold.connect(list_of(servers[:3])) as client:
        state = client.describe(job.name).rounds[-1]
    whole = sum(array.nbytes for array in model(0).values())
    assert state.round == round and worker not in state.final_workers
    return state.bytes > whole * len(state.final_workers) + 16_000


# -- The same results as one server --


def random_nodes(random, is_exact):
    dtypes = ["f32", "f32", "f64", "f16", "i32", "i64"] + ["i8_block", "i4_block"] * is_exact
    nodes = []
    for i in range(random.integers(1, 12)):
        size = int(random.choice([0, 1, 5, 2048, 4097, 50_000, 300_001]))
        shape = () if size == 1 else (size,) if size % 2 else (2, size // 2)
        nodes.append(Node(f"n{i}", shape, random.choice(dtypes), bool(random.random() > 0.1)))
    return nodes


def random_tensor(random, node):
    numbers = random.standard_normal(node.shape) * 10.0 ** random.integers(-3, 2, node.shape)
    narrower = {"f32": ["f16", "i8_block", "i4_block"], "f64": ["f32"], "i64": ["i32"]}
    dtype = random.choice([node.dtype, *narrower.get(node.dtype, [])])
    if dtype.endswith("block"):
        return gradfold.quantize(np.asarray(numbers, np.float32), dtype=dtype)
    return np.asarray(numbers).astype(dtype[0] + str(int(dtype[1:]) // 8))


def bits(sums):
    plain = {
        key: gradfold.dequantize(array) if isinstance(array, gradfold.Quantized) else array
        for key, array in sums.arrays.items()
    }
    arrays = {key: (array.shape, array.dtype, array.tobytes()) for key, array in plain.items()}
    return sums.round, arrays, dict(sums.contributions), dict(sums.weights)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("seed", range(12))
def test_sums_have_the_bits_of_one_server(servers, client, name, seed):
    random = np.random.default_rng(seed)
    is_exact = seed % 4 != 3
    nodes = random_nodes(random, is_exact)
    rules = {
        "reduction": ["sum", "mean"][seed % 2],
        "accumulation": "exact" if is_exact else "in_order",
        "error_feedback": is_exact and seed % 3 == 0,
    }
    with gradfold.connect(list_of(servers[: 1 + seed % 4])) as pool:
        whole = client.create_job(f"{name}.whole", nodes, 3, **rules)
        spread = pool.create_job(name, nodes, 3, spread=True, **rules)
        assert pool.describe(name).nodes == tuple(nodes)
        for round in range(3):
            for worker in range(3):
                chosen = [node for node in nodes if worker == 0 or random.random() < 0.8]
                random.shuffle(chosen)
                tensors = {node.name: random_tensor(random, node) for node in chosen}
                options = {"weight": int(random.integers(1, 9)) if is_exact else 1, "final": True}
                expected = client.push(whole, round, worker, 0, tensors, **options)
                if worker == 2:
                    pushed, sums = pool.push_pull(spread, round, worker, 0, tensors, **options)
                else:
                    pushed = pool.push_async(spread, round, worker, 0, tensors, **options).wait()
                assert pushed == expected
            assert bits(sums) == bits(client.pull(whole, round)) == bits(pool.pull(spread))
            some = [node.name for node in nodes[::2]]
            with pool.pull_view(spread, round, some) as view:
                assert bits(view) == bits(client.pull(whole, round, some))


def test_a_job_is_described_as_one(pool, job):
    assert (job.spread, job.n_servers, job.retain_rounds, job.created) == (True, 3, 2, True)
    assert not pool.create_job(job.name, model(0), 2, spread=True).created
    pool.push(job, 0, 1, 0, model(1), final=True)
    [state] = pool.describe(job.name).rounds
    assert (state.state, state.final_workers, state.pushes) == ("open", (1,), 1)
    assert pool.jobs().count(job.name) == 1


def test_a_client_that_has_only_the_job_uses_all_servers(servers, job):
    with gradfold.connect(list_of(servers[:3])) as other:
        other.push_async(job, 0, 0, 0, model(1), final=True).wait()
    with gradfold.connect(list_of(servers[:3])) as other:
        other.close_round(job.name, 0)
        assert values(other.pull(job.name)) == [1]


def test_sums_may_replace_the_gradient_also_in_a_repeated_push(pool, job):
    pool.push(job, 0, 0, 0, model(1), final=True)
    for is_repeated in False, True:
        arrays = model(2)
        pushed, sums = pool.push_pull(job, 0, 1, 0, arrays, arrays)
        assert (pushed.duplicate, values(sums)) == (is_repeated, [3])


def test_asynchronous_calls_of_several_rounds_keep_their_order(pool, name):
    job = pool.create_job(name, model(0), 2, spread=True, retain_rounds=8)
    arrays, pulls = model(0), []
    for round in range(6):
        for worker in range(2):
            for array in arrays.values():
                array.fill(round + worker)
            pool.push_async(job, round, worker, 0, arrays, final=True)
        pulls.append(pool.pull_async(job, None if round == 5 else round))
    assert [values(pull.wait()) for pull in pulls] == [[2 * round + 1] for round in range(6)]


def test_closing_and_ending_do_not_overtake_an_asynchronous_push(servers, name):
    ones = {"w": np.ones(MIB, np.float32)}
    with Proxy(servers[0].address) as proxy:
        with gradfold.connect(f"{proxy.address},{list_of(servers[1:2])}") as client:
            job = client.create_job(name, ones, 2, spread=True)
            client.push_async(job, 0, 0, 0, ones, final=True)
            client.close_round(job, 0)
            assert values(client.pull(job, 0)) == [1]
            proxy.stall_after(0)
            client.push_async(job, 1, 0, 0, ones, final=True)
            with pytest.raises(gradfold.DeadlineExceeded, match="earlier push"):
                client.end_job(name, timeout=0.05)
            proxy.release()
            client.end_job(name)


def test_workers_exchange_while_connections_are_cut(servers, name):
    with contextlib.ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(one.address, cut=MIB // 2)) for one in servers[:3]]

        def work(worker):
            with gradfold.connect(",".join(proxy.address for proxy in proxies)) as client:
                job = client.create_job(name, {"w": np.zeros(MIB // 2, "f4")}, 2, spread=True)
                for round in range(3):
                    noise = np.random.default_rng(round).integers(0, 1 << 20, MIB // 2).astype("f4")
                    _, sums = client.push_pull(job, round, worker, 0, {"w": noise + worker})
                    np.testing.assert_array_equal(sums["w"], 2 * noise + 1)

        list(ThreadPoolExecutor(2).map(work, range(2)))
        assert all(proxy.connections > 2 for proxy in proxies)


@pytest.mark.slow
@pytest.mark.ci
def test_an_exchange_ends_wherever_its_timeout_strikes(pool, job):
    """The pulls time out first, and their end finds answers to pieces, or pieces that are late."""
    arrays = model(1)
    for round in range(150):
        exchange = pool.push_pull_async(job, round, 0, 0, arrays, timeout=(1 + round % 8) / 1000)
        wait_until(lambda one=exchange: one.done, "the end of the exchange", pause=0.001)
        with pytest.raises(gradfold.DeadlineExceeded):
            exchange.wait()
        pool.push(job, round, 0, 0, arrays, final=True)
        assert values(pool.push_pull(job, round, 1, 0, {})[1]) == [1]


def test_the_first_sums_return_before_the_last_pieces_leave(servers, name):
    noise = np.random.default_rng(0).random(MIB, np.float32) + 1
    with Proxy(servers[0].address) as proxy, gradfold.connect(proxy.address) as client:
        job, sums = client.create_job(name, {"w": noise}, 1, spread=True), np.zeros_like(noise)
        proxy.stall_after(noise.nbytes // 2)
        exchange = client.push_pull_async(job, 0, 0, 0, {"w": noise}, {"w": sums})
        wait_until(lambda: proxy.is_stalled() and sums[MIB // 4] != 0, "the first sums")
        assert sums[-1] == 0
        proxy.release()
        np.testing.assert_array_equal(exchange.wait()[1]["w"], noise)


# -- Pushes that are refused --


def with_nan(value):
    arrays = model(value)
    arrays["layer"][-1] = np.nan
    return arrays


@pytest.mark.parametrize(
    ("error", "words", "changes"),
    [
        (gradfold.NonFinite, "element 140000 .* 'layer'", {"tensors": with_nan(9)}),
        (gradfold.ShapeMismatch, "'bias'", {"tensors": model(9) | {"bias": np.ones(8, "f4")}}),
        (gradfold.DtypeMismatch, "'bias'", {"tensors": model(9) | {"bias": np.ones(7, "i4")}}),
        (gradfold.InvalidArgument, "must be final", {"final": False}),
        (gradfold.InvalidArgument, "Name the round", {"round": None}),
        (gradfold.InvalidArgument, "world_size", {"worker": 2}),
        (gradfold.InvalidArgument, "scalar", {"scalars": {"x" * 64: 1.0}}),
        (gradfold.FutureRound, "round 1 has not begun", {"round": 1}),
    ],
)
def test_a_refused_push_leaves_nothing(pool, job, error, words, changes):
    push = {"round": 0, "worker": 0, "sequence": 0, "tensors": model(9), "final": True}
    with pytest.raises((error, ValueError) if "scalars" in changes else error, match=words):
        pool.push(job, **push | changes)
    assert pool.describe(job.name).rounds[-1].bytes == 0


def test_a_round_that_has_begun_on_some_servers_only_takes_no_push(servers, pool, job):
    pool.push(job, 0, 0, 0, model(1), final=True)
    with Proxy(servers[1].address) as proxy:
        address = f"{list_of(servers[:1])},{proxy.address},{list_of(servers[2:3])}"
        with gradfold.connect(address) as slow:
            slow.describe(job.name)
            proxy.stall_after(0)
            push = slow.push_async(job, 0, 1, 0, {"bias": np.ones(7, "f4")}, final=True)
            wait_until(proxy.is_stalled, "the stall")
            with pytest.raises(gradfold.FutureRound):
                pool.push(job, 1, 0, 0, model(9), final=True)
            with pytest.raises(gradfold.FutureRound):
                pool.close_round(job, 1)
            proxy.release()
            push.wait()
    for worker in range(2):
        pool.push(job, 1, worker, 0, model(2), final=True)
    assert values(pool.pull(job, 1)) == [4]


def test_a_mean_needs_a_tensor_and_stamps_are_none(pool, name):
    job = pool.create_job(name, model(0), 2, reduction="mean", spread=True)
    for worker in range(2):
        pool.push(job, 0, worker, 0, final=True, weight=5)
    pool.close_round(job, 1)
    for round in range(2):
        with pytest.raises(gradfold.OutOfRange, match="no worker has pushed a tensor"):
            pool.pull(job, round)
    pool.push(job, 2, 0, 0, final=True)
    _, means = pool.push_pull(job, 2, 1, 0, {"bias": np.full(7, 3, "f4")}, weight=4)
    assert (means["bias"].tolist(), means.weights["bias"]) == ([3] * 7, 4)
    assert (means["table"].any(), means.contributions["table"]) == (False, 0)


def test_a_sum_that_overflows_is_refused_with_its_name(pool, job):
    pool.push(job, 0, 0, 0, model(1) | {"bias": np.full(7, 3e38, "f4")}, final=True)
    with pytest.raises(gradfold.OutOfRange, match="bias"):
        pool.push_pull(job, 0, 1, 0, model(1) | {"bias": np.full(7, 3e38, "f4")})
    assert values(pool.pull(job, 0, ["table"])) == [2]


# -- Workers that fail --


def test_a_restarted_worker_completes_its_push(servers, pool, job):
    pool.push(job, 0, 0, 0, model(1), final=True)
    push_half(servers, job, 0, 1, 10)
    with gradfold.connect(list_of(servers[:3])) as restarted:
        pushed, sums = restarted.push_pull(job, 0, 1, 0, model(10))
    assert (pushed.duplicate, values(sums), values(pool.pull(job, 0))) == (False, [11], [11])


@pytest.mark.parametrize("change", [{"tensors": model(100)}, {"weight": 2}, {"tensors": {}}])
def test_half_a_push_and_a_different_one_lose_the_round_for_all(servers, pool, job, change):
    pool.push(job, 0, 0, 0, model(1), final=True)
    push_half(servers, job, 0, 1, 10)
    with gradfold.connect(list_of(servers[:3])) as restarted:
        with pytest.raises(gradfold.Conflict, match="Pull that round"):
            restarted.push_pull(job, 0, 1, 0, **{"tensors": model(10)} | change)
        for client, nodes in (restarted, None), (pool, None), (pool, ["bias"]):
            with pytest.raises(gradfold.RoundLost, match="again in round 1"):
                client.pull(job, 0, nodes)
        pool.push(job, 1, 0, 0, model(2), final=True)
        assert values(restarted.push_pull(job, 1, 1, 0, model(3))[1]) == [5]


def test_closing_a_round_with_half_a_push_loses_it(servers, pool, job):
    push_half(servers, job, 0, 1, 10)
    pool.close_round(job, 0)
    with pytest.raises(gradfold.RoundLost):
        pool.pull(job, 0)


def test_a_whole_push_of_a_vanished_worker_counts_only_when_its_successor_pulls(servers, pool, job):
    with contextlib.suppress(KeyboardInterrupt), gradfold.connect(list_of(servers[:3])) as first:
        first.push_pull_async(job, 0, 1, 0, model(10))
        wait_until(lambda: pool.describe(job.name).rounds[0].final_workers == (1,), "the push")
        first.describe(job.name)  # follows the last pulls on their connections
        raise KeyboardInterrupt
    with gradfold.connect(list_of(servers[:3])) as restarted:
        with pytest.raises(gradfold.Conflict):
            restarted.push(job, 0, 1, 0, model(100), final=True)
        with pytest.raises(gradfold.DeadlineExceeded):
            pool.push_pull(job, 0, 0, 0, model(1), timeout=1)
        assert values(restarted.pull(job, 0)) == values(pool.pull(job, 0)) == [11]


def test_a_second_run_is_refused(servers, pool, job):
    pool.push(job, 0, 0, 0, model(1), final=True)
    with gradfold.connect(list_of(servers[:3])) as second, pytest.raises(gradfold.AlreadyExists):
        second.push(job, 0, 0, 0, model(7), final=True)
    assert values(pool.push_pull(job, 0, 1, 0, model(2))[1]) == [3]


def test_closing_the_client_ends_a_call_that_waits(servers, job):
    client = gradfold.connect(list_of(servers[:3]))
    client.push(job, 0, 0, 0, model(1), final=True)
    pull = client.pull_async(job, 0)
    threading.Timer(0.05, client.close).start()
    with pytest.raises(gradfold.Cancelled):
        pull.wait()


# -- Mistakes at the creation --


@pytest.mark.parametrize(
    ("words", "options"),
    [
        ("quorum", {"quorum": 1}),
        ("unless its quorum is 1", {"initial": model(1)}),
        ("expected", {"nodes": [Node("w", (4,), expected=2)]}),
        ("parts", {"name": gradfold.Part("some", "part", 1)}),
        ("error_feedback", {"error_feedback": True, "accumulation": "in_order"}),
    ],
)
def test_what_a_spread_job_cannot_do_is_refused(pool, name, words, options):
    with pytest.raises(gradfold.InvalidArgument, match=words):
        pool.create_job(**{"name": name, "nodes": model(0)} | options, world_size=2, spread=True)
    assert not {name, "some"} & set(pool.jobs())


@pytest.mark.parametrize("order", [(1, 0, 2), (1, 2, 0), (0, 1), (0, 1, 2, 3), (0, 1, 3), (2,)])
def test_another_list_is_refused_and_gets_no_share(servers, job, order):
    with gradfold.connect(list_of([servers[i] for i in order])) as other:
        error = gradfold.NotFound if order == (0, 1, 3) else gradfold.AlreadyExists
        with pytest.raises(error, match="list"):
            other.create_job(job.name, model(0), 2, spread=True)
        with pytest.raises((gradfold.InvalidArgument, gradfold.NotFound), match="list"):
            other.describe(job.name)
    assert job.name not in jobs_on(servers[3:])


def test_some_shares_cannot_be_deleted_or_ended_without_the_others(servers, pool, job):
    pool.push(job, 0, 0, 0, model(1), final=True)
    for some in servers[:1], servers[1:3]:
        with gradfold.connect(list_of(some)) as other:
            for call in other.delete_job, other.end_job:
                with pytest.raises(gradfold.InvalidArgument, match=f"this list has {len(some)}"):
                    call(job.name)
    with pytest.raises(gradfold.InvalidArgument, match="by its name"):
        pool.delete_job(job.part)
    assert values(pool.push_pull(job, 0, 1, 0, model(2))[1]) == [3]
    pool.end_job(job.name)
    pool.delete_job(job)
    assert job.name not in jobs_on(servers)


@pytest.mark.parametrize(
    ("words", "options"),
    [
        ("spread=True", {"spread": False}),
        ("retain_rounds is 2, not 5", {"retain_rounds": 5}),
        ("number of nodes is 3, not 1", {"nodes": {"w": np.zeros(4)}}),
        ("node 2: shape", {"nodes": model(0) | {"bias": np.zeros(8, "f4")}}),
    ],
)
def test_a_different_spec_is_refused_in_the_words_of_the_model(pool, job, words, options):
    with pytest.raises(gradfold.AlreadyExists, match=words):
        pool.create_job(job.name, **{"nodes": model(0), "spread": True} | options, world_size=2)


def test_a_plain_job_is_not_taken_for_a_share(servers, pool, name):
    pool.create_job(name, model(0), 2)
    with pytest.raises(gradfold.AlreadyExists, match="is not spread"):
        pool.create_job(name, model(0), 2, spread=True)
    assert sum(name in jobs_on([one]) for one in servers) == 1


@pytest.mark.parametrize("number", range(3))
def test_a_job_cannot_have_both_shares_and_parts(servers, pool, job, number):
    with pytest.raises(gradfold.AlreadyExists, match="cannot have parts"):
        pool.create_job(gradfold.Part(job.name, "more", number), model(0), 2)
    pool.delete_job(job)
    pool.create_job(gradfold.Part(job.name, "more", number), model(0), 2)
    with pytest.raises(gradfold.AlreadyExists, match="cannot have parts"):
        pool.create_job(job.name, model(0), 2, spread=True)
    assert sum(job.name in jobs_on([one]) for one in servers) == 1


def test_a_server_without_room_leaves_no_share_on_the_others(servers, name):
    nodes = {"w": np.zeros(4 * MIB, np.float32)}
    with Server("--memory", "16MiB") as small:
        for some in [small, *servers[:2]], [*servers[:2], small]:
            with gradfold.connect(list_of(some)) as client:
                with pytest.raises(gradfold.ResourceExhausted):
                    client.create_job(name, nodes, 2, spread=True)
                assert name not in client.jobs()


def test_a_job_that_is_too_large_for_one_server_of_a_list_is_told_about_spread():
    nodes = {"w": np.zeros(MIB, np.float32)}
    with Server("--memory", "16MiB") as first, Server("--memory", "16MiB") as second:
        with gradfold.connect(list_of([first, second])) as client:
            with pytest.raises(gradfold.ResourceExhausted, match="spread=True"):
                client.create_job("large", nodes, 2)
            assert client.create_job("large", nodes, 2, spread=True).n_servers == 2


@pytest.mark.slow
@pytest.mark.ci
def test_too_many_nodes_are_refused_and_the_limit_works(servers, name):
    nodes = [Node("", (1,))] * 30_001
    with gradfold.connect(list_of(servers[:1])) as client:
        with pytest.raises(gradfold.ResourceExhausted, match="at most 30000"):
            client.create_job(name, nodes, 1, spread=True)
        job = client.create_job(name, nodes[1:], 1, spread=True)
        _, sums = client.push_pull(
            job, 0, 0, 0, dict(enumerate(np.arange(30_000, dtype="f4")[:, None]))
        )
    assert sums[29_999] == 29_999


# -- Servers that fail --


def test_a_restart_loses_nothing_and_a_lost_directory_is_refused(tmp_path):
    with contextlib.ExitStack() as stack:
        some = [stack.enter_context(checked_server(state_dir=tmp_path / f"{i}")) for i in range(2)]
        client = stack.enter_context(gradfold.connect(",".join(one.address for one in some)))
        job = client.create_job("kept", model(0), 2, spread=True)
        client.push(job, 0, 0, 0, model(1), final=True)
        for one in some:
            restart(one)
        assert client.describe("kept").nodes == job.nodes
        assert values(client.push_pull(job, 0, 1, 0, model(2))[1]) == [3]
        assert (tmp_path / "0/log").read_bytes()[8] == 11  # the format, which 0.18.0 refuses
        restart(some[1], lambda: (tmp_path / "1").rename(tmp_path / "lost"))
        with pytest.raises(gradfold.NotFound):
            client.pull(job, 0)
        with pytest.raises(gradfold.NotFound, match="has lost its state"):
            client.create_job("kept", model(0), 2, spread=True)
        with gradfold.connect(some[1].address) as lost:
            assert lost.jobs() == []
        client.delete_job("kept")
        assert client.create_job("kept", model(0), 2, spread=True).created
