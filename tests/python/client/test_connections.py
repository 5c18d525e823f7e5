"""What happens behind networks that cut or forget connections."""

import contextlib
import http.server
import math
import os
import re
import socket
import threading

import numpy as np
import pytest
import server
from harness import die_with_the_tests
from proxy import Proxy

import gradfold


@pytest.fixture
def nervous():
    """The address of a server that sends heartbeats every 100 ms. A client connects again after
    1.3 s without one."""
    with server.Server("--idle-timeout", "200ms", preexec=die_with_the_tests) as started:
        yield started.address


@contextlib.contextmanager
def through(proxy):
    with gradfold.connect(
        proxy.address, call_timeout=30 * server.SCALE, shared_memory=False
    ) as client:
        yield client


@pytest.mark.slow
def test_a_forgotten_connection_is_replaced(nervous):
    with (
        Proxy(nervous) as proxy,
        through(proxy) as a,
        gradfold.connect("{}:{}".format(*nervous)) as b,
    ):
        a.create_job("j", {"w": np.zeros(4, np.float32)}, world_size=2)
        with pytest.raises(gradfold.DeadlineExceeded):
            b.pull("j", 0, timeout=2)  # meanwhile, nobody uses a
        ones = np.ones(4, np.float32)
        a.push("j", 0, 0, 1, {"w": ones}, final=True)
        waiting = a.pull_async("j", 0, {"w": np.empty(4, np.float32)})
        with pytest.raises(TimeoutError):
            waiting.wait(timeout=2)
        assert proxy.connections == 1  # neither the break nor the wait has ended it
        proxy.forget()
        server.wait_until(lambda: proxy.connections > 1, "a new connection")
        b.push("j", 0, 1, 1, {"w": ones}, final=True)
        assert waiting.wait()["w"].tolist() == [2] * 4


def test_a_client_without_a_timeout_says_why_it_waits(tmp_path, caplog):
    link, clients = tmp_path / "socket", []

    def connect():
        clients.append(gradfold.connect(f"unix:{link}", connect_timeout=math.inf))

    threading.Thread(target=connect, daemon=True).start()
    server.wait_until(lambda: re.search(f"waits for its server.*{link}", caplog.text), "a warning")
    assert "Start gradfoldd there" in caplog.text and "`gradfold worker`" in caplog.text
    with server.Server(unix=True, preexec=die_with_the_tests) as started:
        link.symlink_to(started.unix)
        with server.wait_until(lambda: clients, "the connection")[0] as client:
            client.ping()


MB = 1 << 20


