"""Runs deploy/demo with the programs of the build."""

import os
import re
import subprocess

from pages import TOP
from server import SCALE


def run_demo(**variables):
    build = os.path.dirname(os.environ["GRADFOLD_BIN"])
    return subprocess.run(
        [TOP / "deploy/demo", "--build-dir", build],
        env={**os.environ, **variables},
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=300 * SCALE,
    )


def test_killed_workers_in_c_end_with_the_weights_of_one_undisturbed_worker(tmp_path_factory):
    temporary = tmp_path_factory.mktemp("t")  # short, for Unix sockets
    # The demo must ignore the settings of the user.
    demo = run_demo(GRADFOLDD_LOCAL="token", TMPDIR=str(temporary))
    assert demo.returncode == 0 and demo.stdout.endswith("docs/elastic.md\n"), demo.stdout
    assert "delete the server's disk" in demo.stdout
    hashes = re.findall(r"weights (\w{16})", demo.stdout)
    assert hashes == 4 * hashes[:1] != []
    drawn = "".join(re.findall(r" ([A-Z*]{12})(?= |$)", demo.stdout, re.M))
    assert len(drawn) == 60 * 12 and len(set(drawn)) > 3, demo.stdout
    assert not list(temporary.iterdir())
