# Tests storage/bucket.c, bucket_helper.py.
"""A checkpoint folder and exports at an s3:// URL. test_elastic_folder.py has the other rules."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import network
import numpy as np
import pytest
from harness import BUILD, SUPPORT, checked_server
from pages import pasted
from server import SCALE, wait_until
from test_elastic import LIKE, Worker, bits, expected
from test_elastic_folder import ctl, first_step, machine, train_until
from test_elastic_leave import NEVER, leave_after

import gradfold

pytest.importorskip("s3fs")
s3_server = pytest.importorskip("s3_server")
pytestmark = pytest.mark.slow


class Bucket(s3_server.S3Server):
    def __init__(self, name):
        super().__init__()
        self.name, self.url = name, f"s3://{name}/jobs"
        self.client.create_bucket(Bucket=name)
        self.client.put_object(Bucket=name, Key="jobs/README", Body=b"checkpoints")

    def names(self):
        listing = self.client.list_objects_v2(Bucket=self.name)["Contents"]
        return [entry["Key"].rpartition("/")[2] for entry in listing]

    def steps(self):
        return [int(name.split("-")[1]) for name in self.names() if name.startswith("step-")]

    def open_uploads(self):
        return self.client.list_multipart_uploads(Bucket=self.name).get("Uploads", [])


@pytest.fixture
def bucket(monkeypatch):
    made = Bucket(f"bucket-{os.urandom(4).hex()}")
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        monkeypatch.delenv(name)
    for name, value in made.variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("GRADFOLD_CHECKPOINT_DIR", made.url)
    yield made
    made.close()


def test_a_job_resumes_from_a_bucket_which_keeps_few_files(bucket, caplog):
    with machine() as client:
        worker = Worker(client, "job", checkpoint_dir=f"{bucket.url}/")
        for steps in range(2, 10):  # each end of a plan gets a file
            worker.run(steps)
    with machine() as client:
        late = Worker(client, "job").run(11)
    assert (late.seen[0][0], bits(late.state)) == (9, expected(11))
    assert bucket.steps()[-1] == 11 and len(bucket.names()) <= 7
    assert "WARNING" not in caplog.text and not bucket.open_uploads()


def test_a_worker_in_c_resumes_from_a_bucket(bucket):
    def run_example():
        with checked_server() as server:
            variables = {"GRADFOLD_SERVER": server.address, "GRADFOLD_PYTHON": sys.executable}
            command = [f"{BUILD}/bin/examples/worker", f"{SUPPORT}/data/digits.csv"]
            return subprocess.check_output(
                command, env=os.environ | variables, stderr=subprocess.STDOUT, text=True
            )

    first, second = run_example(), run_example()
    assert f"loading the checkpoint '{bucket.url}/c-digits/" in second and "step 0" not in second
    assert first.splitlines()[-1] == second.splitlines()[-1]


@pytest.mark.parametrize(
    "url, fault, text",
    [
        ("s3://{}x/jobs", None, "NoSuchBucket.*Check the URL"),
        ("s3://{}x", None, "NoSuchBucket"),
        ("s3://{}/job", None, "nothing has the name .*put any file there"),
        ("s3://{}/jobs", ("AccessDenied", "GET", "jobs/job"), "AccessDenied.*test refuses"),
        ("s3://{}/jobs", ("ExpiredToken", "GET", "list-type"), "ExpiredToken"),
        ("s3://{}/jobs", ("AccessDenied", "GET", ".safetensors"), "cannot read the checkpoint 's3"),
        ("s3://user:password@{}/jobs", None, "must have no password"),
        ("s3:///{}/jobs", None, "names no bucket"),
    ],
    ids=["bucket", "bucket alone", "prefix", "listing", "token", "download", "password", "empty"],
)
def test_a_wrong_url_or_a_refusal_begins_no_training(bucket, caplog, url, fault, text):
    if fault:
        train_until(3)
        bucket.add_fault(*fault)
    with machine() as client:
        with pytest.raises(gradfold.InvalidArgument, match=text) as refusal:
            Worker(client, "job", checkpoint_dir=url.format(bucket.name))
        with pytest.raises(gradfold.NotFound):
            gradfold.read_checkpoint(client, "job")
    for secret in s3_server.SECRET, ":password":
        assert secret not in str(refusal.value) + caplog.text


def test_a_bucket_that_takes_no_file_ends_the_first_worker(bucket):
    bucket.add_fault("AccessDenied", "PUT")
    with pytest.raises(gradfold.InvalidArgument, match="cannot write to .*AccessDenied"):
        first_step()
    wait_until(lambda: not bucket.open_uploads(), "the abort of the upload")


def test_throttled_requests_are_repeated(bucket, caplog):
    faults = [bucket.add_fault("SlowDown", method, count=2) for method in ("GET", "PUT", "POST")]
    train_until(3)
    assert first_step() == 3 and "WARNING" not in caplog.text
    assert all(fault.hits == 2 for fault in faults)


def test_a_refused_upload_warns_and_leaves_no_file(bucket, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        bucket.add_fault("ExpiredToken", "POST", "uploadId")
        assert bits(worker.run(5).state) == expected(5)
        assert "step 5" in caplog.text and "ExpiredToken" in caplog.text
        assert max(bucket.steps()) == 2
        bucket.heal()
        worker.run(6)
    assert first_step() == 6
    wait_until(lambda: not bucket.open_uploads(), "the abort of the uploads")


def test_a_renewed_credentials_file_costs_no_file(bucket, caplog, monkeypatch, tmp_path):
    file = tmp_path / "credentials"
    file.write_text("[default]\naws_access_key_id = first\naws_secret_access_key = test\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with machine() as client:
        worker = Worker(client, "job").run(2)
        file.write_text(file.read_text().replace("first", "second"))
        expiry = bucket.add_fault("ExpiredToken", "Credential=first/")
        worker.run(3)
    assert expiry.hits > 0 and bucket.steps()[-1] == 3 and "WARNING" not in caplog.text


def test_a_file_that_the_store_has_changed_does_not_count(bucket, caplog):
    with checked_server() as server, gradfold.connect(server.address) as client:
        worker = Worker(client, "job").run(2)
        bucket.add_fault(s3_server.ADD_BYTES, "PUT")
        worker.run(3)
        assert "bytes were written, but the store has kept" in caplog.text
        export = ctl("export", f"--server={server.address}", "job", f"{bucket.url}/model")
        assert export.returncode != 0 and "the store has kept" in export.stderr
        with pytest.raises(gradfold.InvalidArgument, match="the store has kept"):
            Worker(client, "new")
    others = [name for name in bucket.names() if not name.startswith(("step-", ".witness-"))]
    assert bucket.steps() == [1, 2] and others == ["README"]


@pytest.mark.parametrize("setting", [None, "variable", "file"])
def test_uploads_have_a_checksum_only_if_the_user_asks(bucket, monkeypatch, tmp_path, setting):
    if setting == "variable":
        monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_supported")
    if setting == "file":
        (tmp_path / "config").write_text("[default]\nrequest_checksum_calculation = when_supported")
        monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    checksums = bucket.add_fault("SlowDown", "PUT", "x-amz-checksum-", count=1)
    assert first_step() == 0
    assert checksums.hits == (0 if setting is None else 1)


def test_a_full_bucket_loses_its_older_files(bucket):
    with machine() as client:
        worker = Worker(client, "job").run(2).run(3).run(4)
        bucket.add_fault("XMinioStorageFull", "PUT", "step-", count=1)
        worker.run(5)
    assert bucket.steps() == [4, 5]


def test_a_hanging_request_stops_neither_the_training_nor_a_leave(bucket, caplog):
    with machine() as client:
        worker = Worker(client, "job").run(2)
        hang = bucket.add_fault(s3_server.HANG, "PUT", "step-", count=1)
        assert bits(worker.run(4).state) == expected(4)
        assert hang.hits == 1 and "the write hangs" in caplog.text
        bucket.add_fault(s3_server.HANG)
        leave_after(worker, 7)
        assert gradfold.read_checkpoint(client, "job").step == 7
    bucket.heal()
    assert first_step() == 4


LARGE_WORKER = """
import gradfold, numpy as np
state = {"w": np.ones(10_000_000, "f4")}
loop = gradfold.ElasticLoop(None, "job", state, np.zeros(1), 1, check_determinism=False)
for step in loop.steps(1):
    for index in loop.microbatches():
        loop.push(index, np.ones(1))
    state["w"] += loop.mean()[0]
