"""A checkpoint folder and exports on SFTP, FTP, WebDAV and Azure. test_elastic_bucket.py has S3."""

import os
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest
from harness import BUILD, checked_server
from server import SCALE, wait_until
from small_disk import SmallDisk
from test_elastic import LIKE, Worker, bits, expected
from test_elastic_folder import ctl, first_step, machine
from test_elastic_leave import NEVER

import gradfold

pytest.importorskip("webdav4")
store_servers = pytest.importorskip("store_servers")
pytestmark = pytest.mark.slow

LARGE = 4_500_001  # float32 values, which are written and read in three parts
STORES = ["Sftp", "Ftp", "OldFtp", "WebDav", pytest.param("Azure", marks=pytest.mark.exhaustive)]


def only_on(*kinds):
    return pytest.mark.parametrize("store", kinds, indirect=True)


@pytest.fixture(params=STORES)
def store(request, tmp_path, monkeypatch):
    if request.param == "Azure" and not shutil.which("azurite-blob"):
        pytest.skip("needs Azurite")
    for name in [name for name in os.environ if name.startswith(("AZURE_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    started = getattr(store_servers, request.param)(tmp_path / "store")
    for name, value in started.variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("GRADFOLD_CHECKPOINT_DIR", started.url)
    yield started
    started.stop()


def saved_steps(store):
    return [int(name.split("-")[1]) for name in store.names() if name.startswith("step-")]


def add_one_in_each_step(client, weights, steps, **options):
    state = {"w": weights}
    loop = gradfold.ElasticLoop(client, "job", state, LIKE, 1, checkpoint_every=NEVER, **options)
    for _ in loop.steps(steps):
        for index in loop.microbatches():
            loop.push(index, LIKE)
        loop.mean()
        state["w"] += 1
    loop.close()
    return state["w"]


def test_a_large_state_resumes_after_a_total_loss_until_it_is_deleted(store, caplog):
    weights = np.random.default_rng(0).standard_normal(LARGE, "f4")
    with machine() as client:
        add_one_in_each_step(client, weights.copy(), 1)
    with checked_server() as server, gradfold.connect(server.address) as client:
        assert np.array_equal(add_one_in_each_step(client, np.zeros_like(weights), 1), weights + 1)
        deletion = ctl(
            "delete", f"--server={server.address}", f"--checkpoint-dir={store.url}", "job"
        )
    assert deletion.returncode == 0, deletion.stderr
    assert not saved_steps(store) and first_step() == 0
    assert "WARNING" not in caplog.text


def test_a_connection_that_drops_between_two_files_costs_no_file(store, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        store.stop()
        store.start()
        for steps in range(3, 9):  # each end of a plan gets a file
            worker.run(steps)
            assert saved_steps(store)[-1] == steps
    assert "WARNING" not in caplog.text and len(saved_steps(store)) <= 6
    with machine() as client:
        assert bits(Worker(client, "job").state) == expected(8)


@only_on("Sftp", "Ftp")
def test_a_store_that_is_down_costs_only_the_files_of_that_time(store, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        store.stop()
        worker.run(3)
        assert f"step 3 to '{store.url}/job'" in caplog.text
        store.start()
        worker.run(4)
    # Step 3 is written later if the pause after the failure ends before step 4 begins.
    assert [step for step in saved_steps(store) if step != 3][-2:] == [2, 4]


def test_an_export_replaces_a_file_only_with_force(store):
    file = f"{store.url}/model.safetensors"
    with checked_server() as server, gradfold.connect(server.address) as client:
        where = f"--server={server.address}"
        worker = Worker(client, "job", checkpoint_dir="").run(3)
        assert ctl("export", where, "job", file).stderr == ""
        worker.run(5)
        assert "the file exists" in ctl("export", where, "job", file).stderr
        assert ctl("export", where, "--force", "job", file).stderr == ""
        assert ctl("import", where, "copy", file).stderr == ""
        assert bits(Worker(client, "copy", checkpoint_dir="").state) == expected(5)
    assert store.names() == ["README", "model.safetensors"]


@only_on("Sftp")
def test_an_interrupted_export_leaves_only_the_old_file(store, monkeypatch):
    monkeypatch.setenv("GRADFOLD_PYTHON", sys.executable)
    file, stored = f"{store.url}/model.safetensors", store.folder / "model.safetensors"
    with checked_server() as server, gradfold.connect(server.address) as client:
        where = f"--server={server.address}"
        Worker(client, "small", checkpoint_dir="").run(1)
        assert ctl("export", where, "small", file).stderr == ""
        old_content = stored.read_bytes()
        add_one_in_each_step(client, np.zeros(4 * LARGE, "f4"), 1, checkpoint_dir="")
        command = [f"{BUILD}/bin/gradfoldctl", "export", where, "--force", "job", file]
        with subprocess.Popen(command) as export:
            wait_until(lambda: len(store.names()) == 3, "the temporary file", 60 * SCALE)
            export.send_signal(signal.SIGKILL)
    wait_until(lambda: store.names() == ["README", stored.name], "the deletion of that file")
    assert stored.read_bytes() == old_content


@only_on("Sftp")
def test_a_refused_block_fails_the_write_although_the_size_is_right(store, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        (store.root / store_servers.REFUSAL).touch()
        worker.run(3)
    assert "The test refuses the write" in caplog.text
    wait_until(lambda: saved_steps(store) == [1, 2], "the deletion of the partial file")


@only_on("WebDav")
def test_a_full_tmpdir_does_not_pass_for_a_full_store(store, monkeypatch, caplog, request):
    disk = SmallDisk("tmpfs", "1M")
    request.addfinalizer(disk.close)
    python = store.root / "python"  # runs the helper where the small disk is mounted
    user = "--user --preserve-credentials" if disk.user else ""
    python.write_text(
        f"#!/bin/sh\nTMPDIR={disk.folder.name} exec nsenter --target {disk.holder.pid} {user} "
        f'--mount {sys.executable} "$@"\n'
    )
    python.chmod(0o755)
    monkeypatch.setenv("GRADFOLD_PYTHON", str(python))
    with machine() as client:
        worker = Worker(client, "job", check_determinism=False).run(2).run(3)
        before = saved_steps(store)
        worker.state["history"] = "x" * 9_000_000  # webdav4 keeps only 8 MiB in memory
        worker.run(4)
    assert "$TMPDIR" in caplog.text and "is full" not in caplog.text
    assert saved_steps(store) == before


@only_on("Sftp", "Ftp", "OldFtp", "WebDav")
def test_a_mistyped_folder_begins_no_training(store):
    with machine() as client, pytest.raises(gradfold.InvalidArgument, match="Check the URL"):
        Worker(client, "job", checkpoint_dir=f"{store.url}x")


@only_on("Ftp", "WebDav")
def test_the_first_file_of_an_hour_is_kept(store):
    """These clients report a file's time in ways of their own."""
    with machine() as client:
        worker = Worker(client, "job").run(2)
        (oldest,) = (store.folder / "job").glob("step-00000001-*")
        os.utime(oldest, (1e9, 1e9))
        worker.run(3).run(4).run(5).run(6)
    assert 2 in saved_steps(store)
