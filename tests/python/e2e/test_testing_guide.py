"""Runs the examples of docs/testing.md against an installed gradfold.

tests/deploy/test_docker.py runs the example with a container."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from cluster import run_script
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
    """Makes the prefix a Python environment, with the files of the package.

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
    }.items():
        (project / name).write_text(text)
    script = f"""
        pytest() {{ '{prefix}/bin/python' -m pytest "$@"; }}
        {pasted("docs/testing.md", "pytest test_sum.py")}
        pytest
        '{prefix}/bin/python' -c 'import gradfold; print(gradfold.__file__)'"""
    library = next(prefix.rglob("libgradfold.so.0"))
    said = run(script, project, LD_LIBRARY_PATH=str(library.parent))
    assert "1 passed" in said and "3 passed" in said and f"{prefix}/lib/python" in said, said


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


def test_a_project_includes_the_source_and_keeps_its_own_targets(tmp_path):
    (tmp_path / "gradfold").symlink_to(TOP)
    (tmp_path / "test_sum.c").write_text(pasted("docs/testing.md", "/* test_sum.c */", "c"))
    project = pasted("docs/testing.md", "# CMakeLists.txt", "cmake").replace(
        "find_package(gradfold REQUIRED)", pasted("docs/testing.md", "FetchContent", "cmake")
    )
    project += """
        add_executable(core test_sum.c)
        target_link_libraries(core PRIVATE gradfold::gradfold_static cmocka)
        add_test(NAME static COMMAND gradfold::gradfoldd --run $<TARGET_FILE:core>)
    """
    (tmp_path / "CMakeLists.txt").write_text(project)
    said = run(pasted("docs/testing.md", "ctest --test-dir"), tmp_path, CMAKE_BUILD_TYPE="Debug")
    assert re.search(r"100% tests passed.* out of 2\n", said), said


def test_the_service_container_is_healthy_and_needs_no_token(tmp_path):
    """Runs the image's health check and variables without Docker."""
    yaml = pytest.importorskip("yaml")
    job = yaml.safe_load(pasted("docs/testing.md", "services:", "yaml"))
    image = (TOP / "deploy/Dockerfile").read_text("utf-8").replace("\\\n", "")
    image = image.rpartition("\nFROM ")[2]
    check = shlex.join(json.loads(re.search(r"(?m)^HEALTHCHECK .*? CMD (.*)", image)[1]))

    def assignments(variables):
        return " ".join(f"{name}={value}" for name, value in variables.items())

    script = f"""
        unset GRADFOLDD_LOCAL
        export {re.search(r"(?m)^ENV (.*)", image)[1]} GRADFOLDD_IDENTITY=identity
        if {check}; then exit 1; fi
        for variables in GRADFOLDD_ADMIN=off '{assignments(job["services"]["gradfold"]["env"])}'; do
            if [[ ${{server:-}} ]]; then kill $server; wait $server; fi
            env $variables gradfoldd --port-file ports &
            server=$!
            await test -e ports
            {check}
        done
        {assignments(job["env"])} gradfoldctl jobs"""
    run_script(tmp_path, script)
