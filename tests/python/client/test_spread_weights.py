# Tests lib/held_creation.c, lib/held_initial.c, lib/held_layout.c, lib/held_op.c, lib/held_pull.c,
# lib/held_push.c, lib/pieces.c, lib/shares.c, base/row_shares.h, fold/table_check.c.
"""Held weights that are spread over a pool. One server with the same pushes is the oracle."""

import contextlib
import functools
import json
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import tensor_file
import wire
from harness import BUILD, checked_server, list_of, restart
from pages import pasted
from proxy import Proxy
from server import SCALE, parse_address, wait_until

import gradfold
from gradfold import Node, Rows, Uniform, optim

HELD = {"world_size": 2, "quorum": 1, "spread": True}
SMALL = [Node("layer", (3, 2048)), Node("table", (None, 2), rows=8)]
IDS = np.arange(6)  # each of three servers has two of them
OPTIMIZERS = [
    optim.Add(),
    optim.Replace(),
    optim.SGD(lr=0.1, momentum=0.9),
    optim.Adagrad(lr=0.1),
    optim.AdamW(lr=0.1),
]


def ctl(address, *arguments):
    command = [f"{BUILD}/bin/gradfoldctl", *arguments, "--server", address]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout + ended.stderr


def shares_of(servers, name):
    [job] = json.loads(ctl(list_of(servers[:3]), "status", "--json", name))["jobs"]
    return sorted(job["spread"]["held"], key=lambda share: share["share"])


def ones():
    return {"layer": np.ones((3, 2048), "f4"), "table": Rows(IDS, np.ones((6, 2), "f4"))}


def values(client, job):
    pulled = client.pull(job, rows={"table": IDS})
    return np.unique(np.append(pulled["layer"], pulled["table"])).tolist()


def bits(pulled):
    return {
        name: (one.ids.tolist(), one.values.tobytes()) if isinstance(one, Rows) else one.tobytes()
        for name, one in pulled.arrays.items()
    }


@pytest.fixture
def pool(servers):
    with gradfold.connect(list_of(servers[:3])) as client:
        yield client


@pytest.fixture
def job(pool, name):
    return pool.create_job(name, SMALL, initial={}, **HELD)


# -- The same bits as one server --


