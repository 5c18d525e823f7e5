# Tests base/settings.c, option_value.c.
"""Options and variables of gradfoldd and gradfoldctl, as people type them."""

import os
import subprocess

import pytest
from server import Server
from test_tls import SecureServer
from tool import SECONDS, USAGE, Case, binary

STRANGE_PATHS = {
    "~/state": "no shell has expanded",
    "$HOME/state": "no shell has expanded",
    '"state"': "quotes",
    "'my state'/jobs": "quotes",
    "state\r": "carriage return",
    " state": "space",
    "True": "put ./ before it",
    "none": "put ./ before it",
}


class Settings(Case):
    def run_server(self, *options, **variables):
        """The server stops by itself, or else after the command of --run."""
        command = [binary("gradfoldd"), "--listen=127.0.0.1:0", *options]
        environment = self.environment(**variables)
        return subprocess.run(
            command,
            env=environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=SECONDS,
        )

    @pytest.mark.slow
    def test_no_path_of_the_server_becomes_a_strange_file(self):
        for name in "state-dir identity unix port-file tls-cert tls-key tls-client-ca".split():
            variable = "GRADFOLDD_" + name.upper().replace("-", "_")
            for path, cause in STRANGE_PATHS.items():
                for source, done in (
                    (f"--{name}", self.run_server(f"--{name}={path}")),
                    (variable, self.run_server(**{variable: path})),
                ):
                    self.assertEqual(done.returncode, USAGE, done.stderr)
                    self.assertRegex(done.stderr, f"cannot use {source} .*{cause}")
        self.assertEqual(os.listdir(self.folder), [])

    @pytest.mark.slow
    def test_no_path_of_the_tool_becomes_a_strange_file(self):
        for path, cause in STRANGE_PATHS.items():
            for command in (
                ("token", "init"),
                ("token", "new", "--identity"),
                ("token", "show", "--from"),
                ("export", "job"),
                ("import", "job"),
                ("delete", "job", "--checkpoint-dir"),
            ):
                self.assertIn(cause, self.error(*command, path, status=USAGE))
            for name in ("GRADFOLD_TOKEN_FILE", "GRADFOLD_CA", "GRADFOLDD_IDENTITY"):
                logged = self.error("status", status=USAGE, **{name: path})
                self.assertRegex(logged, f"cannot use {name} .*{cause}")
        self.assertEqual(os.listdir(self.folder), [])

    def test_off_has_several_spellings(self):
        for word in ("OFF", "false", "No"):
            options = [f"--{name}={word}" for name in ("state-dir", "unix", "admin")]
            done = self.run_server(*options, "--run", "ls")
            self.assertEqual((done.returncode, done.stdout), (0, ""), done.stderr)
        self.assertIn("expected a path or 'off'", self.run_server("--state-dir=0").stderr)
        self.assertEqual(self.run_server("--state-dir=./false", "--run", "ls").stdout, "false\n")

    def test_a_switch_takes_any_letter_case(self):
        with SecureServer() as secure, Server("--insecure") as insecure:
            given = {
                "GRADFOLD_TOKEN": secure.token(),
                "GRADFOLD_SERVER": "%s:%d" % insecure.address,
            }
            for command in ("jobs", "status"):
                for word in ("True", "YES", "On", "1"):
                    self.run_tool(command, GRADFOLD_INSECURE=word, **given)
                self.assertIn("TLS", self.error(command, GRADFOLD_INSECURE="False", **given))

    def test_an_error_names_the_variable_and_the_forms(self):
        logged = self.error("jobs", status=USAGE, GRADFOLD_LOSSLESS="tunel")
        self.assertIn("cannot use GRADFOLD_LOSSLESS 'tunel': expected off, on or tunnel", logged)
        logged = self.run_server(GRADFOLDD_MEMORY="2 gigs").stderr
        self.assertRegex(logged, "cannot use GRADFOLDD_MEMORY '2 gigs': .* such as 512m, 2Gi")

    def test_an_error_does_not_show_the_admin_key(self):
        logged = self.run_server(GRADFOLDD_ADMIN_KEY="ab" * 16 + "\r").stderr
        self.assertIn("carriage return", logged)
        self.assertNotIn("abab", logged)
