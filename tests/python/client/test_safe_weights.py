# Tests snapshots.c, damage.c, ranges.c, disk_log.c, disk_space.c, disk_restore.c, state_log.c.
# Tests store.c.
"""The only copy of a model survives small and full disks, kills, damage and a second server."""

import contextlib
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import mounts
import numpy as np
import pytest
from server import SCALE, Server, binary, wait_until
from small_disk import SmallDisk

import gradfold
from gradfold import Node, Rows

HEIGHT, WIDTH, PUSHED = 16_000, 64, 200
MODEL_BYTES = HEIGHT * WIDTH * 4
NODES = [Node("t", (HEIGHT, WIDTH), rows=PUSHED), Node("d", (5,))]
FIRST = np.arange(HEIGHT * WIDTH, dtype=np.float32).reshape(HEIGHT, WIDTH)
SNAPSHOT_STEPS = 4 * MODEL_BYTES // (PUSHED * WIDTH * 4)


def connect(server, **options):
    options = {"shared_memory": False, "call_timeout": 30 * SCALE} | options
    return gradfold.connect("{}:{}".format(*server.address), **options)


def create(client, name="model"):
    return client.create_job(name, NODES, 1, initial={"t": FIRST}, retain_rounds=64)


def ids_of(version):
    return np.random.default_rng(version).choice(HEIGHT, PUSHED, replace=False)


def train(client, first, last, **options):
    for version in range(first, last + 1):
        rows = Rows(ids_of(version), np.full((PUSHED, WIDTH), version, np.float32))
        change = {"t": rows, "d": np.ones(5, np.float32)}
        client.push_pull("model", version, 0, 0, change, rows={"t": [0]}, **options)


def right_version(client):
    """Returns the version that the server has, after a comparison of all its weights."""
    weights = client.pull("model")
    expected = FIRST.copy()
    for version in range(1, weights.round + 1):
        expected[ids_of(version)] += version
    assert (weights["t"] == expected).all()
    assert (weights["d"] == weights.round).all()
    return weights.round


def preload(library):
    sanitizer = os.environ.get("ASAN_OPTIONS", "") + ":verify_asan_link_order=0"
    return {"LD_PRELOAD": str(library), "ASAN_OPTIONS": sanitizer}


@pytest.fixture(scope="module")
def slow_disk(tmp_path_factory):
    """Returns the variables for a server whose disk has so many megabytes a second."""
    library = tmp_path_factory.mktemp("disk") / "slow.so"
    source = Path(__file__).parents[2] / "benchmarks/slow_disk.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-D_GNU_SOURCE", source, "-o", library], check=True)
    return lambda megabytes: preload(library) | {"SLOW_DISK_MB": str(megabytes)}


# -- Space --


@pytest.fixture(params=["tmpfs", "ext4"])
def disk(request):
    """Has room for four models, of which the log takes up to half of one."""
    size = "16M" if request.param == "tmpfs" else "22M"
    with contextlib.closing(SmallDisk(request.param, size)) as made:
        yield made


@pytest.mark.slow
@pytest.mark.ci
def test_snapshots_come_sooner_on_a_small_disk(disk):
    with disk.enter(Server("--state-dir", disk.state_dir)) as server, connect(server) as client:
        create(client)
        train(client, 1, SNAPSHOT_STEPS)
        server.restart()
        assert right_version(client) == SNAPSHOT_STEPS


@pytest.mark.slow
@pytest.mark.ci
def test_a_job_goes_on_after_others_have_filled_the_disk(disk):
    with disk.enter(Server("--state-dir", disk.state_dir)) as server, connect(server) as client:
        create(client)
        disk.fill()
        with pytest.raises(
            gradfold.DeadlineExceeded, match="state directory of the server is full"
        ):
            train(client, 1, 1, timeout=1)
        disk.free()
        train(client, 1, 30)
        disk.fill()
        train(client, 31, 40)  # in the space of the pushes that a snapshot replaces
        assert right_version(client) == 40


def test_a_job_without_room_for_two_snapshots_is_refused(disk):
    with disk.enter(Server("--state-dir", disk.state_dir)) as server, connect(server) as client:
        create(client)
        with pytest.raises(gradfold.ResourceExhausted) as raised:
            create(client, "second")
        needed, free = re.search(r"needs (\d+) bytes .* and (\d+) are", str(raised.value)).groups()
        assert int(free) < 2 * MODEL_BYTES < int(needed)
        client.delete_job("model")
        create(client, "second")


