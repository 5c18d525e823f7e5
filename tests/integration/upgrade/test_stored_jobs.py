"""Today's programs open what the releases have stored, and finish their elastic loops."""

import hashlib
import json
from pathlib import Path

import pytest
from cluster import run_script
from recording import HERE, Server
from stored_jobs import MEMBER_ADDRESS, SOURCES, offered, run_loop, serve_directory, weights_of

import gradfold


def assert_same_bits(stored):
    weights, undisturbed = weights_of(stored, "loop")
    assert weights.tobytes() == undisturbed.tobytes()


def test_no_recording_is_changed_or_removed():
    recorded = Path(HERE, "recorded")
    lines = (recorded / "SHA256SUMS").read_text("ascii").splitlines()
    found = [
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.relative_to(recorded)}"
        for path in recorded.rglob("*.tar.gz")
    ]
    assert sorted(found) == sorted(lines)


@pytest.mark.parametrize("source", SOURCES)
def test_a_loop_ends_with_the_bits_of_its_release(stored, source):
    with offered(stored, "loop", source) as variables:
        done = run_loop(stored, variables)
    assert done.returncode == 0, done.stderr
    assert_same_bits(stored)


def test_a_member_keeps_its_id_its_secret_and_its_tokens(stored):
    directory = stored / "directories" / "loop"

    def identity():
        members = json.loads((directory / "members.json").read_text("utf-8"))
        files = "secret", "secrets.sha256", "identity/root.token", "identity/revoked"
        return members["id"], members["run"], [(directory / name).read_bytes() for name in files]

    before = identity()
    run_script(
        stored,
        f"""CUDA_VISIBLE_DEVICES= gradfold worker --job loop --state-dir {directory} \\
            --listen {MEMBER_ADDRESS} --checkpoint-dir folder python3 jobs.py loop""",
    )
    assert_same_bits(stored)
    assert identity() == before


def test_tokens_keep_their_rights_and_stay_revoked(stored):
    def connect(name):
        token = (stored / f"{name}.token").read_text("ascii").strip()
        return gradfold.connect("%s:%d" % server.address, token=token)

    with serve_directory(stored / "directories" / "loop") as server:
        with connect("valid") as client:
            assert client.jobs() == ["loop"]
            with pytest.raises(gradfold.PermissionDenied):
                client.create_job("other", [], 1)
        with pytest.raises(gradfold.Unauthenticated, match="was revoked"):
            connect("revoked")


def test_the_history_of_a_job_is_shown(stored):
    directory = stored / "directories" / "loop"
    lines = (directory / "state" / "history").read_text("utf-8").splitlines()
    rounds = [json.loads(line.split(" ", 4)[4]) for line in lines if line.startswith("R ")]
    with Server(f"--state-dir={directory}/state") as server:
        shown = json.loads(server.http("/v1/jobs/loop/rounds"))
    assert rounds and shown["rounds"] == rounds
