"""The training scripts of scripts.py survive failures in each mode, on two machines.

With DDP and FSDP2, the result is bitwise identical to that of gloo without gradfold. A restart of
DiLoCo changes bits. There, all ranks must end with equal weights, near those of an undisturbed run.
"""

import contextlib
import dataclasses
import functools
import os
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

import stores  # noqa: E402
from machines import die, weights_of  # noqa: E402
from scripts import SCRIPTS, Accumulation, Buffers, MasterWeights, Overflow, RandomNumbers, Script  # noqa: E402
from server import wait_until  # noqa: E402
from starts import start  # noqa: E402

from gradfold._checkpoint.storage.archive import Archive, ArchiveWriter, DamagedArchive  # noqa: E402
from gradfold._checkpoint.storage.local_store import ArchiveSet, LocalStore  # noqa: E402
from gradfold.torch import steps  # noqa: E402

STEPS = 12
CHECKPOINT_EVERY = 4
SYNC_EVERY = 3
# A restart of DiLoCo may move the result by this part of the distance that the training covers.
DILOCO_TOLERANCE = 0.25


@dataclasses.dataclass(frozen=True)
class Failure:
    """The moments at which rank 0 is killed, and the first step of the last attempt."""

    moments: tuple[str, ...] = ()
    resumed_step: int = 0


FAILURES = {
    "killed_twice": Failure(("step 5", "step 10"), 8),
    "killed_while_saving": Failure(("checkpoint 8",), 8),
    "killed_after_the_loop": Failure(("end",), STEPS - 1),
}


@dataclasses.dataclass
class Result:
    """What one rank has at the end of the last attempt."""

    steps: list[int]
    initial_parameters: np.ndarray
    parameters: np.ndarray
    model_state: np.ndarray
    learning_rates: list[float]
    next_batch: list[list[float]]


def newest_step(store: LocalStore) -> int:
    """A file is committed only when all ranks have written theirs."""
    archives = ArchiveSet()
    store.scan(0, archives)
    for path in store.directory.glob("uncommitted/*/*"):
        with contextlib.suppress(DamagedArchive, OSError):  # it is being written
            archives.archives[path] = Archive(path)
    return max((manifest.step for manifest in archives.manifests), default=0)


def train(again: bool, script_class: type[Script], mode: str, failure: Failure) -> Result:
    def reach(moment: str) -> None:
        marker = Path(moment)  # all attempts have one working directory
        if script.rank == 0 and moment in failure.moments and not marker.exists():
            marker.touch()
            die()

    def finish(writer: ArchiveWriter) -> None:
        """Tears the snapshot of rank 0, when rank 1 has its own."""
        if script.rank == 0 and made_steps:
            other = stores.directory(os.environ["GRADFOLD_JOB"], 1)
            store = LocalStore(other, snapshots=[other / "snapshot0"])
            wait_until(lambda: newest_step(store) > made_steps[-1], "the other checkpoint")
            reach(f"checkpoint {made_steps[-1] + 1}")
        original_finish(writer)

    original_finish, ArchiveWriter.finish = ArchiveWriter.finish, finish
    if mode == "diloco":
        os.environ["GRADFOLD_SYNC_EVERY"] = str(SYNC_EVERY)
    torch.distributed.init_process_group("gloo")
    script = script_class(mode)
    trained = torch.nn.ParameterList(p for p in script.module.parameters() if p.requires_grad)
    initial_parameters = weights_of(trained)
    stateful = [script.model, *script.optimizers, *script.stateful]
    made_steps = []
    for step in steps(STEPS, *stateful, every=CHECKPOINT_EVERY):
        script.step(step)
        made_steps.append(step)
        reach(f"step {step}")
    reach("end")
    return Result(
        steps=made_steps,
        initial_parameters=initial_parameters,
        parameters=weights_of(trained),
        model_state=weights_of(script.model),
        learning_rates=[group["lr"] for opt in script.optimizers for group in opt.param_groups],
        next_batch=script.batch().tolist(),
    )


@functools.cache
def undisturbed(address: str, script: type[Script], mode: str) -> list[Result]:
    job = f"undisturbed-{script.__name__}" if mode == "diloco" else None
    return start(address, job, 2, train, script_class=script, mode=mode, failure=Failure()).results


def cases():
    """All scripts are killed twice. The other failures depend little on the script."""
    for script in SCRIPTS:
        for mode in script.modes:
            for name, failure in FAILURES.items():
                if name != "killed_twice" and script not in (RandomNumbers, Buffers, MasterWeights):
                    continue
                marks = []
                if script is Buffers and mode != "ddp":
                    marks.append(pytest.mark.slow)
                elif script is not Buffers:
                    is_quick = mode == "ddp" and script.__name__ != "Compiled"
                    marks.append(pytest.mark.slow if is_quick else pytest.mark.exhaustive)
                title = f"{script.__name__}-{name}-{mode}"
                yield pytest.param(script, failure, mode, id=title, marks=marks)


@pytest.mark.parametrize("script, failure, mode", list(cases()))
def test_training_resumes(address, name, script, failure, mode):
    expected_results = undisturbed(address, script, mode)
    run = start(address, name, 2, train, script_class=script, mode=mode, failure=failure)
    resumed_step = failure.resumed_step
    if script is Accumulation or (script is Overflow and mode != "diloco"):
        resumed_step += 1  # no optimizer makes a step in step 7, so the checkpoint waits
    for result, expected in zip(run.results, expected_results, strict=True):
        assert result.steps == list(range(resumed_step, STEPS)), run.said
        assert "differs" not in run.said and "has reset" not in run.said
        assert result.learning_rates == expected.learning_rates
        assert result.next_batch == expected.next_batch
        assert np.array_equal(result.parameters, run.results[0].parameters)
        if mode != "diloco":
            np.testing.assert_array_equal(result.model_state, expected.model_state)
        else:
            distance = np.linalg.norm(expected.parameters - expected.initial_parameters)
            error = np.linalg.norm(result.parameters - expected.parameters)
            assert error / distance < DILOCO_TOLERANCE