def random_model(random):
    nodes, initial = [], {}
    for i in range(random.integers(3, 9)):
        dtype = str(random.choice(["f32", "f64"]))
        optimizer = [None, *OPTIMIZERS][random.integers(6)]
        if i % 3 == 0:
            size = int(random.choice([0, 1, 6, 2048, 4097, 20_000, 300_001]))
            shape = () if size == 1 else (size,) if size % 2 else (2, size // 2)
            node = Node(f"n{i}", shape, dtype, optimizer=optimizer)
        else:
            shape = (None if i % 3 == 1 else int(random.choice([1, 2, 101, 3000])),)
            shape += [(), (5,), (2, 3)][random.integers(3)]
            optimizer = optimizer or optim.Adagrad(lr=0.1, rowwise=True)
            init = Uniform(-1, 1, seed=i)
            node = Node(f"n{i}", shape, dtype, rows=16, optimizer=optimizer, init=init)
        nodes.append(node)
        if random.random() < 0.5:
            first = random.normal(size=[1500 if d is None else d for d in shape])
            first = first.astype(dtype.replace("f", "float"))
            initial[node.name] = Rows(np.arange(-750, 750) << 10, first) if None in shape else first
    return nodes, initial


def random_ids(random, node):
    n = random.choice([0, 1, 40])
    return random.integers(node.shape[0], size=n) if node.shape[0] else random.integers(-9, 30, n)


def random_push(random, nodes):
    tensors = {}
    for node in nodes:
        dtype = random.choice(["f2", "f4"])
        if random.random() < 0.3:
            continue
        if node.rows:
            ids = random_ids(random, node)
            rows = random.normal(size=(len(ids), *node.shape[1:])).astype(dtype)
            tensors[node.name] = Rows(ids, rows)
        else:
            tensors[node.name] = random.normal(size=node.shape).astype(dtype)
    return tensors


def train_alike(random, nodes, jobs):
    for _ in range(6):
        tensors, worker = random_push(random, nodes), int(random.integers(2))
        options = {"weight": int(random.integers(1, 5)), "lr": random.random() / 10}
        rows = {node.name: random_ids(random, node) for node in nodes if node.rows}
        results = []
        for client, job in jobs:
            pushed = client.push(job, None, worker, None, tensors, final=True, **options)
            some, whole = client.pull(job, rows=rows), client.pull(job)
            results.append((pushed.round, some.round, bits(some), bits(whole)))
        assert all(result == results[0] for result in results)


def tensors_of(path):
    """The rows of a table with raw ids are sorted, because a file may have any order."""
    header, data = tensor_file.read(path)
    del header["__metadata__"], header["gradfold.checksum"]
    arrays = {k: np.frombuffer(data[slice(*v["data_offsets"])], "u1") for k, v in header.items()}
    tensors = {}
    for name, array in arrays.items():
        ids = arrays.get(re.sub(r"(/\w+|\.ids)?$", "", name, count=1) + ".ids", ())
        if len(ids) and not name.endswith("/step"):
            array = array.reshape(len(ids) // 8, -1)[np.argsort(ids.view("i8"))]
        tensors[name] = header[name]["shape"], array.tobytes()
    return tensors


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("seed", range(8))
def test_any_number_of_servers_gives_the_same_bits_and_files(
    servers, address, client, name, tmp_path, seed
):
    random = np.random.default_rng(seed)
    nodes, initial = random_model(random)
    before, after = list_of(servers[: 1 + seed % 4]), list_of(servers[: 1 + (seed + 2) % 4])
    rules = {"quorum": 1, "initial": initial, "optimizer": optim.Adam(lr=0.1)}
    with gradfold.connect(before) as first, gradfold.connect(after) as second:
        alone = client.create_job(name, nodes, 2, **rules)
        spread = first.create_job(name, nodes, 2, spread=True, **rules)
        assert first.describe(name).nodes == client.describe(name).nodes
        train_alike(random, nodes, [(client, alone), (first, spread)])

        ctl(address, "export", name, tmp_path / "alone")
        ctl(before, "export", name, tmp_path / "spread")
        assert tensors_of(tmp_path / "spread") == tensors_of(tmp_path / "alone")
        ctl(after, "import", f"{name}-moved", tmp_path / "spread")
        ctl(after, "import", "--spread", f"{name}-grown", tmp_path / "alone")
        imported = [
            (second, second.create_job(f"{name}-{how}", nodes, 2, spread=True, **rules))
            for how in ("moved", "grown")
        ]
        train_alike(random, nodes, [(client, alone), *imported])


def test_quantized_gradients_and_views_have_the_bits_of_one_server(pool, client, name):
    gradient = np.random.default_rng(0).normal(size=9000).astype("f4")
    results = []
    for one in client, pool:
        job = one.create_job(name, {"w": gradient}, 1, initial={"w": gradient}, spread=one is pool)
        tensors = {"w": gradfold.quantize(gradient, dtype="i4_block")}
        _, pulled = one.push_pull_async(job, None, 0, None, tensors).wait()
        with one.pull_view(job) as view:
            results.append((bits(pulled), view["w"].tobytes()))
    assert results[0] == results[1]


def test_the_share_of_a_row_never_changes(servers, pool, name):
    """Stored jobs depend on it. Each id is alone on its server, whose rows `status` counts."""
    job = pool.create_job(name, SMALL[1:], initial={}, **HELD)
    shares, before = [], [0, 0, 0]
    for id in 0, 1, 2, 3, 1024, 2048, -1, 2**62:
        pool.push_pull(job, None, 0, None, {"table": Rows([id], np.ones((1, 2), "f4"))})
        now = [share["rows"] for share in shares_of(servers, name)]
        shares.append(int(np.argmax(np.subtract(now, before))))
        before = now
    assert shares == [0, 1, 2, 1, 1, 2, 2, 0]


def test_the_slices_of_dense_nodes_never_change(servers, pool, name):
    nodes = [Node("a", (5,)), Node("b", (4 * 2048 + 1,)), Node("c", ())]
    pool.create_job(name, nodes, initial={}, **HELD)
    elements = [share["weights_bytes"] // 4 for share in shares_of(servers, name)]
    assert elements == [5 + 1 + 1, 2 * 2048, 2 * 2048]


# -- Refusals --


@pytest.mark.parametrize(
    ("error", "wrong"),
    [
        (gradfold.NonFinite, {"layer": np.append(np.ones(6143), np.nan).astype("f4")}),
        (gradfold.NonFinite, {"fixed": Rows([0, 1], np.array([1, np.inf], "f4"))}),
        (gradfold.ShapeMismatch, {"layer": np.ones(6145, "f4")}),
        (gradfold.DtypeMismatch, {"layer": np.ones(6144, "f8")}),
        (gradfold.InvalidArgument, {"fixed": Rows([0, 10], np.ones(2, "f4"))}),
        (gradfold.InvalidArgument, {"fixed": Rows([0, -1], np.ones(2, "f4"))}),
    ],
)
def test_a_wrong_push_changes_no_server(pool, name, error, wrong):
    nodes = [Node("layer", (6144,)), Node("fixed", (10,), rows=4)]
    job = pool.create_job(name, nodes, initial={}, **HELD)
    good = {"layer": np.ones(6144, "f4"), "fixed": Rows(np.arange(10), np.ones(10, "f4"))}
    with pytest.raises(error):
        pool.push(job, None, 0, None, good | wrong, final=True)
    _, pulled = pool.push_pull(job, None, 0, None, good)
    assert (pulled.round, set(pulled["layer"]), set(pulled["fixed"])) == (1, {1}, {1})
    with pytest.raises(gradfold.InvalidArgument, match="no row 10"):
        pool.pull(job, rows={"fixed": [10]})


def test_a_numbered_round_and_a_different_spec_are_refused(pool, job):
    with pytest.raises(gradfold.InvalidArgument, match="round=None"):
        pool.push(job, 1, 0, 0, ones(), final=True)
    with pytest.raises(gradfold.AlreadyExists, match=r"shape is \[3,2048\], not \[2048,3\]"):
        pool.create_job(job.name, [Node("layer", (2048, 3)), SMALL[1]], initial={}, **HELD)
    with pytest.raises(gradfold.AlreadyExists, match="spread"):
        pool.create_job(job.name, SMALL, 2, quorum=1, initial={})


def test_close_makes_a_version_on_all_servers(servers, pool, job):
    pool.push_pull(job, None, 0, None, ones())
    ctl(list_of(servers[:3]), "close", job.name)
    assert pool.pull(job, 2).round == 2


def test_a_changed_list_names_export_and_import(servers, job):
    advice = r"gradfoldctl export.*gradfoldctl import"
    with (
        gradfold.connect(list_of(servers)) as larger,
        pytest.raises(gradfold.AlreadyExists, match=advice) as refusal,
    ):
        larger.create_job(job.name, SMALL, initial={}, **HELD)
    assert "delete" not in str(refusal.value)


def test_wrong_initial_weights_leave_no_share(pool, name):
    wrong = ones()
    wrong["layer"][-1, -1] = np.nan
    with pytest.raises(gradfold.NonFinite):
        pool.create_job(name, SMALL, initial=wrong, **HELD)
    assert name not in pool.jobs()


# -- Capacity and growth --


def test_a_table_is_full_above_its_capacity_until_it_grows(servers, pool, name):
    def create(capacity, world_size):
        nodes = [Node("table", (None,), rows=8, capacity=capacity)]
        return pool.create_job(name, nodes, world_size, quorum=1, initial={}, spread=True)

    def push(worker, first, end):
        rows = Rows(np.arange(first, end) << 10, np.ones(end - first, "f4"))
        return pool.push_pull(job, None, worker, None, {"table": rows})[1]["table"]

    job = create(90_000, 1)
    assert len(push(0, 0, 90_000).ids) == 90_000
    said = ctl(list_of(servers[:3]), "status", name)
    assert "90,000 of 90,000 rows in use" in said
    rows = [int(n.replace(",", "")) for n in re.findall(r"and ([\d,]+) rows, at version 1", said)]
    assert len(rows) == 3 and sum(rows) == 90_000 and max(rows) < 31_000
    with pytest.raises(gradfold.ResourceExhausted, match="90000. To enlarge the table"):
        push(0, 90_000, 100_000)
    job = create(100_000, 2)
    assert push(1, 90_000, 100_000).values.tolist() == [1] * 100_000


def test_a_push_that_one_server_refuses_is_completed_by_its_repetition(pool, name):
    def create(capacity):
        nodes = [SMALL[0], Node("table", (None, 2), rows=8, capacity=capacity)]
        return pool.create_job(name, nodes, initial={}, **HELD)

    job = create(1)
    tensors = ones() | {"table": Rows(IDS[:4], np.ones((4, 2), "f4"))}  # one server gets two rows
    with pytest.raises(gradfold.ResourceExhausted, match="only some servers, and a repetition"):
        pool.push(job, None, 0, None, tensors, final=True)
    assert (values(pool, job), pool.pull(job).round) == ([0, 1], 0)
    create(4)
    _, pulled = pool.push_pull(job, None, 0, None, tensors)
    assert pulled.round == 1 and (pulled["layer"] == 1).all()
    assert pulled["table"].values.tolist() == [[1, 1]] * 4


def test_a_refusal_names_the_sequence_with_which_another_client_completes_it(servers, pool, name):
    def create(client, capacity):
        nodes = [SMALL[0], Node("table", (None, 2), rows=8, capacity=capacity)]
        return client.create_job(name, nodes, initial={}, **HELD)

    tensors = ones() | {"table": Rows(IDS[:4], np.ones((4, 2), "f4"))}
    with pytest.raises(gradfold.ResourceExhausted, match=r"the sequence \d+") as raised:
        pool.push(create(pool, 1), None, 0, None, tensors, final=True)
    sequence = int(re.search(r"the sequence (\d+)", str(raised.value))[1])
    with gradfold.connect(list_of(servers[:3])) as other:
        _, pulled = other.push_pull(create(other, 4), None, 0, sequence, tensors)
    assert (pulled["layer"] == 1).all() and pulled["table"].values.tolist() == [[1, 1]] * 4


def test_an_import_for_more_workers_keeps_the_quorum_of_1(servers, pool, name, tmp_path):
    pool.create_job(name, SMALL, 1, initial={}, spread=True)
    ctl(list_of(servers[:3]), "export", name, tmp_path / "file")
    said = ctl(list_of(servers), "import", "--world-size=4", f"{name}-2", tmp_path / "file")
    assert "4 workers, and a quorum of 1" in said


def test_a_table_can_be_larger_than_the_memory_of_each_server():
    table, ids = Node("table", (None, 256), rows=1024), np.arange(1024)
    rows = np.ones((1024, 256), "f4")
    with contextlib.ExitStack() as stack:
        pool = [stack.enter_context(checked_server(memory="32M")) for _ in range(4)]
        client = stack.enter_context(gradfold.connect(",".join(one.address for one in pool)))
        job = client.create_job("large", [table], 1, initial={}, spread=True)
        for mib in range(40):
            client.push(job, None, 0, None, {"table": Rows(ids + 1024 * mib, rows)}, final=True)
        assert (client.pull(job, rows={"table": ids * 40})["table"] == 1).all()


# -- Failures --


@contextlib.contextmanager
def with_stalling_server(servers, index):
    with Proxy(servers[index].address) as proxy:
        addresses = list_of(servers[:3]).split(",")
        addresses[index] = proxy.address
        with gradfold.connect(",".join(addresses)) as client:
            yield client, proxy


def push_to_two_servers(client, proxy, pool, job, tensors):
    proxy.stall_after(10)
    with pytest.raises(gradfold.DeadlineExceeded, match="only some servers") as raised:
        client.push(job, None, 0, None, tensors, final=True, timeout=0.1)
    wait_until(lambda: pool.pull(job)["layer"].sum() == 4096, "the other servers")
    proxy.cut_all()
    proxy.release()
    return int(re.search(r"the sequence (\d+)", str(raised.value))[1])


def test_another_client_completes_a_push_with_its_sequence(servers, pool, job):
    with with_stalling_server(servers, 1) as (client, proxy):
        sequence = push_to_two_servers(client, proxy, pool, client.describe(job.name), ones())
    pool.push(job, None, 0, sequence, ones(), final=True)
    assert values(pool, job) == [1]


def test_a_different_push_is_no_repetition_on_a_server_that_gets_the_same(servers, pool, job):
    with with_stalling_server(servers, 1) as (client, proxy):
        push_to_two_servers(client, proxy, pool, client.describe(job.name), ones())
        before = pool.pull(job)["layer"]
        other = ones() | {"table": Rows(np.arange(7), np.ones((7, 2), "f4"))}
        _, pulled = client.push_pull(job, None, 0, None, other)
    assert (pulled["layer"] == before + 1).all()


def test_a_file_has_each_version_and_the_largest_counts(servers, pool, name, tmp_path):
    job = pool.create_job(name, SMALL, initial={}, optimizer=optim.Adam(lr=1), **HELD)
    with with_stalling_server(servers, 1) as (client, proxy):
        client.describe(name)
        proxy.stall_after(10)
        pushing = client.push_async(job, None, 0, None, ones(), final=True)
        wait_until(lambda: (pool.pull(job)["layer"] != 0).sum() == 4096, "the other servers")
        pushing.cancel()
        proxy.cut_all()
    assert pool.describe(name).version == 0
    ctl(list_of(servers[:3]), "export", name, tmp_path / "file")
    assert tensor_file.read(tmp_path / "file")[0]["__metadata__"]["versions"] == "[1,0,1]"
    assert tensor_file.tensor_bytes(tmp_path / "file", "layer/step") == np.int64(1).tobytes()
    assert "version 1" in ctl(list_of(servers[:2]), "import", f"{name}-2", tmp_path / "file")


def test_the_values_of_one_creator_count_on_all_servers(servers, name):
    def create(number):
        initial = {"layer": ones()["layer"] * number}
        initial["table"] = Rows(IDS, np.full((6, 2), number, "f4"))
        with gradfold.connect(list_of(servers)) as client:
            job = client.create_job(name, SMALL, initial=initial, **HELD)
            return number * job.created, values(client, job)

    with ThreadPoolExecutor(6) as threads:
        results = list(threads.map(create, range(1, 7)))
    winner = sum(number for number, _ in results)
    assert [seen for _, seen in results] == [[winner]] * 6


def test_a_loader_keeps_its_place_while_the_other_shares_are_filled():
    """That takes longer than the idle timeout, and the first share gets no weights meanwhile."""
    table = Node("table", (1 << 20, 32), rows=1, init=Uniform(0, 1, seed=1))

    def create(_):
        with gradfold.connect(",".join(one.address for one in pool)) as client:
            return client.create_job("slow", [table], initial={}, **HELD).created

    options = {"idle_timeout": f"{200 * SCALE:.0f}ms"}
    with contextlib.ExitStack() as stack:
        pool = [stack.enter_context(checked_server(**options)) for _ in range(2)]
        with ThreadPoolExecutor(2) as threads:
            assert sorted(threads.map(create, range(2))) == [False, True]


@pytest.mark.slow
@pytest.mark.parametrize("n_servers", [1, 2])
def test_the_creators_of_a_large_table_wait_beyond_their_timeout(servers, name, n_servers):
    table = Node("table", (n_servers << 20, 32), rows=1, init=Uniform(0, 1, seed=1))
    options = {"initial": {}, "spread": n_servers > 1, "timeout": 0.3 * SCALE}

    def create(_):
        with gradfold.connect(address) as client:
            return client.create_job(name, [table], 1, **options).created

    address = list_of(servers[:n_servers])
    with ThreadPoolExecutor(2) as threads:
        assert sorted(threads.map(create, range(2))) == [False, True]
    ctl(address, "delete", name)


def test_the_shares_of_a_dead_creator_are_replaced(servers, pool, name):
    """Such a creator has loaded all shares but the first, which has ended with its connection."""
    pool.create_job(name, SMALL, initial=ones(), **HELD)
    first = shares_of(servers, name)[0]["server"]
    [server] = [one for one in servers if list_of([one]) == first]
    with contextlib.closing(server.connect()) as connection:
        connection.call("delete_job", job=name, abandon=True)
    assert values(pool, pool.create_job(name, SMALL, initial={}, **HELD)) == [0]


def test_a_share_is_replaced_while_its_dead_loader_still_seems_connected(servers, pool, name):
    """The server of the first share has noticed the death, and that of the second has not."""
    pool.create_job(name, SMALL, initial=ones(), **HELD)
    by_address = {list_of([one]): one for one in servers}
    first, second, _ = (by_address[share["server"]] for share in shares_of(servers, name))
    with contextlib.closing(first.connect()) as connection:
        connection.call("delete_job", job=name, abandon=True)
    with contextlib.closing(second.connect()) as dead_loader:
        dead_loader.call("hello", protocol=1, knows_optimizers=True)
        spec = dead_loader.call("describe_job", job=name).result.job.spec
        dead_loader.call("delete_job", job=name, abandon=True)
        assert dead_loader.call("create_job", spec=spec).result.created
        assert values(pool, pool.create_job(name, SMALL, initial={}, **HELD)) == [0]


class SlowToDelete(Proxy):
    deletions = 0

    def _deliver(self, pair, source, to, data):
        if source is pair[0] and not self.deletions:
            if wire.decode("Request", data[wire.PREFIX.size :]).has("delete_job"):
                self.deletions += 1
                time.sleep(2.5)  # a failed creator waits only 2 s for its own clean-up
        super()._deliver(pair, source, to, data)


def test_a_creator_waits_for_the_deletion_of_a_dead_creators_share(servers, name):
    with gradfold.connect(list_of(servers[:2])) as client:
        client.create_job(name, SMALL, initial={}, **HELD)
    [job] = json.loads(ctl(list_of(servers[:2]), "status", "--json", name))["jobs"]
    [address] = [share["server"] for share in job["spread"]["held"] if share["share"] == 0]
    first, second = sorted(servers[:2], key=lambda one: list_of([one]) != address)
    with contextlib.closing(first.connect()) as connection:
        connection.call("delete_job", job=name, abandon=True)
    with SlowToDelete(second.address) as proxy:
        addresses = [proxy.address if one is second else address for one in servers[:2]]
        with gradfold.connect(",".join(addresses), shared_memory=False) as client:
            assert values(client, client.create_job(name, SMALL, initial=ones(), **HELD)) == [1]
    assert proxy.deletions == 1


def test_a_share_that_has_lost_its_first_push_to_damage_is_not_replaced(tmp_path, name):
    change = np.full((3, 2048), 1234.5, "f4")

    def damage(folder):
        for path in folder / "log", folder / "tensors":
            if (at := path.read_bytes().find(change[0, :4].tobytes())) >= 0:
                with open(path, "r+b") as file:
                    os.pwrite(file.fileno(), b"\xff", at)

    with contextlib.ExitStack() as stack:
        folders = [tmp_path / str(i) for i in range(2)]
        both = [stack.enter_context(checked_server(state_dir=folder)) for folder in folders]
        addresses = ",".join(one.address for one in both)
        with gradfold.connect(addresses) as client:
            job = client.create_job(name, SMALL, initial=ones(), **HELD)
            for sequence in range(3):
                client.push(job, None, 0, sequence, {"layer": change}, final=True)
        [status] = json.loads(ctl(addresses, "status", "--json", name))["jobs"]
        [second] = [share["server"] for share in status["spread"]["held"] if share["share"] == 1]
        for one, folder in zip(both, folders, strict=True):
            harm = damage if one.address == second else lambda folder: (folder / "log").unlink()
            restart(one, functools.partial(harm, folder))
        with contextlib.closing(wire.Connection(parse_address(second))) as connection:
            share = connection.call("describe_job", job=name).result.job
            assert (share.is_damaged, share.version) == (True, 0)
            assert connection.call("delete_job", job=name, abandon=True).code == wire.CONFLICT
        with gradfold.connect(addresses) as client:
            with pytest.raises(gradfold.NotFound, match="lacks its share 0"):
                client.create_job(name, SMALL, initial={}, **HELD)


def run_backup_script(recipe, address, folder):
    """Runs one turn of the script that a recipe runs on a schedule."""
    text = (Path(__file__).parents[3] / "deploy" / recipe).read_text()
    script = re.findall(r"- \|\n(.*?)\n +(?:healthcheck|workingDir|volumes):", text, re.S)[-1]
    script = "sleep() { ((turns++ == 0)); }\n" + script.replace("$$", "$")
    variables = {"PATH": f"{BUILD}/bin:{os.environ['PATH']}", "GRADFOLD_SERVER": address}
    subprocess.run(["bash", "-ec", script], cwd=folder, env=os.environ | variables, check=True)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    ("lost", "recipe"),
    [(0, "pool/compose.yaml"), (1, "kubernetes/pool/backup.yaml"), (2, "pool/compose.yaml")],
)
def test_a_backup_restores_the_model_after_the_loss_of_a_directory(tmp_path, lost, recipe):
    with contextlib.ExitStack() as stack:
        pool = [stack.enter_context(checked_server(state_dir=tmp_path / f"{i}")) for i in range(3)]
        address = ",".join(one.address for one in pool)
        with gradfold.connect(address) as client:
            job = client.create_job("model", SMALL, initial=ones(), **HELD)
            run_backup_script(recipe, address, tmp_path)
            client.push_pull(job, None, 0, None, ones())
            run_backup_script(recipe, address, tmp_path)
        pool[lost].kill()
        shutil.rmtree(tmp_path / f"{lost}")
        pool[lost].start()
        with gradfold.connect(address) as client:
            with pytest.raises(gradfold.NotFound, match="lost its state.*gradfoldctl import") as e:
                client.create_job("model", SMALL, initial=ones(), **HELD)
            status = ctl(address, "status")
            assert "HAS NO SHARE" in status and "delete" not in status + str(e.value)
            ctl(address, "import", "anew", tmp_path / "model.safetensors")  # as the error advises
            assert values(client, client.describe("anew")) == [2]
            ctl(address, "delete", "model")
            ctl(address, "import", "model", tmp_path / "model.safetensors")
            job = client.create_job("model", SMALL, initial=ones(), **HELD)
            client.push(job, None, 0, None, ones(), final=True)
            assert (values(client, job), client.pull(job).round) == ([3], 2)


def test_the_guide_moves_a_model_to_a_larger_pool(servers, tmp_path):
    small, large = list_of(servers[:2]), list_of(servers[:3])
    with gradfold.connect(small) as client:
        job = client.create_job("clicks", SMALL, initial={}, **HELD)
        client.push(job, None, 0, None, ones(), final=True)
    script = pasted("docs/spread.md", "--spread clicks")
    script = script.replace("node{0..1}", small).replace("node{0..7}", large)
    path = {"PATH": f"{BUILD}/bin:{os.environ['PATH']}"}
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=os.environ | path, check=True)
    with gradfold.connect(large) as client:
        assert values(client, client.describe("clicks")) == [1]
        assert len(shares_of(servers, "clicks")) == 3
        client.delete_job("clicks")


def test_a_client_keeps_the_memory_of_one_push_for_all_its_jobs(pool, name):
    def resident_bytes():
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")

    # Above 32 MiB, free() returns memory to the kernel, so only a kept copy stays resident.
    rows = Rows(np.zeros(40_000, np.int64), np.ones((40_000, 256), "f4"))
    sizes = []
    for number in range(3):
        job = pool.create_job(f"{name}-{number}", [Node("t", (None, 256))], initial={}, **HELD)
        pool.push(job, None, 0, None, {"t": rows}, final=True)
        assert (pool.pull(job, rows={"t": [0]})["t"] == 40_000).all()
        sizes.append(resident_bytes())
    assert sizes[-1] - sizes[0] < rows.values.nbytes
