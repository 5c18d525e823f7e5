# Tests handshake.c, secrets.c, tunnel.c, unauthenticated.c, secure.c.
"""TLS, with the ssl module of Python as the client. Tokens are tested in test_tokens.py."""

import collections
import glob
import os
import pwd
import re
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.request

import exact
import pytest
import wire
from case import FOLDS_EARLY, push_message, tensor
from server import BIN, Server, wait_until
from test_process import has_ipv6
from wire import ACCEPTED, F32, OK, UNAUTHENTICATED

READY = b"GFD1"
TOKENS_END = "existing tokens stop working"


def openssl(*arguments, **options):
    return subprocess.run(["openssl", *arguments], check=True, capture_output=True, **options)


def make_certificate(folder, name, *options):
    """Writes NAME.crt and NAME.key, and returns their paths."""
    certificate, key = (os.path.join(folder, f"{name}.{kind}") for kind in ("crt", "key"))
    openssl(
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-subj",
        f"/CN={name}",
        "-keyout",
        key,
        "-out",
        certificate,
        *options,
    )
    return certificate, key


def validity_options(days):
    """OpenSSL 3.5 refuses negative days, but has options for dates, which OpenSSL 3.0 lacks."""
    usage = subprocess.run(["openssl", "x509", "-help"], capture_output=True, check=False)
    if int(days) < 0 and b"-not_after" in usage.stdout + usage.stderr:
        return "-not_before", "20200101000000Z", "-not_after", "20200102000000Z"
    return "-days", days


def sign_certificate(folder, issuer, issuer_key, name, usage, days):
    """Returns the files of a new certificate that the issuer has signed."""
    certificate, key, request = (
        os.path.join(folder, f"signed.{kind}") for kind in ("crt", "key", "csr")
    )
    openssl(
        "req",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-subj",
        "/CN=client",
        "-keyout",
        key,
        "-out",
        request,
    )
    with tempfile.NamedTemporaryFile("w", suffix=".cnf") as file:
        file.write(f"extendedKeyUsage={usage}\nsubjectAltName=@names\n[names]\n{name}\n")
        file.flush()
        openssl(
            "x509",
            "-req",
            "-in",
            request,
            "-CA",
            issuer,
            "-CAkey",
            issuer_key,
            "-out",
            certificate,
            *validity_options(days),
            "-extfile",
            file.name,
        )
    return certificate, key


class SecureConnection(wire.Connection):
    """A connection over TLS that says Hello with the token of the server."""

    def __init__(self, server, greets=True, context=None):
        super().__init__(server.address)
        if context is None:
            context = any_server()
        try:
            self.sock = context.wrap_socket(self.sock, server_hostname="gradfoldd")
        except OSError:
            self.sock.close()
            raise
        if greets:
            reply = self.call("hello", protocol=1, token=server.token())
            assert reply.code == OK, reply


def any_server():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def unsent_bytes(sender, receiver):
    """Returns what the kernel has not delivered on the connection between these addresses."""
    with open("/proc/net/tcp", encoding="ascii") as file:
        found = re.search(rf":{sender[1]:04X} \w+:{receiver[1]:04X} \w+ (\w+):", file.read())
    return int(found[1], 16) if found else 0


class SecureServer(Server):
    """A server whose clients need TLS and a token, although they are on this machine."""

    def __init__(self, *options, **others):
        super().__init__("--local", "token", *options, **others)
        self.identity = os.path.join(self.folder.name, "identity")
        self.command += ["--identity", self.identity]

    def metric(self, name):
        request = urllib.request.Request(
            "https://%s:%d/metrics" % self.admin,
            headers={"Authorization": f"Bearer {self.token()}"},
        )
        with urllib.request.urlopen(request, context=any_server(), timeout=20) as answer:
            return float(re.search(rf"^{name} (.*)$", answer.read().decode(), re.M)[1])

    def token(self):
        with open(os.path.join(self.identity, "root.token"), encoding="ascii") as file:
            return file.read().strip()

    def connect(self, listener=0):
        return SecureConnection(self)


