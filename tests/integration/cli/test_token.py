# Tests token_command.c, environment.c.
"""gradfoldctl token, against servers that want one."""

import os
import pathlib
import re
import time

from server import Server
from test_tls import SecureServer, make_certificate, sign_certificate
from test_tokens import narrow
from tool import USAGE, Case


class Tokens(Case):
    @classmethod
    def setUpClass(cls):
        cls.server = SecureServer().start()
        cls.addClassCleanup(cls.server.stop)

    def new(self, *options, identity=None):
        return self.output(
            "token", "new", "--quiet", "--identity", identity or self.server.identity, *options
        ).strip()

    def show(self, token):
        return self.output("token", "show", GRADFOLD_TOKEN=token)

    def id_of(self, token):
        return re.search(r"^token +(\w+)$", self.show(token), re.M)[1]

    def may(self, token):
        return re.search("^may +(.*)$", self.show(token), re.M)[1]

    def test_a_token_may_end_with_a_newline(self):
        token = self.new()
        self.assertEqual(self.id_of(token + "\n"), self.id_of(token))
        self.run_tool("jobs", GRADFOLD_TOKEN=token + "\n")

    def test_the_name_of_a_rule_cannot_have_control_characters(self):
        token = self.new().replace(",key=", ",\x1b[2J=1,key=")
        logged = self.error("token", "show", status=USAGE, GRADFOLD_TOKEN=token)
        self.assertIn("a part that is not a rule", logged)

    def test_a_new_token_is_for_one_training(self):
        line = self.output("token", "new", "--identity", self.server.identity, "--job", "digits-1")
        token = re.fullmatch(r"export GRADFOLD_TOKEN=(gf1,\S+,job=digits-1,role=\S+)\n", line)[1]
        self.assertIn("NOT_FOUND", self.error("describe", "digits-1", GRADFOLD_TOKEN=token))
        for job in ("digits-10", "digits-1.x"):
            logged = self.error("describe", job, GRADFOLD_TOKEN=token)
            self.assertIn(f"is for job digits-1, not for '{job}'", logged)
        self.assertIn("this server wants a token", self.error("jobs"))

    def test_a_token_can_only_be_narrowed(self):
        token = self.new("--job", "a*")
        reader = self.output(
            "token", "new", "--quiet", "--role", "reader", "--job", "ab", GRADFOLD_TOKEN=token
        ).strip()
        self.assertIn("reader of job ab until", self.show(reader))
        self.assertIn(
            "reader of job ab until",
            self.show(self.output("token", "new", "--quiet", GRADFOLD_TOKEN=reader).strip()),
        )

    def test_a_token_never_allows_less_than_asked_for(self):
        token = self.new("--job", "a*", "--worker", "0-3", "--for", "2d")
        for option, value in (
            ("role", "admin"),
            ("job", "b"),
            ("job", "*"),
            ("worker", "4"),
            ("worker", "0-7"),
            ("for", "3d"),
        ):
            logged = self.error(
                "token", "new", f"--{option}", value, status=USAGE, GRADFOLD_TOKEN=token
            )
            self.assertRegex(
                logged,
                "is only for: worker of jobs a\\*, workers 0-3 until .*; it "
                f"does not allow '{option.replace('for', 'until')}=",
            )
            self.assertIn("next: ask for less, or make the token on the server's machine", logged)
        default = self.output("token", "new", "--quiet", GRADFOLD_TOKEN=token).strip()
        self.assertEqual(self.may(default), self.may(token))

    def test_a_quota_can_only_be_lowered_and_keeps_its_jobs(self):
        wide = self.new("--job", "a*", "--memory", "8GiB")
        self.assertIn(",job=a*,memory=8589934592,", wide)
        self.assertIn("\nmemory  8.0 GiB for jobs a* together\n", self.show(wide))
        self.assertIn(" GiB for job a\n", self.show(self.new("-j", "a", "-m", "1G")))
        self.assertIn(" GiB for all jobs together\n", self.show(self.new("--job", "*", "-m", "1G")))
        self.assertNotIn("memory", self.show(self.new()))
        for options, size in (((), "8.0"), (("--memory", "2GiB"), "2.0")):
            narrower = self.output("token", "new", "-q", "-j", "ab", *options, GRADFOLD_TOKEN=wide)
            self.assertIn(f"{size} GiB for jobs a* together", self.show(narrower))
        self.assertIn(
            "--job",
            self.error(
                "token", "new", "--identity", self.server.identity, "--memory", "1GiB", status=USAGE
            ),
        )
        logged = self.error("token", "new", "--memory", "9GiB", status=USAGE, GRADFOLD_TOKEN=wide)
        self.assertIn("has 'memory=8589934592'; it does not allow 'memory=9663676416'", logged)

    def test_no_token_is_made_from_an_expired_one(self):
        rules = f"until={time.strftime('%Y-%m-%dT%H:%MZ', time.gmtime(time.time() - 60))}"
        token = narrow(self.server.token(), rules)
        logged = self.error("token", "new", status=USAGE, GRADFOLD_TOKEN=token)
        self.assertIn("is only for: admin of all jobs until", logged)

    def test_a_token_for_each_worker(self):
        lines = self.output(
            "token",
            "new",
            "--identity",
            self.server.identity,
            "--job",
            "each",
            "--worker",
            "2-4",
            "--each",
        ).splitlines()
        tokens = [line.removeprefix("export GRADFOLD_TOKEN=") for line in lines]
        self.assertEqual(
            [re.search(", (.*) until", self.may(token))[1] for token in tokens],
            ["worker 2", "worker 3", "worker 4"],
        )
        self.assertIn("NOT_FOUND", self.error("describe", "each", GRADFOLD_TOKEN=tokens[0]))
        logged = self.error(
            "token", "new", "--identity", self.server.identity, "--each", status=USAGE
        )
        self.assertIn("--each needs the workers, such as --worker 0-3", logged)

    def test_revoke(self):
        one, other = self.new("--note", "alice"), self.new()
        self.run_tool("token", "revoke", "--identity", self.server.identity, self.id_of(one))
        self.assertIn("was revoked", self.error("jobs", GRADFOLD_TOKEN=one))
        self.run_tool("jobs", GRADFOLD_TOKEN=other)
        self.run_tool("token", "revoke", "--identity", self.server.identity, "--all")
        self.assertIn("was not issued by this server", self.error("jobs", GRADFOLD_TOKEN=other))
        self.run_tool("jobs", GRADFOLD_TOKEN=self.new())

    def test_secrets_can_be_made_before_the_server(self):
        server = SecureServer()
        self.run_tool("token", "init", server.identity)
        token = self.new(identity=server.identity)
        with server:
            self.run_tool("jobs", GRADFOLD_TOKEN=token, GRADFOLD_SERVER="%s:%d" % server.address)

    def test_equal_secrets_give_interchangeable_identities(self):
        server = SecureServer()
        other = self.path("other")
        self.run_tool("token", "init", server.identity, "--from-secret", stdin="s" * 32 + "\n")
        self.run_tool("token", "init", other, "--from-secret", stdin="s" * 32)
        token = self.new(identity=other)
        with server:
            self.run_tool("jobs", GRADFOLD_TOKEN=token, GRADFOLD_SERVER="%s:%d" % server.address)
            self.run_tool("status", GRADFOLD_TOKEN=token, GRADFOLD_SERVER="%s:%d" % server.address)

    def test_only_a_different_secret_replaces_an_identity(self):
        folder = pathlib.Path(self.path("identity"))

        def files_after_init(secret):
            self.run_tool("token", "init", folder, "--from-secret", stdin=secret)
            return {path.name: path.read_text() for path in folder.iterdir()}

        first = files_after_init("a" * 32)
        (folder / "revoked").write_text("3f9a12bc\n")
        self.assertEqual(files_after_init("a" * 32), {**first, "revoked": "3f9a12bc\n"})
        second = files_after_init("b" * 32)
        self.assertEqual(set(second), {"identity.pem", "root.token"})
        self.assertFalse(
            set(first["root.token"].split(",")[1:]) & set(second["root.token"].split(","))
        )

    def test_a_short_secret_is_refused(self):
        logged = self.error("token", "init", "new", "--from-secret", stdin="a" * 31, status=USAGE)
        self.assertIn("one line of 32 to 1024 characters", logged)
        self.assertFalse(os.path.exists(self.path("new")))

    def test_pages_come_only_from_the_server_of_the_token(self):
        self.run_tool("status", GRADFOLD_TOKEN=self.new())
        other = os.path.join(self.folder, "other")
        self.run_tool("token", "init", other)
        logged = self.error("status", GRADFOLD_TOKEN=self.new(identity=other))
        self.assertIn("this is not the server that the token is for", logged)

    def test_pages_of_a_server_whose_certificate_is_from_an_authority(self):
        server = SecureServer()
        ca, ca_key = make_certificate(self.folder, "authority")
        certificate, key = sign_certificate(
            self.folder, ca, ca_key, "IP=127.0.0.1", "serverAuth", "2"
        )
        with open(certificate, "a", encoding="ascii") as chain, open(ca, encoding="ascii") as last:
            chain.write(last.read())
        server.command += ["--tls-cert", certificate, "--tls-key", key]
        with server:
            address = "%s:%d" % server.address
            self.run_tool(
                "status", GRADFOLD_SERVER=address, GRADFOLD_TOKEN=self.new(identity=server.identity)
            )
            other, _ = make_certificate(self.folder, "other")
            logged = self.error("status", GRADFOLD_SERVER=address, GRADFOLD_CA=other)
            self.assertIn("signed by 'authority', which is not known here", logged)
            logged = self.error("status", GRADFOLD_SERVER=address, GRADFOLD_CA=ca)
            self.assertIn("this server wants a token", logged)
            self.assertNotIn("start gradfoldd", logged)
            # The root token pins the authority, so any server with its signature would get it.
            for command in ("status", "jobs"):
                own = {"GRADFOLD_SERVER": address, "GRADFOLDD_IDENTITY": server.identity}
                self.assertIn("this server wants a token", self.error(command, **own))

    def test_pages_of_a_server_without_tls(self):
        with Server() as server:
            address = "%s:%d" % server.address
            logged = self.error("status", GRADFOLD_SERVER=address, GRADFOLD_TOKEN=self.new())
            self.assertIn("answers without TLS. If a proxy is in between", logged)
