# Tests authorize.c.
"""Tokens, made and changed by a client that shares no code with the server."""

import base64
import contextlib
import hashlib
import hmac
import http.client
import itertools
import json
import os
import resource
import socket
import ssl
import struct
import time
import unittest
import urllib.error
import urllib.request

import exact
import pytest
import wire
from case import push_message, tensor
from server import Server, wait_until
from shared import lying
from test_tls import SecureConnection, SecureServer, any_server
from wire import F32, OK, PERMISSION_DENIED, RESOURCE_EXHAUSTED, UNAUTHENTICATED

ROLES = ("metrics", "reader", "worker", "admin")
SO_TIMESTAMPNS = 35


def encode(key):
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


def narrow(token, *rules):
    """Appends rules, as docs/reference/protocol.md says."""
    head, key = token.rsplit(",key=", 1)
    key = base64.urlsafe_b64decode(key + "=")
    for rule in rules:
        key = hmac.digest(key, rule.encode(), "sha256")
    return ",".join([head, *rules, f"key={encode(key)}"])


def id_of(token):
    key = base64.urlsafe_b64decode(token.rsplit(",key=", 1)[1] + "=")
    return hashlib.sha256(key).hexdigest()[:8]


def utc(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + seconds))


class TokenCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = SecureServer().start()
        cls.root = cls.server.token()
        conn = SecureConnection(cls.server)
        for name in ("a", "a.1", "ab", "b"):
            spec = wire.new("JobSpec", name=name, nodes=[wire.node(F32, [2])], world_size=1000)
            assert conn.call("create_job", spec=spec).code == OK
        conn.close()

    @classmethod
    def tearDownClass(cls):
        cls.server.stop()

    def greet(self, token, code=OK, **fields):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        fields |= {} if token is None else {"token": token}
        reply = conn.call("hello", protocol=1, **fields)
        self.assertEqual(wire.CODES[reply.code], wire.CODES[code], (token, reply))
        if code != OK:
            self.assertTrue(conn.ended())
        return conn, reply


class Hello(TokenCase):
    def refuse(self, token, words):
        _, reply = self.greet(token, UNAUTHENTICATED)
        self.assertIn(words, reply.message)
        if token and ",key=" in token:
            self.assertNotIn(token.rsplit("=", 1)[1][:20], self.server.log())

    def test_wrong_tokens(self):
        good = narrow(self.root, "role=worker", "job=a", f"until={utc(60)}")
        self.greet(good)
        self.refuse(None, "this server wants a token")
        self.refuse("", "this server wants a token")
        self.refuse(good[:-20], "23 of 43 characters: was the token cut off?")
        self.refuse(good.replace("role=worker", "role=admin"), "was not issued by this server")
        self.refuse(good.replace(",job=a", ""), "was not issued by this server")
        self.refuse(narrow(self.root, "colour=red"), "upgrade the server")
        self.refuse(narrow(self.root, f"until={utc(-1)}"), "the server's clock says")
        self.refuse("gf1,key=" + encode(bytes(32)), "was not issued by this server")
        self.refuse(narrow(self.root, *["role=worker"] * 17), "more than 16 rules")

    def test_any_changed_character(self):
        good = narrow(self.root, "role=worker", "job=a")
        begin = good.index("role=")  # the pin before it protects only the client
        for at in range(begin, len(good), 3):
            other = "A" if good[at] != "A" else "B"
            self.greet(good[:at] + other + good[at + 1 :], UNAUTHENTICATED)

    def test_a_request_before_hello(self):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        self.assertEqual(conn.call("list_jobs").code, UNAUTHENTICATED)
        self.assertTrue(conn.ended())

    def test_a_small_push_before_hello(self):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        message, _ = push_message("a", worker=0)
        self.assertEqual(conn.call("push", message).code, UNAUTHENTICATED)
        self.assertTrue(conn.ended())

    def test_a_second_hello_changes_no_rights(self):
        conn, _ = self.greet(narrow(self.root, "role=reader"))
        forged = narrow(self.root, "role=reader").replace("reader", "admin")
        for token in (self.root, forged):
            self.assertEqual(conn.call("hello", protocol=1, token=token).code, OK)
            self.assertEqual(conn.call("delete_job", job="none").code, PERMISSION_DENIED)

    def test_the_log_says_who_came(self):
        token = narrow(self.root, "role=reader", "note=alice")
        self.greet(token)
        self.assertIn(
            f'admitted who=alice token={id_of(token)} may="reader of all jobs', self.server.log()
        )


