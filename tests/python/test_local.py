"""Trainings on one machine, for which nobody has started a server."""

import os
import re
import signal
import socket
import struct
import urllib.error
import urllib.request

import pytest
from conftest import die_with_the_tests
from server import Server, wait_until
from test_examples import run_all

PROGRAM = """
import os, signal, sys, torch
import gradfold.torch, gradfold.torch._local
gradfold.torch._local.DEFAULT_ADDRESS = sys.argv[1]
torch.set_num_threads(1)
model = torch.nn.Linear(3, 1)
opt = gradfold.torch.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
first = opt.round
for step in opt.steps(20):
    opt.zero_grad()
    model(torch.ones(1, 3) * step).square().sum().backward()
    opt.step()
    if sys.argv[2] == "killed" and first == 0 and step == 10 and opt.rank == 0:
        os.kill(os.getpid(), signal.SIGKILL)
os.write(1, f"worker {opt.rank} began at {first} with {opt._client.address}\\n".encode())
"""


def server_process(path):
    """The process that listens on the Unix socket."""
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        found = client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return struct.unpack("3i", found)[0]


def stop_servers(folder):
    for ports in folder.glob("**/*.ports"):
        os.kill(server_process(str(ports.with_suffix(""))), signal.SIGTERM)
        wait_until(lambda ports=ports: not ports.exists(), "the end of a server")


