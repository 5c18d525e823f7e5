"""Runs deploy/demo with the programs of the build."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from pages import TOP, pasted
from server import SCALE


def run_demo(*options, **variables):
    build = os.path.dirname(os.environ["GRADFOLD_BIN"])
    return subprocess.run(
        [TOP / "deploy/demo", "--build-dir", build, *options],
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
    assert re.match(r"(?s)Three workers.*?kill -9 the server.*?pull 1, 1, 1\n", demo.stdout)
    table, elastic = demo.stdout.split("embedding table")[1].split("Elastic workers")
    results = re.findall(r"test accuracy (\d+).*weights (\w{16})", table)
    assert "kill -9 the server" in table and results == 3 * results[:1]
    assert int(results[0][0]) >= 80
    assert "delete the server's disk" in elastic
    hashes = re.findall(r"weights (\w{16})", elastic)
    assert hashes == 4 * hashes[:1] != []
    drawn = "".join(re.findall(r" ([A-Z*]{12})(?= |$)", demo.stdout, re.M))
    assert len(drawn) == 60 * 12 and len(set(drawn)) > 3, demo.stdout
    assert not list(temporary.iterdir())


def run_pretrained_demo(*options, **variables):
    pytest.importorskip("transformers")
    # The demo uses the python3 of the PATH if that has the libraries.
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    return run_demo(*options, PATH=path, **variables)


@pytest.mark.slow
def test_a_pretrained_model_learns_and_keeps_its_bits_after_the_loss_of_the_first_machine(
    tmp_path_factory,
):
    temporary = tmp_path_factory.mktemp("t")
    command = pasted("docs/trainer.md", "deploy/demo")
    demo = run_pretrained_demo(*command.split()[1:], TMPDIR=str(temporary))
    assert demo.returncode == 0, demo.stdout
    together = demo.stdout.split("Machines A and B")[1]
    before_kill, after_kill = together.split("kill -9 machine A")
    assert re.search(r"step 18: test accuracy (\d+) % on A, \1 % on B", before_kill), demo.stdout
    assert "on A" not in after_kill
    accuracies = [int(percent) for percent in re.findall(r"test accuracy (\d+)", together)]
    assert accuracies[0] < 30 and accuracies[-1] > 80, demo.stdout
    assert 'cheese": food' in after_kill
    hashes = re.findall(r"weights (\w{16})", after_kill)
    assert len(hashes) == 2 and hashes[0] == hashes[1]
    assert not list(temporary.iterdir())


@pytest.mark.slow
def test_the_demo_passes_a_folder_to_the_script_and_shows_why_it_cannot_be_loaded(tmp_path):
    demo = run_pretrained_demo("--pretrained", "--model", str(tmp_path), HF_HUB_OFFLINE="1")
    assert demo.returncode == 1
    assert f"--model={tmp_path}' failed" in demo.stdout and "Error" in demo.stdout, demo.stdout


def test_the_example_with_a_pretrained_model_does_not_import_gradfold():
    script = (TOP / "client/examples/finetune.py").read_text("utf-8")
    assert not re.search(r"^\s*(import|from) gradfold", script, re.M)