class Requests(TokenCase):
    def expected(self, role, jobs, workers, op, job, worker):
        """The rules, written again."""
        name = jobs.rstrip("*")
        if not (job.startswith(name) if "*" in jobs else job == name):
            return False
        if workers and (op.startswith("close") or op == "push" and worker not in workers):
            return False
        return ROLES.index(role) >= {"describe_job": 1, "pull": 1, "close_round": 3}.get(op, 2)

    def send(self, conn, op, job, worker):
        if op == "push":
            message, body = push_message(job, [tensor(0, [1, 2])], worker=worker)
            return conn.call(op, message, body)
        if op == "close_part":
            return conn.call("close_round", job=job, part="none", round=1 << 40)
        more = {"pull": {"nodes": [0], "wait_ms": 0}, "close_round": {"round": 1 << 40}}
        return conn.call(op, job=job, **more.get(op, {}))

    def test_each_role_job_and_worker(self):
        """Rounds that have not begun are closed, and deletion is tested below."""
        operations = ("describe_job", "pull", "push", "close_round", "close_part")
        for role, jobs, workers in itertools.product(ROLES, ("a", "a*", "b"), ((), (2, 3))):
            rules = ("worker=2-9", "worker=0-3") if workers else ()
            conn, _ = self.greet(narrow(self.root, f"role={role}", f"job={jobs}", *rules))
            cases = itertools.product(operations, ("a", "a.1", "ab", "b"), (1, 2, 4))
            for op, job, worker in cases:
                reply = self.send(conn, op, job, worker)
                allowed = self.expected(role, jobs, workers, op, job, worker)
                self.assertEqual(
                    reply.code != PERMISSION_DENIED,
                    allowed,
                    (role, jobs, workers, op, job, worker, reply),
                )

    def test_workers_that_do_not_overlap_leave_none(self):
        conn, _ = self.greet(narrow(self.root, "worker=0-1", "worker=2-3"))
        for worker in range(5):
            self.assertEqual(self.send(conn, "push", "a", worker).code, PERMISSION_DENIED)

    def test_jobs_are_created_and_deleted_with_the_right_token_only(self):
        spec = wire.new("JobSpec", name="new", nodes=[wire.node(F32, [2])], world_size=1)
        for role, created, deleted in (
            ("reader", PERMISSION_DENIED, PERMISSION_DENIED),
            ("worker", OK, PERMISSION_DENIED),
            ("admin", OK, OK),
        ):
            conn, _ = self.greet(narrow(self.root, f"role={role}", "job=new"))
            self.assertEqual(conn.call("create_job", spec=spec).code, created)
            self.assertEqual(conn.call("delete_job", job="new").code, deleted)
            self.assertEqual(conn.call("delete_job", job="a").code, PERMISSION_DENIED)

    def test_a_token_for_one_worker_ends_nothing_of_the_others(self):
        conn, _ = self.greet(narrow(self.root, "job=a", "worker=3"))
        for fields in ({}, {"part": "p"}, {"when_needed": True}):
            self.assertEqual(conn.call("delete_job", job="a", **fields).code, PERMISSION_DENIED)

    def test_only_a_token_for_all_workers_closes_and_deletes_a_part(self):
        one, _ = self.greet(narrow(self.root, "role=worker", "job=c", "worker=3"))
        every, _ = self.greet(narrow(self.root, "role=worker", "job=c"))
        spec = wire.new("JobSpec", name="c", part="p", nodes=[wire.node(F32, [2])], world_size=4)
        self.assertEqual(every.call("create_job", spec=spec).code, OK)
        for conn, code in ((one, PERMISSION_DENIED), (every, OK)):
            self.assertEqual(conn.call("close_round", job="c", part="p", round=0).code, code)
            self.assertEqual(conn.call("delete_job", job="c", part="p").code, code)

    def test_the_list_has_the_jobs_of_the_token(self):
        conn, _ = self.greet(narrow(self.root, "job=a"))
        self.assertEqual(conn.call("list_jobs").result.jobs, ["a"])

    @pytest.mark.slow
    @pytest.mark.ci
    def test_a_token_ends_during_the_connection(self):
        conn, _ = self.greet(narrow(self.root, f"until={utc(4)}"))
        reply = conn.receive()  # although the client sends nothing
        self.assertEqual((reply.id, reply.code), (0, UNAUTHENTICATED))
        self.assertIn("was valid until", reply.message)
        self.assertTrue(conn.ended())


