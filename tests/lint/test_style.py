"""Checks the whole tree: the rules in rules/, and the tools that pyproject.toml configures."""

import subprocess

import pytest
from harness import ROOT
from rules import calls, layers, registered, source, structure, subjects, text, tools, version

OF_A_FILE = (
    layers.include_direction,
    calls.banned_calls,
    calls.mutable_globals,
    text.line_columns,
    text.left_over_marks,
    text.machine_traces,
    text.line_ends,
    text.tabs,
    text.shebangs,
    text.header_guards,
    registered.registered_cases,
)
OF_THE_TREE = (
    registered.registered_tests,
    subjects.test_subjects,
    version.version_copies,
    structure.function_names,
    structure.struct_tags,
    structure.header_names,
    structure.circles,
)


@pytest.fixture(scope="module")
def sources():
    return source.load(ROOT)


def expect_no(findings):
    if lines := [str(finding) for finding in sorted(findings)]:
        pytest.fail("\n".join(lines), pytrace=False)


def expect_success(*command):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode != 0:
        pytest.fail(done.stdout + done.stderr, pytrace=False)


@pytest.mark.parametrize("rule", OF_A_FILE)
def test_files(sources, rule):
    expect_no(finding for file in sources for finding in rule(file))


@pytest.mark.parametrize("rule", OF_THE_TREE)
def test_tree(sources, rule):
    expect_no(rule(sources))


@pytest.mark.parametrize("tool", [tools.clang_format, tools.shellcheck])
def test_tool(sources, tool):
    expect_no(tool(sources, ROOT))


@pytest.mark.parametrize("command", ["check", "format --check"])
def test_ruff(sources, command):
    """Names the files, because ruff does not find scripts without a suffix."""
    paths = [file.path for file in sources if file.is_python]
    expect_success("ruff", *command.split(), "--output-format=concise", *paths)


def test_import_linter():
    expect_success("lint-imports", "--no-cache")


@pytest.mark.slow
def test_mypy(monkeypatch):
    monkeypatch.delenv("PYTHONPATH")  # mypy hides the errors of packages there
    expect_success("mypy")


def test_each_mutant_still_applies():
    expect_success("tests/mutation/run", "--places")