class Tls(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.server = SecureServer("--memory", "112MiB").start()

    @classmethod
    def tearDownClass(cls):
        cls.server.stop()

    def plain(self):
        conn = wire.Connection(self.server.address)
        self.addCleanup(conn.close)
        return conn

    def secure(self, **options):
        conn = SecureConnection(self.server, **options)
        self.addCleanup(conn.close)
        return conn

    def expect_end(self, conn):
        """The server closes the connection, with or without a last message."""
        try:
            while conn.sock.recv(4096):
                pass
        except ConnectionError:
            pass

    def test_a_new_server_makes_its_identity_for_its_owner_only(self):
        self.assertEqual(os.stat(self.server.identity).st_mode & 0o777, 0o700)
        for path in glob.glob(self.server.identity + "/*"):
            self.assertEqual(os.stat(path).st_mode & 0o777, 0o600, path)

    def test_a_folder_that_replaces_the_identity_gives_no_rights(self):
        """Whoever may write to the parent of the folder can replace it."""
        with SecureServer() as server:
            own = server.token()
            os.rename(server.identity, server.identity + ".old")
            subprocess.run(
                [os.path.join(BIN[0], "gradfoldctl"), "token", "init", server.identity],
                check=True,
                capture_output=True,
            )
            for token, code in ((server.token(), UNAUTHENTICATED), (own, OK)):
                conn = SecureConnection(server, greets=False)
                self.addCleanup(conn.close)
                self.assertEqual(conn.call("hello", protocol=1, token=token).code, code)
            wait_until(lambda: "the secrets was replaced" in server.log(), "the warning")

    @unittest.skipUnless(has_ipv6(), "no IPv6 here")
    def test_nobody_can_listen_on_the_same_port_with_ipv6(self):
        """Clients that are given a host name would try that address first."""
        for port in (self.server.address[1], self.server.admin[1]):
            for host in ("::", "::1"):
                with self.assertRaisesRegex(OSError, "in use"):
                    socket.create_server((host, port), family=socket.AF_INET6).close()
            with self.assertRaises(ConnectionRefusedError):
                socket.create_connection(("::1", port)).close()

    def test_sums_are_those_of_a_plain_connection(self):
        conn = self.secure()
        self.assertEqual(conn.sock.version(), "TLSv1.3")
        values = [0.25 * i for i in range(300000)]
        spec = wire.new("JobSpec", name="sums", nodes=[wire.node(F32, [len(values)])], world_size=2)
        self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        for worker in range(2):
            message, body = push_message("sums", [tensor(0, values)], worker=worker, final=True)
            self.assertEqual(conn.call("push", message, body).result.verdict, ACCEPTED)
        pulled = conn.call("pull", job="sums", nodes=[0], wait_ms=10000)
        self.assertEqual(pulled.body, exact.pack(F32, [2 * v for v in values]))

    def test_one_record_can_end_a_body_and_begin_the_next_request(self):
        """The next push has to wait for staging. Its bytes are decrypted already then, and no event
        of the socket tells the server about them."""
        conn = self.secure()
        size = 3 << 20  # elements: the job has room for one push, and none is left to lend
        spec = wire.new(
            "JobSpec",
            name="tight",
            nodes=[wire.node(F32, [size])],
            world_size=1,
            round_bytes=FOLDS_EARLY,
        )
        self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        self.addCleanup(conn.call, "delete_job", job="tight")
        body = bytes(4 * size)
        frames = []
        for id in (7, 8):
            message, _ = push_message("tight", [tensor(0, data=body)])
            frames.append(wire.frame(wire.request_header("push", id, message), body))
        end = len(frames[0]) - 100
        conn.sock.sendall(frames[0][:end])
        conn.sock.sendall(frames[0][end:] + frames[1][:2000])
        conn.sock.sendall(frames[1][2000:])
        for id in (7, 8):
            reply = conn.receive()
            self.assertEqual((reply.id, reply.code), (id, OK))
        self.assertEqual(self.server.metric("gradfoldd_folds_early_total"), 1)

    def test_older_versions_of_tls_are_refused(self):
        context = any_server()
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with self.assertRaisesRegex(ssl.SSLError, "(?i)version"):
            self.secure(context=context)

    def test_a_client_cannot_choose_a_costly_key_exchange(self):
        usual, costly = any_server(), any_server()
        usual.set_ecdh_curve("prime256v1")
        costly.set_ecdh_curve("secp521r1")
        self.secure(context=usual)
        with self.assertRaisesRegex(ssl.SSLError, "(?i)handshake.failure"):
            self.secure(context=costly)

    def test_only_two_groups_are_accepted_for_the_key_exchange(self):
        """The ssl module cannot ask for groups such as ffdhe8192, the most costly one."""

        def is_accepted(group):
            command = [
                "openssl",
                "s_client",
                "-tls1_3",
                "-groups",
                group,
                "-connect",
                "%s:%d" % self.server.address,
            ]
            done = subprocess.run(command, input=b"", capture_output=True, check=False)
            return b"Cipher is TLS_" in done.stdout

        groups = ("X25519", "P-256", "X448", "P-384", "P-521", "ffdhe2048", "ffdhe8192")
        self.assertEqual(list(filter(is_accepted, groups)), ["X25519", "P-256"])

    def test_the_first_message_can_be_as_long_as_that_of_a_browser_but_not_much_longer(self):
        usual, long = any_server(), any_server()
        usual.set_alpn_protocols(["a" * 250] * 8)  # OpenSSL 3.5 adds a key of 1.2 kB
        long.set_alpn_protocols(["a" * 250] * 20)
        self.secure(context=usual)
        with self.assertRaises((ssl.SSLError, ConnectionError)):
            self.secure(context=long)

    def test_a_connection_cannot_be_resumed(self):
        """So there are no requests before the end of a handshake, which others could repeat."""
        conn = self.secure()
        self.assertFalse(conn.sock.session.has_ticket)

    def test_a_plain_client_is_told_about_tokens(self):
        for token, advice in (
            ({}, "gradfoldctl token new"),
            ({"token": self.server.token()}, "without TLS. If a proxy is in between"),
        ):
            conn = self.plain()
            reply = conn.call("hello", protocol=1, **token)
            self.assertEqual(reply.code, UNAUTHENTICATED)
            self.assertIn(advice, reply.message)
            self.expect_end(conn)

    def test_a_plain_client_gets_no_answer_to_other_requests(self):
        conn = self.plain()
        self.assertEqual(conn.call("list_jobs").code, UNAUTHENTICATED)
        self.expect_end(conn)

    def test_the_first_request_must_be_hello(self):
        for op in ("list_jobs", "describe_job", "delete_job", "add_buffer"):
            conn = self.secure(greets=False)
            self.assertEqual(conn.call(op).code, UNAUTHENTICATED)
            self.expect_end(conn)

    def test_strangers_may_not_send_much(self):
        for header_bytes, body_bytes in ((100 << 10, 0), (100, 1)):
            conn = self.secure(greets=False)
            conn.send_raw(wire.PREFIX.pack(wire.MAGIC, header_bytes, body_bytes))
            self.assertEqual(conn.receive().code, wire.TOO_LARGE)
            self.expect_end(conn)

    def test_a_short_header_of_a_stranger_cannot_cause_long_work(self):
        """A message that occurs again is merged: protobuf-c copies its nodes each time."""
        specs = b"\x0a\x02\x12\x00" * 2000  # CreateJob.spec with one node; 8,000 bytes
        conn = self.plain()
        conn.send_raw(wire.frame(b"\x08\x01\x1a\xc0\x3e" + specs))
        self.assertEqual(conn.receive().code, wire.RESOURCE_EXHAUSTED)

    def test_a_short_header_with_a_token_cannot_cause_long_work(self):
        """Merging 2,000 specs of one node each would need 16 MB."""
        conn = self.secure()
        conn.send_raw(wire.frame(b"\x08\x01\x1a\xc0\x3e" + b"\x0a\x02\x12\x00" * 2000))
        self.assertEqual(conn.receive().code, wire.RESOURCE_EXHAUSTED)

    @pytest.mark.slow
    def test_clients_that_do_not_say_who_they_are_lose_their_connection(self):
        silent = [self.plain(), self.secure(greets=False)]
        half = self.plain()
        half.send_raw(b"\x16\x03\x01\x02\x00")  # the beginning of a handshake
        for conn in [*silent, half]:
            self.expect_end(conn)
        self.assertEqual(self.secure().call("list_jobs").code, OK)

    @pytest.mark.slow
    def test_strangers_replace_only_strangers(self):
        """Silent clients of a few addresses come all the time. Others are served all the same."""
        refused = self.server.metric("gradfoldd_connections_refused_total")
        known, until = self.secure(), time.monotonic() + 2 * wire.SCALE
        crowd, served = collections.deque(), 0
        while time.monotonic() < until or served <= 20:
            for i in range(16):
                crowd.append(
                    socket.create_connection(
                        self.server.address, source_address=(f"127.0.1.{1 + i % 4}", 0)
                    )
                )
            self.secure().close()
            served += 1
            while len(crowd) > 400:
                crowd.popleft().close()
        self.assertIn("too many clients", self.server.log())
        self.assertEqual(known.call("list_jobs").code, OK)
        self.assertEqual(self.server.metric("gradfoldd_connections_refused_total"), refused)
        for conn in crowd:
            conn.close()

    def test_random_bytes_after_the_handshake_are_answered(self):
        conn = self.secure(greets=False)
        conn.send_raw(os.urandom(64))
        self.assertEqual(conn.receive().code, wire.MALFORMED)
        self.expect_end(conn)

    def openssl_client(self):
        """Starts openssl s_client and says Hello. The client sends new keys when what it reads from
        its input begins with K. Returns the process, and a function that waits for an output."""
        output = tempfile.NamedTemporaryFile()
        self.addCleanup(output.close)
        client = subprocess.Popen(
            ["openssl", "s_client", "-connect", "%s:%d" % self.server.address, "-tls1_3"],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT,
            bufsize=0,
        )
        self.addCleanup(client.wait)
        self.addCleanup(client.stdin.close)
        self.addCleanup(client.kill)

        def wait_for(text, times):
            def is_there():
                with open(output.name, "rb") as file:
                    return file.read().count(text) == times

            wait_until(is_there, f"{text} from openssl s_client")

        hello = wire.request_header("hello", 1, protocol=1, token=self.server.token())
        client.stdin.write(wire.frame(hello))
        wait_for(READY, 1)
        return client, wait_for

    def test_renewed_keys_do_not_disturb_a_connection(self):
        client, wait_for = self.openssl_client()
        for turn in (1, 2):
            client.stdin.write(b"K")
            wait_for(b"KEYUPDATE", turn)
            client.stdin.write(wire.frame(wire.request_header("list_jobs", turn + 1)))
            wait_for(READY, turn + 1)

    def test_a_client_that_sends_only_new_keys_loses_its_connection(self):
        known = self.secure()
        client, _ = self.openssl_client()

        def ends():
            self.assertEqual(known.call("list_jobs").code, OK)
            try:
                client.stdin.write(b"K" * (64 << 10))
            except BrokenPipeError:
                return True
            return client.poll() is not None

        wait_until(ends, "the server closes the connection", pause=0)


class Certificates(unittest.TestCase):
    """Certificates of the operator, replaced while the server runs."""

    def served(self, server):
        """Returns the certificate that a new connection gets."""
        conn = SecureConnection(server, greets=False)
        certificate = conn.sock.getpeercert(binary_form=True)
        conn.close()
        return ssl.DER_cert_to_PEM_cert(certificate).strip()

    @staticmethod
    def install(certificate, key, folder):
        for path, name in ((certificate, "cert.pem"), (key, "key.pem")):
            with open(path, encoding="ascii") as file:
                text = file.read()
            new = os.path.join(folder, name + ".new")
            with open(os.open(new, os.O_WRONLY | os.O_CREAT, 0o600), "w", encoding="ascii") as file:
                file.write(text)
            os.rename(new, os.path.join(folder, name))

    def test_new_files_are_used_and_wrong_ones_ignored(self):
        server = SecureServer()
        folder = server.folder.name
        made = [make_certificate(folder, name) for name in ("one", "two")]
        pem = []
        for certificate, _ in made:
            with open(certificate, encoding="ascii") as file:
                pem.append(file.read().strip())
        self.install(*made[0], folder)
        server.command += ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"]
        with server:
            old = SecureConnection(server)
            self.assertEqual(self.served(server), pem[0])
            self.install(made[1][0], made[0][1], folder)  # the key of the other certificate
            self.assertEqual(self.served(server), pem[0])
            self.assertIn("does not belong to the certificate", server.log())
            self.install(*made[1], folder)
            self.assertEqual(self.served(server), pem[1])
            self.assertEqual(old.call("list_jobs").code, OK)
            old.close()

    def test_tokens_stay_valid_when_the_same_authority_signs_again(self):
        server = SecureServer()
        folder = server.folder.name
        ca, ca_key = make_certificate(folder, "authority")
        with open(ca, encoding="ascii") as file:
            authority = file.read()

        def renew():
            certificate, key = sign_certificate(
                folder, ca, ca_key, "IP=127.0.0.1", "serverAuth", "2"
            )
            with open(certificate, "a", encoding="ascii") as file:
                file.write(authority)
            self.install(certificate, key, folder)

        renew()
        server.command += ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"]
        with server:
            token, first = server.token(), self.served(server)
            for _ in range(2):
                subprocess.run(
                    [
                        os.path.join(BIN[0], "gradfoldctl"),
                        "ping",
                        "--server",
                        "%s:%d" % server.address,
                    ],
                    check=True,
                    timeout=60,
                    stdout=subprocess.DEVNULL,
                    env={**os.environ, "GRADFOLD_TOKEN": token},
                )
                renew()
                self.assertNotEqual(self.served(server), first)
            self.assertNotIn(TOKENS_END, server.log())

    def test_the_log_warns_of_a_certificate_that_invalidates_the_tokens(self):
        with tempfile.TemporaryDirectory() as folder:
            options = ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"]
            options += ["--identity", folder + "/identity"]
            self.install(*make_certificate(folder, "first"), folder)
            with Server(*options) as server:
                self.assertNotIn(TOKENS_END, server.log())
                self.install(*make_certificate(folder, "while-running"), folder)
                wait_until(lambda: TOKENS_END in server.log(), "the warning")
            self.install(*make_certificate(folder, "while-stopped"), folder)
            with Server(*options) as server:
                wait_until(lambda: TOKENS_END in server.log(), "the warning at the start")

    def test_nobody_notices_that_certificates_change(self):
        """A new certificate comes every 100 ms, now and then a wrong one. A known client pushes all
        the time, and new ones connect."""
        server = SecureServer()
        folder = server.folder.name
        made = [make_certificate(folder, f"server-{i}") for i in range(4)]
        self.install(*made[0], folder)
        server.command += ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"]
        end = threading.Event()
        with server:
            conn = SecureConnection(server)
            spec = wire.new("JobSpec", name="job", nodes=[wire.node(F32, [4])], world_size=1)
            self.assertEqual(conn.call("create_job", spec=spec).code, OK)

            def replace():
                turn = 0
                while not end.wait(0.1):
                    turn += 1
                    fits = turn % 3 != 0
                    self.install(made[turn % 4][0], made[(turn + (not fits)) % 4][1], folder)

            thread = threading.Thread(target=replace)
            thread.start()
            try:
                certificates = {self.served(server)}
                pushes = 0
                while len(certificates) < 4 or pushes < 500:
                    message, body = push_message("job", [tensor(0, [1] * 4)], worker=0)
                    self.assertEqual(conn.call("push", message, body).code, OK)
                    pushes += 1
                    if pushes % 10 == 0:
                        certificates.add(self.served(server))
                message, body = push_message("job", worker=0, final=True)
                self.assertEqual(conn.call("push", message, body).code, OK)
                pulled = conn.call("pull", job="job", nodes=[0], wait_ms=10000)
                self.assertEqual(pulled.body, exact.pack(F32, [pushes] * 4))
            finally:
                end.set()
                thread.join()
                conn.close()

    def test_a_certificate_can_stand_for_a_token(self):
        server = SecureServer()
        folder = server.folder.name
        ca, ca_key = make_certificate(folder, "clients")
        other, other_key = make_certificate(folder, "others")
        with open(os.path.join(folder, "cert.pem"), "w", encoding="ascii"):
            pass
        server.command += ["--tls-client-ca", ca]
        worker = "URI=gradfold:role=worker,job=digits-*"

        def answer(issuer, issuer_key, name, usage="clientAuth", days="2"):
            context = any_server()
            files = sign_certificate(folder, issuer, issuer_key, name, usage, days)
            context.load_cert_chain(*files)
            conn = SecureConnection(server, greets=False, context=context)
            self.addCleanup(conn.close)
            return conn, conn.call("hello", protocol=1)

        with server:
            conn, reply = answer(ca, ca_key, worker)
            self.assertEqual(reply.code, OK, reply)
            self.assertEqual(conn.call("describe_job", job="digits-1").code, wire.NOT_FOUND)
            self.assertEqual(conn.call("describe_job", job="others").code, wire.PERMISSION_DENIED)
            for wrong, reason in (
                (answer(other, other_key, worker), "not valid here"),
                (answer(ca, ca_key, worker, days="-1"), "expired"),
                (answer(ca, ca_key, worker, "serverAuth"), "not valid here"),
                (answer(ca, ca_key, "DNS=x"), "does not say what it may do"),
                (answer(ca, ca_key, "URI=gradfold:role=king"), "certificate"),
                (
                    answer(ca, ca_key, "URI.1=gradfold:role=worker\nURI.2=gradfold:job=a"),
                    "exactly one name",
                ),
            ):
                self.assertEqual(wrong[1].code, UNAUTHENTICATED, reason)
                self.assertIn(reason, wrong[1].message)

    def test_the_server_does_little_work_for_the_certificates_of_a_stranger(self):
        """The check ends at the first fault: the unknown authority. So the server does not come to
        signatures and dates. Many certificates end the connection."""
        server = SecureServer()
        folder = server.folder.name
        server.command += ["--tls-client-ca", make_certificate(folder, "clients")[0]]
        other, other_key = make_certificate(folder, "others")
        chain, key = sign_certificate(folder, other, other_key, "DNS=x", "clientAuth", "-1")

        def greet(more):
            with open(chain, "a", encoding="ascii") as to, open(other, encoding="ascii") as file:
                to.write(file.read() * more)
            context = any_server()
            context.load_cert_chain(chain, key)
            conn = SecureConnection(server, greets=False, context=context)
            self.addCleanup(conn.close)
            return conn.call("hello", protocol=1)

        with server:
            self.assertRegex(greet(5).message, "not valid here: self.signed")
            for more in (1, 60):
                with self.assertRaises((ssl.SSLError, ConnectionError, EOFError)):
                    greet(more)
            wait_until(lambda: "too many certificates" in server.log(), "the reason")

    def test_a_certificate_whose_curve_has_no_name_ends_the_connection(self):
        """The curve is the usual P-256, but it is given by its numbers."""
        server = SecureServer()
        folder = server.folder.name
        server.command += ["--tls-client-ca", make_certificate(folder, "clients")[0]]
        chain, key = make_certificate(folder, "client")
        unnamed, _ = make_certificate(folder, "unnamed", "-pkeyopt", "ec_param_enc:explicit")
        with open(chain, "a", encoding="ascii") as to, open(unnamed, encoding="ascii") as file:
            to.write(file.read())
        context = any_server()
        context.load_cert_chain(chain, key)
        with server:
            conn = SecureConnection(server, greets=False, context=context)
            self.addCleanup(conn.close)
            wait_until(lambda: "whose curve has no name" in server.log(), "the reason")

    def test_the_server_says_what_is_wrong_with_a_file(self):
        server = SecureServer()
        open_to_all = os.path.join(server.folder.name, "open")
        os.mkdir(open_to_all)
        os.chmod(open_to_all, 0o777)
        chain, key = make_certificate(server.folder.name, "long")
        with open(chain, "r+", encoding="ascii") as file:
            file.write(file.read() * 6)
        for options, reason in (
            (["--tls-cert", chain, "--tls-key", key], "6 certificates at most"),
            (["--tls-cert", "/nowhere.pem"], "/nowhere.pem"),
            (["--identity", "/proc/nowhere"], "--identity"),
            (["--identity", open_to_all], "other users can write to it"),
        ):
            result = subprocess.run(
                [*server.command, *options], stderr=subprocess.PIPE, timeout=60, check=False
            )
            self.assertEqual(result.returncode, 1)
            self.assertIn(reason, result.stderr.decode())

    @unittest.skipUnless(os.geteuid() == 0, "only root can give a folder to any group")
    def test_the_primary_group_of_another_user_may_not_write_the_secrets(self):
        server = SecureServer()
        os.chown(server.folder.name, -1, pwd.getpwnam("nobody").pw_gid)
        os.chmod(server.folder.name, 0o770)
        result = subprocess.run(
            [*server.command, "--identity", server.folder.name, "--idle-exit", "100ms"],
            stderr=subprocess.PIPE,
            timeout=60,
            check=False,
        )
        self.assertIn("other users can write to it", result.stderr.decode())
        self.assertNotIn("identity.pem", os.listdir(server.folder.name))


class Attacks(unittest.TestCase):
    def test_a_recorded_connection_cannot_be_replayed(self):
        with SecureServer() as server:
            record = []
            incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
            client = any_server().wrap_bio(incoming, outgoing)
            sock = socket.create_connection(server.address, wire.DEADLINE)

            def exchange(call, *arguments):
                while True:
                    try:
                        result = call(*arguments)
                    except ssl.SSLWantReadError:
                        result = None
                    if outgoing.pending:
                        record.append(outgoing.read())
                        sock.sendall(record[-1])
                    if result is not None or call == client.do_handshake and client.version():
                        return result
                    incoming.write(sock.recv(65536))

            try:
                client.do_handshake()
            except ssl.SSLWantReadError:
                pass
            exchange(client.do_handshake)
            spec = wire.new("JobSpec", name="job", nodes=[wire.node(F32, [4])], world_size=1)
            for id, op, fields in (
                (1, "hello", {"protocol": 1, "token": server.token()}),
                (2, "create_job", {"spec": spec}),
            ):
                exchange(client.write, wire.frame(wire.request_header(op, id, **fields)))
                self.assertTrue(exchange(client.read, 4096).startswith(READY))
            sock.close()
            known = SecureConnection(server)
            self.assertEqual(known.call("delete_job", job="job").code, OK)
            with socket.create_connection(server.address, wire.DEADLINE) as again:
                again.sendall(b"".join(record))
                try:
                    while again.recv(65536):
                        pass
                except ConnectionError:
                    pass
            self.assertEqual(known.call("list_jobs").result.jobs, [])
            known.close()

    def test_a_client_sends_nothing_to_another_server(self):
        """The tool has a token of one server and meets another one with another key, then one that
        does not use TLS at all."""
        with SecureServer() as server:
            token = server.token()
        with tempfile.TemporaryDirectory() as folder:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*make_certificate(folder, "gradfoldd"))
            for speaks_tls in (True, False):
                with socket.create_server(("127.0.0.1", 0)) as listener:
                    listener.settimeout(wire.DEADLINE)
                    tool = subprocess.Popen(
                        [
                            os.path.join(BIN[0], "gradfoldctl"),
                            "ping",
                            "--server",
                            "127.0.0.1:%d" % listener.getsockname()[1],
                        ],
                        env={**os.environ, "GRADFOLD_TOKEN": token},
                        stderr=subprocess.PIPE,
                    )
                    sock, _ = listener.accept()
                    sock.settimeout(wire.DEADLINE)
                    if speaks_tls:
                        with self.assertRaises(ssl.SSLError):
                            context.wrap_socket(sock, server_side=True).read(1)
                        expected = b"this is not the server that the token is for"
                    else:
                        received = sock.recv(65536)
                        self.assertEqual(received[0], 0x16)
                        self.assertNotIn(token.split("key=")[1].encode(), received)
                        sock.sendall(wire.frame(b"x"))
                        expected = b"answers without TLS"
                    sock.close()
                    _, error = tool.communicate(timeout=60)
                    self.assertIn(expected, error)
                    self.assertNotEqual(tool.returncode, 0)