class Refusals(unittest.TestCase):
    def test_they_name_only_jobs_that_the_client_may_read(self):
        elements = 1 << 20
        with SecureServer("--memory", "64MiB") as server:

            def create(job, *rules):
                conn = SecureConnection(server, greets=False)
                self.addCleanup(conn.close)
                conn.call("hello", protocol=1, token=narrow(server.token(), *rules))
                spec = wire.new(
                    "JobSpec",
                    name=job,
                    nodes=[wire.node(F32, [elements])],
                    world_size=1,
                    retain_rounds=8,
                )
                return conn, conn.call("create_job", spec=spec)

            conn, reply = create("secret")
            self.assertEqual(reply.code, OK)
            message, body = push_message("secret", [tensor(0, data=bytes(4 * elements))])
            self.assertEqual(conn.call("push", message, body).code, OK)
            blind, seeing = create("b", "job=b")[1], create("b")[1]
            self.assertEqual((blind.code, seeing.code), (RESOURCE_EXHAUSTED,) * 2)
            self.assertNotIn("secret", blind.message)
            self.assertIn("job 'secret' holds", seeing.message)

    def test_a_quota_counts_all_jobs_of_its_token_and_no_others(self):
        """Each job needs a little more than 12 MiB. Anybody can add rules that ask for more."""
        with SecureServer("--memory", "256MiB") as server:

            def create(job, *rules):
                conn = SecureConnection(server, greets=False)
                self.addCleanup(conn.close)
                conn.call("hello", protocol=1, token=narrow(server.token(), *rules))
                spec = wire.new(
                    "JobSpec",
                    name=job,
                    nodes=[wire.node(F32, [1 << 20])],
                    world_size=1,
                    retain_rounds=1,
                )
                return conn.call("create_job", spec=spec)

            limited = ("job=a*", f"memory={30 << 20}")
            self.assertEqual(create("b").code, OK)
            self.assertEqual(create("a1", *limited).code, OK)
            self.assertEqual(create("a2", *limited, f"memory={20 << 20}").code, RESOURCE_EXHAUSTED)
            self.assertEqual(create("a2", *limited, "job=a2").code, OK)
            for added in ((), ("job=a3",), ("job=a3", limited[1]), (f"memory={1 << 40}",)):
                refusal = create("a3", *limited, *added)
                self.assertEqual(refusal.code, RESOURCE_EXHAUSTED, added)
                self.assertIn(f"of the token's {30 << 20} are free", refusal.message)
            self.assertEqual(create("a3", "job=a*").code, OK)


