# Tests process_limits.c.
"""Under limits of its process, a server offers only what it can get, and says what it lacks."""

import contextlib
import re
import resource
import subprocess
from pathlib import Path

import pytest
import wire
from case import push_message, tensor
from server import Server, binary, has_sanitizer, wait_until
from wire import F32, OK

MIB = 1 << 20


@pytest.fixture
def allows_limits():
    if has_sanitizer(binary()):
        pytest.skip("a sanitizer needs all addresses")


def limited(kind, limit, *options):
    options = "--threads=2", "--io-threads=2", *options
    return Server(*options, preexec=lambda: resource.setrlimit(kind, (limit, limit)))


def create(conn, name, size, **fields):
    nodes = [wire.node(F32, [size // 4])]
    return conn.call(
        "create_job", spec=wire.new("JobSpec", name=name, nodes=nodes, world_size=1, **fields)
    )


def push(conn, job, size, **fields):
    message = push_message(job, [tensor(0, data=bytes(size), shape=[size // 4])], **fields)
    assert conn.call("push", *message).code == OK


@pytest.mark.parametrize("kind", [resource.RLIMIT_AS, resource.RLIMIT_DATA])
@pytest.mark.parametrize("has_state", [False, True])
@pytest.mark.slow
@pytest.mark.ci
def test_all_jobs_that_are_admitted_can_close_their_rounds(
    allows_limits, tmp_path, kind, has_state
):
    options = ["--memory=4GiB", *([f"--state-dir={tmp_path}", "--no-sync"] if has_state else [])]
    jobs = []
    with limited(kind, 300 * MIB, *options) as server, contextlib.closing(server.connect()) as conn:
        assert "ulimit -v" in server.log()
        while (reply := create(conn, f"job{len(jobs)}", 2 * MIB, retain_rounds=4)).code == OK:
            jobs.append(f"job{len(jobs)}")
        assert reply.code == wire.RESOURCE_EXHAUSTED and len(jobs) >= 2
        for round in range(6):
            for job in jobs:
                push(conn, job, 2 * MIB, round=round, final=True)
                assert conn.call("pull", job=job, round=round, wait_ms=20_000).code == OK
    with limited(kind, 300 * MIB, *options) as server, contextlib.closing(server.connect()) as conn:
        assert conn.call("list_jobs").result.jobs == (jobs if has_state else [])


def test_a_round_that_waits_for_memory_says_so_and_closes_later(allows_limits):
    with Server() as server, contextlib.closing(server.connect()) as conn:
        assert create(conn, "job", 16 * MIB).code == OK
        push(conn, "job", 16 * MIB)
        pid = server.process.pid
        mapped = int(Path(f"/proc/{pid}/statm").read_text().split()[0]) * resource.getpagesize()
        before = resource.prlimit(pid, resource.RLIMIT_AS)
        resource.prlimit(pid, resource.RLIMIT_AS, (mapped + 8 * MIB, before[1]))
        assert conn.call("push", *push_message("job", final=True)).code == OK
        refused = conn.call("pull", job="job", round=0, wait_ms=300)
        assert refused.code == wire.DEADLINE_EXCEEDED and "no memory" in refused.message
        status = [Path(binary()).with_name("gradfoldctl"), "status", "--server"]
        said = subprocess.check_output([*status, "{}:{}".format(*server.address)], text=True)
        assert "job: the system gives the server no memory" in said
        assert server.log().count("a round waits for memory") == 1
        resource.prlimit(pid, resource.RLIMIT_AS, before)
        assert conn.call("pull", job="job", round=0, wait_ms=20_000).code == OK
        assert "no memory" not in server.http("/v1/jobs")


@pytest.mark.parametrize("limit", [64, 128, 512])
def test_with_few_descriptors_the_limit_of_connections_comes_first(limit):
    with limited(resource.RLIMIT_NOFILE, limit) as server, contextlib.ExitStack() as cleanup:
        possible = int(re.search(r"file descriptors.* possible=(\d+)", server.log())[1])
        for _ in range(possible):
            conn = cleanup.enter_context(contextlib.closing(server.connect()))
            assert conn.call("list_jobs").code == OK
        one_more = cleanup.enter_context(contextlib.closing(server.connect()))
        assert "hard limit of file descriptors" in one_more.receive().message
        wait_until(lambda: "gradfoldd_connections" in server.http("/metrics"), "metrics")
        assert "new connections have to wait" not in server.log()
