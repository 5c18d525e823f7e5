# Tests ended_jobs.c.
"""gradfoldctl with a job whose `gradfold worker` has ended, and whose server has stopped."""

import fcntl
import json
import shutil
import subprocess

import mounts
import network
import pytest
import test_worker_command
from pages import pasted
from test_worker_command import OWN_LOOP

start = test_worker_command.start

FINISHES = "python", "-c", OWN_LOOP.replace("10**6", "3")
LISTEN = "--listen", "127.0.0.1:0"


@pytest.fixture
def ctl(tmp_path):
    """Runs gradfoldctl as the user of `start`, and checks that it leaves no server behind."""

    def run(*words):
        variables = network.environment(tmp_path / "home")
        result = subprocess.run(
            ["gradfoldctl", *words], cwd=tmp_path, env=variables, capture_output=True, text=True
        )
        for path in tmp_path.rglob("server.lock"):
            with open(path, "rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return result

    return run


def secrets_in(home):
    return [path.read_text() for path in home.rglob("secret")]


@pytest.mark.parametrize(
    "options",
    [(), pytest.param((*LISTEN, "--state-dir", "home/disk"), marks=pytest.mark.slow)],
    ids=["alone", "member"],
)
def test_status_export_and_delete_find_a_finished_job(start, ctl, tmp_path, options):
    assert start(*options, *FINISHES).status() == 0
    (old_secret,) = secrets_in(tmp_path / "home")
    for words in ["status", "--json"], ["status", "--json", "chat"]:
        (job,) = json.loads(ctl(*words).stdout)["jobs"]
        assert (job["name"], job["state"]) == ("chat", "finished")
    guide = pasted("docs/machines.md", "gradfoldctl delete chat")
    status, export, delete = (ctl(*line.split()[1:]) for line in guide.splitlines())
    assert "`gradfold worker` has ended" in status.stderr
    assert "after 3 steps" in export.stdout and delete.stdout == "job chat is deleted\n"
    assert not secrets_in(tmp_path / "home") and not list(tmp_path.rglob("root.token"))
    assert ctl("export", "chat", "again.safetensors").returncode != 0

    again = start(*options, *FINISHES)
    assert again.status() == 0 and "job 'chat' is new" in again.output()
    assert secrets_in(tmp_path / "home") != [old_secret]


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), LISTEN], ids=["alone", "member"])
def test_only_a_member_needs_allow_older_for_an_unfinished_state(start, ctl, options):
    leaves = OWN_LOOP.replace('print("done", step + 1, flush=True)', "loop.leave()")
    assert start(*options, "python", "-c", leaves).status() == 1
    plain = ctl("export", "chat", "plain.safetensors")
    assert (plain.returncode != 0) == bool(options) == ("--allow-older" in plain.stderr)
    assert "after 1 step" in ctl("export", "--allow-older", "chat", "older.safetensors").stdout


@pytest.mark.slow
@pytest.mark.parametrize("is_rebooted", [False, True])
def test_a_job_in_a_remote_home_is_deleted_with_its_files(start, ctl, tmp_path, is_rebooted):
    variables = mounts.imitate(tmp_path / "home", mounts.NFS) | {"TMPDIR": str(tmp_path / "tmp")}
    (tmp_path / "tmp").mkdir()
    assert start(*FINISHES, **variables).status() == 0
    assert not secrets_in(tmp_path / "tmp")
    assert not secrets_in(tmp_path / "home/.local/state/gradfold-workers")
    if is_rebooted:
        shutil.rmtree(next((tmp_path / "tmp").glob("gradfold-workers-*")))
    export = ctl("export", "chat", "chat.safetensors")
    assert ("directory was erased" in export.stderr) == is_rebooted == (export.returncode != 0)
    assert ctl("delete", "chat").returncode == 0 and not secrets_in(tmp_path / "home")
    again = start(*FINISHES, **variables)
    assert again.status() == 0 and "job 'chat' is new" in again.output()
