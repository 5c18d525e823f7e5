# Tests _elastic/receipts.py, program_end.py, program.py, override.py.
"""A finished job's result goes only to the program that has succeeded with it."""

import os
import shutil
import subprocess
import sys
import textwrap

import pytest
import server
from harness import BUILD, die_with_the_tests
from server import SCALE

SCRIPT = """
import json, sys
import numpy as np
import gradfold
from losses import TARGET

state = {"weight": np.zeros(1)}
loop = gradfold.ElasticLoop(None, None, state, np.zeros(1), 1)
for step in loop.steps(3):
    for index in loop.microbatches():
        loop.push(index, state["weight"] - TARGET)
    state["weight"] -= loop.mean()
json.dump(state["weight"].tolist(), open("result.json", "w"))
print("weight", state["weight"][0])
"""


class Project:
    def __init__(self, folder, variables):
        self.folder, self.variables, self.prefix = folder / "project", variables, []
        self.folder.mkdir()
        self.write(train=SCRIPT, losses="TARGET = 1")
        (self.folder / "config.yaml").write_text("rate: 1")
        (self.folder / "result.json").write_text("[]")

    def write(self, **modules):
        for name, text in modules.items():
            (self.folder / f"{name}.py").write_text(text)

    def run(self, *words, **variables):
        """Returns the output if the status is 0, and otherwise "failed: " and the errors."""
        arguments = ["--config", "config.yaml", f"--out={self.folder}/result.json", *words]
        ended = subprocess.run(
            [*self.prefix, sys.executable, "-B", "train.py", *arguments],
            cwd=self.folder,
            env=os.environ | self.variables | variables,
            capture_output=True,
            text=True,
            timeout=60 * SCALE,
        )
        return f"failed: {ended.stderr}" if ended.returncode else ended.stdout.strip()


@pytest.fixture
def project(tmp_path, address, name):
    return Project(tmp_path, {"GRADFOLD_SERVER": address, "GRADFOLD_JOB": name})


@pytest.mark.parametrize(
    "file, part",
    [("train.py", "script"), ("losses.py", "module 'losses'"), ("config.yaml", "argument 2")],
)
def test_a_changed_file_is_refused_and_named(project, file, part):
    assert project.run() == "weight 1.0"
    with open(project.folder / file, "a") as changed:
        changed.write("\nTARGET = 2")
    assert f"its {part}. For a new training, choose a new job name" in project.run()


@pytest.mark.slow
def test_other_arguments_get_the_result_only_with_the_override_of_its_step(project):
    project.run()
    assert "set GRADFOLD_CONTINUE_ANYWAY=3" in project.run("--rate=2")
    assert "differs in its arguments" in project.run("--rate=2", GRADFOLD_CONTINUE_ANYWAY="2")
    assert project.run("--rate=2", GRADFOLD_CONTINUE_ANYWAY="3") == "weight 1.0"


def test_an_unchanged_command_gets_the_result_in_another_directory(project):
    project.run()
    project.folder = shutil.copytree(project.folder, project.folder.with_name("copy"))
    assert project.run() == "weight 1.0"


def in_main(last_line, call):
    body = textwrap.indent(SCRIPT + last_line, "    ")
    return f"import sys\ndef main():{body}\n{call}"


SUCCESSES = {
    "exit": SCRIPT + "sys.exit(0)",
    "caught exit": SCRIPT + "try: sys.exit(1)\nexcept SystemExit: pass",
    "main": in_main("return 1", "main()"),
    "main without a result": in_main("", "sys.exit(main())"),
    "main on its own line": in_main("", "sys.exit(\n    main()\n)"),
    "main with 0": in_main("return 0", "raise SystemExit(main())"),
}
FAILURES = {
    "typo": SCRIPT + "prnt()",
    "exit": SCRIPT + "sys.exit(1)",
    "raise": SCRIPT + "raise SystemExit('the disk is full')",
    "main with 1": in_main("return 1", "sys.exit(main())"),
    "main with a choice": in_main("return 1 if state else 0", "sys.exit(main())"),
    "main with a text": in_main("return ''", "sys.exit(main())"),
    "main with a truth": in_main("return False", "sys.exit(0 if main() else 1)"),
    "after main": in_main("", "main()\nraise SystemExit(1)"),
}


@pytest.mark.parametrize("ending", SUCCESSES)
@pytest.mark.sampled
def test_each_usual_way_to_succeed_counts(project, ending):
    project.write(train=SUCCESSES[ending])
    assert project.run() == "weight 1.0"
    assert "differs in its arguments" in project.run("--rate=2")


@pytest.mark.slow
@pytest.mark.parametrize("ending", FAILURES)
@pytest.mark.sampled
def test_the_code_that_saves_can_be_repaired(project, ending):
    project.write(train=FAILURES[ending])
    assert project.run().startswith("failed")
    project.write(train=SCRIPT)
    assert project.run() == project.run() == "weight 1.0"
    project.write(losses="TARGET = 2")
    assert "a different program has got its result" in project.run()


def test_a_changed_program_can_train_further(project):
    project.run()
    project.write(train=SCRIPT.replace("steps(3)", "steps(5)"))
    assert project.run() == project.run() == "weight 1.0"


def test_a_checkpoint_directory_keeps_the_receipt(project, tmp_path):
    project.variables["GRADFOLD_CHECKPOINT_DIR"] = str(tmp_path)
    project.run()
    project.write(losses="TARGET = 2")
    with server.Server(preexec=die_with_the_tests) as empty:
        output = project.run(GRADFOLD_SERVER="{}:{}".format(*empty.address))
    assert "a different program has got its result" in output


@pytest.mark.slow
def test_the_command_counts_its_own_status_and_keeps_the_receipt(tmp_path, monkeypatch):
    monkeypatch.delenv("GRADFOLD_SERVER", raising=False)
    path = f"{BUILD}/bin{os.pathsep}{os.environ['PATH']}"
    variables = {"XDG_STATE_HOME": str(tmp_path), "CUDA_VISIBLE_DEVICES": "", "PATH": path}
    project = Project(tmp_path, variables)
    command = ["gradfold", "worker", "--job", "sweep"]
    project.prefix = [*command, "sh", "-c", '"$@" && false', "upload"]
    assert project.run().startswith("failed")
    project.prefix = command
    assert project.run("--repaired").endswith("weight 1.0")
    assert "differs in its arguments" in project.run("--rate=2")
