# Tests default_state.c, disk_waits.c.
"""A server without --state-dir loses no job, whatever its address and its home are."""

import contextlib
import shutil
import subprocess
import time
from pathlib import Path

import pytest
import wire
from case import push_message, tensor
from ports import reserve_port
from server import Server, binary, wait_until
from wire import F32, OK, UNAVAILABLE

SURVIVES_MACHINE, DURABILITY_MEMORY = 3, 2


class Home:
    def __init__(self, path):
        self.path, self.port = path, reserve_port()

    def server(self, host="127.0.0.1", *options, **variables):
        environment = {"XDG_STATE_HOME": str(self.path), **variables}
        return Server(*options, listen=[f"{host}:{self.port}"], environment=environment)

    def directory(self, host="127.0.0.1"):
        return self.path / f"gradfold/state/{host}:{self.port}"

    def leave_directory(self, host, *jobs):
        """As 0.18.0 did, which began a new directory for each host."""
        with self.server(host, f"--state-dir={self.directory(host)}") as server:
            for job in jobs:
                assert create(server, job).code == OK


@pytest.fixture
def home(tmp_path):
    return Home(tmp_path)


def call(server, *request, **fields):
    with contextlib.closing(server.connect()) as conn:
        return conn.call(*request, **fields)


def create(server, name, **fields):
    spec = wire.new("JobSpec", name=name, nodes=[wire.node(F32, [2])], world_size=1, **fields)
    return call(server, "create_job", spec=spec)


def final_push(job, round=0):
    return "push", *push_message(job, [tensor(0, [1, 2])], round=round, final=True)


def jobs_of(server):
    return sorted(call(server, "list_jobs").result.jobs)


def slow_disk(tmp_path):
    """The variables that make each sync take 10 ms, and wait while the returned file exists."""
    library = Path(binary()).parent / "tests/libhanging_disk.so"
    assert library.exists(), "build the target hanging_disk"
    return tmp_path / "hangs", {
        "LD_PRELOAD": str(library),
        "ASAN_OPTIONS": "verify_asan_link_order=0",
        "GRADFOLD_TEST_DISK_HANGS": str(tmp_path / "hangs"),
        "GRADFOLD_TEST_SLOW_SYNCS": "1",
    }


@pytest.fixture
def home_on_disk():
    """The usual temporary folder can be in memory, where no server syncs."""
    path = Path(subprocess.check_output(["mktemp", "-dp", "/var/tmp"], text=True).strip())
    yield Home(path)
    shutil.rmtree(path)


def test_a_push_is_acknowledged_only_after_the_sync(home_on_disk):
    switch, variables = slow_disk(home_on_disk.path)
    with home_on_disk.server(**variables) as server, contextlib.closing(server.connect()) as conn:
        assert conn.call("hello", protocol=1).result.survives == SURVIVES_MACHINE
        assert create(server, "job").code == OK
        switch.touch()
        waiting = conn.send(*final_push("job"))
        is_quiet = conn.quiet(0.3)
        switch.unlink()
        assert is_quiet and conn.wait(waiting).code == OK


@pytest.mark.slow
@pytest.mark.ci
def test_the_log_names_once_the_job_that_mostly_waits_for_the_disk(home_on_disk):
    _, variables = slow_disk(home_on_disk.path)
    with home_on_disk.server(**variables) as server, contextlib.closing(server.connect()) as conn:
        for name, fields in ("busy", {}), ("fleeting", {"durability": DURABILITY_MEMORY}):
            assert create(server, name, **fields).code == OK
        for round in range(250):  # more than two verdicts
            for name in "busy", "fleeting":
                assert conn.call(*final_push(name, round)).code == OK
        [line] = [line for line in server.log().splitlines() if "wait for the disk" in line]
    assert all(words in line for words in ("job=busy", "durability=", "memory", "any restart"))


def test_the_log_does_not_blame_the_disk_for_the_time_of_the_workers(home_on_disk):
    with home_on_disk.server() as server, contextlib.closing(server.connect()) as conn:
        assert create(server, "job").code == OK
        for round in range(12):
            start = time.monotonic()
            assert conn.call(*final_push("job", round)).code == OK
            time.sleep(0.1 + 3 * (time.monotonic() - start))  # the worker computes
        assert "wait for the disk" not in server.log()