class Https(unittest.TestCase):
    """The admin interface behind TLS."""

    def test_both_http_and_https_on_one_port(self):
        with SecureServer() as server:
            self.assertEqual(server.http("/healthz"), "ok\n")
            with socket.create_connection(server.admin, wire.DEADLINE) as plain:
                with any_server().wrap_socket(plain) as conn:
                    for _ in range(3):
                        conn.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
                        answer = b""
                        while not answer.endswith(b"ok\n"):
                            part = conn.recv(4096)
                            self.assertTrue(part, answer)
                            answer += part
                        self.assertTrue(answer.startswith(b"HTTP/1.1 200 "), answer)
                    conn.sendall(
                        b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n"
                        b"Authorization: Bearer "
                        + server.token().encode()
                        + b"\r\nConnection: close\r\n\r\n"
                    )
                    answer = b""
                    while part := conn.recv(4096):
                        answer += part
                    self.assertIn(b"gradfoldd_", answer)

    @pytest.mark.slow
    def test_a_slow_client_gets_the_end_of_its_answer(self):
        """It reads only when the server has given up a silent client that came after the answer.
        The second client has ended its sending side."""
        with SecureServer() as server:
            worker, clients = server.connect(), []
            self.addCleanup(worker.close)
            spec = wire.new("JobSpec", name="a", nodes=[wire.node()] * 400, world_size=1)
            self.assertEqual(worker.call("create_job", spec=spec).code, OK)
            for _ in range(2):
                plain = socket.socket()
                plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                plain.connect(server.admin)
                clients.append(any_server().wrap_socket(plain))
                self.addCleanup(clients[-1].close)
            with server.paused():
                for conn in clients:
                    conn.sendall(
                        b"GET /v1/jobs/a HTTP/1.0\r\nAuthorization: Bearer "
                        + server.token().encode()
                        + b"\r\n\r\n"
                    )
                clients[1].setblocking(False)
                self.assertRaises(ssl.SSLWantReadError, clients[1].unwrap)
            wait_until(lambda: server.metric("gradfoldd_http_connections") == 1, "the answers")
            with socket.create_connection(server.admin, wire.DEADLINE) as silent:
                self.assertEqual(silent.recv(1), b"")
            for conn in clients:
                conn.settimeout(wire.DEADLINE)
                answer = b""
                while not answer.endswith(b"]}}\n"):
                    part = conn.recv(4096)
                    self.assertTrue(part, "the answer is cut")
                    answer += part
                self.assertEqual(answer.count(b'{"id":'), 400)

    def test_a_client_that_leaves_during_a_long_answer_is_closed_at_once(self):
        """It has ended its sending side before. Its socket is always ready then, so it would keep
        the server busy."""
        with SecureServer() as server, socket.socket() as plain:
            worker = server.connect()
            self.addCleanup(worker.close)
            spec = wire.new("JobSpec", name="a", nodes=[wire.node()] * 10000, world_size=1)
            self.assertEqual(worker.call("create_job", spec=spec).code, OK)
            before = server.held()[0]
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain.connect(server.admin)
            with any_server().wrap_socket(plain) as conn:
                with server.paused():
                    conn.sendall(
                        b"GET /v1/jobs/a HTTP/1.0\r\nAuthorization: Bearer "
                        + server.token().encode()
                        + b"\r\n\r\n"
                    )
                    conn.setblocking(False)
                    self.assertRaises(ssl.SSLWantReadError, conn.unwrap)
                    conn.shutdown(socket.SHUT_WR)
                wait_until(
                    lambda: unsent_bytes(server.admin, conn.getsockname()) > 32 << 10, "the answer"
                )
            wait_until(lambda: server.held()[0] <= before, "the connection is closed")

    def test_the_kernel_keeps_no_answer_for_a_client_that_was_replaced(self):
        with SecureServer() as server, socket.socket() as plain:
            worker = server.connect()
            self.addCleanup(worker.close)
            spec = wire.new("JobSpec", name="a", nodes=[wire.node()] * 10000, world_size=1)
            self.assertEqual(worker.call("create_job", spec=spec).code, OK)
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain.connect(server.admin)
            ends = server.admin, plain.getsockname()
            with any_server().wrap_socket(plain) as conn:
                conn.sendall(
                    b"GET /v1/jobs/a HTTP/1.1\r\nHost: localhost\r\n"
                    b"Authorization: Bearer " + server.token().encode() + b"\r\n\r\n"
                )
                wait_until(lambda: unsent_bytes(*ends) > 32 << 10, "the answer")
                for _ in range(70):
                    self.addCleanup(socket.create_connection(server.admin).close)
                wait_until(lambda: unsent_bytes(*ends) == 0, "the kernel has dropped the answer")


if __name__ == "__main__":
    unittest.main()
