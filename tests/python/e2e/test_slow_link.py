# Tests lossless/cores.c.
"""A plain client on another machine compresses without loss."""

import shlex
import sys

import pytest
from network import SERVER, Network, environment

BYTES = 4 << 20

CLIENT = f"""
import gradfold, numpy as np
values = np.random.default_rng(0).standard_normal({BYTES // 4}, np.float32)
values.view(np.uint32)[:] &= 0xFFFF0000
with gradfold.connect("{SERVER}:7433") as client:
    job = client.create_job("slow", {{"w": values}}, world_size=1)
    client.push(job, round=0, worker=0, sequence=0, tensors={{"w": values}}, final=True)
    client.ping()
    assert client.pull(job, round=0)["w"].tobytes() == values.tobytes()
"""

DAMAGING_SERVER = f"""
import socket, sections, wire
listener = socket.create_server(("{SERVER}", 7433))
print("listening", flush=True)
while True:
    peer = listener.accept()[0]
    _, size, _ = wire.PREFIX.unpack(peer.recv(wire.PREFIX.size, socket.MSG_WAITALL))
    hello = wire.decode("Request", peer.recv(size, socket.MSG_WAITALL))
    result = wire.new("HelloResult", protocol=1, server_id=1, lossless=True)
    answer = wire.new("Response", id=hello.id, status=wire.new("Status", code=0), hello=result)
    peer.sendall(wire.frame(answer.encode()))
    peer.recv(1)
    peer.sendall(sections.encoded(bytes(800), declared=400))
"""


def run_client(machine, variables):
    return machine.shell(f"{variables} {sys.executable} -c {shlex.quote(CLIENT)} 2>&1 || true")


@pytest.mark.slow
@pytest.mark.parametrize("setting, least, most", [("", 0.3, 0.7), ("off", 1.0, 2.0)])
def test_bytes_on_a_slow_link(tmp_path, setting, least, most):
    with Network(tmp_path, machines=1) as network:
        machine = network.machines[0]
        machine.limit_link(50)
        token = network.server.shell("gradfoldctl token new --quiet --job slow").strip()
        assert run_client(machine, f"GRADFOLD_TOKEN='{token}' GRADFOLD_LOSSLESS={setting}") == ""
        counters = machine.shell("grep eth0: /proc/net/dev").split(":")[1].split()
        assert least < int(counters[0]) / BYTES < most  # received
        assert least < int(counters[8]) / BYTES < most  # sent


@pytest.mark.slow
def test_damaged_answer_is_an_error(tmp_path):
    with Network(tmp_path, machines=1, start_server=False) as network:
        server = network.server
        server.execute(
            [*server.enter, sys.executable, "-c", DAMAGING_SERVER],
            server.folder,
            environment(server.folder),
        )
        server.wait_for("listening")
        output = run_client(network.machines[0], "GRADFOLD_INSECURE=1")
        assert "cannot decompress an answer: the data is damaged" in output
