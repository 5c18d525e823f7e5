# Tests gradfold/testing.py, pytest_plugin.py, programs.py.
"""The helpers that give a user's test a real server."""

import concurrent.futures
import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request
from pathlib import Path

import numpy as np
import pytest
from harness import USER_VARIABLES, has_ended
from server import SCALE, parse_address, wait_until

import gradfold

SECONDS = 60 * SCALE
ONES = {"weight": np.ones(2, np.float32)}


@pytest.fixture
def temporary(monkeypatch):
    """The directory for temporary files. tmp_path may be too long for a Unix socket."""
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        monkeypatch.setenv("TMPDIR", directory)
        monkeypatch.setattr(tempfile, "tempdir", directory)
        yield Path(directory)


def children():
    return Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()


def jobs_of(server, **options):
    with gradfold.connect(server.address, **options) as client:
        return client.jobs()


def test_a_server_ignores_the_users_settings_and_leaves_nothing(tmp_path, temporary, monkeypatch):
    old_children, old_descriptors = children(), os.listdir("/proc/self/fd")
    with contextlib.ExitStack() as stack:
        with monkeypatch.context() as patch:
            for name, value in USER_VARIABLES.items():
                patch.setenv(name, value)
            patch.setenv("HOME", str(tmp_path))
            patch.setenv("XDG_STATE_HOME", str(tmp_path))
            first = stack.enter_context(gradfold.testing.server(local="token"))
            second = stack.enter_context(gradfold.testing.server())
        with gradfold.connect(first.address, token=first.token) as client:
            client.create_job("job", ONES, world_size=1)
        assert jobs_of(second) == [] and second.token is None
        urllib.request.urlopen(f"http://{second.admin_address}/readyz", timeout=SECONDS).close()
        assert len(list(temporary.iterdir())) == 2
        os.kill(second.pid, signal.SIGSTOP)
    assert (first.returncode, second.returncode) == (0, 0) and "stopped" in first.log()
    assert not list(tmp_path.iterdir()) and not list(temporary.iterdir())
    assert set(children()) <= set(old_children)
    assert len(os.listdir("/proc/self/fd")) <= len(old_descriptors)
    with pytest.raises(RuntimeError, match="block has ended"):
        first.start()


def test_keywords_become_options():
    options = {"max_connections": 77, "insecure": True, "admin": False, "threads": None}
    with gradfold.testing.server(listen="0.0.0.0:0", **options) as server:
        assert server.address.startswith("127.0.0.1:") and jobs_of(server) == []
        assert server.admin_address is None and server.token is None
    assert "max_connections=77" in server.log()
    with gradfold.testing.server(listen=server.address) as successor:
        assert successor.address == server.address
    with gradfold.testing.server(listen="off") as server:
        assert server.address.startswith("unix:") and jobs_of(server) == []


@pytest.mark.parametrize(
    "options, words",
    [
        ({"thread": 2}, "did you mean --threads"),
        ({"listen": "nowhere"}, "expected a numeric address"),
        ({"listen": "192.0.2.1:0"}, "cannot listen"),
    ],
)
def test_a_failed_start_raises_with_the_log(temporary, options, words):
    with pytest.raises(RuntimeError, match=words), gradfold.testing.server(**options):
        pass
    assert not list(temporary.iterdir())


def test_a_long_temporary_path_leaves_room_for_the_socket(tmp_path, monkeypatch):
    long_path = tmp_path / (100 * "x")
    long_path.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long_path))
    with gradfold.testing.server(listen="off") as server:
        assert jobs_of(server) == [] and not list(long_path.iterdir())


def test_a_killed_server_keeps_its_ports_and_returns_with_its_jobs():
    with gradfold.testing.server() as server, gradfold.connect(server.address) as client:
        addresses = server.address, server.admin_address
        job = client.create_job("job", ONES, world_size=3)
        for worker in range(2):
            client.push(job, round=0, worker=worker, sequence=0, tensors=ONES, final=True)
            server.kill()
            assert server.returncode == -signal.SIGKILL
            for address in addresses:
                with pytest.raises(ConnectionRefusedError):
                    socket.create_connection(parse_address(address))
                with pytest.raises(RuntimeError, match="in use"):
                    with gradfold.testing.server(listen=address):
                        pass
            server.start()
            assert (server.address, server.admin_address) == addresses
        client.push(job, round=0, worker=2, sequence=0, tensors=ONES, final=True)
        assert client.pull(job, round=0)["weight"].tolist() == [3, 3]
        with pytest.raises(RuntimeError, match="is running"):
            server.start()


def test_a_server_without_a_port_returns_with_its_jobs():
    with gradfold.testing.server(listen="off") as server:
        with gradfold.connect(server.address) as client:
            client.create_job("kept", {"w": np.zeros(1, np.float32)}, 1)
        server.kill()
        server.start()
        with gradfold.connect(server.address) as client:
            assert client.jobs() == ["kept"]


