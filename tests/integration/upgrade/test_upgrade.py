"""Tests upgrades with each recording in the directory `recorded`.

GRADFOLD_TEST_OTHER_TREE names another source tree with a build in build/release. Its server and
client are then mixed with ours. That includes shared memory, which recordings do not."""

import hashlib
import os
import sys
from pathlib import Path

import pytest
from harness import BUILD
from recording import HERE, Build, Recording, connect, job_ids, listen, state_folder
from stored_jobs import offered, weights_of

OTHER_TREE = os.environ.get("GRADFOLD_TEST_OTHER_TREE")
FORMAT_AT = 8  # the byte of the file `log` at which the number of its format begins


@pytest.fixture
def build():
    return Build(BUILD)


@pytest.fixture(params=sorted(Path(HERE, "recorded").glob("*.tar.gz")), ids=lambda path: path.name)
def old(request):
    return Recording(request.param)


def replay(old, half, server):
    """The ids of jobs are random. Like a client, the replay learns them from replies."""
    ids = {}
    for case, pairs in old.halves[half].items():
        with connect(server.address) as ask:
            for request, recorded in pairs:
                if job_id := request.message.job_id:
                    request = request._replace(message=request.message.copy(job_id=ids[job_id]))
                reply = ask(request)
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


def two_builds_work_together(first, second):
    """The server changes from the first build to the second. Clients have the other build."""
    with state_folder() as state:
        with first.serve_until_killed(state) as server:
            second.run_cases("before", server.address)
        with second.serve(state) as server:
            first.run_cases("after", server.address)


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
