# Tests heartbeat.c, health_checks.c, link.c, secure.c, trust.c.
"""Clients behind Debian's HAProxy, with the configuration of docs/deploy.md and wrong variants."""

import concurrent.futures
import contextlib
import os
import re
import shutil
import socket
import ssl
import subprocess
import time
import urllib.request

import numpy as np
import pytest
from harness import BUILD, checked_server, die_with_the_tests
from pages import pasted
from ports import reserve_port
from server import wait_until

import gradfold

HAPROXY = shutil.which("haproxy", path=os.environ["PATH"] + ":/usr/sbin")
ELEMENTS = 1000

pytestmark = pytest.mark.skipif(HAPROXY is None, reason="needs HAProxy")


def accepts(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def haproxy(folder, server, changes):
    """Runs the guide's configuration with some texts replaced. Yields the address for clients."""
    port = reserve_port()
    text = pasted("docs/deploy.md", "use_backend gradfold", "text")
    addresses = {
        ":443": f"127.0.0.1:{port}",
        "gradfold.example.org": "localhost",
        "127.0.0.1:7433": server.address,
    }
    for old, new in [*changes.items(), *addresses.items()]:
        assert old in text
        text = re.sub(re.escape(old) + r"(?!\d)", new, text)  # a free port can begin with 443
    (folder / "haproxy.cfg").write_text(text)
    command = [HAPROXY, "-db", "-n", "100", "-f", folder / "haproxy.cfg"]
    with subprocess.Popen(command, preexec_fn=die_with_the_tests) as process:
        try:
            wait_until(lambda: accepts(port), "the start of HAProxy")
            yield f"localhost:{port}"
        finally:
            process.kill()


@pytest.fixture
def certificate(tmp_path):
    """A file with a key and a certificate that no token names."""
    path = tmp_path / "proxy.pem"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=proxy -keyout - -out -"
    path.write_bytes(subprocess.run(command.split(), check=True, capture_output=True).stdout)
    return path


def train(address, token, seconds=0, job="job"):
    """Trains one step of two micro-batches, and returns the mean."""
    state = {"weights": np.zeros(ELEMENTS, np.float32)}
    with gradfold.connect(address, token=token, shared_memory=False) as client:
        loop = gradfold.ElasticLoop(
            client, job, state, state["weights"], 2, check_determinism=False
        )
        for _ in loop.steps(1):
            for index in loop.microbatches():
                if index == 0:
                    time.sleep(seconds)
                loop.push(index, np.full(ELEMENTS, 2 * index, np.float32))
            state["weights"] += loop.mean()
    return state["weights"]


def metrics_of(server):
    request = urllib.request.Request(
        f"https://{server.admin_address}/metrics",
        headers={"Authorization": f"Bearer {server.token}"},
    )
    with urllib.request.urlopen(request, context=ssl._create_unverified_context()) as answer:
        return answer.read().decode()


def test_the_tool_works_through_the_proxy_and_only_with_a_token(tmp_path):
    with checked_server(local="token") as server, haproxy(tmp_path, server, {}) as address:
        for token, is_admitted in ((server.token, True), ("", False)):
            for command in ("ping", "status"):
                words = [f"{BUILD}/bin/gradfoldctl", command, "--server", address]
                variables = {"GRADFOLD_TOKEN": token, "HOME": str(tmp_path)}
                tool = subprocess.run(words, env=variables, check=False, capture_output=True)
                assert (tool.returncode == 0) == is_admitted, tool.stderr


@pytest.mark.slow
def test_a_microbatch_may_take_longer_than_the_idle_timeout(tmp_path):
    with (
        checked_server(local="token") as server,
        haproxy(tmp_path, server, {"50s": "6s"}) as address,
    ):
        assert np.all(train(address, server.token, seconds=7) == 1)
        assert 'gradfoldd_job_lost_workers_total{job="job"} 0\n' in metrics_of(server)


@pytest.mark.slow
@pytest.mark.ci
def test_the_certificate_of_the_proxy_during_a_restart_causes_only_a_pause(tmp_path, certificate):
    port = reserve_port()
    fallback = f""" check inter 50 fall 1 rise 1
    server fallback 127.0.0.1:{port} backup

frontend fallback
    mode http
    bind 127.0.0.1:{port} ssl crt {certificate}"""
    with (
        checked_server(local="token") as server,
        haproxy(tmp_path, server, {":7433": ":7433" + fallback}) as address,
        gradfold.connect(address, token=server.token, shared_memory=False) as client,
        concurrent.futures.ThreadPoolExecutor() as pool,
    ):

        def times_out_at_the_certificate():
            with pytest.raises(gradfold.DeadlineExceeded) as raised:
                client.ping(timeout=0.5)
            return "this is not the server that the token is for" in str(raised.value)

        server.kill()
        ping = pool.submit(client.ping)
        wait_until(times_out_at_the_certificate, "the certificate of the proxy")
        weights = np.zeros(2, np.float32)  # a loop opens connections of its own
        opening = pool.submit(gradfold.ElasticLoop, client, "job", {"w": weights}, weights, 1)
        assert times_out_at_the_certificate() and times_out_at_the_certificate()
        server.start()
        ping.result()
        opening.result().close()


HTTP = {"mode tcp": "mode http", "use_backend gradfold if": "use_backend gradfold #"}
ANY_NAME = {
    "    tcp-request content accept": "#",
    "use_backend gradfold if": "use_backend gradfold #",
}
OWN_TLS = {":443": ":443 ssl crt {certificate}"}
SERVERS_TLS = {":443": ":443 ssl crt {identity}"}


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize(
    "changes, seen",
    [
        pytest.param(HTTP, "answers without TLS", id="http"),
        pytest.param(HTTP | SERVERS_TLS, "port for workers", id="https"),
        pytest.param(ANY_NAME | OWN_TLS, "not the server that the token is for", id="own_tls"),
        pytest.param(ANY_NAME | SERVERS_TLS, "reached the server without TLS", id="servers_tls"),
        pytest.param({":7433": ":7433 send-proxy"}, "answers without TLS", id="proxy_v1"),
        pytest.param({":7433": ":7433 send-proxy-v2"}, "answers without TLS", id="proxy_v2"),
        pytest.param({"-i ": "-i other."}, "the TLS handshake failed", id="other_name"),
    ],
)
def test_a_wrong_setup_is_named_as_a_possible_cause(tmp_path, certificate, changes, seen):
    files = {"certificate": certificate, "identity": tmp_path / "identity/identity.pem"}
    changes = {old: new.format(**files) for old, new in changes.items()}
    with (
        checked_server(local="token", identity=tmp_path / "identity") as server,
        haproxy(tmp_path, server, changes) as address,
        pytest.raises(gradfold.Error, match=f"{seen}.* proxy (is )?in between") as raised,
    ):
        gradfold.connect(address, token=server.token)
    assert "insecure" not in str(raised.value).lower()


def test_an_elastic_worker_names_two_servers_behind_one_address(tmp_path, caplog):
    options = {"local": "token", "identity": tmp_path / "identity"}
    with checked_server(**options) as first, checked_server(**options) as second:
        changes = {":7433": f":7433\n    server two {second.address}\n    balance roundrobin"}
        with haproxy(tmp_path, first, changes) as address:
            error = ""
            try:
                train(address, first.token)
            except gradfold.Conflict as conflict:  # unless new connections happen to agree
                error = str(conflict)
    assert "have reached different servers. A load balancer" in caplog.text + error
