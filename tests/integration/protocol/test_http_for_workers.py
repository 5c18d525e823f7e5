# Tests handshake.c, tunnel.c, route.c.
"""Who needs a token on the addresses for workers, and how these addresses answer HTTP."""

import http.client
import json
import pathlib
import socket
import subprocess
import time
import types
import unittest

import pytest
import wire
from cluster import run_script
from raw_member import WAITING, announce, member
from server import Server, binary, parse_address, wait_until
from test_tls import SecureConnection, SecureServer, any_server
from test_tokens import narrow


def get(server, path, token=None, secure=True, **headers):
    """Returns the status and the body of a page from the port for workers."""
    address = ("127.0.0.1", server.address[1])
    if secure:
        client = http.client.HTTPSConnection(*address, context=any_server(), timeout=20)
    else:
        client = http.client.HTTPConnection(*address, timeout=20)
    if token:
        headers["Authorization"] = f"Bearer {token}"
    try:
        client.request("GET", path, headers=headers)
        answer = client.getresponse()
        return answer.status, answer.read()
    finally:
        client.close()


def status_on_unix_socket(path, request):
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(path)
        client.sendall(f"{request}\r\n\r\n".encode())
        return int(client.makefile("rb").readline().split()[1])


class WithCredentials(unittest.TestCase):
    """The server has credentials only because other machines can reach it."""

    def start(self):
        options = ("--local", "open", "--io-threads", "2")
        return self.enterContext(SecureServer(*options, listen=["0.0.0.0:0"], unix=True))

    def test_a_loopback_worker_needs_a_token_and_has_only_its_rights(self):
        server = self.start()
        client = wire.Connection(server.address)
        self.addCleanup(client.close)
        self.assertEqual(client.call("list_jobs").code, wire.UNAUTHENTICATED)
        client = SecureConnection(server, greets=False)
        self.addCleanup(client.close)
        self.assertEqual(client.call("hello", protocol=1).code, wire.UNAUTHENTICATED)
        client = SecureConnection(server, greets=False)
        self.addCleanup(client.close)
        reader = narrow(server.token(), "role=reader")
        self.assertEqual(client.call("hello", protocol=1, token=reader).code, wire.OK)
        self.assertEqual(client.call("delete_job", job="a").code, wire.PERMISSION_DENIED)

    def test_https_works_with_and_without_alpn_and_needs_a_token(self):
        server = self.start()
        for protocols in [], ["h2", "http/1.1"]:
            context = any_server()
            if protocols:
                context.set_alpn_protocols(protocols)
            with_token = {"Authorization": f"Bearer {server.token()}"}
            requests = [("GET", {}), ("GET", with_token), ("DELETE", with_token), ("PATCH", {})]
            statuses = []
            for method, headers in requests:
                client = http.client.HTTPSConnection(
                    "127.0.0.1", server.address[1], context=context
                )
                self.addCleanup(client.close)
                client.connect()
                time.sleep(0.05)  # the request comes after the server has ended the handshake
                client.request(method, "/v1/jobs", headers=headers)
                statuses.append(client.getresponse().status)
            self.assertEqual(statuses, [401, 200, 405, 405])

    def test_the_unix_socket_and_the_extra_address_need_no_token(self):
        server = self.start()
        self.assertEqual(status_on_unix_socket(server.unix, "GET /v1/jobs HTTP/1.0"), 200)
        self.assertIn("jobs", server.http("/v1/jobs"))

    def test_with_local_token_the_unix_socket_needs_a_token(self):
        with SecureServer(unix=True) as server:
            request = "GET /v1/jobs HTTP/1.0"
            self.assertEqual(status_on_unix_socket(server.unix, request), 401)
            request += f"\r\nAuthorization: Bearer {server.token()}"
            self.assertEqual(status_on_unix_socket(server.unix, request), 200)

    def test_health_checks_need_neither_tls_nor_a_token(self):
        server = self.start()
        for path in ("/healthz", "/readyz"):
            self.assertEqual(get(server, path)[0], 200)
            self.assertEqual(get(server, path, secure=False)[0], 200)

    def test_pages_need_tls_and_a_token_that_may_read(self):
        server = self.start()
        self.assertEqual(get(server, "/v1/jobs", server.token())[0], 200)
        self.assertEqual(get(server, "/v1/jobs", server.token(), secure=False)[0], 426)
        self.assertEqual(get(server, "/v1/jobs", narrow(server.token(), "role=metrics"))[0], 403)
        for path in ("/", "/metrics", "/v1/jobs", "/v1/jobs/a"):
            self.assertEqual(get(server, path)[0], 401, path)
            self.assertEqual(get(server, path, secure=False)[0], 426, path)

    def test_the_list_of_jobs_has_the_members(self):
        server = self.start()
        self.assertNotIn("members", json.loads(get(server, "/v1/jobs", server.token())[1]))
        command = server.connect()
        self.addCleanup(command.close)
        announce(command, member(1, "a:1", WAITING), [member(2, "b:2", None, False, 7)])
        members = json.loads(get(server, "/v1/jobs", server.token())[1])["members"]
        keys = ("address", "stage", "present", "silent_ms", "reached", "this_machine")
        self.assertEqual(
            [[entry[key] for key in keys] for entry in members],
            [["a:1", "waiting", True, 0, True, True], ["b:2", "absent", False, 7000, False, False]],
        )

    @pytest.mark.slow
    @pytest.mark.ci
    def test_silent_http_clients_of_all_loops_keep_nobody_out_and_leak_nothing(self):
        server = self.start()
        before = server.held()
        workers = [server.connect() for _ in range(8)]  # further clients go to the second loop
        silent = [
            any_server().wrap_socket(socket.create_connection(server.address)) for _ in range(150)
        ]
        self.assertEqual(get(server, "/v1/jobs", server.token())[0], 200)
        workers.append(server.connect())
        for client in workers + silent:
            client.close()
        wait_until(lambda: server.held() <= before, "the server closes all sockets")


