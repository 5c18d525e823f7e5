# Tests checks/used_data.py.
"""Two workers whose data differ only in one step, which no survey or checkpoint can see."""

import os
import time

import forkserver
import pytest
from server import SCALE

import gradfold

torch = pytest.importorskip("torch")
situation_loops = pytest.importorskip("situation_loops")

import situations  # noqa: E402

STALE_STEP = 5  # no periodic check repeats a micro-batch of it


class Stream(torch.utils.data.IterableDataset):
    """Of a stream, each worker reads all batches."""

    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)

    def __len__(self):
        return len(self.rows)


def work(folder, address, job, loop, role):
    """Of the workers "sound" and "stale", one may be "fast", and compute the stale step alone."""
    os.environ |= {"GRADFOLD_SERVER": address, "GRADFOLD_CHECKPOINT_EVERY": "100"}
    if "accepts" in role:
        os.environ["GRADFOLD_CONTINUE_ANYWAY"] = str(STALE_STEP)
    torch.set_num_threads(1)
    script = situations.new_script(is_successor=False)
    rows, row = script.rows, script.rows[-1]

    def meet(name):
        (folder / f"{role}.{name}").touch()
        while "alone" not in role and len(list(folder.glob(f"*.{name}"))) < 2:
            time.sleep(0.01)

    def after_update(step):
        is_stale = "stale" in role and step + 1 == STALE_STEP
        rows[-1] = row | {"labels": (row["labels"] + is_stale) % 3}
        if step == 2:
            meet("joined")
        if step + 1 == STALE_STEP + ("fast" in role):
            meet("before")
        if step == STALE_STEP:
            meet("after")

    script.rows, script.after_update = Stream(rows), after_update
    try:
        situation_loops.LOOPS[loop](script, job, False, str(folder / role))
        result = torch.cat([weight.detach().flatten() for weight in script.model.parameters()])
    except TypeError as error:
        result = str(error)
    torch.save(result, folder / f"{role}.result")
    for name in "before", "after":
        (folder / f"{role}.{name}").touch()


@pytest.fixture(params=situation_loops.LOOPS)
def run(request, tmp_path, address):
    def run_together(job, *roles):
        folder = tmp_path / job
        folder.mkdir()
        workers = [
            forkserver.fork(work, folder, address, job, request.param, role) for role in roles
        ]
        for worker in workers:
            worker.join(60 * SCALE)
            worker.kill()
        assert [worker.exitcode for worker in workers] == [0] * len(roles)
        return [torch.load(folder / f"{role}.result") for role in roles]

    return run_together


def is_refusal(result):
    words = "from different data", f"GRADFOLD_CONTINUE_ANYWAY={STALE_STEP}"
    return isinstance(result, str) and all(word in result for word in words)


def test_a_worker_refuses_a_step_from_other_data_and_the_job_goes_on(run, name):
    sound, stale = run(name, "sound fast", "stale")
    assert is_refusal(stale)
    assert torch.equal(sound, *run(f"{name}-alone", "sound alone"))


def test_the_override_accepts_the_step_as_the_job_has_made_it(run, name):
    assert torch.equal(*run(name, "sound fast", "stale accepts"))


def test_no_worker_gets_a_model_from_the_data_of_another(run, name):
    results = run(name, "sound", "stale")
    assert any(map(is_refusal, results))
    for role, result in zip(("sound", "stale"), results, strict=True):
        assert is_refusal(result) or torch.equal(result, *run(f"{name}-{role}", f"{role} alone"))


def work_with_fault(folder, address, job, loop, role):
    """The worker "first" leaves early. One that "drops" leaves no gradients."""
    os.environ["GRADFOLD_SERVER"] = address
    torch.set_num_threads(1)
    script = situations.new_script(is_successor=role != "first")
    script.drops = lambda batch: "drops" in role
    try:
        situation_loops.LOOPS[loop](script, job, role == "first", str(folder / role))
    except gradfold.AlreadyExists as error:
        (folder / "refusal").write_text(str(error))
    except SystemExit:
        assert role == "first"


def test_the_checksum_does_not_count_as_the_gradient_of_a_dropped_batch(tmp_path, address, name):
    for role in "first", "drops":
        worker = forkserver.fork(work_with_fault, tmp_path, address, name, "steps", role)
        worker.join(60 * SCALE)
        worker.kill()
        assert worker.exitcode == 0
    assert "this worker skips micro-batch" in (tmp_path / "refusal").read_text()
