# Tests job_secret.py.
"""The secret of a deleted job opens no later job, even if this machine has missed the deletion."""

import shlex
import shutil

import pytest
import test_worker_command
from test_ended_jobs import FINISHES, LISTEN, secrets_in

pytestmark = pytest.mark.slow

start = test_worker_command.start

MEMBER = *LISTEN, "--checkpoint-dir", "bucket"
# No server answers at this address, so the command deletes only the files, as on another machine.
DELETE_FILES = "gradfoldctl delete --checkpoint-dir bucket --server 127.0.0.1:1 chat"


@pytest.fixture
def old_secret(start, tmp_path):
    """The secret of a finished job."""
    (tmp_path / "bucket").mkdir()
    assert start(*MEMBER, *FINISHES).status() == 0
    (secret,) = secrets_in(tmp_path / "home")
    return secret


def test_a_deletion_while_the_script_loads_ends_the_secret(start, tmp_path, old_secret):
    loading = start(*MEMBER, "sh", "-c", f"{DELETE_FILES}; exec {shlex.join(FINISHES)}")
    assert loading.status() == 1 and "it was deleted" in loading.output()
    assert "is new" not in loading.output()
    assert start(*MEMBER, *FINISHES).status() == 0
    assert old_secret not in secrets_in(tmp_path / "home")


def test_a_later_training_in_the_folder_gets_a_new_secret(start, tmp_path, old_secret):
    elsewhere = "--state-dir", "elsewhere", "--checkpoint-dir", "bucket"
    script = f"{DELETE_FILES}; exec {shlex.join(FINISHES)}"
    assert start(*elsewhere, "sh", "-c", script).status() == 0
    returned = start(*MEMBER, "sleep", "600")
    returned.wait_for("started a server")
    assert old_secret not in secrets_in(tmp_path / "home")


@pytest.mark.exhaustive
def test_a_job_whose_files_were_removed_does_not_pass_its_secret_on(start, tmp_path, old_secret):
    shutil.rmtree(tmp_path / "bucket/chat")
    shutil.rmtree(tmp_path / "home/.local/state/gradfold-workers/chat/state")
    waiting = start(*MEMBER, *FINISHES)
    waiting.wait_for("server has lost the job")
    assert "is new" not in waiting.output()
    elsewhere = "--state-dir", "elsewhere", "--checkpoint-dir", "bucket"
    waiting.process.terminate()
    assert waiting.status() == 143 and start(*elsewhere, *FINISHES).status() == 0
    # The script stays, so the command cannot end before it has seen what the worker has loaded.
    returned = start(*MEMBER, "sh", "-c", f"{shlex.join(FINISHES)}; sleep 600")
    assert returned.status() == 1 and "a later training has replaced it" in returned.output()
    assert not secrets_in(tmp_path / "home")


def test_a_start_without_listen_ends_the_secret(start, tmp_path, old_secret):
    assert start(*FINISHES).status() == 0
    assert old_secret not in secrets_in(tmp_path / "home")
