"""docs/machines.md: each machine has a new host name and an empty disk, and only one runs."""

import re
import shutil
import subprocess

import network
import pytest
import sleeping_loop
from cluster import UNSHARE
from hub_server import Hub
from pages import pasted
from server import SCALE, wait_until

pytest.importorskip("huggingface_hub")

STEPS, ELEMENTS = 300, 1000
# The machines share the test's network, which has the stand-in for the Hub.
MACHINE = [word for word in UNSHARE if word != "--net"]


@pytest.fixture
def hub():
    started = Hub()
    yield started
    started.stop()


@pytest.fixture
def start_machine(hub, tmp_path, request):
    """The machine's processes all die with its command."""
    if subprocess.run([*MACHINE, "true"], capture_output=True).returncode:
        pytest.skip("needs the right to make namespaces")

    def start(host, seconds):
        home = tmp_path / host
        home.mkdir()
        (home / "train.py").write_text(
            f"import sleeping_loop\nsleeping_loop._train({STEPS}, {ELEMENTS}, {seconds}, 'never')"
        )
        line = pasted("docs/machines.md", "hf://buckets")
        command = network.Command(tmp_path / f"{host}.log")
        words = [*MACHINE, "sh", "-c", f"hostname {host} && exec {line}"]
        command.execute(words, home, network.environment(home) | hub.variables)
        request.addfinalizer(command.kill)
        return command

    return start


@pytest.mark.slow
def test_the_training_continues_on_the_next_machine(hub, start_machine, tmp_path):
    def has_file_after_step_1():
        return any(re.match("chat/step-(?!00000001)", path) for path in list(hub.files))

    first = start_machine("first", 0.02)
    wait_until(has_file_after_step_1, "a second file", 60 * SCALE)
    first.kill()
    shutil.rmtree(tmp_path / "first", ignore_errors=True)

    result = f"result {sleeping_loop.oracle(STEPS, ELEMENTS)}"
    second = start_machine("second", 0)
    assert second.status() == 0
    assert 1 < int(re.search(r"resumes from step (\d+)", second.output())[1]) < STEPS
    assert result in second.output()

    late = start_machine("late", 0)
    assert late.status() == 0
    assert result in late.output() and "only loads the result" in late.output()
