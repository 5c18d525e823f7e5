"""Runs the Python programs in client/examples."""

import importlib.util
import os
import re
import subprocess
import sys
import time

import numpy as np
import pytest
from harness import ROOT
from server import SCALE

EXAMPLES = os.path.join(ROOT, "client/examples")
sys.path.insert(0, EXAMPLES)

import digits  # noqa: E402


def start(command, **variables):
    paths = [os.path.join(ROOT, "client/python"), os.environ.get("PYTHONPATH")]
    environment = {**os.environ, **variables, "PYTHONPATH": os.pathsep.join(filter(None, paths))}
    return subprocess.Popen(
        [sys.executable, *command],
        env=environment,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def run_all(commands, seconds=60):
    """Runs the programs at the same time and returns their output."""
    started = [start(command) for command in commands]
    try:
        said = [process.communicate(timeout=seconds * SCALE)[0] for process in started]
    finally:
        for process in started:
            process.kill()
            process.wait()
    for process, text in zip(started, said):
        assert process.returncode == 0, text
    return said


def test_numpy_workers_end_with_the_weights_of_the_exact_mean(address, tmp_path):
    workers, steps = 3, 100
    files = [str(tmp_path / f"{worker}.npz") for worker in range(workers)]
    said = run_all(
        [
            [
                f"{EXAMPLES}/numpy_worker.py",
                "--server",
                address,
                "--job",
                "numpy-example",
                "--worker",
                str(worker),
                "--workers",
                str(workers),
                "--steps",
                str(steps),
                "--weights",
                files[worker],
            ]
            for worker in range(workers)
        ]
    )
    assert "step 100: test accuracy" in said[0]
    weights = {"weight": np.zeros((64, 10), np.float32), "bias": np.zeros(10, np.float32)}
    training, test = digits.load()
    for step in range(steps):
        mine = [
            digits.gradients(weights, *digits.batch(*training, worker, workers, step))
            for worker in range(workers)
        ]
        for name, array in weights.items():
            total = sum(m[name].astype(np.float64) for m in mine)
            array -= 0.5 * (total / workers).astype(np.float32)
    for file in files:
        with np.load(file) as saved:
            for name, array in weights.items():
                assert np.array_equal(saved[name], array)
    assert digits.accuracy(weights, *test) > 0.9


def worker_command(script, address, job, worker, workers, *options):
    place = [f"--server={address}", f"--job={job}", f"--worker={worker}", f"--workers={workers}"]
    return [f"{EXAMPLES}/{script}", *place, *options]


def assert_same_trained_weights(outputs):
    results = {re.search(r"accuracy (\S+) %, weights (\w+)", text).groups() for text in outputs}
    assert len(results) == 1, outputs
    accuracy, _ = results.pop()
    assert float(accuracy) > 85, outputs


@pytest.mark.slow
def test_flax_ends_with_the_same_weights_after_a_killed_worker(address, name):
    for package in ("flax", "optax"):
        if importlib.util.find_spec(package) is None:
            pytest.skip(f"needs {package}: pip install -r client/examples/flax-requirements.txt")
    command = [f"{EXAMPLES}/flax_worker.py", f"--server={address}"]
    with start([*command, f"--job={name}"]) as victim:
        try:
            assert any(line.startswith("step 10:") for line in victim.stdout)
        finally:
            victim.kill()
    commands = [[*command, f"--job={job}"] for job in (name, name, f"{name}-alone")]
    outputs = run_all(commands, seconds=180)  # each worker imports JAX and compiles
    assert "resumes from step" in outputs[0]
    assert not re.search("computed twice|different gradient|differs from", "".join(outputs)), (
        outputs
    )
    assert_same_trained_weights(outputs)


@pytest.mark.slow
@pytest.mark.parametrize("script", ["pytorch_loop.py", "pytorch_local_steps.py"])
def test_pytorch_ends_with_the_same_weights_after_a_killed_worker(address, name, script):
    pytest.importorskip("torch")

    def start_worker(job):
        variables = {"GRADFOLD_SERVER": address, "GRADFOLD_JOB": job, "OMP_NUM_THREADS": "1"}
        return start([f"{EXAMPLES}/{script}"], **variables)

    with start_worker(f"{name}-alone") as alone, start_worker(name) as victim:
        try:
            assert any(re.match(r"step [1-9]", line) for line in victim.stdout)
        finally:
            victim.kill()
        with start_worker(name) as successor:
            outputs = [worker.communicate(timeout=60 * SCALE)[0] for worker in (alone, successor)]
    assert not re.search("computed twice|different gradient|differs from", "".join(outputs))
    assert "is new" not in outputs[1]
    assert_same_trained_weights(outputs)


def test_a_straggler_makes_fewer_steps_and_ends_with_the_same_weights(address, client, name):
    rounds = 30
    outputs = run_all(
        worker_command("own_pace.py", address, name, worker, 2, f"--rounds={rounds}", pace)
        for worker, pace in enumerate(["--step-seconds=0.002", "--step-seconds=0.5"])
    )
    assert_same_trained_weights(outputs)
    fast, slow = (int(re.search(r"(\d+) steps", text)[1]) for text in outputs)
    assert 0 < slow < rounds < fast, outputs
    # No late push is lost: the rounds have the weight of all steps.
    last_round = client.describe(name).rounds[-1]
    if last_round.pushes:
        client.close_round(name, last_round.round)
    pulls = [client.pull(name, number) for number in range(client.describe(name).open_round)]
    assert sum(pull.weights["bias"] for pull in pulls) == fast + slow


def test_late_workers_finish_the_training_of_a_killed_worker(address, client, name):
    commands = [worker_command("own_pace.py", address, name, worker, 3) for worker in range(3)]
    deadline = time.monotonic() + 60 * SCALE
    with start(commands[0]) as victim:
        try:
            while name not in client.jobs() or client.describe(name).open_round < 3:
                assert time.monotonic() < deadline
                time.sleep(0.02)
        finally:
            victim.kill()
    outputs = run_all(commands[1:])
    [after_the_end] = run_all(commands[:1])
    assert "has finished already" in after_the_end and "accuracy" not in after_the_end
    assert_same_trained_weights(outputs)


def test_a_second_run_of_the_numpy_worker_says_that_it_trains_a_new_model(address, client, name):
    command = worker_command("numpy_worker.py", address, name, 0, 1, "--steps=50")
    [first], [second] = run_all([command]), run_all([command])
    note, result = second.splitlines(keepends=True)
    assert "has finished a run already" in note and result == first
    assert client.describe(name).open_round == 100
