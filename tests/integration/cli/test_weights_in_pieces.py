# Tests weight_stream.c, imported_weights.c, export_command.c, job_parts.c, lib/pieces.c.
"""Exports and imports of held weights that need many pieces, or lose their server."""

import os
import signal
import subprocess
from pathlib import Path

import numpy as np
import pytest
import tensor_file
from harness import checked_server
from proxy import Proxy
from server import wait_until
from tool import FAILED, FILE, INTERRUPTED, SECONDS, binary

import gradfold
from gradfold import Node, Rows, optim

MIB = 1 << 20
MODEL = {"w": np.arange(2 * MIB, dtype="f4")}


@pytest.fixture
def server(tmp_path):
    with checked_server(state_dir=tmp_path / "state") as started:
        yield started


@pytest.fixture
def client(server):
    with gradfold.connect(server.address) as connected:
        yield connected


def proxy_of(server):
    host, port = server.address.split(":")
    return Proxy((host, int(port)))


@pytest.fixture
def proxy(server):
    with proxy_of(server) as made:
        yield made


@pytest.fixture
def file(tmp_path):
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups" / "model"


def start(through, *arguments):
    command = [binary(), *arguments, "--quiet", f"--server={through.address}"]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True)


def finish(process, status=0):
    said = process.communicate(timeout=SECONDS)[1]
    assert process.returncode == status, said
    return said


def values_in(file):
    header, data = tensor_file.read(file)
    return {
        name: np.frombuffer(data[slice(*entry["data_offsets"])], f"f{int(entry['dtype'][1:]) // 8}")
        for name, entry in header.items()
        if name not in ("__metadata__", "gradfold.checksum")
    }


