# Tests new_model.c, all_addresses.c.
"""A job with held weights or a quorum is never created on a second server."""

import contextlib
import os
import socket
import subprocess
import sys

import numpy as np
import pytest
import server
from harness import BUILD, list_of
from ports import reserve_port
from test_multiple_servers import job_on

import gradfold

WEIGHTS = {"w": np.ones(2, "f4")}
KINDS = pytest.mark.parametrize(
    "kind", [{"initial": WEIGHTS}, {"quorum": 1}], ids=lambda k: [*k][0]
)

CREATE = """import gradfold, sys
with gradfold.connect(sys.argv[1]) as client:
    print(client.create_job(sys.argv[2], [gradfold.Node("w", (4,))], 2, quorum=1).created)"""


def has_ipv6():
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


def jobs_of(running):
    host, port = running.address
    with gradfold.connect(f"[{host}]:{port}") as client:
        return client.jobs()


@KINDS
def test_a_new_job_needs_all_servers_and_an_existing_one_only_its_own(servers, name, kind):
    job, down = job_on(name, of_two=0), f"127.0.0.1:{reserve_port()}"
    own = list_of(servers[:1])
    with gradfold.connect(f"{own},{down}") as client, gradfold.connect(own) as alone:
        with pytest.raises(gradfold.DeadlineExceeded) as refusal:
            client.create_job(job, WEIGHTS, 2, **kind, timeout=0.2 * server.SCALE)
        assert f"{down} may have it already" in str(refusal.value)
        assert job not in alone.jobs()
        alone.create_job(job, WEIGHTS, 2, **kind)
        assert not client.create_job(job, WEIGHTS, 2, **kind).created


@KINDS
def test_a_slow_server_that_has_the_job_prevents_a_second_one(servers, name, kind):
    job = job_on(name, of_two=0)
    with gradfold.connect(list_of(servers[1:2])) as first:
        first.create_job(job, WEIGHTS, 2, **kind)
    with gradfold.connect(list_of(servers[:2])) as second:
        with servers[1].paused(), pytest.raises(gradfold.DeadlineExceeded):
            second.create_job(job, WEIGHTS, 2, **kind, timeout=0.1 * server.SCALE)
        with pytest.raises(gradfold.AlreadyExists, match="different lists.*export.*then delete"):
            second.create_job(job, WEIGHTS, 2, **kind)
    assert job not in jobs_of(servers[0])


def test_an_import_needs_all_servers(servers, name, tmp_path):
    def gradfoldctl(*words):
        command = [f"{BUILD}/bin/gradfoldctl", *words]
        return subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False)

    job, own = job_on(f"{name}-imported", of_two=0), list_of(servers[:1])
    with gradfold.connect(own) as client:
        client.create_job(name, WEIGHTS, 1, initial=WEIGHTS)
    assert gradfoldctl("export", "--server", own, name, "file").returncode == 0
    options = f"--server={own},127.0.0.1:{reserve_port()}", f"--timeout={server.SCALE * 200:.0f}ms"
    assert "may have it already" in gradfoldctl("import", *options, job, "file").stderr
    assert job not in jobs_of(servers[0])


def test_a_full_server_says_that_the_name_has_chosen_it(servers, name):
    large = {"w": np.zeros(8 << 20, "f4")}
    with server.Server("--memory", "64MiB") as small:
        with gradfold.connect(list_of([small, servers[0]])) as client:
            with pytest.raises(gradfold.ResourceExhausted, match="name chooses its server"):
                client.create_job(job_on(name, of_two=0), large, 1, initial=large)
            assert client.create_job(job_on(name, of_two=1), large, 1, initial=large).created


@pytest.fixture
def create_at_name(tmp_path, name):
    def create(port, *addresses):
        (tmp_path / "addresses").write_text("\n".join(addresses))
        preload = f"{BUILD}/bin/tests/libname_server.so {os.environ.get('LD_PRELOAD', '')}"
        variables = {
            "LD_PRELOAD": preload,
            "ASAN_OPTIONS": os.environ.get("ASAN_OPTIONS", "") + ":verify_asan_link_order=0",
            "GRADFOLD_TEST_ADDRESSES": str(tmp_path / "addresses"),
            "PYTHONPATH": os.pathsep.join(sys.path),
        }
        command = [sys.executable, "-c", CREATE, f"servers.test:{port}", name]
        done = subprocess.run(
            command, env=os.environ | variables, capture_output=True, text=True, check=False
        )
        return done.stdout + done.stderr

    return create


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("second", ["127.0.0.2", "[::1]"])
def test_a_name_of_two_servers_gets_no_new_job(create_at_name, second):
    if second == "[::1]" and not has_ipv6():
        pytest.skip("needs IPv6")
    with server.Server() as one:
        port = one.address[1]
        with server.Server(listen=[f"{second}:{port}"]) as other:
            refusal = create_at_name(port, "127.0.0.1", second.strip("[]"))
            assert "the name 'servers.test' leads to several servers" in refusal
            assert jobs_of(one) == jobs_of(other) == []


@pytest.mark.parametrize(
    "second", ["same server", "nobody", pytest.param("silent", marks=pytest.mark.slow)]
)
def test_a_name_of_one_server_may_have_a_second_address(create_at_name, second):
    port = reserve_port()
    listen = [f"127.0.0.1:{port}", f"127.0.0.2:{port}"]
    with contextlib.ExitStack() as stack:
        stack.enter_context(server.Server(listen=listen if second == "same server" else listen[:1]))
        if second == "silent":
            stack.enter_context(stack.enter_context(server.Server(listen=listen[1:])).paused())
        assert create_at_name(port, "127.0.0.1", "127.0.0.2") == "True\n"
