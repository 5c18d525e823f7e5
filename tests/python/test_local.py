"""Trainings on one machine, for which nobody has started a server."""

import os
import re
import signal
import socket
import struct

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
