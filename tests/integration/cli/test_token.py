# Tests token_command.c, environment.c.
"""gradfoldctl token, against servers that want one."""

import os
import pathlib
import re
import subprocess
import time

import pytest
from server import Server
from test_tls import SecureServer, make_certificate, sign_certificate
from test_tokens import narrow
from tool import FILE, USAGE, Case, binary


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

    @pytest.mark.slow
    def test_a_token_works_as_people_paste_and_save_it(self):
        token = self.new()
        for form in (
            '"{}"',
            "'{}'\r\n",
            " {} ",
            "\n{}",
            "\ufeff{}\r\n",
            "export GRADFOLD_TOKEN={}\n",
            'GRADFOLD_TOKEN="{}"',
        ):
            text = form.format(token)
            file = self.write("token", text)
            for given in ({"GRADFOLD_TOKEN": text}, {"GRADFOLD_TOKEN_FILE": file}):
                self.run_tool("jobs", **given)
                self.run_tool("status", **given)
                self.assertEqual(self.output("token", "show", **given), self.show(token))
        wrapped = token.replace(",role", "\n,role")
        self.assertIn(
            "a line break", self.error("token", "show", status=USAGE, GRADFOLD_TOKEN=wrapped)
        )

    def test_the_variable_of_the_identity_does_not_override_a_token(self):
        token = self.new("--job", "a")
        image = {"GRADFOLDD_IDENTITY": self.server.identity}
        file = self.write("token", token)
        for given in ({"GRADFOLD_TOKEN": token}, {"GRADFOLD_TOKEN_FILE": file}):
            self.assertEqual(self.output("token", "show", **given, **image), self.show(token))
            reader = self.output("token", "new", "-q", "--role=reader", **given, **image)
            self.assertIn("reader of job a until", self.may(reader))
        option = f"--identity={self.server.identity}"
        self.assertEqual(
            self.output("token", "show", option, GRADFOLD_TOKEN=token), self.show(token)
        )
        other = self.output("token", "new", "-q", "--job=b", option, GRADFOLD_TOKEN=token)
        self.assertIn("worker of job b until", self.may(other))

    def test_a_blank_token_does_not_stand_for_the_root_token(self):
        image = {"GRADFOLDD_IDENTITY": self.server.identity}
        file = self.write("token", "\n")
        for given in ({"GRADFOLD_TOKEN": '""'}, {"GRADFOLD_TOKEN_FILE": file}):
            self.error("token", "new", status=USAGE, **given, **image)

    def test_revoke_works_after_an_editor_has_saved_the_list(self):
        with SecureServer() as server:
            address = {"GRADFOLD_SERVER": "%s:%d" % server.address}
            for number, form in enumerate(
                ("{}", "{} lost laptop", "{}\n# a remark", "\ufeff{}\r\n", "  {} " + "x" * 999)
            ):
                tokens = [self.new(f"--note={n}{number}", identity=server.identity) for n in "ab"]
                listed = form.format(self.id_of(tokens[0]))
                pathlib.Path(server.identity, "revoked").write_text(listed, "utf-8")
                self.run_tool(
                    "token", "revoke", "--identity", server.identity, self.id_of(tokens[1])
                )
                for token in tokens:
                    self.assertIn(
                        "was revoked", self.error("jobs", GRADFOLD_TOKEN=token, **address)
                    )

    @pytest.mark.slow
    @pytest.mark.ci
    def test_each_revoked_id_counts_however_the_ids_are_separated(self):
        with SecureServer() as server:
            address = {"GRADFOLD_SERVER": "%s:%d" % server.address}
            separators = [" ", ",", "; ", "\t", "\r", "\r\n", "\xa0", "\u2028", "\\n", " and "]
            separators += [" # lost\r", "\r\n\ufeff", " revoked at 12:00 UTC", ""]
            *tokens, kept = [
                self.new(f"--note={number}", identity=server.identity)
                for number in range(len(separators) + 2)
            ]
            ends = [*separators, f" # replaced by {self.id_of(kept)}"]
            listed = "".join(self.id_of(token) + end for token, end in zip(tokens, ends))
            pathlib.Path(server.identity, "revoked").write_bytes(listed.encode())
            for token in tokens:
                self.assertIn("was revoked", self.error("jobs", GRADFOLD_TOKEN=token, **address))
            self.run_tool("jobs", GRADFOLD_TOKEN=kept, **address)

    def test_two_tokens_are_refused(self):
        first, second = self.new("--job=a"), self.new("--job=b")
        for between in ("\n", " ", ",", "\nexport GRADFOLD_TOKEN="):
            text = first + between + second
            file = self.write("tokens", text)
            for given in ({"GRADFOLD_TOKEN": text}, {"GRADFOLD_TOKEN_FILE": file}):
                for command in (["jobs"], ["token", "show"]):
                    logged = self.error(*command, status=USAGE, **given)
                    self.assertIn("several tokens", logged)
                    self.assertNotIn(first[-20:], logged)

    def test_a_secret_with_an_invisible_end_is_refused(self):
        for form in ("{} \n", "{}\t\r\n", "{}\xa0", " {}", "\ufeff{}", "{}\u3000", "{}\u202f"):
            secret = form.format("s" * 32)
            logged = self.error("token", "init", "new", "--from-secret", stdin=secret, status=USAGE)
            self.assertIn("begins or ends with a space", logged)
            self.assertFalse(os.path.exists(self.path("new")))

    def test_revoke_fails_if_the_server_would_ignore_it(self):
        self.run_tool("token", "init", "secrets")
        revoke = ("token", "revoke", "--identity=secrets")
        listed = pathlib.Path(self.path("secrets/revoked"))
        for content, reason in (
            (b"3f9a12bc\nlost laptop\n", "line 2 does not begin with the id"),
            ("3f9a12bc\n".encode("utf-16"), "save the file as UTF-8"),
            ("3f9a12bc\n".encode("utf-16-be"), "zero byte"),
            (b"3f9a12bc\r\n\r3f9a12b\r", "line 3 does not begin with the id"),
        ):
            listed.write_bytes(content)
            for what in ("01234567", "--all"):
                self.assertIn(reason, self.error(*revoke, what, status=FILE))
            self.assertEqual(listed.read_bytes(), content)
        listed.write_text("3f9a12bc\n" * 100000)
        self.assertIn("may have 100000 ids", self.error(*revoke, "01234567", status=FILE))
        listed.unlink()
        foreign = self.new()
        logged = self.error(*revoke, self.id_of(foreign), status=USAGE, GRADFOLD_TOKEN=foreign)
        self.assertIn("does not come from the root token in 'secrets'", logged)

    def test_the_root_token_cannot_be_revoked_by_its_id(self):
        root = self.server.token()
        self.assertIn("the server's root token", self.show(root))
        revoke = ("token", "revoke", "--identity", self.server.identity)
        self.assertIn("use --all", self.error(*revoke, self.id_of(root), status=USAGE))
        self.run_tool("jobs", GRADFOLD_TOKEN=self.new())

    def test_no_error_prints_a_token(self):
        token = self.new()
        commands = [(token,), ("jobs", token), ("jobs", "--server", token), ("describe", token)]
        commands += [
            ("token", *words, token) for words in (["show"], ["revoke"], ["show", "--from"])
        ]
        mistakes = [(command, {}) for command in commands]
        for variable in ("TOKEN_FILE", "CA", "CERT", "SERVER", "TIMEOUT"):
            mistakes += [((name,), {f"GRADFOLD_{variable}": token}) for name in ("jobs", "status")]
        for command, variables in mistakes:
            environment = self.environment(**variables)
            done = subprocess.run(
                [binary(), *command], env=environment, capture_output=True, text=True
            )
            self.assertNotEqual(done.returncode, 0, command)
            self.assertNotIn(token[-43:-30], done.stdout + done.stderr, (command, variables))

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
