"""The programs of a release's README and guides still print what that release has promised."""

import os
import re
import subprocess
import sys
import textwrap

import pytest
from cluster import run_script
from harness import ROOT


def run_python(folder, *arguments):
    """Runs Python with a server of its own, and returns the output."""
    command = "gradfoldd", "--run", sys.executable, *arguments
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def with_library(installed, monkeypatch):
    library = next(installed.rglob("libgradfold.so")).parent
    monkeypatch.setenv("PKG_CONFIG_PATH", str(library / "pkgconfig"))
    monkeypatch.setenv("LD_LIBRARY_PATH", str(library), prepend=os.pathsep)
    monkeypatch.setenv("CMAKE_PREFIX_PATH", str(installed))


def test_the_readme_adds_exactly(printed, tmp_path):
    assert run_python(tmp_path, "-c", printed("README.md", "ten-lines")) == "[1. 1. 1.]\n"


@pytest.mark.parametrize("name, output", [("push_pull.py", "[[2."), ("tree.py", "['layers.0")])
def test_push_and_pull_in_python(printed, tmp_path, name, output):
    said = run_python(tmp_path, "-c", printed("docs/push-pull.md", f"# {name}"))
    assert said == printed("docs/push-pull.md", output, "text")


def test_push_and_pull_in_c(printed, tmp_path, with_library):
    (tmp_path / "mean.c").write_text(printed("docs/push-pull.md", "/* mean.c */", "c"))
    commands = printed("docs/push-pull.md", "cc -o mean", "sh")
    said = run_script(tmp_path, f"serve example\n{commands}\nwait $!")
    assert printed("docs/push-pull.md", "mean: 1.5", "text") in said


def test_the_examples_for_pytest_pass(release, printed, tmp_path):
    programs = [printed("docs/testing.md", f"# test_{n}.py") for n in ("sum", "crash", "options")]
    if "gradfold_server" in (release / "README.md").read_text("utf-8"):
        programs.append(printed("README.md", "gradfold_server"))
    for number, program in enumerate(programs):
        (tmp_path / f"test_{number}.py").write_text(program)
    assert f"{len(programs)} passed" in run_python(tmp_path, "-m", "pytest")


def test_the_example_for_cmocka_passes(printed, tmp_path, with_library):
    (tmp_path / "test_sum.c").write_text(printed("docs/testing.md", "/* test_sum.c */", "c"))
    (tmp_path / "CMakeLists.txt").write_text(printed("docs/testing.md", "# CMakeLists", "cmake"))
    said = run_script(tmp_path, printed("docs/testing.md", "ctest --test-dir", "sh"))
    assert "100% tests passed" in said


def test_the_quickstart_survives_its_killed_worker(printed, tmp_path):
    (tmp_path / "first.py").write_text(printed("docs/quickstart.md", "# first.py"))
    commands = printed("docs/quickstart.md", "python3 first.py", "sh")
    said = run_script(tmp_path, f"unset GRADFOLDD_LOCAL\n{commands}")
    assert printed("docs/quickstart.md", "weights", "text") in said


def test_elastic_workers_fit_a_line(printed, tmp_path):
    (tmp_path / "line.py").write_text(printed("docs/elastic.md", "# line.py"))
    commands = printed("docs/elastic.md", "python3 line.py", "sh")
    said = run_script(tmp_path, f"serve line\n{commands}\nwait $!")
    assert said.count("weights [1. 2. 3.]") == 2, said


def test_an_elastic_loop_logs_and_stops_early(printed, tmp_path):
    page = "docs/elastic.md"
    handler = textwrap.indent(printed(page, "loop.leave()"), " " * 4)
    ending = textwrap.indent(printed(page, "is_replay") + printed(page, "loop.finish()"), " " * 8)
    program = printed(page, "# line.py").replace("    for step", handler + "    for step")
    said = run_python(tmp_path, "-c", program.replace("loop.mean()\n", "loop.mean()\n" + ending))
    losses = [float(loss) for loss in re.findall(r"(?m)^\d+ ([\d.]+)$", said)]
    assert losses[-1] < 0.01 <= losses[-2], said


def test_elastic_workers_in_c_end_with_one_model(release, printed, tmp_path, with_library):
    for name in "client", "tests":
        (tmp_path / name).symlink_to(release / name)
    commands = printed("docs/recipes.md", "cc -o worker", "sh")
    said = run_script(tmp_path, f"serve c-digits\n{commands}\nwait $!")
    results = re.findall(r"test accuracy 86.5 %, weights \w{16}", said)
    assert len(results) >= 2 and len(set(results)) == 1, said


def fields_of(schema):
    """Returns each field and each value of an enum, with its number and the name of its block."""
    text = re.sub(r"(?s)//[^\n]*|/\*.*?\*/", "", schema)
    fields, blocks = set(), []
    for words, end in re.findall(r"([^{};]*)([{};])", text):
        if end == "{":
            blocks.append(" ".join(words.split()))
        elif end == "}":
            blocks.pop()
        elif blocks and "=" in words:
            fields.add((*blocks, " ".join(words.split())))
    return fields


def test_the_schema_keeps_each_field_that_old_clients_use(release):
    old = fields_of((release / "proto/gradfold.proto").read_text("utf-8"))
    with open(f"{ROOT}/proto/gradfold.proto", encoding="utf-8") as file:
        assert old and not old - fields_of(file.read())
