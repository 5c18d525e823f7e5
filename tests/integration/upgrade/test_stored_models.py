"""Today's servers and workers finish the trainings of held weights that the releases have begun."""

import numpy as np
import pytest
from harness import BUILD
from recording import Build
from stored_jobs import unpack
from stored_models import EXPORT, KILLED_STEP, RECORDINGS, STEPS, command_for, servers_of

# Each start of PyTorch takes seconds, so CI has one such case.
SLOW = pytest.mark.exhaustive
CASES = [
    ("optimizers-1", "directory"),
    ("optimizers-1", "export"),
    ("optimizers-2", "directory"),
    ("optimizers-2", "export"),
    ("wrapped-2", "directory"),
    pytest.param("wrapped-2", "export", marks=SLOW),
    pytest.param("wrapped-1", "directory", marks=SLOW),
    pytest.param("wrapped-1", "export", marks=SLOW),
]


@pytest.mark.parametrize("name, source", CASES)
@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.name)
def test_a_model_ends_as_in_its_release(recording, name, source, tmp_path):
    uses_pytorch = name.startswith("wrapped")
    if uses_pytorch:
        pytest.importorskip("torch")
    unpack(recording, tmp_path)
    training = tmp_path / name
    with servers_of(Build(BUILD), training, training if source == "directory" else tmp_path) as run:
        if source == "export":
            run("gradfoldctl", "import", "model", EXPORT)
        run(*command_for(training, STEPS))
    with np.load(training / "result.npz") as result, np.load(training / "undisturbed.npz") as whole:
        assert result["first_step"] == KILLED_STEP
        # PyTorch's kernels differ between machines. A step moves an output by about 0.02.
        assert np.abs(result["values"] - whole["values"]).max() <= (1e-4 if uses_pytorch else 0)
