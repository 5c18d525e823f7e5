"""Runs deploy/demo with the programs of the build."""

import os
import re
import shutil
import subprocess
import sys
from xml.etree import ElementTree

import pytest
from network import needs_launcher
from pages import TOP
from server import SCALE


def run_demo(*options, root=TOP, **variables):
    build = os.path.dirname(os.environ["GRADFOLD_BIN"])
    return subprocess.run(
        [root / "deploy/demo", "--build-dir", build, *options],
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
    assert demo.returncode == 0 and demo.stdout.endswith("deploy/demo --pytorch\n"), demo.stdout
    assert "delete the server's disk" in demo.stdout
    hashes = re.findall(r"weights (\w{16})", demo.stdout)
    assert hashes == 4 * hashes[:1] != []
    drawn = "".join(re.findall(r" ([A-Z*]{12})(?= |$)", demo.stdout, re.M))
    assert len(drawn) == 60 * 12 and len(set(drawn)) > 3, demo.stdout
    assert not list(temporary.iterdir())


@pytest.mark.exhaustive
def test_a_killed_machine_ends_with_the_weights_of_an_undisturbed_run(tmp_path, tmp_path_factory):
    needs_launcher()
    picture = tmp_path / "training.svg"
    temporary = tmp_path_factory.mktemp("t")  # short, for Unix sockets
    directories = dict.fromkeys(("TMPDIR", "XDG_STATE_HOME"), str(temporary))
    demo = run_demo("--pytorch", "--out", picture, **directories, GRADFOLD_TEST_VENV=sys.prefix)
    assert demo.returncode == 0, demo.stdout
    assert "download" not in demo.stdout and "machine 0 is killed" in demo.stdout
    assert int(re.search(r"checkpoint of step (\d+)", demo.stdout)[1]) >= 100
    hashes = re.findall(r"machine \d: weights (\w+)", demo.stdout)
    assert hashes == [hashes[0]] * 6
    labels = [element.text for element in ElementTree.parse(picture).iter()]
    assert labels.count(hashes[0][:8]) == 4
    assert not list(temporary.iterdir())


@pytest.mark.exhaustive
def test_an_old_pytorch_leads_to_an_announced_download(tmp_path):
    """pip has no index here, so the installation fails."""
    for directory in ("deploy", "client/python", "client/examples", "tests/support/data"):
        shutil.copytree(TOP / directory, tmp_path / directory)
    (tmp_path / "client/python/torch.py").write_text("__version__ = '1.13.0'")
    demo = run_demo("--pytorch", root=tmp_path, PIP_NO_INDEX="1", PIP_FIND_LINKS=str(tmp_path))
    assert demo.returncode == 1, demo.stdout
    assert re.search(r"identical.*download of .* GB.*cannot install PyTorch", demo.stdout, re.S)
    assert (tmp_path / "build/venv/pyvenv.cfg").exists()