def test_a_server_outlives_the_thread_that_has_started_it():
    with contextlib.ExitStack() as stack:
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            server = pool.submit(stack.enter_context, gradfold.testing.server()).result()
        assert jobs_of(server) == []
    assert server.returncode == 0


# The child stays alive until its input ends.
WITH_A_CHILD = """
import os, sys, gradfold
with gradfold.testing.server() as server:
    server.kill()
    server.start()
    if os.fork() == 0:
        print(server.pid, flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("kill", [os.kill, os.killpg])
def test_nothing_outlives_a_killed_test(temporary, kill):
    with subprocess.Popen(
        [sys.executable, "-c", WITH_A_CHILD],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        server_pid = int(process.stdout.readline())
        kill(process.pid, signal.SIGKILL)
        wait_until(lambda: has_ended(server_pid), "the end of the server")
        wait_until(lambda: not list(temporary.iterdir()), "the removal of the directory")


def test_a_forked_child_does_not_stop_the_server():
    program = """
import os, sys, gradfold
with gradfold.testing.server() as server:
    if os.fork() == 0:
        try:
            server.kill()
        except RuntimeError:
            sys.exit(5)
    assert os.waitstatus_to_exitcode(os.wait()[1]) == 5
    gradfold.connect(server.address).close()
    server.kill()
    server.start()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=SECONDS)


def run_pytest(folder, tests, before=""):
    """Runs a user's tests in a new process, which finds the plugin through its entry point."""
    (folder / "test_user.py").write_text(tests)
    arguments = ["-W", "error::pytest.PytestAssertRewriteWarning"]
    program = f"{before}\nimport pytest\nraise SystemExit(pytest.main({arguments}))"
    done = subprocess.run(
        [sys.executable, "-W", "error::UserWarning", "-c", program],
        cwd=folder,
        env=os.environ | USER_VARIABLES,
        capture_output=True,
        text=True,
        timeout=SECONDS,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.ci
def test_the_fixture_gives_each_test_a_new_server_and_hides_the_users_settings(tmp_path):
    tests = f"""
import os, numpy, pytest, gradfold
USER = {USER_VARIABLES}

@pytest.mark.parametrize("repetition", range(2))
def test_with_the_fixture(gradfold_server, repetition):
    assert {{name: os.environ[name] for name in USER if name in os.environ}} == {{
        "GRADFOLD_SERVER": gradfold_server.address,
    }}
    with gradfold.connect() as client:
        assert client.jobs() == []
        client.create_job("job", {{"weight": numpy.ones(2, "float32")}}, world_size=1)

def test_with_its_own_changes(monkeypatch, gradfold_server):
    monkeypatch.setenv("GRADFOLD_SERVER", "changed")
    monkeypatch.setenv("GRADFOLD_TOKEN", "wrong")

def test_afterwards():
    assert USER.items() <= os.environ.items()
"""
    run_pytest(tmp_path, tests, before="import gradfold, _gradfold_startup")


@pytest.mark.slow
def test_the_teardown_of_an_earlier_fixture_still_has_its_patches(tmp_path):
    tests = f"""
import os, pathlib, pytest, unittest.mock
USER = {USER_VARIABLES}

@pytest.fixture(autouse=True)
def scratch_directory(tmp_path, monkeypatch):
    assert USER.items() <= os.environ.items()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GRADFOLD_CHECKPOINT_DIR", "scratch")
    yield
    assert pathlib.Path.cwd() == tmp_path
    assert os.environ["GRADFOLD_CHECKPOINT_DIR"] == "scratch"
    assert os.environ["GRADFOLD_SERVER"] in (USER["GRADFOLD_SERVER"], "changed")

def test_with_the_fixture(gradfold_server):
    assert "GRADFOLD_CHECKPOINT_DIR" not in os.environ

def test_with_its_own_changes(gradfold_server, monkeypatch):
    monkeypatch.setenv("GRADFOLD_SERVER", "changed")
    monkeypatch.setenv("GRADFOLD_TOKEN", "wrong")

@pytest.fixture
def without_monkeypatch():
    with unittest.mock.patch.dict(os.environ, GRADFOLD_TOKEN="of a fixture"):
        yield
        assert os.environ["GRADFOLD_TOKEN"] == "of a fixture"

def test_with_a_fixture_that_patches_differently(without_monkeypatch, gradfold_server):
    assert "GRADFOLD_TOKEN" not in os.environ

def test_afterwards():
    pass
"""
    run_pytest(tmp_path, tests)


def test_the_plugin_imports_nothing_for_other_tests(tmp_path):
    tests = """
import sys

def test_without_the_fixture():
    assert "_gradfold_startup.pytest_plugin" in sys.modules
    assert not {"gradfold", "cffi", "_cffi_backend"} & sys.modules.keys()
"""
    run_pytest(tmp_path, tests)
