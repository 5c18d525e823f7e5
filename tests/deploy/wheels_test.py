#!/usr/bin/env python3
"""Tries the wheels that deploy/packaging/wheels has built, `pip install .`, and the workflow.

usage: tests/deploy/wheels_test.py [Files] [Machines] [Conda] [Clone]

The tests of Conda need micromamba, and are skipped without it.
"""

import configparser
import functools
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import unittest
import zipfile

TOP = pathlib.Path(__file__).resolve().parents[2]
WORK = TOP / "build/manylinux"
MACHINES = ("x86_64", "aarch64")
TARGETS = ("gradfold_shared", "gradfoldd", "gradfoldctl")
sys.path.insert(0, str(TOP / "tests/support"))

from pages import pasted  # noqa: E402  (after the path is set)
from server import Server  # noqa: E402  (after the path is set)

FOLDER = tempfile.TemporaryDirectory(prefix="gradfold-wheels-")
SCRATCH = pathlib.Path(FOLDER.name)
CLEAN = {
    name: value
    for name, value in os.environ.items()
    if name not in ("PYTHONPATH", "GRADFOLD_LIBRARY", "LD_LIBRARY_PATH")
}
LISTED = [
    line.split()
    for line in (TOP / "deploy/packaging/licences.txt").read_text().splitlines()
    if not line.startswith("#")
]
# Prints a hash of the results for each kind of sum. The values have very different sizes, so the
# results must be rounded.
SUMS = """
import hashlib, itertools, sys
import numpy as np
import gradfold
assert gradfold.__file__.startswith(sys.prefix), gradfold.__file__
random = np.random.default_rng(1)
with gradfold.connect(sys.argv[1]) as client:
    for dtype, reduction, accumulation in itertools.product(
            ("float16", "float32", "float64"), ("sum", "mean"), ("exact", "in_order")):
        parts = (random.normal(size=(3, 5003)) * 2.0 ** random.integers(-20, 8, (3, 5003)))
        parts = parts.astype(dtype)
        name = f"{dtype}-{reduction}-{accumulation}"
        job = client.create_job(name, {"a": parts[0]}, 3, reduction=reduction,
                                accumulation=accumulation)
        for worker, part in enumerate(parts):
            client.push(job, round=0, worker=worker, sequence=0, tensors={"a": part}, final=True)
        result = client.pull(job, round=0)["a"]
        expected = getattr(parts.astype("float64"), reduction)(axis=0)
        assert np.allclose(result, expected, rtol=0.01, atol=0.5), name
        print(name, hashlib.sha256(result.tobytes()).hexdigest())
"""