def test_jobs_follow_their_port_to_another_host_and_back(home):
    expected = []
    for number, host in enumerate(["127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.1"]):
        with home.server(host) as server:
            assert jobs_of(server) == expected
            expected.append(f"job{number}")
            assert create(server, expected[-1]).code == OK
    assert list(home.directory().parent.iterdir()) == [home.directory()]


def test_two_servers_with_one_port_keep_their_own_jobs(home):
    for expected in ([], []), (["a"], ["b"]):
        with home.server("127.0.0.1") as first, home.server("127.0.0.2") as second:
            assert (jobs_of(first), jobs_of(second)) == expected
            assert create(first, "a").code == create(second, "b").code == OK


def test_a_server_of_another_machine_with_the_same_home_keeps_its_directory(home):
    with Server(f"--state-dir={home.directory('192.0.2.1')}") as distant:
        assert create(distant, "job").code == OK
        with home.server() as server:
            assert jobs_of(server) == []
        assert call(distant, *final_push("job")).code == OK


def test_an_old_directory_without_jobs_does_not_hide_one_with_jobs(home):
    home.leave_directory("127.0.0.2")
    home.leave_directory("127.0.0.3", "model")
    with pytest.raises(AssertionError, match=r"127\.0\.0\.3.*has jobs.*--state-dir"):
        home.server("127.0.0.2").start()
    with home.server("127.0.0.1") as server:
        assert jobs_of(server) == ["model"]


def test_the_server_does_not_guess_between_two_directories_with_jobs(home):
    home.leave_directory("127.0.0.2", "a")
    home.leave_directory("127.0.0.3", "b")
    with pytest.raises(AssertionError, match="several directories.*--state-dir"):
        home.server("127.0.0.1").start()
    with home.server("127.0.0.2") as server:
        assert jobs_of(server) == ["a"] and "127.0.0.3" in server.log()


def test_the_jobs_stay_when_an_option_that_named_the_folder_state_is_dropped(home):
    with home.server("127.0.0.1", f"--state-dir={home.directory().parent}") as server:
        assert create(server, "model").code == OK
    with home.server() as server:
        assert jobs_of(server) == ["model"]


def test_a_server_without_a_port_keeps_its_jobs(home):
    socket = home.path / "socket"
    for expected in [], ["job"]:
        server = home.server("127.0.0.1", f"--unix={socket}")
        server.command[server.command.index("--listen") + 1] = "off"
        server._ready = Path(server.port_file).exists
        with server, contextlib.closing(wire.Connection(str(socket))) as conn:
            assert conn.call("list_jobs").result.jobs == expected
            spec = wire.new("JobSpec", name="job", nodes=[wire.node(F32, [2])], world_size=1)
            assert conn.call("create_job", spec=spec).code == OK


@pytest.mark.parametrize("variables", [{"XDG_STATE_HOME": "/proc"}, {"XDG_STATE_HOME": None}])
def test_a_server_without_a_place_for_its_jobs_does_not_start(home, variables):
    with pytest.raises(AssertionError, match="(?s)ended with 1.*--state-dir off"):
        home.server(HOME=None, **variables).start()
    with home.server("127.0.0.1", "--state-dir=off", HOME=None, **variables) as server:
        assert create(server, "job").code == OK


def replace_by_copy(path):
    path.rename(path.with_name("old"))
    shutil.copytree(path.with_name("old"), path)


@pytest.mark.parametrize(
    "lose", [shutil.rmtree, lambda path: path.rename(path.with_name("trash")), replace_by_copy]
)
def test_no_durable_push_is_acknowledged_after_the_directory_is_gone(home, lose):
    with home.server() as server:
        assert create(server, "job").code == OK
        assert create(server, "fleeting", durability=DURABILITY_MEMORY).code == OK
        assert call(server, *final_push("job")).code == OK
        lose(home.directory())
        for refused in call(server, *final_push("job", 1)), create(server, "new"):
            assert refused.code == UNAVAILABLE and "is deleted" in refused.message
        assert call(server, *final_push("fleeting")).code == OK
        assert call(server, "pull", job="job", round=0, wait_ms=10_000).code == OK
        wait_until(lambda: "the state directory is deleted" in server.log(), "a line in the log")