def test_a_slow_server_of_the_training_gets_no_second_one(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold.torch._local")
    monkeypatch.setattr(local, "DEFAULT_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(local, "_private_folder", lambda: str(tmp_path))
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"])
    started = []
    monkeypatch.setattr(local, "_start", lambda _, __, path: started.append(path))
    address = local.choose_server(None, "job", 1)
    with Server("--unix", started[0], preexec=die_with_the_tests) as server:
        with server.paused():
            assert local.choose_server(None, "job", 1) == address and len(started) == 1
    assert local.choose_server(None, "job", 1) == address and len(started) == 2


def test_a_folder_that_others_can_write_gets_no_server(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold.torch._local")
    monkeypatch.setattr(local.tempfile, "tempdir", str(tmp_path))
    os.chmod(local._private_folder(), 0o777)
    with pytest.raises(PermissionError, match="other users can write to it.*TMPDIR"):
        local._private_folder()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to make a folder for another user")
def test_another_user_cannot_take_the_folder_of_the_server(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold.torch._local")
    monkeypatch.setattr(local.tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    usual = local._private_folder()
    os.chown(usual, 65534, 65534)
    other = local._private_folder()
    assert os.path.dirname(other) == str(tmp_path / "home")
    os.rmdir(usual)
    assert local._private_folder() == other


@pytest.fixture(name="local")
def local_without_a_default_server(tmp_path, monkeypatch):
    local = pytest.importorskip("gradfold.torch._local")
    monkeypatch.setattr(local, "DEFAULT_ADDRESS", "127.0.0.1:1")
    monkeypatch.setattr(local, "_private_folder", lambda: str(tmp_path))
    monkeypatch.setenv("PATH", os.environ["GRADFOLD_BIN"])
    return local


def test_other_users_reach_only_a_page_that_needs_its_key(local, monkeypatch):
    said = []
    monkeypatch.setattr(local, "warn", said.append)
    path = local.choose_server(None, "job", 1)[len("unix:"):]
    server = server_process(path)
    try:
        with open(f"{path}.ports", encoding="utf-8") as file:
            assert [line.split()[0] for line in file] == ["admin", "unix"]
        [(site, key)] = re.findall(r"(http://[\d.:]+)/([0-9a-f]{32})/$", said[0])
        with open(f"/proc/{server}/cmdline", encoding="utf-8") as file:
            assert key not in file.read()
        for page in ("/", "/page.js", "/v1/jobs", "/metrics"):
            urllib.request.urlopen(f"{site}/{key}{page}").close()
            for wrong in ("", f"/{key[:-1]}", f"/{key[:-1]}x", f"/{key}0"):
                with pytest.raises(urllib.error.HTTPError, match="404") as refusal:
                    urllib.request.urlopen(f"{site}{wrong}{page}")
                refusal.value.close()
    finally:
        os.kill(server, signal.SIGTERM)
        wait_until(lambda: not os.path.exists(path), "the end of the server")


def test_without_a_free_port_the_server_has_no_page(local, tmp_path, monkeypatch):
    said = []
    monkeypatch.setattr(local, "warn", said.append)
    with socket.create_server(("127.0.0.1", 0)) as other:
        monkeypatch.setattr(local, "_PAGE_ADDRESS", "{}:{}".format(*other.getsockname()))
        local.Client(local.choose_server(None, "job", 1)).close()
    stop_servers(tmp_path)
    assert len(said) == 1 and "has no web page" in said[0]
    assert "Address already in use" in (tmp_path / "log").read_text()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make sockets of other users")
@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "::", "::ffff:127.0.0.1"])
@pytest.mark.parametrize("user, is_used", [(0, True), (999, True), (1000, False), (65534, False)])
def test_the_default_server_of_another_person_is_not_used(local, monkeypatch, host, user, is_used):
    if ":" in host and not socket.has_dualstack_ipv6():
        pytest.skip("this machine has no IPv6")
    said = []
    monkeypatch.setattr(local, "warn", said.append)
    monkeypatch.setattr(local, "_answers", lambda _: True)
    monkeypatch.setattr(local, "_start", lambda *_: None)
    with socket.create_server((host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET,
                              dualstack_ipv6=":" in host) as other:
        os.fchown(other.fileno(), user, -1)
        address = f"127.0.0.1:{other.getsockname()[1]}"
        monkeypatch.setattr(local, "DEFAULT_ADDRESS", address)
        assert (local.choose_server(None, "job", 1) is None) == is_used
        assert said == ([] if is_used else [f"cannot use {address}: it belongs to user {user}"])
        assert local.choose_server(address, "job", 1) == address
        monkeypatch.setenv("GRADFOLD_WORLD_SIZE", "2")  # these workers cannot start a server
        if is_used:
            assert local.choose_server(None, "job", 2) is None
        else:
            with pytest.raises(PermissionError, match="Set GRADFOLD_SERVER"):
                local.choose_server(None, "job", 2)


@pytest.mark.training
def test_torchrun_needs_no_server_and_no_name(tmp_path, monkeypatch):
    """Two trainings at once. Another program has the port, and the home directory is read-only. The
    process that may have started the server of the first one is killed, and torchrun starts both of
    its workers again."""
    pytest.importorskip("torch")
    program = tmp_path / "program.py"
    program.write_text(PROGRAM, encoding="ascii")
    for name, value in (("TMPDIR", str(tmp_path)), ("HOME", "/proc"),
                        ("PATH", f"{os.environ['GRADFOLD_BIN']}:{os.environ['PATH']}")):
        monkeypatch.setenv(name, value)
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = "{}:{}".format(*other.getsockname())
        said = run_all([["-m", "torch.distributed.run", "--tee", "1", "--redirects", "1",
                         "--nproc_per_node", "2", "--max_restarts", "1", "--master_port", "0",
                         str(program), taken, what] for what in ("killed", "undisturbed")])
    servers = set()
    for text, least in zip(said, (10, 0)):
        found = re.findall(r"worker (\d) began at (\d+) with unix:(\S+)\n", text)
        assert sorted(rank for rank, _, _ in found) == ["0", "1"], text
        assert int(found[0][1]) >= least and found[0][2] == found[1][2], text
        assert text.count("this training has a server of its own") == 1, text
        servers.add(found[0][2])
    assert len(servers) == 2
    for path in servers:
        os.kill(server_process(path), signal.SIGTERM)
        wait_until(lambda path=path: not os.path.exists(path), "the end of a server")


OTHERS = """
import os, sys, torch
import gradfold.torch, gradfold.torch._local
gradfold.torch._local.DEFAULT_ADDRESS = "127.0.0.1:1"
torch.set_num_threads(1)
model = torch.nn.Linear(3, 1)
opt = torch.optim.SGD(model.parameters(), lr=0.1)
if sys.argv[1] == "DiLoCo":
    with gradfold.torch.DiLoCo(opt, model, rounds=2, sync_every=2, min_workers=2,
                               overlap=False) as outer:
        while not outer.done:
            model(torch.randn(1, 3)).square().sum().backward()
            opt.step()
            opt.zero_grad()
else:
    opt = gradfold.torch.ElasticOptimizer(opt, model, micro_batches=2)
    for step in opt.steps(4):
        for j in opt.mine():
            model(torch.randn(1, 3)).square().sum().backward()
        opt.step()
os.write(1, f"has {model.weight.tolist()}\\n".encode())
"""


@pytest.mark.training
@pytest.mark.parametrize("kind", ["DiLoCo", "ElasticOptimizer"])
def test_the_other_optimizers_need_no_server_and_no_name(tmp_path, monkeypatch, kind):
    pytest.importorskip("torch")
    program = tmp_path / "program.py"
    program.write_text(OTHERS, encoding="ascii")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("PATH", f"{os.environ['GRADFOLD_BIN']}:{os.environ['PATH']}")
    [said] = run_all([["-m", "torch.distributed.run", "--tee", "1", "--redirects", "1",
                       "--nproc_per_node", "2", "--master_port", "0", str(program), kind]])
    stop_servers(tmp_path)
    first, second = re.findall(r"has (\[\[.*)\n", said)
    assert first == second and said.count("this training has a server of its own") == 1, said


def test_elastic_processes_of_two_launchers_join_the_job_that_they_name(local, tmp_path,
                                                                        monkeypatch):
    torch = pytest.importorskip("torch")
    from gradfold.torch import ElasticOptimizer  # pylint: disable=import-outside-toplevel
    said = []
    monkeypatch.setattr(local, "warn", said.append)
    try:
        for run in ("first", "second"):
            monkeypatch.setenv("TORCHELASTIC_RUN_ID", run)
            model = torch.nn.Linear(3, 1)
            ElasticOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, job="named",
                             micro_batches=2).close()
        assert len(said) == 1, said
    finally:
        stop_servers(tmp_path)
