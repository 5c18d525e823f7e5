"""Checks the whole tree: the rules in rules/, and the tools that pyproject.toml configures."""

import os
import subprocess

import pytest
from harness import BUILD, ROOT
from rules import layers, named_tests, registered, source, variables, version

OF_A_FILE = (
    layers.include_direction,
    registered.registered_cases,
    variables.one_table_of_variables,
)
OF_THE_TREE = (registered.registered_tests, registered.unique_test_modules, version.version_copies)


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


def test_each_source_file_has_tests_that_name_it():
    tests, faults = named_tests.find()
    faults += [f"{path}: no test names it" for path, found in tests.items() if not found]
    expect_no(faults)


def test_clang_format(sources):
    expect_success("clang-format", "--dry-run", "--Werror", *(f.path for f in sources if f.is_c))


@pytest.mark.parametrize("options", [["--quick"], pytest.param([], marks=pytest.mark.exhaustive)])
def test_clang_tidy_on_new_files(options):
    expect_success("tests/lint/clang-tidy", *options, BUILD)


def test_shellcheck(sources):
    expect_success("shellcheck", "--severity=warning", *(f.path for f in sources if f.is_shell))


@pytest.mark.skipif(not os.path.exists(f"{ROOT}/.git"), reason="pre-commit needs a git repository")
def test_patterns_of_pre_commit(monkeypatch, tmp_path):
    monkeypatch.setenv("PRE_COMMIT_HOME", str(tmp_path))
    expect_success("pre-commit", "run", "--all-files", "patterns")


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
