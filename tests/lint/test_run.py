"""What tests/run reports, in a tree whose build and tests are stand-ins."""

import os
import re
import shutil
import subprocess

import pytest
from pages import TOP

SKIPPED_CASE = "[  SKIPPED ] needs_root"


def suite(name, script):
    return f'gradfold_suite({name} default label COMMAND sh -c "{script}")\n'


def run_with(tree, suites):
    """Runs the step `ctest` on these suites, with the project's own gradfold_suite()."""
    for path in ("tests/run", "tests/support/list_skipped"):
        (tree / path).parent.mkdir(exist_ok=True)
        shutil.copy(TOP / path, tree / path)
    project = (TOP / "tests/CMakeLists.txt").read_text("utf-8")
    function = re.search(r"(?s)function\(gradfold_suite.*?endfunction\(\)\n", project)[0]
    head = "cmake_minimum_required(VERSION 3.22)\nproject(stand_in NONE)\nenable_testing()\n"
    (tree / "CMakeLists.txt").write_text(head + function + suites)
    (tree / "CMakePresets.json").write_text(
        '{"version": 3, "configurePresets": '
        '[{"name": "release", "generator": "Ninja", "binaryDir": "build/release"}]}'
    )
    done = subprocess.run(
        [tree / "tests/run", "all", "--only=ctest", "--no-install"],
        env={"PATH": os.environ["PATH"]},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    return done.returncode, done.stdout.partition("== the time and the result of each step")[2]


@pytest.mark.parametrize(
    "scripts, result, verdict",
    [
        (["true"], "passed (1 passed, 0 skipped", "1 passed, 0 failed"),
        (["false"], "FAILED (0 passed, 0 skipped", "0 passed, 1 failed"),
        (["exit 77"], "SKIPPED (0 passed, 1 skipped", "0 passed, 0 failed"),
        (["exit 77", "true"], "partly skipped (1 passed, 1 skipped", "1 passed, 0 failed"),
        ([f"echo '{SKIPPED_CASE}'"], "SKIPPED (0 passed, 1 skipped", "0 passed, 0 failed"),
    ],
)
def test_a_step_has_its_time_and_its_result(tmp_path, scripts, result, verdict):
    suites = "".join(suite(f"suite{i}", script) for i, script in enumerate(scripts))
    status, said = run_with(tmp_path, suites)
    assert re.search(r"\d+ s  build release +done", said), said
    assert re.search(rf"\d+ s  ctest +{re.escape(result)}", said), said
    assert said.endswith(f"\n{verdict}\n"), said
    assert status == int("FAILED" in result)
    assert ("Skipped steps: ctest" in said) == ("SKIPPED" in result)


def test_a_script_that_lacks_a_tool_is_named_with_its_reason(tmp_path):
    script = tmp_path / "script"
    script.write_text(f"work=.\n. {TOP}/tests/deploy/checks.sh\nskipped no tool\n")
    _, said = run_with(tmp_path, suite("hosts", f"bash {script}"))
    assert "hosts: SKIPPED: no tool" in said and "\n0 passed" in said, said


def test_a_skipped_case_of_a_long_c_program_is_named(tmp_path):
    script = f"seq 1000 && echo '[       OK ] adds' && echo '{SKIPPED_CASE}'"
    _, said = run_with(tmp_path, suite("program", script))
    assert "partly skipped" in said and "program.needs_root was skipped" in said, said


def test_a_failed_build_is_named(tmp_path):
    status, said = run_with(tmp_path, "message(FATAL_ERROR broken)")
    assert status == 1 and "Failed steps: (build release)" in said, said
