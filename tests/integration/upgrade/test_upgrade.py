"""Tests upgrades with each recording in the directory `recorded`.

GRADFOLD_TEST_OTHER_TREE names another source tree with a build in build/release. Its server and
client are then mixed with ours. That includes shared memory, which recordings do not."""

import functools
import hashlib
import os
import runpy
import subprocess
import sys
import time
from pathlib import Path

import pytest
import wire
from cases import CASES, HeldWeights
from harness import BUILD
from recording import EXPORT, HERE, Build, Recording, connect, job_ids, listen, state_folder
from stored_jobs import offered, weights_of

import gradfold

OTHER_TREE = os.environ.get("GRADFOLD_TEST_OTHER_TREE")
RECORDINGS = sorted(Path(HERE, "recorded").glob("*.tar.gz"))
FORMAT_AT = 8  # the byte of the file `log` at which the number of its format begins

read_recording = functools.cache(Recording)


@pytest.fixture
def build():
    return Build(BUILD)


@pytest.fixture(scope="session")
def own_recording(tmp_path_factory):
    """What the next release will record of held weights and shares."""
    folder = tmp_path_factory.mktemp("recording")
    runpy.run_path(f"{HERE}/record")["record_server"](
        Build(BUILD), folder, "HeldWeights", "Optimizers"
    )
    path = folder / "own.tar.gz"
    subprocess.run(["tar", "-czSf", path, *os.listdir(folder)], cwd=folder, check=True)
    return path


@pytest.fixture(params=[*RECORDINGS, None], ids=lambda path: path.name if path else "own")
def old(request):
    return read_recording(request.param or request.getfixturevalue("own_recording"))


def awaits_initial_weights(reply):
    """True for an answer to CreateJob after which a creator only waits, and asks again."""
    if not reply.message.has("create_job"):
        return False
    result = reply.message.create_job
    return result.job.spec.holds_weights and not result.created and not result.job.has("version")


def ask_until_loaded(ask, request):
    end = time.monotonic() + wire.DEADLINE
    while awaits_initial_weights(reply := ask(request)) and time.monotonic() < end:
        time.sleep(0.01)
    return reply


def replay(old, half, server):
    """Acts like a client: it learns the random ids of jobs from replies, and repeats CreateJob as
    often as this server needs to store the initial weights."""
    ids = {}
    for case, pairs in old.halves[half].items():
        with connect(server.address) as ask:
            for request, recorded in pairs:
                if awaits_initial_weights(recorded):
                    continue
                if job_id := request.message.job_id:
                    request = request._replace(message=request.message.copy(job_id=ids[job_id]))
                reply = ask_until_loaded(ask, request)
                ids.update(zip(job_ids(recorded.message), job_ids(reply.message)))
                assert old.meaning(reply) == old.meaning(recorded), (
                    f"{case}, {half}: {request.message}\n was answered with {recorded.message}\n"
                    f" and is now answered with {reply.message}"
                    + ("" if reply.body == recorded.body else ", and with other sums")
                )


def test_an_old_state_is_continued(build, old):
    with state_folder() as state:
        old.unpack_state(state)
        with build.serve(state) as server:
            replay(old, "after", server)


def test_the_server_answers_an_old_client_as_before(build, old):
    with state_folder() as state:
        with build.serve_until_killed(state) as server:
            replay(old, "before", server)
        with build.serve(state) as server:
            replay(old, "after", server)


@pytest.mark.parametrize("half", ["before", "after"])
def test_the_client_works_with_an_old_server(build, old, half):
    """The old server has a reply only for what it has read in a request of its own client."""
    pairs = [pair for case in old.halves[half].values() for pair in case]
    left = [(old.meaning(request), reply) for request, reply in pairs]
    used = []

    def answer(request):
        meaning = old.meaning(request)
        if left and left[0][0] == meaning:
            used.append(left.pop(0))
        for known, reply in reversed(used):  # a client on a slow machine repeats requests
            if known == meaning:
                return reply
        raise AssertionError(f"{request.message}\n instead of {left[0][0][0] if left else None}")

    with listen(answer) as address:
        build.run_cases(half, address, "--no-shared-memory", *old.halves[half])