"""


def test_the_command_of_the_guide_saves_to_the_bucket(bucket, tmp_path):
    _, command = pasted("docs/fault-tolerance.md", "s3://my-bucket").splitlines()
    (tmp_path / "train.py").write_text(LARGE_WORKER.replace("10_000_000", "10"))
    variables = network.environment(tmp_path) | bucket.variables | {"CUDA_VISIBLE_DEVICES": ""}
    words = command.replace("my-bucket", bucket.name).replace("chat", "job").split()
    subprocess.run(words, cwd=tmp_path, env=variables, check=True, timeout=60 * SCALE)
    assert bucket.steps() == [1]


def test_the_upload_of_a_killed_worker_is_aborted(bucket):
    hang = bucket.add_fault(s3_server.HANG, "PUT", "partNumber=3")
    with checked_server() as server:
        paths = str(Path(gradfold.__file__).parents[1])
        variables = os.environ | {"GRADFOLD_SERVER": server.address, "PYTHONPATH": paths}
        with subprocess.Popen([sys.executable, "-c", LARGE_WORKER], env=variables) as worker:
            try:
                wait_until(lambda: hang.hits, "the third part", 60 * SCALE)
            finally:
                worker.send_signal(signal.SIGKILL)
    wait_until(lambda: not bucket.open_uploads(), "the abort of the upload", 30 * SCALE)
    assert not bucket.steps()


def test_a_state_of_several_parts_keeps_its_bits(bucket):
    weights = np.random.default_rng(0).standard_normal(5_000_001, "f4")
    for state in {"w": weights.copy()}, {"w": np.zeros_like(weights)}:
        with machine() as client:
            loop = gradfold.ElasticLoop(client, "job", state, LIKE, 1, checkpoint_every=NEVER)
            for _ in loop.steps(1):
                for index in loop.microbatches():
                    loop.push(index, LIKE)
                loop.mean()
                state["w"] += 1
        assert np.array_equal(state["w"], weights + 1)


def test_export_import_and_delete_take_urls(bucket):
    file = f"s3://{bucket.name}/exports/model.safetensors"
    with checked_server() as server, gradfold.connect(server.address) as client:
        where = f"--server={server.address}"
        Worker(client, "job").run(5).loop.close()
        Worker(client, "young").run(2).loop.close()
        assert ctl("export", where, "job", file).returncode == 0
        assert "the file exists" in ctl("export", where, "job", file).stderr
        assert "it has step 5" in ctl("export", where, "--force", "young", file).stderr
        bucket.add_fault("AccessDenied", "PUT")
        assert "AccessDenied" in ctl("export", where, "--force", "job", file).stderr
        bucket.heal()
        assert ctl("import", where, "copy", file).returncode == 0
        assert bits(Worker(client, "copy", checkpoint_dir="").run(7).state) == expected(7)
        assert ctl("delete", where, f"--checkpoint-dir={bucket.url}", "job").returncode == 0
    assert first_step() == 0


def test_all_parts_of_an_export_but_the_last_have_one_size(bucket):
    """Cloudflare's R2 refuses any other upload."""
    state = {f"w{index}": np.ones(200_001 + index, "f4") for index in range(25)}
    with checked_server() as server, gradfold.connect(server.address) as client:
        loop = gradfold.ElasticLoop(client, "job", state, LIKE, 1, checkpoint_dir="")
        for _ in loop.steps(1):
            for index in loop.microbatches():
                loop.push(index, LIKE)
            loop.mean()
        where, file = f"--server={server.address}", f"{bucket.url}/model.safetensors"
        assert ctl("export", where, "job", file).returncode == 0
        first, second, _ = bucket.part_sizes
        assert first == second
        assert ctl("import", where, "copy", file).returncode == 0


def test_held_weights_pass_through_a_bucket_in_pieces(bucket):
    model = {"w": np.arange(5 << 20, dtype="f4"), "b": np.ones(3)}
    with checked_server() as server, gradfold.connect(server.address) as client:
        client.create_job("held", model, 1, initial=model)
        where, file = f"--server={server.address}", f"{bucket.url}/model.safetensors"
        assert ctl("export", where, "held", file).stderr == ""
        assert ctl("import", where, "copy", file).stderr == ""
        np.testing.assert_equal(client.pull("copy").arrays, model)


def test_a_missing_python_or_package_names_the_remedy(bucket, tmp_path):
    file = f"{bucket.url}/README"
    assert "apt install python3-pip" in ctl("import", "job", file, python="no-python").stderr
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "empty"], check=True)
    python = f"{tmp_path}/empty/bin/python"
    for url, packages in (
        (file, "s3fs"),
        ("abfs://models/file", "adlfs"),
        ("sftp://host/file", "fsspec paramiko"),
        ("webdav://models/file", "fsspec webdav4"),
        ("ftp://host/file", "fsspec"),
    ):
        advice = f"`{python} -m pip install {packages}`"
        assert advice in ctl("import", "job", url, python=python).stderr