class Places(unittest.TestCase):
    def test_a_hello_beyond_max_connections_is_refused_until_a_client_leaves(self):
        with SecureServer("--max-connections", "2") as server:

            def greet(job):
                conn = SecureConnection(server, greets=False)
                self.addCleanup(conn.close)
                token = narrow(server.token(), f"job={job}")
                return conn, conn.call("hello", protocol=1, token=token).code

            (first, _), (second, _) = greet("a"), greet("a")
            self.assertEqual(greet("b")[1], RESOURCE_EXHAUSTED)
            self.assertEqual(server.metric("gradfoldd_connections_refused_total"), 1)
            self.assertEqual([conn.call("list_jobs").code for conn in (first, second)], [OK] * 2)
            first.close()
            wait_until(lambda: greet("b")[1] == OK, "the free place")

    def test_the_server_takes_descriptors_for_all_places_together(self):
        """Workers, strangers, three for each HTTPS client, unsent ones, and an eighth for sums."""
        few = 256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        with Server(
            "--max-connections",
            "100",
            preexec=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, few),
        ) as server:
            limit, _ = resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE)
            self.assertGreater(limit - limit // 8, 100 + 256 + 3 * 64 + 512 + server.held()[0])

    def test_strangers_that_are_replaced_keep_no_descriptors(self):
        with SecureServer("--io-threads", "1") as server:
            resource.prlimit(server.process.pid, resource.RLIMIT_NOFILE, (400, 400))
            with server.paused():
                for _ in range(800):
                    self.addCleanup(socket.create_connection(server.address).close)
            server.connect().close()
            self.assertEqual(server.metric("gradfoldd_accept_pauses_total"), 0)


class Turns(unittest.TestCase):
    """The server is paused while clients send. So the order of its work is known."""

    def setUp(self):
        self.server = SecureServer("--io-threads", "1").start()
        self.addCleanup(self.server.stop)
        self.token = self.server.token()

    def connect(self, *rules):
        conn = SecureConnection(self.server, greets=False)
        self.addCleanup(conn.close)
        self.assertEqual(conn.call("hello", protocol=1, token=narrow(self.token, *rules)).code, OK)
        return conn

    def spec(self, name, nodes):
        return wire.new("JobSpec", name=name, nodes=[wire.node()] * nodes, world_size=1)

    def test_handshakes_of_strangers_take_turns_with_workers(self):
        """Each handshake fails after the costly part. The log tells the order."""
        worker, sent = self.connect(), ssl.MemoryBIO()
        with self.assertRaises(ssl.SSLWantReadError):
            any_server().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
        hello = sent.read() + bytes(100)
        strangers = [
            socket.create_connection(
                self.server.address, wire.DEADLINE, (f"127.0.1.{1 + i % 4}", 0)
            )
            for i in range(240)
        ]
        wait_until(lambda: self.server.metric("gradfoldd_connections_accepted_total") == 241, "all")
        before = len(self.server.log())
        with self.server.paused():
            for stranger in strangers:
                self.addCleanup(stranger.close)
                stranger.sendall(hello)
            created = worker.send("create_job", spec=self.spec("x", 1))
        self.assertEqual(worker.wait(created).code, OK)
        earlier = self.server.log()[before:].partition("job created")[0]
        self.assertLess(earlier.count("handshake failed"), len(strangers) * 3 // 4)

    def test_a_flood_on_the_admin_port_leaves_the_queue_of_the_kernel_before_its_handshakes(self):
        """The port has 64 places. So the first clients are replaced before they get an answer."""

        def is_answered(sock):
            with contextlib.suppress(ConnectionResetError):
                return sock.recv(1) != b""
            return False

        sent = ssl.MemoryBIO()
        with self.assertRaises(ssl.SSLWantReadError):
            any_server().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
        hello = sent.read()
        with self.server.paused():
            flood = [socket.create_connection(self.server.admin, wire.DEADLINE) for _ in range(120)]
            for stranger in flood:
                self.addCleanup(stranger.close)
                stranger.sendall(hello)
        self.assertLess(sum(map(is_answered, flood)), len(flood))

    def test_clients_of_the_admin_port_replace_those_of_their_own_address(self):
        def ask_health(conn):
            conn.request("GET", "/healthz")
            self.assertEqual(conn.getresponse().read(), b"ok\n")

        def connect(address):
            conn = http.client.HTTPSConnection(
                *self.server.admin,
                timeout=wire.DEADLINE,
                source_address=(address, 0),
                context=context,
            )
            self.addCleanup(conn.close)
            ask_health(conn)
            return conn

        context = any_server()
        watcher = connect("127.0.0.2")
        for _ in range(80):
            connect("127.0.0.3")
        ask_health(watcher)

    def test_handshakes_on_the_admin_port_take_turns_with_workers(self):
        """The times at which the kernel has received the answers tell their order."""

        def arrival(sock):
            _, (stamp,), _, _ = sock.recvmsg(1, 64)
            return struct.unpack("ll", stamp[2])

        def has_times():
            asked = worker.send("list_jobs")
            stamps = raw.recvmsg(1, 64, socket.MSG_PEEK)[1]
            return worker.wait(asked).code == OK and stamps

        worker, sent = self.connect(), ssl.MemoryBIO()
        with self.assertRaises(ssl.SSLWantReadError):
            any_server().wrap_bio(ssl.MemoryBIO(), sent).do_handshake()
        hello, raw = sent.read(), socket.socket(fileno=os.dup(worker.sock.fileno()))
        raw.settimeout(wire.DEADLINE)
        strangers = [socket.create_connection(self.server.admin, wire.DEADLINE) for _ in range(60)]
        for sock in [raw, *strangers]:
            self.addCleanup(sock.close)
            sock.setsockopt(socket.SOL_SOCKET, SO_TIMESTAMPNS, 1)
        wait_until(has_times, "the kernel notes the times")
        self.assertEqual(self.server.http("/healthz"), "ok\n")  # all strangers are accepted
        with self.server.paused():
            for stranger in strangers:
                stranger.sendall(hello)
            worker.send("list_jobs")
        served = arrival(raw)
        self.assertLess(sum(arrival(each) < served for each in strangers), len(strangers) * 3 // 4)

    def test_a_flood_leaves_the_queue_of_the_kernel_before_its_handshakes(self):
        """A full queue would drop the workers of all addresses. The log tells the order."""
        with self.server.paused():
            for _ in range(600):
                stranger = socket.create_connection(self.server.address, wire.DEADLINE)
                self.addCleanup(stranger.close)
                stranger.sendall(b"\x16" + bytes(100))
        wait_until(lambda: self.server.log().count("client not admitted") > 150, "the log")
        earlier = self.server.log().partition("handshake failed")[0]
        self.assertGreater(earlier.count("too many clients"), 150)

    def test_new_http_connections_do_not_give_the_others_more_turns(self):
        """One client has sent many requests. The metrics tell when the worker was served."""
        worker = self.connect()
        request = f"GET /metrics HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {self.token}\r\n"
        client = http.client.HTTPConnection(*self.server.admin, timeout=wire.DEADLINE)
        self.addCleanup(client.close)
        client.request("GET", "/healthz")
        client.getresponse().read()
        with self.server.paused():
            client.sock.sendall(
                f"{request}\r\n".encode() * 19 + f"{request}Connection: close\r\n\r\n".encode()
            )
            for _ in range(16):
                newcomer = socket.create_connection(self.server.admin)
                self.addCleanup(newcomer.close)
                newcomer.sendall(b"G")
            worker.send("create_job", spec=self.spec("x", 1))
        with client.sock.makefile("rb") as answers:
            self.assertLess(answers.read().count(b"\ngradfoldd_jobs 0\n"), 3)


class Revoking(TokenCase):
    def revoke(self, token):
        with open(os.path.join(self.server.identity, "revoked"), "a", encoding="ascii") as file:
            file.write(f"{id_of(token)} for a test\n")

    def test_a_token_and_all_that_came_from_it(self):
        parent, other = narrow(self.root, "job=a*"), narrow(self.root, "job=b")
        child = narrow(parent, "worker=3")
        waiting, kept = self.greet(child)[0], self.greet(other)[0]
        self.revoke(parent)
        reply = waiting.receive()  # although it sends nothing
        self.assertEqual((reply.id, reply.code), (0, UNAUTHENTICATED))
        self.assertIn("was revoked", reply.message)
        self.assertTrue(waiting.ended())
        self.greet(child, UNAUTHENTICATED)
        self.assertEqual(kept.call("list_jobs").code, OK)

    def test_a_revoked_token_does_not_get_the_rest_of_a_long_reply(self):
        token, size = narrow(self.root, "job=long"), 1 << 40
        conn, _ = self.greet(token)
        spec = wire.new(
            "JobSpec",
            name="long",
            world_size=1,
            nodes=[wire.node(F32, [size], requires_grad=False)],
        )
        self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        conn.send("pull", job="long", round=0, nodes=[0])
        self.assertEqual(wire.PREFIX.unpack(conn.read(wire.PREFIX.size))[2], 4 * size)
        self.revoke(token)
        with self.assertRaises((OSError, EOFError)):
            wait_until(lambda: not conn.read(256 << 10), "the end of the connection")
        self.assertIn("connection closed during a pull", self.server.log())

    def test_a_second_hello_does_not_keep_the_pulls_of_a_revoked_token(self):
        token = narrow(self.root, "job=ab")
        conn, _ = self.greet(token)
        conn.send("pull", job="ab", round=0, wait_ms=3600000)
        self.assertEqual(conn.call("hello", protocol=1, token=narrow(self.root, "job=b")).code, OK)
        self.revoke(token)
        reply = conn.receive()
        self.assertEqual((reply.id, reply.code), (0, UNAUTHENTICATED))
        self.assertTrue(conn.ended())


class Http(TokenCase):
    def get(self, path, **headers):
        """Returns (status, text)."""
        host, port = self.server.admin
        request = urllib.request.Request(f"https://{host}:{port}{path}", headers=headers)
        try:
            with urllib.request.urlopen(request, context=any_server(), timeout=20) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def test_health_needs_no_token(self):
        self.assertEqual(self.get("/healthz"), (200, "ok\n"))

    def test_a_missing_or_wrong_token(self):
        status, text = self.get("/v1/jobs")
        self.assertEqual(status, 401)
        self.assertIn("gradfoldctl token new", json.loads(text)["error"]["message"])
        forged = narrow(self.root, "job=a").replace("job=a", "job=b")
        self.assertEqual(self.get("/metrics", Authorization=f"Bearer {forged}")[0], 401)

    def test_pages_show_the_jobs_of_the_token(self):
        token = narrow(self.root, "role=reader", "job=a")
        password = base64.b64encode(f"anybody:{token}".encode()).decode()
        for authorization in (f"Bearer {token}", f"Basic {password}"):
            status, text = self.get("/v1/jobs", Authorization=authorization)
            self.assertEqual(status, 200)
            self.assertEqual([job["name"] for job in json.loads(text)["jobs"]], ["a"])
            self.assertEqual(self.get("/v1/jobs/a", Authorization=authorization)[0], 200)
            self.assertEqual(self.get("/v1/jobs/b", Authorization=authorization)[0], 403)
            metrics = self.get("/metrics", Authorization=authorization)[1]
            self.assertIn('job="a"', metrics)
            self.assertNotIn('job="b"', metrics)

    def test_prometheus_needs_to_read_metrics_only(self):
        token = narrow(self.root, "role=metrics")
        self.assertIn('job="a"', self.get("/metrics", Authorization=f"Bearer {token}")[1])
        for path in ("/v1/jobs", "/v1/jobs/a"):
            status, text = self.get(path, Authorization=f"Bearer {token}")
            self.assertEqual((status, "--role reader" in text), (403, True))
        conn, _ = self.greet(token)
        self.assertEqual(conn.call("list_jobs").code, PERMISSION_DENIED)

    def test_refusals_are_counted_for_the_job_of_the_token(self):
        def refused(job, code):
            text = self.get("/metrics", Authorization=f"Bearer {self.root}")[1]
            name = f'gradfoldd_job_refusals_total{{job="{job}",code="{code}"}} '
            return int(text.partition(name)[2].split()[0])

        expired = narrow(self.root, "job=a", f"until={utc(-60)}")
        self.greet(expired, UNAUTHENTICATED)
        self.greet(expired.replace("job=a", "job=b"), UNAUTHENTICATED)  # anybody can write that
        conn, _ = self.greet(narrow(self.root, "role=worker", "job=a.1"))
        conn.call("delete_job", job="a.1")
        self.assertEqual([refused(job, "UNAUTHENTICATED") for job in ("a", "b")], [1, 0])
        self.assertEqual(refused("a.1", "PERMISSION_DENIED"), 1)

    def test_other_sites_cannot_use_a_token_that_the_browser_remembers(self):
        password = base64.b64encode(f"anybody:{self.root}".encode()).decode()
        for dest, status in (("image", 403), ("document", 200)):
            headers = {
                "Authorization": f"Basic {password}",
                "Sec-Fetch-Site": "cross-site",
                "Sec-Fetch-Dest": dest,
            }
            self.assertEqual(self.get("/v1/jobs", **headers)[0], status)


class UnixSocket(unittest.TestCase):
    """With --local token, clients of the Unix socket need tokens, too. They do not need TLS."""

    def setUp(self):
        self.server = SecureServer("--memory", "256MiB", unix=True).start()
        self.addCleanup(self.server.stop)

    def connect(self, *rules):
        conn = wire.Connection(self.server.unix)
        self.addCleanup(conn.close)
        reply = conn.call("hello", protocol=1, token=narrow(self.server.token(), *rules))
        self.assertEqual(reply.code, OK)
        return conn

    def test_a_reader_shares_no_memory_and_gets_the_sums(self):
        worker = self.connect("role=worker")
        spec = wire.new("JobSpec", name="a", nodes=[wire.node(F32, [20000])], world_size=1)
        self.assertEqual(worker.call("create_job", spec=spec).code, OK)
        body = exact.pack(F32, range(20000))
        message, _ = push_message("a", [tensor(0, data=body)], worker=0, final=True)
        self.assertEqual(worker.call("push", message, body).code, OK)
        reader = self.connect("role=reader")
        self.assertEqual(reader.call("add_buffer", buffer=1, bytes=4096).code, PERMISSION_DENIED)
        pulled = reader.call("pull", job="a", nodes=[0], wait_ms=10000, view=True)
        self.assertEqual(pulled.body, body)

    def test_a_repeated_push_in_a_buffer_is_compared(self):
        worker, size = self.connect("job=a"), 1 << 18
        spec = wire.new("JobSpec", name="a", nodes=[wire.node(F32, [size])], world_size=1)
        self.assertEqual(worker.call("create_job", spec=spec).code, OK)
        fd = worker.call("add_buffer", buffer=1, bytes=4 * size).fd
        push = wire.new("Push", job="a", round=0, contributions=[lying(0, 1, 0, [size])] * 32)
        for verdict in (wire.ACCEPTED, wire.DUPLICATE):
            self.assertEqual(worker.call("push", push).result.verdict, verdict)
        os.pwrite(fd, exact.pack(F32, [1]) * size, 0)
        self.assertEqual(worker.call("push", push).code, wire.CONFLICT)

    @pytest.mark.slow
    def test_a_token_that_has_ended_loses_its_connection_with_its_buffers(self):
        def get_buffer():
            """On a slow machine, the token may end too early."""
            conn = wire.Connection(self.server.unix)
            self.addCleanup(conn.close)
            token = narrow(self.server.token(), f"until={utc(3)}")
            with contextlib.suppress(ConnectionError, EOFError):
                conn.call("hello", protocol=1, token=token)
                conn.send("add_buffer", buffer=1, bytes=4096)
                return conn.receive().code == OK and conn
            return None

        conn = wait_until(get_buffer, "a buffer while the token is valid")
        self.assertEqual(conn.receive().code, UNAUTHENTICATED)
        self.assertTrue(conn.ended())
        wait_until(lambda: self.server.held()[1] == 0, "the server has no buffer")

    def test_a_client_that_has_left_cannot_read_later_sums_in_its_segments(self):
        worker, leaving, size = self.connect("job=a"), self.connect("job=a"), 16384
        spec = wire.new("JobSpec", name="a", nodes=[wire.node(F32, [size])], world_size=1)
        self.assertEqual(worker.call("create_job", spec=spec).code, OK)

        def run(round, conn, view):
            tensors = [tensor(0, data=exact.pack(F32, [round]) * size)]
            worker.call("push", *push_message("a", tensors, round=round, final=True))
            return conn.call("pull", job="a", round=round, wait_ms=3600000, view=view)

        for round in range(5):
            self.assertEqual(leaving.call("end_view", pull=run(round, leaving, True).id).code, OK)
        leaving.sock.shutdown(socket.SHUT_WR)
        self.assertTrue(leaving.ended())
        for round in range(5, 20):
            self.assertEqual(run(round, worker, False).code, OK)
        seen = [exact.unpack(F32, os.pread(fd, 4, 8192))[0] for fd in leaving.passed]
        self.assertLess(max(seen), 10)

    def test_tls_is_refused(self):
        conn = wire.Connection(self.server.unix)
        self.addCleanup(conn.close)
        with self.assertRaises(OSError):
            any_server().wrap_socket(conn.sock, server_hostname="gradfoldd")
        self.assertEqual(self.connect().call("list_jobs").code, OK)


class OtherSites(unittest.TestCase):
    """Web pages of other sites, in the browser of somebody who watches."""

    def expect(self, cases):
        with Server() as server:
            url = "http://%s:%d/v1/jobs" % server.admin
            for headers, expected in cases:
                try:
                    request = urllib.request.Request(url, headers=headers)
                    with urllib.request.urlopen(request, timeout=20) as answer:
                        status = answer.status
                except urllib.error.HTTPError as error:
                    status = error.code
                self.assertEqual(status, expected, headers)

    def test_only_names_of_this_machine_lead_to_it(self):
        good = ("localhost:7434", "127.0.0.1", "[::1]:7434")
        bad = ("attacker.example", "127.0.0.1.attacker.example", "localhost.attacker.example:7434")
        self.expect(
            [*(({"Host": host}, 200) for host in good), *(({"Host": host}, 421) for host in bad)]
        )

    def test_other_sites_may_only_link_to_it(self):
        self.expect(
            [
                ({"Sec-Fetch-Site": site, "Sec-Fetch-Dest": dest}, status)
                for site, dest, status in (
                    ("cross-site", "object", 403),
                    ("cross-site", "image", 403),
                    ("cross-site", "document", 200),
                    ("same-origin", "empty", 200),
                )
            ]
        )


if __name__ == "__main__":
    unittest.main()