def test_each_export_of_weights_is_imported(build, own_recording, tmp_path):
    for path in *RECORDINGS, own_recording:
        if "HeldWeights" not in read_recording(path).halves["before"]:
            continue
        subprocess.run(["tar", "-xzf", path, "-C", tmp_path, EXPORT], check=True)
        with state_folder() as state, build.serve(state) as server:
            address = "{}:{}".format(*server.address)
            done = build.run(["gradfoldctl", "import", "-s", address, "held", EXPORT], tmp_path)
            assert done.returncode == 0, done.stderr
            with gradfold.connect(address) as client:
                assert not HeldWeights().create(client).created
                HeldWeights().expect_version(client, 3)


def test_each_spread_job_is_continued(build, own_recording):
    for path in *RECORDINGS, own_recording:
        if "HeldWeights" not in read_recording(path).halves["before"]:
            continue
        with state_folder() as folder:
            command = "tar", "-xzf", path, "-C", folder, "--no-same-owner", "shares"
            subprocess.run(command, check=True)
            build.run_spread_job("after", os.path.join(folder, "shares"))


def contents(folder):
    """Returns the size of each file, and its hash."""
    found = {}
    for name in set(os.listdir(folder)) - {"lock"}:
        with open(os.path.join(folder, name), "rb") as file:
            found[name] = os.fstat(file.fileno()).st_size, hashlib.sha1(file.read()).digest()
    return found


def flip_format(state):
    with open(os.path.join(state, "log"), "r+b") as log:
        os.pwrite(log.fileno(), bytes([os.pread(log.fileno(), 1, FORMAT_AT)[0] ^ 128]), FORMAT_AT)


def expect_refusal(build, state, words):
    before, said = contents(state), ""
    try:
        build.serve(state).start().kill()
    except AssertionError as ended:
        said = str(ended)
    assert "ended with 2" in said and words in said and "which wrote it" in said, said
    after = contents(state)
    assert after == before, f"{before}\n is now {after}"


def test_a_newer_state_is_refused_and_stays_as_it_is(build, old):
    with state_folder() as state:
        with build.serve_until_killed(state) as server:
            replay(old, "before", server)
        flip_format(state)
        expect_refusal(build, state, "Upgrade gradfold on this machine")
        flip_format(state)
        with build.serve(state) as server:
            replay(old, "after", server)


def holds_weights(tree):
    return "holds_weights" in Path(tree, "proto/gradfold.proto").read_text("utf-8")


@pytest.mark.exhaustive
@pytest.mark.skipif(
    not OTHER_TREE or holds_weights(OTHER_TREE),
    reason="needs 0.18.0 or an earlier release as GRADFOLD_TEST_OTHER_TREE",
)
def test_a_release_without_held_weights_refuses_their_state_and_export(build, own_recording):
    other, own = Build.of_tree(OTHER_TREE), Recording(own_recording)
    with state_folder() as state:
        own.unpack_state(state)
        expect_refusal(other, state, "format")
        with build.serve(state) as server:
            replay(own, "after", server)
    done = other.run(["gradfoldctl", "import", "held", EXPORT], own_recording.parent)
    assert done.returncode == 3 and "cannot read" in done.stderr, done.stderr


def two_builds_work_together(first, second):
    """The server changes from the first build to the second. Clients have the other build."""
    known = Path(OTHER_TREE, "tests/integration/upgrade/cases.py").read_text("utf-8")
    cases = [name for name in CASES if f"class {name}" in known]
    with state_folder() as state:
        with first.serve_until_killed(state) as server:
            second.run_cases("before", server.address, *cases)
        with second.serve(state) as server:
            first.run_cases("after", server.address, *cases)


@pytest.mark.exhaustive
@pytest.mark.skipif(not OTHER_TREE, reason="needs GRADFOLD_TEST_OTHER_TREE")
def test_upgrade_and_downgrade_with_another_tree(build):
    two_builds_work_together(Build.of_tree(OTHER_TREE), build)
    two_builds_work_together(build, Build.of_tree(OTHER_TREE))


@pytest.mark.exhaustive
@pytest.mark.skipif(not OTHER_TREE, reason="needs GRADFOLD_TEST_OTHER_TREE")
def test_an_elastic_worker_of_another_tree_finishes_its_job_on_our_server(stored):
    with offered(stored, "loop", "directory") as variables:
        done = Build.of_tree(OTHER_TREE).run([sys.executable, "jobs.py", "loop"], stored, variables)
    assert done.returncode == 0, done.stderr
    weights, undisturbed = weights_of(stored, "loop")
    assert weights.tobytes() == undisturbed.tobytes()
