"""Refuses a training script that would give wrong results with elastic workers.

A worker that joins has only the state and the data. So a gradient may depend on nothing else, and
an update may change nothing else. A loop uses only `Checks`, and keeps an `Origin` in its state.

docs/checks.md states the rules for users, and tests/python/training/situations.py has a row for
each. The C library adds its own checks: see client/elastic/state/determinism.h and comparison.h.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch

from gradfold._elastic.log import log_line
from gradfold._training import optimizer_numbers
from gradfold._training.batch_norm import Statistics
from gradfold._training.checks import accelerate_backward, callers, guard, used_data
from gradfold._training.checks.extra_state import ExtraState
from gradfold._training.checks.findings import Findings
from gradfold._training.checks.forgotten_averages import Averages
from gradfold._training.checks.forgotten_schedulers import Schedulers
from gradfold._training.checks.origin import Origin
from gradfold._training.checks.outside_arrays import OutsideArrays
from gradfold._training.data.survey import Survey
from gradfold._training.script import Script
from gradfold._training.sketches import Sketch
from gradfold._training.trials import Trial
from gradfold._training.weights import TrainedWeights

_EARLY_STEPS = 3  # a check follows each of these. With a warm-up, the first update changes nothing
_CHECK_EVERY = 4  # steps
_VARIABLES_EVERY = 256  # steps. Before that, they are searched after the steps 4, 8, 16, ...


class Checks:
    """All checks of one worker, in the order in which a loop calls them. Each may raise.

    The constructor refuses setups that cannot work.

    Args:
        accumulation: The number of batches in a step.
        makes_trials: False omits the checks that compute batches or search the script's variables.

    Attributes:
        steps_made: The number of steps that this worker has ended.
        has_second_epoch: A script's own loop will train for more than one epoch.
    """

    def __init__(
        self,
        script: Script,
        weights: TrainedWeights,
        origin: Origin,
        accumulation: int,
        makes_trials: bool = True,
    ) -> None:
        guard.check_optimizers(script)
        guard.check_trained_weights(script, weights)
        self._script, self._weights, self._origin = script, weights, origin
        self._makes_trials = makes_trials
        self._findings = Findings(script)
        self._outside: OutsideArrays | None = None  # None: watch() has not been called
        self._extra_state: ExtraState | None = None  # None: the first batches have not ended
        self._divisor = accelerate_backward.Divisor(accumulation, self._findings)
        self._averages = Averages(script, self._findings)
        self._schedulers = Schedulers(script, self._findings)
        self._step = -1  # of the job
        self._searches = 0  # for changes outside of the state
        self._was_training = self._has_logged_drop = False
        self.steps_made, self.has_second_epoch = 0, False

    def report(self, reason: str, remedy: str) -> None:
        """Refuses the script for a mistake that the caller has found, unless the user overrides."""
        self._findings.report(reason, remedy)

    def close(self) -> None:
        self._schedulers.close()

    # -- Before a worker's first step --------------------------------------------------------------

    def describe_start(self, first_floats: Sketch, survey: Survey) -> None:
        """Notes what must be equal for all workers. Call it before the worker joins."""
        self._origin.add_frozen_weights(self._script)
        self._origin.add_data(first_floats, survey)
        if self._script.has_own_loop:  # a Trainer's settings contain these numbers
            self._origin.add_optimizers(optimizer_numbers.describe(self._script.optimizers))

    def compare_start(self, step: int) -> None:
        """Call it when the worker has joined a job, which is at that step."""
        self._origin.compare(step, may_read=True)

    def watch(self, statistics: Statistics) -> None:
        """Samples the script's arrays. Call it right before the worker's first batch."""
        self._statistics, self._outside = statistics, OutsideArrays(self._script, statistics)

    def try_first_batches(self, batches: int) -> Trial[None]:
        """`batches` is the number of batches that the loop can compute."""
        assert self._outside is not None
        if self._makes_trials:
            yield from guard.try_first_batches(self._script, self._statistics, batches)
        self._outside.find_scratch()
        self._extra_state = ExtraState(self._script, self._findings)

    # -- In each step ------------------------------------------------------------------------------

    def begin_step(self, step: int) -> None:
        self._origin.compare(step, may_read=self._step < 0)
        self._step = step
        self._findings.begin_step(step, self._origin.is_strict)
        if self.steps_made == 0:
            self._check_variables()
        if self._script.has_own_loop and self._makes_trials and self._outside is not None:
            self._outside.begin_step()

    def note_batch_without_gradient(self, step: int) -> None:
        """A script's own loop may skip batches on purpose, but a Trainer hides that it does."""
        if self._has_logged_drop:
            return
        self._has_logged_drop = True
        log_line(
            f"a batch of step {step} has left no gradient, so it is missing from the training. If "
            "the script has caught an error, for example because this GPU is out of memory, let "
            "it fail instead: the other workers then compute the batch. Further such batches are "
            "not logged",
            is_warning=not self._script.has_own_loop,
        )

    def compare_data(
        self, sums: Mapping[str, Any], checksums: Sequence[int], shares: Sequence[range]
    ) -> None:
        """Call it with the step's sums and the checksums of its batches, before the update."""
        # A worker whose different data was accepted may replay steps of the earlier data.
        if self._origin.other_data_at is None:
            used_data.compare(sums, checksums, shares, self._findings)

    def end_step(self, accepts_changes: bool = False) -> None:
        """Calls `check_updates()` after a worker's first steps, and then after every fourth."""
        self.steps_made += 1
        is_due = self.steps_made <= _EARLY_STEPS or self.steps_made % _CHECK_EVERY == 0
        if is_due or accepts_changes:
            self.check_updates(accepts_changes)
        elif self._script.has_own_loop:
            guard.check_trained_weights(self._script, self._weights)
        self._check_variables()

    def check_updates(self, accepts_changes: bool) -> None:
        """Looks for changes outside of the state, which `try_changes()` then judges.

        Args:
            accepts_changes: They come from an evaluation, or from a step that the worker has lost.
        """
        guard.check_trained_weights(self._script, self._weights)
        if self._outside is None:
            return
        if accepts_changes:
            self._outside.accept_changes()
            return
        self._outside.find_changes()
        self._searches += 1
        # The state_dict() of a quantized model is slow, so only the searches 1, 2, 4, ... read it.
        if self._extra_state is not None and self._searches.bit_count() == 1:
            self._extra_state.check()

    def try_changes(self, is_last: bool = False) -> Trial[None]:
        """Call it before the next step's first batch. It usually computes nothing."""
        if self._outside is not None and self._makes_trials:
            if self._script.has_own_loop:
                self._outside.begin_batches(self._step)
            yield from self._outside.try_changes(is_last)

    # -- Only for a script with its own loop -------------------------------------------------------

    def _check_variables(self) -> None:
        """Looks through the script's variables for what is missing from `state`."""
        if not (self._script.has_own_loop and self._makes_trials and self._origin.is_strict):
            return
        steps = self.steps_made
        if steps <= _EARLY_STEPS or steps.bit_count() == 1 or steps % _VARIABLES_EVERY == 0:
            variables, model = callers.variables(), self._script.model
            skipped = [model, *model.parameters(), *self._script.state()]
            objects = list(callers.search(variables, skipped))
            self._averages.watch(variables, objects)
            self._schedulers.watch(objects)
        self._averages.check()
        self._schedulers.check()
        if steps == 1 and self.has_second_epoch:
            self._schedulers.check_source()

    def begin_batches(self) -> None:
        if self._weights.has_gradients():
            raise RuntimeError(
                f"cannot make step {self._step}: backward() was called before steps.batches(), so "
                "those gradients would be lost. Call it inside that loop, or after it"
            )
        if self._was_training and not self._script.model.training:
            log_line(
                f"the model is in evaluation mode in step {self._step}. If that is left over from "
                "an evaluation, call model.train() at the beginning of each step",
                is_warning=True,
            )
        self._was_training = self._script.model.training

    @contextlib.contextmanager
    def watching_batch(self) -> Iterator[None]:
        with guard.refusing_updates(self._script), self._divisor.watching():
            yield

    def check_own_backward(
        self, loss: torch.Tensor | float | None, count_batches: Callable[[], int]
    ) -> None:
        """Call it after a batch that has got its gradients without `Steps.backward()`."""
        self._divisor.check(loss, count_batches)