@pytest.mark.parametrize(
    ("setting", "unix_socket", "least", "most"),
    [
        ("", "absent", 1.0, 1.1),
        # Whether a section is compressed depends on the time that the encoder has taken.
        ("tunnel", "absent", 0.0, 1.1),
        pytest.param("tunnel", "absent", 0.0, 0.4, marks=pytest.mark.slow),
        pytest.param("tunnel", "silent", 0.0, 0.4, marks=pytest.mark.slow),
        ("tunnel", "working", 0.0, 0.001),
    ],
)
def test_share_of_the_bytes_that_pass_a_tunnel(monkeypatch, setting, unix_socket, least, most):
    monkeypatch.setenv("GRADFOLD_LOSSLESS", setting)
    values = np.arange(MB // 16, dtype=np.float32) % 7
    with (
        server.Server(unix=True, preexec=die_with_the_tests) as started,
        Proxy(started.address) as proxy,
        socket.socket(socket.AF_UNIX) as other_program,
    ):
        if unix_socket != "working":
            os.unlink(started.unix)
        if unix_socket == "silent":
            other_program.bind(started.unix)
            other_program.listen()
        with gradfold.connect(proxy.address) as client:
            client.create_job("j", {"w": values}, world_size=1)
            for number in range(8):
                client.push("j", number, 0, 0, {"w": values}, final=True)
                assert client.pull("j", number)["w"].tobytes() == values.tobytes()
        assert least < proxy.bytes / (16 * values.nbytes) < most


@pytest.mark.parametrize("checksum", [False, True])
def test_interrupted_transfers_continue(running, checksum):
    """Each connection is cut after 5 MB, and the tensors have 40 MB."""
    with Proxy(running.address, cut=5 * MB) as proxy, through(proxy) as client:
        job = f"cut-{checksum}"
        arrays = {
            "a": np.arange(3 * MB, dtype=np.float32),
            "b": np.zeros(0, np.float32),
            "c": np.arange(7 * MB, dtype=np.float32),
        }
        client.create_job(job, arrays, world_size=1)
        assert not client.push(job, 0, 0, 1, arrays, final=True, checksum=checksum).duplicate
        assert 40 * MB < proxy.bytes < 1.2 * 40 * MB
        pushed = proxy.bytes
        sums = client.pull(job, 0)
        assert 40 * MB < proxy.bytes - pushed < 1.2 * 40 * MB
        assert all(np.array_equal(sums[name], arrays[name]) for name in arrays)
        assert proxy.connections > 10


@pytest.mark.slow
def test_a_push_continues_though_the_server_has_not_noticed(nervous):
    """The proxy forgets the connection in the middle of the body."""
    weights = {"w": np.arange(16 * MB, dtype=np.float32)}
    with Proxy(nervous, forgets=16 * MB) as proxy, through(proxy) as client:
        client.create_job("j", weights, world_size=1)
        assert not client.push("j", 0, 0, 1, weights, final=True).duplicate
        assert proxy.connections > 1
        assert np.array_equal(client.pull("j", 0)["w"], weights["w"])


@pytest.fixture
def errors(tmp_path):
    """A file that gets the standard error. `capfd` loses what a thread writes while it reads."""
    path, before = tmp_path / "errors", os.dup(2)
    with open(path, "a") as file:
        os.dup2(file.fileno(), 2)
    yield path
    os.dup2(before, 2)
    os.close(before)


def test_the_trace_tells_what_a_stuck_client_does(running, name, monkeypatch, request):
    errors = request.getfixturevalue("errors")  # pytest redirects stderr again after the setup
    ones = {"w": np.ones(4, np.float32)}

    def traced(text):
        return text in errors.read_text()

    with Proxy(running.address) as proxy, through(proxy) as silent:
        silent.create_job(name, ones, world_size=2)
        assert not traced("gradfold")
        monkeypatch.setenv("GRADFOLD_TRACE", "1")
        with through(proxy) as client:
            waiting = client.push_pull_async(name, 0, 0, 1, ones)
            server.wait_until(
                lambda: traced("1 of 2 workers are final, the final push of worker 1 is missing"),
                "a line about the missing worker",
            )
            server.wait_until(lambda: traced("ends with OK"), "a line about the end of the push")
            proxy.cut_all()
            server.wait_until(lambda: traced("connection lost: "), "a line about the connection")
            silent.push(name, 0, 1, 1, ones, final=True)
            waiting.wait()
    story = (
        rf"connected to gradfoldd .*push (\d+): job {name}, part '', round 0, worker 0, final"
        r".*push \1: sent, .*push \1: ends with OK .*connection lost: "
        r".*connected to gradfoldd .*pull (\d+): sent again, .*pull \2: ends with OK "
    )
    assert re.search(story, errors.read_text(), re.DOTALL), errors.read_text()


def test_a_web_server_at_a_known_address_counts_as_no_connection(nervous):
    class Unavailable(http.server.BaseHTTPRequestHandler):
        def handle(self):
            self.connection.recv(4096)
            self.wfile.write(b"HTTP/1.1 503 Service Unavailable\r\n\r\n")

    with (
        http.server.HTTPServer(("127.0.0.1", 0), Unavailable) as web,
        Proxy(nervous) as proxy,
        through(proxy) as client,
    ):
        threading.Thread(target=web.serve_forever, daemon=True).start()
        client.create_job("j", {"w": np.zeros(4, np.float32)}, world_size=1)
        proxy.target = web.server_address
        proxy.cut_all()
        with pytest.raises(gradfold.DeadlineExceeded, match="no connection.*other than gradfoldd"):
            client.pull("j", 0, timeout=1)
        proxy.target = nervous
        assert client.jobs() == ["j"]
        web.shutdown()
