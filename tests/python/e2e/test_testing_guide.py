"""Runs the examples of docs/testing.md against an installed gradfold.

tests/deploy/test_docker.py runs the example with a container."""

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from harness import BUILD
from pages import TOP, pasted
from server import SCALE, binary, has_sanitizer

pytestmark = pytest.mark.slow


def run(script, folder, **variables):
    """Runs a script without the variables that lead to the source tree and the build."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("GRADFOLD", "PYTHON", "PYTEST"))
    }
    directories = [path for path in os.get_exec_path() if not path.startswith(BUILD)]
    done = subprocess.run(
        ["bash", "-ec", script],
        cwd=folder,
        env=inherited | {"PATH": os.pathsep.join(directories)} | variables,
        capture_output=True,
        text=True,
        timeout=120 * SCALE,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture
def prefix(tmp_path):
    if has_sanitizer(binary()) or not os.path.exists(f"{BUILD}/client/libgradfold.a"):
        pytest.skip("needs a complete build without sanitizers")
    run(f"cmake --install '{BUILD}' --prefix prefix", tmp_path)
    return tmp_path / "prefix"


def install_package(prefix):
    """Makes the prefix a Python environment, with the files of the Debian package python3-gradfold.

    pip would compile for minutes. NumPy and pytest come from the environment of these tests."""
    venv.create(prefix, symlinks=True)
    [packages] = prefix.glob("lib/python*/site-packages")
    sources = [TOP / "client/python/gradfold", TOP / "client/python/_gradfold_startup"]
    for source in (*sources, *Path(BUILD).glob("python/*.dist-info")):
        shutil.copytree(source, packages / source.name)
    libraries = [path for path in sys.path if path.endswith("-packages")]
    (packages / "libraries.pth").write_text("\n".join(libraries))


def test_the_examples_for_pytest_pass(prefix, tmp_path):
    install_package(prefix)
    project = tmp_path / "project"
    project.mkdir()
    for name, text in {
        "test_sum.py": pasted("docs/testing.md", "# test_sum.py", "python"),
        "test_crash.py": pasted("docs/testing.md", "# test_crash.py", "python"),
        "test_options.py": pasted("docs/testing.md", "# test_options.py", "python"),
        "test_readme.py": pasted("README.md", "gradfold_server", "python"),
    }.items():
        (project / name).write_text(text)
    script = f"""
        pytest() {{ '{prefix}/bin/python' -m pytest "$@"; }}
        {pasted("docs/testing.md", "pytest test_sum.py")}
        pytest
        '{prefix}/bin/python' -c 'import gradfold; print(gradfold.__file__)'"""
    library = next(prefix.rglob("libgradfold.so.0"))
    said = run(script, project, LD_LIBRARY_PATH=str(library.parent))
    assert "1 passed" in said and "4 passed" in said and f"{prefix}/lib/python" in said, said


def test_the_example_for_cmocka_passes_and_the_cmake_package_needs_no_server(prefix, tmp_path):
    (tmp_path / "test_sum.c").write_text(pasted("docs/testing.md", "/* test_sum.c */", "c"))
    project = pasted("docs/testing.md", "# CMakeLists.txt", "cmake")
    (tmp_path / "CMakeLists.txt").write_text(project)
    commands = pasted("docs/testing.md", "ctest --test-dir")
    assert "100% tests passed" in run(commands, tmp_path, CMAKE_PREFIX_PATH=str(prefix))

    (prefix / "bin/gradfoldd").unlink()
    check = "if(TARGET gradfold::gradfoldd)\nmessage(FATAL_ERROR exported)\nendif()\n"
    (tmp_path / "CMakeLists.txt").write_text(project.partition("add_test")[0] + check)
    run("cmake -B build", tmp_path)
