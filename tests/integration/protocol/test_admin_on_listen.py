# Tests handshake.c, tunnel.c.
"""HTTP on the port for workers: gradfoldd --admin-on-listen."""

import http.client
import json
import socket
import unittest

from raw_member import WAITING, announce, member
from server import wait_until
from test_tls import SecureServer, any_server
from test_tokens import narrow


def http_context():
    context = any_server()
    context.set_alpn_protocols(["h2", "http/1.1"])
    return context


def get(server, path, token=None, secure=True):
    """Returns the status and the body of a page from the port for workers."""
    if secure:
        client = http.client.HTTPSConnection(*server.address, context=http_context(), timeout=20)
    else:
        client = http.client.HTTPConnection(*server.address, timeout=20)
    try:
        client.request("GET", path, headers={"Authorization": f"Bearer {token}"} if token else {})
        answer = client.getresponse()
        return answer.status, answer.read()
    finally:
        client.close()


class AdminOnListen(unittest.TestCase):
    def start(self):
        return self.enterContext(SecureServer("--admin-on-listen", "--io-threads", "2"))

    def test_an_ordinary_server_answers_no_http_on_the_port_for_workers(self):
        with SecureServer() as server, self.assertRaises((http.client.HTTPException, OSError)):
            get(server, "/v1/jobs", server.token())

    def test_pages_need_tls_and_a_token_that_may_read(self):
        server = self.start()
        self.assertEqual(get(server, "/v1/jobs", server.token())[0], 200)
        self.assertEqual(get(server, "/v1/jobs", server.token(), secure=False)[0], 426)
        self.assertEqual(get(server, "/v1/jobs", narrow(server.token(), "role=metrics"))[0], 403)
        for path in ("/", "/metrics", "/v1/jobs", "/v1/jobs/a"):
            self.assertEqual(get(server, path)[0], 401, path)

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

    def test_silent_http_clients_of_all_loops_keep_nobody_out_and_leak_nothing(self):
        server = self.start()
        before = server.held()
        workers = [server.connect() for _ in range(8)]  # further clients go to the second loop
        silent = [
            http_context().wrap_socket(socket.create_connection(server.address)) for _ in range(150)
        ]
        self.assertEqual(get(server, "/v1/jobs", server.token())[0], 200)
        workers.append(server.connect())
        for client in workers + silent:
            client.close()
        wait_until(lambda: server.held() <= before, "the server closes all sockets")
