# Tests upgrade/format_0.py.
"""Today's workers finish the jobs of Steps and of a Trainer that the releases have begun."""

import json
import os
import runpy

import numpy as np
import pytest
from forkserver import fork
from server import SCALE
from stored_jobs import SOURCES, describe_machine, offered, weights_of

import gradfold

pytest.importorskip("torch", minversion="2.9")
pytest.importorskip("transformers")
pytest.importorskip("peft")

# Other kernels move a weight by far less. A step moves it by about 0.01, the learning rate.
TOLERANCE = 0.002


def continue_job(folder, kind, variables):
    os.chdir(folder)
    os.environ.update(variables)
    runpy.run_path("jobs.py")["main"](kind)


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("kind", ["steps", "text", "images", "local"])
@pytest.mark.sampled
def test_a_training_ends_as_in_its_release(stored, kind, source):
    with offered(stored, kind, source) as variables:
        worker = fork(continue_job, stored, kind, variables)
        worker.join(120 * SCALE)
        worker.kill()
    assert worker.exitcode == 0
    weights, undisturbed = weights_of(stored, kind)
    assert np.sqrt(np.mean((weights - undisturbed) ** 2)) < TOLERANCE
    if json.loads((stored / "machine.json").read_text("ascii")) == describe_machine():
        assert weights.tobytes() == undisturbed.tobytes()


def continue_with_negated_data(folder, variables):
    script = folder / "jobs.py"
    script.write_text(script.read_text().replace("fractions(50,", "-fractions(50,"))
    with pytest.raises(gradfold.AlreadyExists, match="has read different data"):
        continue_job(folder, "steps", variables)


def test_different_data_with_the_same_norm_are_refused(stored):
    with offered(stored, "steps", "directory") as variables:
        worker = fork(continue_with_negated_data, stored, variables)
        worker.join(120 * SCALE)
        worker.kill()
    assert worker.exitcode == 0
