# Tests checks/__init__.py, checks/guard.py, trials.py, script.py, outside_arrays.py, origin.py,
# extra_state.py, samples.py, sketches.py, batch_norm.py, loss_scale.py, _training/weights.py,
# _trainer/checks.py, findings.py, forgotten_averages.py, forgotten_schedulers.py,
# callers.py, survey.py, optimizer_numbers.py, _trainer/accumulation.py, accelerate_backward.py.
"""Steps and the Trainer follow one set of rules. The script without gradfold is the oracle.

Tests client/python/gradfold/_training. A new check there needs a row in situations.py, and a line
in MUTATIONS.
"""

import re

import forkserver
import pytest
from server import SCALE

torch = pytest.importorskip("torch")
situation_loops = pytest.importorskip("situation_loops")

from situations import NO_STEPS, NO_TRAINER, RIGHT, SAME_BITS, SITUATIONS, Outcome  # noqa: E402

USUAL_WARNINGS = re.compile("has left job|only saved copy")
ROUNDING = 1e-4


class Refused(Exception):
    pass


class Runs:
    """Runs one situation in one loop, and collects gradfold's warnings."""

    def __init__(self, folder, address, loop, name, mutation):
        self._folder, self._address = folder, address
        self._arguments = loop, name, mutation
        self.warnings = []

    def run(self, job, role):
        folder = self._folder / f"{job}-{role}"
        folder.mkdir()
        process = forkserver.fork(
            situation_loops.work, folder, self._address, job, role, *self._arguments
        )
        process.join(60 * SCALE)
        process.kill()
        log = (folder / "log").read_text()
        assert process.exitcode == 0, log
        lines = [line for line in log.splitlines() if "gradfold: warning" in line]
        self.warnings += [line for line in lines if not USUAL_WARNINGS.search(line)]
        result = torch.load(folder / "result")
        if isinstance(result, str):
            raise Refused(result)
        return result


def outcome_of(runs, job):
    try:
        undisturbed = runs.run(f"{job}-undisturbed", "alone")
        if runs.warnings:  # a user must learn it without a failure
            return Outcome("warned", "\n".join(runs.warnings))
        runs.run(job, "first")
        continued = runs.run(job, "successor")
    except Refused as error:
        return Outcome("refused", str(error))
    if runs.warnings:
        return Outcome("warned after a restart", "\n".join(runs.warnings))
    if not torch.equal(continued, undisturbed):
        return Outcome("wrong after a restart")
    is_like_plain = (undisturbed - runs.run(None, "alone")).abs().max() < ROUNDING
    return RIGHT if is_like_plain else SAME_BITS


def meets(outcome, expected):
    has_one_message = len(outcome.pattern.splitlines()) <= 1
    is_named = re.search(expected.pattern, outcome.pattern) is not None
    return outcome.kind == expected.kind and is_named and has_one_message


@pytest.mark.parametrize(
    "situation, loop",
    [
        (situation, loop)
        for situation, (_, outcomes) in SITUATIONS.items()
        for loop in situation_loops.LOOPS
        if outcomes[loop] not in (NO_STEPS, NO_TRAINER)
    ],
)
@pytest.mark.sampled
def test_a_script_is_trained_rightly_or_told_what_is_wrong(
    tmp_path, address, name, situation, loop
):
    if situation == "opacus":
        pytest.importorskip("opacus")
    if situation.startswith("peft_"):
        pytest.importorskip("peft")
    outcome = outcome_of(Runs(tmp_path, address, loop, situation, None), name)
    assert meets(outcome, SITUATIONS[situation][1][loop]), outcome


BOTH = ("steps", "trainer")
GUARD, OUTSIDE = "_training.checks.guard", "_training.checks.outside_arrays.OutsideArrays"
# A function, what replaces it, a situation that must notice that, and in which loops.
MUTATIONS = [
    ("_training.checks.guard.check_optimizers", "nothing", "sparse_adam", BOTH),
    (
        "_training.checks.guard.check_trained_weights",
        "nothing",
        "temperature_outside_of_the_model",
        BOTH,
    ),
    ("_training.checks.Checks.end_step", "nothing", "average_updated_after_each_step", ["steps"]),
    (f"{GUARD}._check_is_repeated", "nothing", "counter_in_the_forward_pass", BOTH),
    (f"{GUARD}._check_model_is_unchanged", "nothing", "saved_counter_of_calls", BOTH),
    (f"{GUARD}._try_batch_norm", "no trial", "batch_norm_with_its_own_rate", BOTH),
    (
        "_training.checks.Checks.note_batch_without_gradient",
        "nothing",
        "batch_dropped_without_a_gradient",
        ["trainer"],
    ),
    (f"{OUTSIDE}.find_changes", "nothing", "frozen_average_that_no_batch_reads", BOTH),
    (f"{OUTSIDE}._find_history", "no trial", "average_updated_after_each_step", BOTH),
    (f"{OUTSIDE}.begin_batches", "nothing", "array_set_from_the_step_number", ["steps"]),
    (
        "_training.checks.extra_state.ExtraState.check",
        "nothing",
        "layer_saves_its_calibration",
        BOTH,
    ),
    (
        "_training.checks.origin.Origin._compare_frozen_weights",
        "nothing",
        "successor_has_other_frozen_weights",
        BOTH,
    ),
    (
        "_training.checks.origin.Origin._compare_survey",
        "nothing",
        "successor_scales_its_images_differently",
        BOTH,
    ),
    (
        "_training.checks.origin.Origin._compare_trained_weights",
        "nothing",
        "successor_draws_other_trained_weights",
        ["trainer"],
    ),
    (
        "_training.data.index_reader._SeededBatches._has_replaced",
        "false",
        "transform_replaces_its_generator",
        ["steps"],
    ),
    (
        "_training.checks.forgotten_averages.Averages.check",
        "nothing",
        "forgotten_average",
        ["steps"],
    ),
    (
        "_training.checks.forgotten_schedulers.Schedulers.check",
        "nothing",
        "forgotten_scheduler",
        ["steps"],
    ),
    ("_training.batch_norm.Statistics.end_step", "nothing", "batch_norm", BOTH),
    (
        "_training.checks.accelerate_backward.Divisor._is_undivided",
        "false",
        "accelerate_gets_an_undivided_mean",
        ["steps"],
    ),
    (
        "_trainer.accumulation.AccumulationCheck._compare",
        "nothing",
        "gradient_scaled_through_its_data",
        ["trainer"],
    ),
    (
        "_trainer.accumulation._version_of",
        "nothing",
        "gradient_clipped_in_one_later_step",
        ["trainer"],
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "function, stub, situation, loop",
    [(*mutation, loop) for *mutation, loops in MUTATIONS for loop in loops],
)
def test_the_table_notices_a_disabled_check(
    tmp_path, address, name, function, stub, situation, loop
):
    outcome = outcome_of(Runs(tmp_path, address, loop, situation, (function, stub)), name)
    assert not meets(outcome, SITUATIONS[situation][1][loop])
