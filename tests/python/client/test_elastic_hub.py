"""A checkpoint folder in hf://buckets/, with the real HfFileSystem and a stand-in for the Hub."""

import numpy as np
import pytest
from harness import checked_server
from hub_server import TOKEN, Hub
from server import wait_until
from test_elastic import LIKE, Worker, bits, expected
from test_elastic_folder import ctl, first_step, machine

import gradfold

pytest.importorskip("huggingface_hub")
pytestmark = pytest.mark.slow

LARGE = 4_500_001  # float32 values, which are written and read in three parts


@pytest.fixture
def hub(tmp_path, monkeypatch):
    started = Hub()
    (tmp_path / "tmp").mkdir()
    own = {"HF_HOME": tmp_path, "TMPDIR": tmp_path / "tmp", "GRADFOLD_CHECKPOINT_DIR": started.url}
    for name, value in (started.variables | own).items():
        monkeypatch.setenv(name, str(value))
    yield started
    started.stop()


def saved_steps(hub):
    return sorted(int(path.split("-")[1]) for path in hub.files if path.startswith("job/step-"))


def test_a_large_state_resumes_with_one_download_until_it_is_deleted(hub, caplog):
    weights = np.random.default_rng(0).standard_normal(LARGE, "f4")
    with machine() as client, gradfold.ElasticLoop(client, "job", {"w": weights}, LIKE, 1) as loop:
        loop.finish()
    with checked_server() as server, gradfold.connect(server.address) as client:
        state, hub.sent_bytes = {"w": np.zeros_like(weights)}, 0
        gradfold.ElasticLoop(client, "job", state, LIKE, 1).close()
        assert np.array_equal(state["w"], weights)
        assert hub.sent_bytes < 1.1 * weights.nbytes
        deletion = ctl("delete", f"--server={server.address}", f"--checkpoint-dir={hub.url}", "job")
    assert deletion.returncode == 0, deletion.stderr
    assert not any(path.endswith(".safetensors") for path in hub.files)
    assert first_step() == 0
    assert "WARNING" not in caplog.text


def test_a_refused_upload_costs_one_file_and_leaves_no_copy_on_the_disk(hub, tmp_path, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        hub.refuses_uploads = True
        worker.run(3)
        assert f"step 3 to '{hub.url}/job'" in caplog.text
        hub.refuses_uploads = False
        for steps in range(4, 11):  # each end of a plan gets a file
            worker.run(steps)
    assert saved_steps(hub)[-1] == 10 and len(saved_steps(hub)) <= 6
    wait_until(lambda: not list(tmp_path.glob("tmp/hffs-*")), "the deletion of the temporary file")
    with machine() as client:
        assert bits(Worker(client, "job").state) == expected(10)


def test_an_export_replaces_a_file_only_with_force(hub):
    file = f"{hub.url}/models/model.safetensors"
    with checked_server() as server, gradfold.connect(server.address) as client:
        where = f"--server={server.address}"
        worker = Worker(client, "job", checkpoint_dir="").run(3)
        assert ctl("export", where, "job", file).stderr == ""
        worker.run(5)
        assert "the file exists" in ctl("export", where, "job", file).stderr
        assert ctl("export", where, "--force", "job", file).stderr == ""
        assert ctl("import", where, "copy", file).stderr == ""
        assert bits(Worker(client, "copy", checkpoint_dir="").state) == expected(5)
    assert list(hub.files) == ["models/model.safetensors"]


@pytest.mark.parametrize(
    "suffix, token, reason",
    [
        ("x", TOKEN, "Bucket Not Found.*authenticated"),
        ("/jobs", TOKEN, "Check the URL"),
        ("", "hf_token_of_a_stranger", "401 Unauthorized[^?]*$"),
    ],
    ids=["bucket", "prefix", "token"],
)
def test_a_mistake_begins_no_training(hub, monkeypatch, suffix, token, reason):
    monkeypatch.setenv("HF_TOKEN", token)
    with machine() as client, pytest.raises(gradfold.InvalidArgument, match=reason):
        Worker(client, "job", checkpoint_dir=hub.url + suffix)
