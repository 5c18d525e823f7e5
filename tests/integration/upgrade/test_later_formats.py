# Tests base/stored_format.c, _cli/stored_format.py.
"""What a later release has stored is refused with the advice to upgrade, and stays as it is."""

import json
import os
import subprocess

import pytest
import tensor_file
from cluster import run_script
from stored_jobs import (
    MEMBER_ADDRESS,
    RECORDINGS,
    offered,
    run_loop,
    serve_directory,
    unpack,
    weights_of,
)

import gradfold
from gradfold._cli import folder_id
from gradfold._cli.errors import CommandError
from gradfold._cli.record import Record

ADVICE = "Upgrade gradfold on this machine"


@pytest.fixture
def stored(tmp_path):
    unpack(RECORDINGS[-1], tmp_path)
    return tmp_path


@pytest.fixture
def directory(stored):
    return stored / "directories" / "loop"


def contents(folder):
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {path: path.read_bytes() for path in files if not path.name.startswith("server.")}


def raise_format_of_text(path):
    path.write_text("gradfold-format 99\n" + (path.read_text() if path.exists() else ""))


def raise_format_of_tensors(path):
    """A later format may also lay out its tensors in a way that is invalid today."""
    header, data = tensor_file.read(path)
    header["__metadata__"]["gradfold_format"] = "99"
    tensor_file.write(path, header, data + b"more")


def change_members(directory, **changes):
    path = directory / "members.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def assert_refused(*command, **variables):
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=120
    )
    assert done.returncode != 0 and ADVICE in done.stderr, done.stderr


@pytest.mark.parametrize("name", ["state/history", "state/history.old", "identity/revoked"])
def test_the_server_refuses_a_later_file(directory, name):
    raise_format_of_text(directory / name)
    before = contents(directory)
    with pytest.raises(AssertionError, match=f"{name}': its format is 99.*{ADVICE}"):
        serve_directory(directory).start().kill()
    assert contents(directory) == before


def test_nothing_is_added_to_a_later_list_of_revoked_tokens(directory):
    raise_format_of_text(directory / "identity/revoked")
    before = contents(directory)
    assert_refused("gradfoldctl", "token", "revoke", f"--identity={directory}/identity", "3f9a12bc")
    assert contents(directory) == before


def test_a_later_token_is_refused(stored, directory):
    token = (stored / "valid.token").read_text().strip().replace("gf1,", "gf99,")
    with serve_directory(directory) as server, pytest.raises(gradfold.Error, match=ADVICE):
        gradfold.connect("%s:%d" % server.address, token=token)


@pytest.mark.parametrize("name", ["members.json", "secret", "secrets.sha256"])
def test_the_worker_command_refuses_a_later_file(directory, name):
    if name == "members.json":
        change_members(directory, format=99, others="in another shape")
    else:
        raise_format_of_text(directory / name)
    before = contents(directory)
    assert_refused("gradfold", "worker", "--job=loop", f"--state-dir={directory}", "true")
    assert contents(directory) == before


def test_later_members_are_neither_skipped_nor_deleted(stored, directory):
    change_members(directory, format=99)
    with pytest.raises(CommandError, match=ADVICE):
        Record.load_all([directory], skips_damaged=True)
    (directory / "server.lock").touch()
    (stored / "directories").rename(stored / "gradfold-workers")
    before = contents(stored)
    assert_refused("gradfoldctl", "delete", "loop", XDG_STATE_HOME=str(stored))
    assert contents(stored) == before


def test_unknown_keys_of_the_members_survive(stored, directory):
    other = {"id": "7", "address": "127.0.0.1:1", "was_in_last_step": False, "folder": "0"}
    other |= {"is_reached": False, "heard": 0.0, "rack": 4}
    change_members(directory, others=[other], zone={"name": "west"}, unknown=1)
    before = json.loads((directory / "members.json").read_text())
    Record.load(directory).save(directory)
    assert json.loads((directory / "members.json").read_text()) == before

    run_script(
        stored,
        f"""CUDA_VISIBLE_DEVICES= gradfold worker --job loop --state-dir {directory} \\
            --listen {MEMBER_ADDRESS} python3 jobs.py loop""",
    )
    assert json.loads((directory / "members.json").read_text())["zone"] == {"name": "west"}


def test_a_later_id_of_a_folder_is_refused(tmp_path):
    raise_format_of_text(tmp_path / folder_id.FILE_NAME)
    before = contents(tmp_path)
    with pytest.raises(CommandError, match=ADVICE):
        folder_id.of(str(tmp_path))
    assert contents(tmp_path) == before


def test_a_later_export_is_neither_imported_nor_replaced(stored):
    export = stored / "loop.safetensors"
    raise_format_of_tensors(export)
    before = export.read_bytes()
    with offered(stored, "loop", "directory") as variables:
        assert_refused("gradfoldctl", "import", "other", export, **variables)
        assert_refused("gradfoldctl", "export", "--force", "loop", export, **variables)
    assert export.read_bytes() == before


def test_a_later_checkpoint_in_a_folder_is_not_skipped(stored):
    newest = max((stored / "folder" / "loop").glob("step-*"))
    raise_format_of_tensors(newest)
    name = f"{newest.name.rpartition('-')[0]}-{newest.stat().st_size}.safetensors"
    newest.rename(newest.with_name(name))
    before = contents(stored / "folder")
    with offered(stored, "loop", "folder") as variables:
        done = run_loop(stored, variables)
    assert done.returncode != 0 and ADVICE in done.stderr and "skipped" not in done.stderr
    assert contents(stored / "folder") == before


def test_a_folder_with_later_names_is_neither_begun_again_nor_deleted(stored):
    folder = stored / "folder"
    for number, path in enumerate(sorted((folder / "loop").iterdir())):
        path.rename(path.with_name(f"renamed-{number}"))
    (folder / "loop" / "format-99").touch()
    before = contents(folder)
    with offered(stored, "loop", "folder") as variables:
        done = run_loop(stored, variables)
        assert_refused("gradfoldctl", "delete", f"--checkpoint-dir={folder}", "loop", **variables)
    assert done.returncode != 0 and ADVICE in done.stderr, done.stderr
    assert contents(folder) == before


def test_a_name_that_only_resembles_a_format_is_ignored(stored):
    (stored / "folder" / "loop" / "format-99-notes.txt").touch()
    with offered(stored, "loop", "folder") as variables:
        assert run_loop(stored, variables).returncode == 0
    weights, undisturbed = weights_of(stored, "loop")
    assert weights.tobytes() == undisturbed.tobytes()
