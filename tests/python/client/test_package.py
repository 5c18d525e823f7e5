# Tests _client/ffi.py, _version.py.
"""How the package finds its library. tests/deploy/wheels_test.py tries the wheels."""

import os
import subprocess
import sys

from harness import ROOT

import gradfold
from gradfold._client import ffi

SOURCE = os.path.join(ROOT, "client/python")


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def clean(**more):
    """The environment without the variables that the tests set."""
    hidden = ("PYTHONPATH", "GRADFOLD_LIBRARY", "LD_LIBRARY_PATH")
    return {**{k: v for k, v in os.environ.items() if k not in hidden}, **more}


def test_only_the_library_in_the_variable_is_loaded():
    done = subprocess.run(
        [sys.executable, "-c", "from gradfold import Client"],
        capture_output=True,
        text=True,
        cwd=SOURCE,
        check=False,
        env=clean(GRADFOLD_LIBRARY="/nowhere/libgradfold.so.0"),
    )
    assert done.returncode != 0 and "/nowhere/libgradfold.so.0" in done.stderr
    assert "cannot load the C library of gradfold" in done.stderr


def test_a_library_that_does_not_fit_is_refused(tmp_path):
    """One library lacks a function, the other has another version."""
    functions = "".join(
        f"void {name}(void) {{}}\n" for name in dir(ffi.lib) if name != "gf_version"
    )
    for name, text, words in (
        ("older", "", "has no function gf_version(): the library is older"),
        (
            "newer",
            f'{functions}const char *gf_version(void) {{ return "9.8.7"; }}\n',
            f"is version 9.8.7, but this package needs {gradfold.__version__}",
        ),
    ):
        source, library = tmp_path / f"{name}.c", tmp_path / f"{name}.so"
        source.write_text(text)
        run("cc", "-shared", "-fPIC", "-w", "-o", str(library), str(source))
        done = subprocess.run(
            [sys.executable, "-c", "from gradfold import Client"],
            capture_output=True,
            text=True,
            check=False,
            cwd=SOURCE,
            env=clean(GRADFOLD_LIBRARY=str(library)),
        )
        assert "ImportError" in done.stderr and words in done.stderr