class WithoutCredentials(unittest.TestCase):
    def test_a_web_page_cannot_read_the_answers(self):
        with Server() as server:
            self.assertEqual(get(server, "/v1/jobs", secure=False)[0], 200)
            self.assertEqual(get(server, "/v1/jobs", secure=False, Host="other.example")[0], 421)
            cross_site = {"Sec-Fetch-Site": "cross-site"}
            self.assertEqual(get(server, "/v1/jobs", secure=False, **cross_site)[0], 403)

    def test_a_server_with_all_its_connections_in_use_shows_its_state(self):
        with Server("--max-connections", "1") as server:
            worker = server.connect()
            self.addCleanup(worker.close)
            self.assertEqual(worker.call("list_jobs").code, wire.OK)
            self.assertEqual(get(server, "/v1/jobs", secure=False)[0], 200)


def test_a_private_server_answers_no_http():
    command = [binary(), "--private", "--listen=127.0.0.1:0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        folder = pathlib.Path(process.stdout.readline().strip())
        try:
            server = types.SimpleNamespace(
                address=parse_address((folder / "ports").read_text().split()[1])
            )
            for secure in (True, False):
                with pytest.raises((http.client.HTTPException, OSError)):
                    get(server, "/healthz", secure=secure)
        finally:
            (folder / "ranks").write_text("L")  # its only rank has left


def test_without_credentials_only_loopback_gets_an_answer(tmp_path):
    said = run_script(
        tmp_path,
        """
        ip address add 10.9.0.1/32 dev lo
        export GRADFOLD_INSECURE=1
        gradfoldd --insecure --listen 0.0.0.0:7533 --admin off --port-file ports 2>log &
        await test -e ports
        gradfoldctl status --server 127.0.0.1:7533
        ! gradfoldctl status --server 10.9.0.1:7533""",
    )
    assert ": ready" in said and "answers HTTP only on 127.0.0.1" in said


def test_a_local_worker_with_a_token_shares_memory_and_status_needs_one_address(tmp_path):
    said = run_script(
        tmp_path,
        """
        unset GRADFOLDD_LOCAL GRADFOLDD_UNIX
        gradfoldd --port-file other 2>log &
        gradfoldd --listen 0.0.0.0:7533 --admin off --port-file ports 2>log &
        await test -e ports -a -e other
        export GRADFOLD_SERVER=127.0.0.1:7533
        gradfoldctl status
        ! XDG_STATE_HOME=/nowhere gradfoldctl status || exit 1
        export GRADFOLD_TOKEN=$(gradfoldctl token new --quiet --job a)
        GRADFOLD_TRACE=1 gradfoldctl jobs""",
    )
    assert "127.0.0.1:7533" in said and "7434" not in said
    assert "this server wants a token" in said and "with shared memory" in said