def test_nodes_of_all_sizes_and_types_keep_their_values(server, client, file):
    random = np.random.default_rng(0)
    sizes = [0, 16383, 1, MIB + 1, 0, *random.integers(0, 40, 2500), MIB // 2 + 3, 0]
    model = {
        f"n{index}": random.standard_normal(size).astype(random.choice(["f4", "f8"]))
        for index, size in enumerate(sizes)
    }
    client.create_job("old", model, 1, initial=model)
    finish(start(server, "export", "old", file))
    np.testing.assert_equal(values_in(file), model)
    finish(start(server, "import", "new", file))
    np.testing.assert_equal(client.pull("new").arrays, model)


def test_weights_without_any_element_are_exported(server, client, file):
    client.create_job("old", [Node("empty", (0, 2))], 1, initial={})
    finish(start(server, "export", "old", file))
    finish(start(server, "import", "new", file))
    assert client.pull("new")["empty"].shape == (0, 2)


def test_both_commands_need_less_memory_than_the_weights(file):
    """A limit of the data segment counts all that malloc() returns, and the stacks of threads."""
    limit = ["prlimit", f"--data={96 * MIB}", f"--stack={MIB}", binary()]
    if subprocess.run([*limit, "--version"], capture_output=True, check=False).returncode != 0:
        pytest.skip("a sanitizer needs more memory")
    with checked_server() as server, gradfold.connect(server.address) as client:
        client.create_job("old", [Node("table", (MIB, 32), rows=1)], 1, initial={})
        for command in ["export", "old"], ["import", "new"]:
            subprocess.run([*limit, *command, file, f"--server={server.address}"], check=True)
    assert file.stat().st_size > 128 * MIB


def begin_export(proxy, file):
    """Returns an export that has written a part of its file, and whose next pull is held back."""
    proxy.recordings = []
    finish(start(proxy, "export", "job", file))
    proxy.stall_after(max(map(len, proxy.recordings)) - 100)
    export = start(proxy, "export", "--force", "job", file)
    wait_until(lambda: proxy.is_stalled() and len(os.listdir(file.parent)) == 2, "a partial file")
    return export


def test_an_export_begins_again_after_a_restart(server, client, proxy, file):
    client.create_job("job", MODEL, 1, initial=MODEL)
    export = begin_export(proxy, file)
    client.push("job", 1, 0, 0, MODEL, final=True)
    server.kill()
    server.start()
    proxy.release()
    finish(export)
    np.testing.assert_equal(values_in(file), {"w": 2 * MODEL["w"]})
    assert os.listdir(file.parent) == [file.name]


def test_a_table_with_raw_ids_passes_a_restart_and_a_cut_connection(server, client, proxy, file):
    """The second attempt of the export has more rows. The import skips the momentum's buffer."""
    ids = np.arange(MIB // 4) * -3
    rows = Rows(ids[::-1], MODEL["w"].reshape(-1, 8))
    table = Node("t", (None, 8), optimizer=optim.SGD(1, 0.5))
    client.create_job("job", [table, Node("w", (1,))], 1, initial={"t": rows})
    export = begin_export(proxy, file)
    client.push("job", 1, 0, 0, {"t": Rows([1], np.ones((1, 8), "f4"))}, final=True)
    server.kill()
    server.start()
    proxy.release()
    finish(export)
    proxy.cut_after(3 * MIB)
    finish(start(proxy, "import", "--set=t:momentum=0", "new", file))
    imported = client.pull("new")["t"]
    np.testing.assert_equal(imported.ids, np.append(rows.ids, 1))
    np.testing.assert_equal(imported.values, np.vstack([rows.values, np.full(8, -1)]))


def test_an_interrupted_export_leaves_only_the_old_file(client, proxy, file):
    client.create_job("job", MODEL, 1, initial=MODEL)
    export = begin_export(proxy, file)
    export.send_signal(signal.SIGINT)
    finish(export, INTERRUPTED)
    assert os.listdir(file.parent) == [file.name]


@pytest.mark.parametrize("version", [0, 1])
def test_an_export_replaces_no_later_version_that_has_overtaken_it(
    server, client, proxy, file, version
):
    client.create_job("job", MODEL, 1, initial=MODEL)
    export = begin_export(proxy, file)
    finish(start(server, "import", "moved", file))
    if version == 1:
        client.push_pull("moved", 1, 0, 0, MODEL)
    finish(start(server, "export", "--force", "moved", file))
    proxy.release()
    finish(export, FILE if version == 1 else 0)
    np.testing.assert_equal(values_in(file), {"w": (1 + version) * MODEL["w"]})
    assert os.listdir(file.parent) == [file.name]


def test_an_export_ends_if_a_new_job_takes_the_name(client, proxy, file):
    client.create_job("job", MODEL, 1, initial=MODEL)
    export = begin_export(proxy, file)
    client.delete_job("job")
    client.create_job("job", MODEL, 1, initial={"w": -MODEL["w"]})
    proxy.release()
    assert "NOT_FOUND" in finish(export, FAILED)
    np.testing.assert_equal(values_in(file), MODEL)
    assert os.listdir(file.parent) == [file.name]


@pytest.mark.parametrize("connection", [1, 2], ids=["search for a checkpoint", "list of parts"])
def test_an_export_waits_for_a_restart_before_its_pulls(server, client, file, connection):
    """Each of these steps has a connection of its own, which the restart breaks."""

    class StallingList(list):
        def append(self, recording):
            if len(self) == connection:
                proxy.stall_after(10)
            super().append(recording)

    client.create_job("job", [Node("w", (2,))], 1, initial={})
    proxy = proxy_of(server)
    proxy.recordings = StallingList()
    export = start(proxy, "export", "job", file)
    wait_until(proxy.is_stalled, "the request")
    proxy.close()
    with pytest.raises(subprocess.TimeoutExpired):
        export.wait(0.3)
    with Proxy(proxy.target, port=int(proxy.address.split(":")[1])):
        finish(export)


def test_an_import_begins_again_and_its_training_survives_a_restart(server, client, proxy, file):
    model = {"a/b": MODEL["w"]}
    client.create_job("old", model, 1, initial=model)
    finish(start(server, "export", "old", file))
    proxy.cut_after(3 * MIB)
    finish(start(proxy, "import", "new", file))
    assert proxy.bytes > 10 * MIB
    server.kill()
    server.start()
    for job in "old", "new":
        finish(start(server, "export", "--force", job, file))
    finish(start(server, "export", "--weights-only", "new", file.with_name("plain")))
    np.testing.assert_equal(values_in(file.with_name("plain")), model)


def test_a_damaged_job_gives_its_intact_version_or_the_reason(server, client, file, tmp_path):
    first, change = ({"w": np.arange(1 << 16, dtype="f4") + offset} for offset in (0.25, 0.5))

    def damage(model):
        server.kill()
        for path in filter(Path.is_file, (tmp_path / "state").iterdir()):
            values = model["w"][:100].tobytes()
            if values in path.read_bytes():
                path.write_bytes(path.read_bytes().replace(values, bytes(len(values))))
        server.start()

    client.create_job("job", first, 1, initial=first)
    for model in change, {"w": -first["w"]}:
        client.push_pull("job", None, 0, None, model)
    damage(change)
    finish(start(server, "export", "job", file))
    np.testing.assert_equal(values_in(file), first)
    damage(first)
    said = finish(start(server, "export", "--force", "job", file), FAILED)
    assert "no version of its weights is intact" in said