@pytest.mark.slow
def test_a_job_trains_in_the_least_room_that_is_accepted():
    with (
        contextlib.closing(SmallDisk("tmpfs", "16M")) as disk,
        disk.enter(Server("--state-dir", disk.state_dir)) as server,
        connect(server) as client,
    ):
        disk.fill()
        for size in range(os.path.getsize(disk.filler) - 2 * MODEL_BYTES, 0, -(1 << 16)):
            os.truncate(disk.filler, size)
            with contextlib.suppress(gradfold.ResourceExhausted):
                create(client)
                break
        train(client, 1, 1500)  # without compactions, the log would fill that room thrice
        assert right_version(client) == 1500


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("size, count", [("12M", 100), ("24M", 500), ("40M", 8000)])
def test_a_table_that_has_filled_the_disk_still_trains_its_rows(size, count):
    def push(first):
        rows = Rows(np.arange(first, first + count), np.ones((count, WIDTH), np.float32))
        client.push("job", None, 0, None, {"t": rows}, final=True, timeout=10 * SCALE)

    node = Node("t", (None, WIDTH), rows=count, optimizer=gradfold.optim.SGD(1, momentum=0.5))
    with (
        contextlib.closing(SmallDisk("tmpfs", size)) as disk,
        disk.enter(Server("--state-dir", disk.state_dir)) as server,
        connect(server) as client,
    ):
        client.create_job("job", [node], 1, initial={})
        with pytest.raises(gradfold.ResourceExhausted, match="bytes of disk"):
            for stored in range(0, 10**6, count):
                push(stored)
                if stored == 30 * count:
                    server.restart()
        for _ in range(3):
            for _ in range(30_000 // count):
                push(0)
            server.restart()
        assert client.describe("job").stored_rows == {"t": stored}
        assert stored > int(size[:-1]) * 500  # its two snapshots take half of the disk


def test_small_pushes_leave_room_for_a_compaction_of_the_log():
    ones = {"d": np.ones(12_000, np.float32)}
    with (
        contextlib.closing(SmallDisk("tmpfs", "6M")) as disk,
        disk.enter(Server("--state-dir", disk.state_dir)) as server,
        connect(server) as client,
    ):
        client.create_job("small", [Node("d", (12_000,))], 8, initial={})
        server.restart()
        for version in range(1, 151):
            for worker in range(8):
                client.push("small", version, worker, 0, ones, final=True)
        assert (client.pull("small")["d"] == 1200).all()


def test_two_jobs_are_not_promised_the_same_room_for_their_rounds():
    """The second pushes of their rounds would not fit, once each job had stored its first one."""
    with (
        contextlib.closing(SmallDisk("tmpfs", "30M")) as disk,
        disk.enter(Server("--state-dir", disk.state_dir)) as server,
        connect(server) as client,
    ):
        nodes = [Node("d", (MODEL_BYTES // 4,))]
        client.create_job("first", nodes, 2, initial={})
        with pytest.raises(gradfold.ResourceExhausted, match="other jobs need"):
            client.create_job("second", nodes, 2, initial={})


def test_the_directory_is_bounded_and_a_deletion_empties_it(tmp_path):
    with Server("--state-dir", tmp_path, "--no-sync") as server, connect(server) as client:
        create(client)
        for first in range(1, 3 * SNAPSHOT_STEPS, 20):
            train(client, first, first + 19)
            assert (tmp_path / "tensors").stat().st_size < 7.2 * MODEL_BYTES
        client.delete_job("model")
        wait_until(lambda: (tmp_path / "tensors").stat().st_size == 0, "an empty file")


def test_the_memory_of_a_fold_counts_for_its_push():
    ids = np.arange(2_000_000)  # the body has 24 MB, and the fold needs five times that
    change = {"t": Rows(ids, np.ones((len(ids), 1), np.float32))}
    with Server("--memory", "128MiB") as server, connect(server) as client:
        client.create_job("bias", [Node("t", (len(ids), 1), rows=8)], 1, initial={})
        with pytest.raises(gradfold.ResourceExhausted):
            client.push("bias", 1, 0, 0, change, final=True)
        assert client.pull("bias", rows={"t": [0]}).round == 0


# -- Restarts --


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("moment", ["5 1", "7 1", "8 1", "8 2", "8 4", "10 1", "12 1", "12 3"])
def test_a_kill_in_each_phase_of_a_snapshot_loses_nothing(tmp_path, moment):
    """A snapshot is four long writes and a record. The third has the slot of the first."""
    library = Path(binary()).parent / "tests/libhanging_disk.so"
    variables = preload(library) | {"GRADFOLD_TEST_KILL_AT": moment}
    last = (int(moment.split()[0]) - 1) // 4 * SNAPSHOT_STEPS + 20
    with (
        Server("--state-dir", tmp_path, "--no-sync", environment=variables) as server,
        connect(server) as client,
        ThreadPoolExecutor() as threads,
    ):
        create(client)
        training = threads.submit(train, client, 1, last)
        assert server.process.wait(60 * SCALE) == -signal.SIGKILL
        server.environment = None
        server.restart()
        training.result()
        server.restart()
        assert right_version(client) == last


@pytest.mark.slow
@pytest.mark.ci
def test_clients_wait_for_a_restart_that_advances(tmp_path, slow_disk):
    with Server("--state-dir", tmp_path, "--no-sync") as server, connect(server) as client:
        create(client)
        train(client, 1, 150)
        server.environment = slow_disk(3)  # the restart takes 4 s
        server.kill()
        starting = threading.Thread(target=server.restart)
        starting.start()
        answers = []

        def tells_progress():
            with contextlib.suppress(urllib.error.URLError, ConnectionError):
                try:
                    urllib.request.urlopen("http://{}:{}/readyz".format(*server.address)).close()
                except urllib.error.HTTPError as error:
                    with error:
                        answers.append(error.read().decode())
            return answers

        wait_until(tells_progress, "an answer of /readyz")
        assert re.search(r"restoring its jobs: \d+ % are read", answers[0])
        assert client.pull("model", rows={"t": [0]}, timeout=2).round == 150
        starting.join()


# -- Damage --


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    """The files after a kill: a snapshot from a pin, later pushes, and the log since the start."""
    folder = tmp_path_factory.mktemp("trained") / "state"
    with Server("--state-dir", folder, "--no-sync") as server, connect(server) as client:
        create(client)
        train(client, 1, SNAPSHOT_STEPS + 60)
        with server.paused():
            shutil.copytree(folder, folder.with_name("killed"))
    return folder.with_name("killed"), SNAPSHOT_STEPS + 60


def flip(path, at):
    with open(path, "r+b") as file:
        byte = os.pread(file.fileno(), 1, at)[0]
        os.pwrite(file.fileno(), bytes([byte ^ 4]), at)


def test_a_bad_bit_in_a_push_keeps_the_version_before_it(trained, tmp_path):
    original, last = trained
    folder = shutil.copytree(original, tmp_path / "state")
    at = (folder / "tensors").read_bytes().index(ids_of(last - 2).tobytes()) + 5000
    flip(folder / "tensors", at)
    with Server("--state-dir", folder) as server, connect(server) as client:
        for _ in range(2):
            assert right_version(client) == last - 3
            advice = f"Version {last - 3} of its weights is intact.*gradfoldctl export model"
            for call in lambda: create(client), lambda: train(client, last - 2, last - 2):
                with pytest.raises(gradfold.Error, match=advice):
                    call()
            assert "is intact" in server.http("/v1/jobs")
            server.restart()
        server.kill()
        flip(folder / "tensors", at)  # no file has lost anything
        server.restart()
        assert right_version(client) == last
        train(client, last + 1, last + 1)


def test_a_bad_bit_in_a_compacted_log_keeps_the_version_before_it(tmp_path):
    changes = np.arange(1000, 1050, dtype=np.float32).reshape(
        10, 5
    )  # so small that the log has them
    with Server("--state-dir", tmp_path) as server, connect(server) as client:
        create(client)
        for version, change in enumerate(changes, 1):
            client.push("model", version, 0, 0, {"d": change}, final=True)
    flip(tmp_path / "log", (tmp_path / "log").read_bytes().index(changes[7].tobytes()))
    with Server("--state-dir", tmp_path) as server, connect(server) as client:
        weights = client.pull("model")
        assert weights.round == 7
        assert (weights["t"] == FIRST).all()
        assert (weights["d"] == changes[:7].sum(0)).all()


def test_a_damaged_snapshot_keeps_the_name(tmp_path):
    with Server("--state-dir", tmp_path) as server, connect(server) as client:
        create(client)
        train(client, 1, 3)
        server.kill()
        flip(tmp_path / "tensors", (tmp_path / "tensors").read_bytes().index(FIRST[9].tobytes()))
        server.restart()
        for call in lambda: create(client), lambda: client.pull("model"):
            with pytest.raises(gradfold.Error, match="no version of its weights is intact"):
                call()
        client.delete_job("model")
        create(client)
        train(client, 1, 1)
        server.restart()
        assert right_version(client) == 1


@pytest.mark.parametrize("workers", [1, 3])
def test_a_job_whose_growth_is_lost_keeps_its_newest_snapshot(tmp_path, workers):
    def create_with(capacity, workers):
        node = Node("t", (None, WIDTH), capacity=capacity)
        client.create_job("model", [node], workers, quorum=1, initial={})

    with Server("--state-dir", tmp_path) as server, connect(server) as client:
        create_with(10, 1)
        create_with(0x123456789ABC, workers)
        for version, count in enumerate([20, 20, 40_000, 30, 30], 1):  # the third has a snapshot
            rows = Rows(np.arange(count) % 1000 + 1000 * version, np.ones((count, WIDTH), "f4"))
            client.push("model", version, workers - 1, 0, {"t": rows}, final=True)
            client.pull("model")
        server.kill()
        capacity = (0x123456789ABC).to_bytes(8, "little")
        flip(tmp_path / "log", (tmp_path / "log").read_bytes().index(capacity))
        for _ in range(2):
            server.restart()
            pulled = client.pull("model")
            assert pulled.round >= 3
            assert len(pulled["t"].ids) == 1040 + 30 * (pulled.round - 3)


def outcome_of_damage(folder, last):
    """Checks that no worker can train anything but the newest version."""
    with Server("--state-dir", folder, "--no-sync") as server, connect(server) as client:
        outcomes = []
        for _ in range(2):
            try:
                create(client)
                assert right_version(client) == last
                outcomes.append("whole")
            except gradfold.Error as error:
                intact = re.search(r"Version (\d+) of its", str(error))
                assert intact or re.search("no version|unknown.damaged", str(error))
                assert not intact or right_version(client) == int(intact[1])
                outcomes.append(
                    "none" if not intact else "newest" if int(intact[1]) == last else "older"
                )
            server.restart()
    assert outcomes[0] == outcomes[1]
    return outcomes[0]


@pytest.mark.slow
@pytest.mark.ci
def test_no_bad_bit_of_the_log_lets_a_worker_train_an_older_model(trained, tmp_path):
    original, last = trained
    used = np.flatnonzero(np.fromfile(original / "log", np.uint8))
    outcomes = set()
    for seed, stretch in enumerate([used[:20], *np.array_split(used, 10), used[-3000:-2000]]):
        folder = shutil.copytree(original, tmp_path / "state")
        flip(folder / "log", int(random.Random(seed).choice(stretch)))
        outcomes.add(outcome_of_damage(folder, last))
        shutil.rmtree(folder)
    assert outcomes >= {"none", "older", "newest"}


def test_a_cut_log_is_damage_until_the_operator_has_seen_it(trained, tmp_path):
    original, last = trained
    folder = shutil.copytree(original, tmp_path / "state")
    end = np.flatnonzero(np.fromfile(folder / "log", np.uint8))[-1]
    os.truncate(folder / "log", end // 4096 * 4096 - 10 * 4096)
    assert outcome_of_damage(folder, last) == "older"
    with Server("--state-dir", folder) as server, connect(server) as client:
        with pytest.raises(gradfold.Error, match="names are unknown"):
            create(client, "other")
        client.create_job("sums", [Node("d", (5,))], 1)
        (folder / "unknown.damaged").unlink()
        create(client, "other")


# -- Two servers --


@pytest.mark.parametrize("kind", [0x19830326, 0x0BD00BD0, 0x00C36400, 0x47504653, 0x01021997])
def test_a_shared_file_system_needs_the_word_that_it_is_local(tmp_path, kind):
    variables = preload(mounts.imitate(tmp_path / "state", kind)["LD_PRELOAD"])
    options = "--state-dir", tmp_path / "state"
    command = binary(), "--listen", "127.0.0.1:0", "--unix", "off", *options
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=60)
    assert ended.returncode == 2
    assert "--state-is-local" in ended.stderr
    with Server(*options, "--state-is-local", environment=variables) as server:
        assert "state directory is new" in server.log()


def test_a_server_whose_log_was_replaced_acknowledges_nothing(tmp_path):
    with Server("--state-dir", tmp_path / "a") as server, connect(server) as client:
        create(client)
        train(client, 1, 2)
        shutil.copy(tmp_path / "a/log", tmp_path / "a/log.new")
        os.replace(tmp_path / "a/log.new", tmp_path / "a/log")
        files = [(tmp_path / "a" / name).read_bytes() for name in ("log", "tensors")]
        wait_until(lambda: "another server has taken it" in server.log(), "the server's error")
        with pytest.raises(gradfold.Error, match="another server has taken it"):
            train(client, 3, 3, timeout=0.5)
        with connect(server) as reader:
            assert right_version(reader) == 2
    assert files == [(tmp_path / "a" / name).read_bytes() for name in ("log", "tensors")]


def test_a_deletion_on_a_replaced_server_leaves_the_files_of_its_successor(tmp_path):
    with Server("--state-dir", tmp_path) as first, connect(first) as stray:
        create(stray)
        (tmp_path / "lock").unlink()  # as if the file system did not share its locks
        with Server("--state-dir", tmp_path) as second, connect(second) as client:
            train(client, 1, 3)
            stray.delete_job("model")
            first.stop()
            second.restart()
            assert right_version(client) == 3
