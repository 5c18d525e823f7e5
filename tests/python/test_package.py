# Tests build_wheel.py, _version.py.
"""Builds the wheel, and installs it without a network."""

import glob
import os
import re
import subprocess
import sys

import pytest
from conftest import HERE

import gradfold

SOURCE = os.path.join(HERE, "../../client/python")
PROGRAM = """
import sys
import numpy as np
import gradfold
assert gradfold.__file__.startswith(sys.argv[2]), gradfold.__file__
with gradfold.connect(sys.argv[1]) as client:
    client.create_job("packaged", {"a": np.zeros(3, np.float32)}, 1)
    print(client.push_pull("packaged", 0, 0, 0, {"a": np.ones(3, np.float32)})[1]["a"])
"""


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def clean(**more):
    """The environment without the variables that the tests set."""
    hidden = ("PYTHONPATH", "GRADFOLD_LIBRARY", "LD_LIBRARY_PATH")
    return {**{k: v for k, v in os.environ.items() if k not in hidden}, **more}


@pytest.fixture
def python(tmp_path):
    """The Python of a new virtual environment, and pip as it comes with python3-venv."""
    run(sys.executable, "-m", "venv", "--system-site-packages", "--without-pip",
        str(tmp_path / "venv"))
    [pip] = glob.glob("/usr/share/python-wheels/pip-*.whl")  # runs as it is
    return str(tmp_path / "venv/bin/python"), clean(PYTHONPATH=pip)


@pytest.mark.training
def test_pip_installs_the_source_tree_offline_with_the_programs(python, address, tmp_path):
    python, environment = python
    run(python, "-m", "pip", "install", "--no-index", SOURCE, env=environment)
    command = [python, "-W", "error", "-c", PROGRAM, address, str(tmp_path)]
    assert run(*command, cwd=tmp_path, env=clean()) == "[1. 1. 1.]\n"
    [package] = tmp_path.glob("venv/lib/python3*/site-packages/gradfold")
    programs = [str(tmp_path / "venv/bin" / name) for name in ("gradfoldd", "gradfold")]
    for path in (str(package / "libgradfold.so.0"), *programs):
        needed = run("objdump", "-T", "-p", path)
        assert set(re.findall(r"NEEDED +(lib\w+)", needed)) <= {"libc", "libm"}
        versions = re.findall(r"GLIBC_([0-9]+)\.([0-9]+)", needed)
        assert max((int(a), int(b)) for a, b in versions) <= (2, 35), "does not run on Ubuntu 22.04"
    names = run("nm", "-D", "--defined-only", str(package / "libgradfold.so.0")).split()[2::3]
    assert [name for name in names if not name.startswith("gf_")] == []
    for path in programs:
        assert gradfold.__version__ in run(path, "--version", env=clean())
    listed = run(python, "-m", "pip", "show", "--files", "gradfold", env=environment)
    assert f"Version: {gradfold.__version__}" in listed and "Requires: numpy" in listed
    assert "gradfold/py.typed" in listed and "gradfold/torch/_optimizer.py" in listed

    # The package loads only the library in GRADFOLD_LIBRARY if the variable is set.
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, check=False,
                          env=clean(GRADFOLD_LIBRARY="/nowhere/libgradfold.so.0"))
    assert done.returncode != 0 and "/nowhere/libgradfold.so.0" in done.stderr
    assert "cannot load the C library of gradfold" in done.stderr


def test_a_library_that_does_not_fit_is_refused(tmp_path):
    """One library lacks a function, the other has another version."""
    functions = "".join(f"void {name}(void) {{}}\n" for name in gradfold._library.FUNCTIONS
                        if name != "gf_version")
    for name, text, words in (
            ("older", "", "has no function gf_version(): the library is older"),
            ("newer", f"{functions}const char *gf_version(void) {{ return \"9.8.7\"; }}\n",
             f"is version 9.8.7, but this package needs {gradfold.__version__}")):
        source, library = tmp_path / f"{name}.c", tmp_path / f"{name}.so"
        source.write_text(text)
        run("cc", "-shared", "-fPIC", "-w", "-o", str(library), str(source))
        done = subprocess.run([sys.executable, "-c", "import gradfold"], capture_output=True,
                              text=True, check=False, cwd=SOURCE,
                              env=clean(GRADFOLD_LIBRARY=str(library)))
        assert "ImportError" in done.stderr and words in done.stderr