def run(*command, cwd=SCRATCH, **variables):
    """Returns the output of a command, with its warnings."""
    done = subprocess.run(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        cwd=cwd,
        env={**CLEAN, **variables},
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def wheel(machine):
    [path] = TOP.glob(f"build/wheels/gradfold-*-py3-none-manylinux_2_28_{machine}.whl")
    return path


@functools.lru_cache(None)
def unpacked(machine):
    """{name: path} of the files in a wheel. Of Python files with equal names, there is only one."""
    with zipfile.ZipFile(wheel(machine)) as archive:
        paths = [
            pathlib.Path(archive.extract(name, SCRATCH / machine))
            for name in archive.namelist()
            if not name.endswith("/")
        ]
    for path in paths:
        path.chmod(0o755)
    return {path.name: path for path in paths}


def start(*command, options=()):
    """A server that the command starts."""
    server = Server(*options, program=command[-1])
    server.command[:0] = command[:-1]
    return server


def sums(python, server):
    lines = run(python, "-c", SUMS, "%s:%d" % server.address).splitlines()
    assert len(lines) == 12, lines
    return lines


def installed(name, command, cwd):
    """The folder of the programs of a new virtual environment."""
    run(sys.executable, "-m", "venv", SCRATCH / name)
    run("bash", "-ec", f". {SCRATCH / name}/bin/activate\n{command}", cwd=cwd)
    return SCRATCH / name / "bin"


def linked(build):
    """The static libraries of others in the commands that link the contents of a wheel."""
    commands = run("ninja", "-C", build, "-t", "commands", *TARGETS)
    names = {
        os.path.basename(word)
        for word in commands.split()
        if word.startswith("/") and word.endswith(".a") and not word.startswith(f"{build}/")
    }
    # wheel.cmake puts a changed copy at the top of the build. Our libraries are in folders.
    names |= {copy.name for copy in build.glob("*.a")} & set(commands.split())
    return names - {"libdl.a", "libpthread.a", "librt.a"}  # empty since glibc 2.34


class Files(unittest.TestCase):
    def test_auditwheel_and_twine_accept_the_wheels(self):
        for machine in MACHINES:
            report = " ".join(run(WORK / "tools/bin/auditwheel", "show", wheel(machine)).split())
            found = re.search(rf'following platform tag: "manylinux_2_(\d+)_{machine}"', report)
            self.assertTrue(found and int(found[1]) <= 28, report)
            run(WORK / "tools/bin/twine", "check", "--strict", wheel(machine))

    def test_the_wheels_have_the_whole_package_and_the_entry_points(self):
        source = TOP / "client/python"
        wanted = {str(path.relative_to(source)) for path in source.glob("*/**/*.py")}
        for machine in MACHINES:
            with zipfile.ZipFile(wheel(machine)) as archive:
                wanted |= {"gradfold/py.typed", "gradfold/gradfold.proto"}
                self.assertEqual(wanted - set(archive.namelist()), set())
            ours, theirs = configparser.ConfigParser(), configparser.ConfigParser()
            pyproject = tomllib.loads((TOP / "pyproject.toml").read_text("utf-8"))
            ours.read_dict(pyproject["project"]["entry-points"])
            ours["console_scripts"] = pyproject["project"]["scripts"]
            theirs.read(unpacked(machine)["entry_points.txt"])
            self.assertEqual(ours, theirs)

    def test_the_library_exports_only_its_own_names(self):
        """Python can have another version of OpenSSL in the process."""
        for machine in MACHINES:
            names = run("nm", "-D", "--defined-only", unpacked(machine)["libgradfold.so.0"])
            self.assertEqual({name[:3] for name in names.split()[2::3]}, {"gf_"})

    def test_the_list_of_licences_names_what_is_linked_or_embedded(self):
        for machine in MACHINES:
            libraries = linked(WORK / machine)
            self.assertEqual(libraries - {name for row in LISTED for name in row[4:]}, set())
            self.assertEqual([row for row in LISTED if row[4:] and not libraries & set(row)], [])
            commands = run("ninja", "-C", WORK / machine, "-t", "commands", *TARGETS)
            embedded = set(re.findall(r" (/usr/share/\S+)", commands))
            vendored = {
                str(licence.relative_to(TOP))
                for licence in TOP.glob("common/**/LICENSE")
                if f"{licence.parent.name}/" in commands
            }
            self.assertEqual(
                {run("dpkg-query", "-S", path).split(":")[0] for path in embedded} | vendored,
                {row[3] for row in LISTED if row[2] == "all"},
            )

    def test_the_wheels_have_every_notice_and_the_sources_are_beside_them(self):
        for machine in MACHINES:
            files = unpacked(machine)
            notice = files["NOTICE"].read_text()
            self.assertIn("LICENSE", files)
            for name, licence, where, package, *_ in LISTED:
                packaged = WORK / f"root-{machine}/usr/share/doc/{package}/copyright"
                self.assertIn((packaged if where == "wheel" else TOP / package).read_text(), notice)
                if "GPL" in licence:
                    version = re.search(rf"==== {name} .* (\S+) ====", notice)[1]
                    self.assertTrue((TOP / f"build/wheels/sources/{name}_{version}.dsc").exists())
            named = set(re.findall(r"common-licenses/([\w.-]*\w)", notice))
            self.assertEqual(named - set(files), set())


class Machines(unittest.TestCase):
    def test_the_server_for_aarch64_has_the_sums_of_x86_64(self):
        command = pasted("docs/install.md", "pip install gradfold-")
        programs, files = installed("wheel", command, wheel("x86_64").parent), unpacked("aarch64")
        qemu = ("qemu-aarch64", "-L", WORK / "root-aarch64")
        with start(programs / "gradfoldd") as server:
            expected = sums(programs / "python", server)
        # qemu lacks NETLINK_SOCK_DIAG, with which the server finds the user of a client.
        with start(*qemu, files["gradfoldd"], options=("--local", "open")) as server:
            self.assertEqual(sums(programs / "python", server), expected)
            jobs = run(
                *qemu,
                files["gradfoldctl"],
                "jobs",
                GRADFOLD_SERVER="%s:%d" % server.address,
            )
            self.assertIn("float32-sum-exact", jobs)
        self.assertEqual(
            run(
                *qemu,
                "-E",
                f"LD_PRELOAD={files['libgradfold.so.0']}",
                files["gradfoldctl"],
                "--version",
            ),
            run(programs / "gradfoldctl", "--version"),
        )


@unittest.skipUnless(shutil.which("micromamba"), "micromamba is not installed")
class Conda(unittest.TestCase):
    prefix = WORK / "conda"

    @classmethod
    def setUpClass(cls):
        if not (cls.prefix / "bin/actionlint").exists():
            run(
                "micromamba",
                "create",
                "--yes",
                "--quiet",
                "--prefix",
                cls.prefix,
                "--channel",
                "conda-forge",
                "python=3.14",
                "cffi",
                "numpy",
                "python-xxhash",
                "pip",
                "actionlint",
                "sysroot_linux-64=2.28",
            )

    def test_the_wheel_works_in_conda_and_its_server_with_glibc_2_28(self):
        python = self.prefix / "bin/python"
        run(python, "-m", "pip", "install", "--no-deps", "--force-reinstall", wheel("x86_64"))
        old = self.prefix / "x86_64-conda-linux-gnu/sysroot/lib64"
        loader = (old / "ld-linux-x86-64.so.2", "--library-path", old)
        with start(*loader, self.prefix / "bin/gradfoldd") as server:
            self.assertIn(
                str(old.resolve()), pathlib.Path(f"/proc/{server.process.pid}/maps").read_text()
            )
            sums(python, server)
        run(*loader, self.prefix / "bin/gradfoldctl", "--version")

    def test_actionlint_accepts_the_workflows(self):
        run(self.prefix / "bin/actionlint", cwd=TOP)


class Clone(unittest.TestCase):
    def test_pip_installs_the_source_tree_with_the_programs(self):
        programs = installed("clone", "pip install .", TOP)
        with start(programs / "gradfoldd") as server:
            sums(programs / "python", server)
        run(programs / "gradfold", "--version")
        self.assertEqual(linked(TOP / "build/wheel") - {n for row in LISTED for n in row}, set())


if __name__ == "__main__":
    with FOLDER:
        outcome = unittest.main(verbosity=2, exit=False).result
    if not outcome.wasSuccessful():
        sys.exit(1)
    if outcome.skipped:
        reasons = ", ".join(sorted({reason for _, reason in outcome.skipped}))
        print(f"SKIPPED: {len(outcome.skipped)} tests: {reasons}")
        sys.exit(77)  # ctest shows this status as skipped
