"""The manual pages and the completion of bash, which are made from the help."""

import functools
import os
import re
import subprocess

import pytest
from tool import TOP, Case, binary, node

COMPLETION = os.path.join(TOP, "deploy", "packaging", "completion.bash")
COMMANDS = "describe close delete export import jobs ping status top dashboard token".split()


@functools.cache
def output(*command, stdin=None):
    return subprocess.run(
        command, input=stdin, stdout=subprocess.PIPE, text=True, check=True, timeout=60
    ).stdout


def options_of_help(command):
    """Returns for each option the name of its value, or ""."""
    text = output(binary(), "help", command)
    return dict(re.findall(r"(?m)^(?:  |      )(?:-\w.*?, )?(--[\w-]+)(?: ([A-Z]+))?", text))


@pytest.mark.parametrize(
    "program, section, commands",
    [
        ("gradfoldctl", "1", COMMANDS),
        ("gradfoldd", "8", []),
    ],
)
def test_a_manual_page_has_the_whole_help(program, section, commands, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    page = output(f"{TOP}/deploy/packaging/manual", section, binary(program))
    assert output("mandoc", "-Tlint", "-Wwarning", stdin=page) == ""
    shown = output("mandoc", "-Tascii", stdin=page)
    for arguments in (["--help"], *(["help", command] for command in commands)):
        assert output(binary(program), *arguments) in shown


def test_the_help_of_the_server_fits_a_terminal():
    assert max(map(len, output(binary("gradfoldd"), "--help").splitlines())) <= 80


def test_the_reference_has_the_variables_of_the_library():
    with open(f"{TOP}/client/lib/client.c", encoding="utf-8") as file:
        variables = set(re.findall(r'"(GRADFOLD_\w+)"', file.read()))
    with open(f"{TOP}/docs/reference/commands.md", encoding="utf-8") as file:
        assert variables <= set(re.findall(r"`(GRADFOLD_\w+)`", file.read()))


class Completion(Case):
    def complete(self, *words, program="gradfoldctl"):
        """Returns the suggestions of bash for the last of these words."""
        script = (
            'source "$1"; shift; COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); _gradfold; '
            'printf "%s\\n" "${COMPREPLY[@]}"'
        )
        done = subprocess.run(
            ["bash", "--norc", "-uc", script, "bash", COMPLETION, binary(program), *words],
            capture_output=True,
            text=True,
            cwd=self.folder,
            timeout=60,
            env=self.environment(),
            check=False,
        )
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        return [line for line in done.stdout.splitlines() if line]

    def test_commands(self):
        self.assertEqual(
            sorted(self.complete("")), sorted(COMMANDS + ["help", "--help", "--version"])
        )
        self.assertEqual(self.complete("de"), ["describe", "delete"])
        self.assertEqual(sorted(self.complete("help", "")), sorted(COMMANDS + ["help"]))

    def test_options_are_those_of_help(self):
        for command in COMMANDS:
            self.assertEqual(
                sorted(self.complete(command, "-")),
                sorted(options_of_help(command)),
                command,
            )

    def test_an_option_with_a_value_is_not_followed_by_an_operand(self):
        self.create([node("a", "f32", [1])])
        self.assertEqual(self.complete("close", "--round", "job"), [])
        self.assertNotEqual(self.complete("close", "--quiet", "job"), [])

    def test_jobs_and_files(self):
        job = self.create([node("a", "f32", [1])])
        self.write("spec.json", "")
        for command in ("describe", "close", "delete", "status"):
            self.assertIn(job, self.complete(command, "job"), command)
        self.assertIn(job, self.complete("export", "job"))
        self.assertEqual(self.complete("export", job, "sp"), ["spec.json"])
        self.assertEqual(self.complete("token", ""), ["new", "show", "revoke", "init"])
        self.assertEqual(self.complete("token", "--from", "sp"), ["spec.json"])

    def test_is_loaded_by_bash(self):
        script = 'source "$1"; complete -p gradfoldctl'
        done = subprocess.run(
            ["bash", "--norc", "-c", script, "bash", COMPLETION],
            capture_output=True,
            text=True,
            check=False,
            timeout=60,
        )
        self.assertEqual(done.stdout, "complete -F _gradfold gradfoldctl\n")
