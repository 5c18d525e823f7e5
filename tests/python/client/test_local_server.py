"""Trainings on one machine, for which nobody has started a server."""

import os
import re
import signal
import socket
import struct
import urllib.error
import urllib.request

import pytest
from harness import die_with_the_tests
from server import Server, wait_until


def server_process(path):
    """The process that listens on the Unix socket."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        found = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return struct.unpack("3i", found)[0]


def stop_servers(directory):
    for ports in directory.glob("**/*.ports"):
        os.kill(server_process(str(ports.with_suffix(""))), signal.SIGTERM)
        wait_until(lambda ports=ports: not ports.exists(), "the end of a server")


def test_a_slow_server_of_the_training_gets_no_second_one(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold._client.local_server")
    monkeypatch.setattr(local, "DEFAULT_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(local, "_private_directory", lambda: str(tmp_path))
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"])
    started = []
    monkeypatch.setattr(local, "_start", lambda _, __, path: started.append(path))
    address = local.choose_server("job")
    with Server("--unix", started[0], preexec=die_with_the_tests) as server:
        with server.paused():
            assert local.choose_server("job") == address and len(started) == 1
    assert local.choose_server("job") == address and len(started) == 2


def test_a_directory_that_others_can_write_gets_no_server(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold._client.local_server")
    monkeypatch.setattr(local.tempfile, "tempdir", str(tmp_path))
    os.chmod(local._private_directory(), 0o777)
    with pytest.raises(PermissionError, match="other users can write to it.*TMPDIR"):
        local._private_directory()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to make a directory for another user")
def test_another_user_cannot_take_the_directory_of_the_server(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold._client.local_server")
    monkeypatch.setattr(local.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    usual = local._private_directory()
    os.chown(usual, 65534, 65534)
    other = local._private_directory()
    assert os.path.dirname(other) == str(tmp_path / "home")
    os.rmdir(usual)
    assert local._private_directory() == other


@pytest.fixture(name="local")
def local_without_a_default_server(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold._client.local_server")
    monkeypatch.setattr(local, "DEFAULT_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(local, "_private_directory", lambda: str(tmp_path))
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"])
    return local


def test_other_users_reach_only_a_dashboard_that_needs_its_key(local, caplog):

    path = local.choose_server("job")[len("unix:") :]
    server = server_process(path)
    try:
        with open(f"{path}.ports", encoding="utf-8") as file:
            assert [line.split()[0] for line in file] == ["admin", "unix"]
        [(site, key)] = re.findall(r"(http://[\d.:]+)/([0-9a-f]{32})/$", caplog.messages[0])
        with open(f"/proc/{server}/cmdline", encoding="utf-8") as file:
            assert key not in file.read()
        for page in ("/", "/dashboard.js", "/v1/jobs", "/metrics"):
            urllib.request.urlopen(f"{site}/{key}{page}").close()
            for wrong in ("", f"/{key[:-1]}", f"/{key[:-1]}x", f"/{key}0"):
                with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
                    urllib.request.urlopen(f"{site}{wrong}{page}")
                refusal.value.close()
    finally:
        os.kill(server, signal.SIGTERM)
        wait_until(lambda: not os.path.exists(path), "the end of the server")


def test_without_a_free_port_the_server_has_no_dashboard(local, caplog, tmp_path, monkeypatch):

    with socket.create_server(("127.0.0.1", 0)) as other:
        monkeypatch.setattr(local, "_DASHBOARD_ADDRESS", "{}:{}".format(*other.getsockname()))
        local.Client(local.choose_server("job")).close()
    stop_servers(tmp_path)
    assert len(caplog.messages) == 1 and "has no dashboard" in caplog.messages[0]
    assert "Address already in use" in (tmp_path / "log").read_text()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make sockets of other users")
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::", "::ffff:127.0.0.1"])
@pytest.mark.parametrize("user, is_used", [(0, True), (999, True), (1000, False), (65534, False)])
def test_the_default_server_of_another_person_is_not_used(
    local, caplog, monkeypatch, host, user, is_used
):
    if ":" in host and not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")

    monkeypatch.setattr(local, "_answers", lambda _: True)
    monkeypatch.setattr(local, "_start", lambda *_: None)
    with socket.create_server(
        (host, 0),
        family=socket.AF_INET6 if ":" in host else socket.AF_INET,
        dualstack_ipv6=":" in host,
    ) as other:
        os.fchown(other.fileno(), user, -1)
        address = f"127.0.0.1:{other.getsockname()[1]}"
        monkeypatch.setattr(local, "DEFAULT_ADDRESS", address)
        assert (local.choose_server("job") is None) == is_used
        assert caplog.messages == (
            [] if is_used else [f"cannot use {address}: it belongs to user {user}"]
        )
        monkeypatch.setenv("SLURM_JOB_NUM_NODES", "2")  # these workers cannot start a server
        if is_used:
            assert local.choose_server("job") is None
        else:
            with pytest.raises(PermissionError, match="Set GRADFOLD_SERVER"):
                local.choose_server("job")


@pytest.mark.parametrize("variable", ["SLURM_JOB_NUM_NODES=2", "JOB_COMPLETION_INDEX=0"])
def test_one_of_several_machines_gets_no_local_server(local, monkeypatch, variable):
    monkeypatch.setenv(*variable.split("="))
    assert local.choose_server("job") is None


@pytest.mark.parametrize(
    "variable", ["SLURM_STEP_NUM_NODES=2", "SKYPILOT_NUM_NODES=2", "PET_NNODES=1:4"]
)
def test_the_machines_of_a_cluster_need_an_address(local, monkeypatch, variable):
    monkeypatch.setenv(*variable.split("="))
    with pytest.raises(ValueError, match="GRADFOLD_SERVER"):
        local.choose_server("job")
