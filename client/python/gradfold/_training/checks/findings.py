"""Refuses a script for what its steps have shown, unless the job is older than that rule."""

from gradfold._client import environment
from gradfold._elastic import override
from gradfold._elastic.log import log_line
from gradfold._training.script import Script
from gradfold._util import env


class Findings:
    """The findings of one worker."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._is_strict = False
        self._steps = range(0)  # from this worker's first step to its current one
        self._logged: set[str] = set()

    def begin_step(self, step: int, is_strict: bool) -> None:
        """`is_strict` is False for a job of an earlier format, which gets only warnings."""
        self._is_strict = is_strict
        self._steps = range(self._steps.start if self._steps else step, step + 1)

    def report(self, reason: str, remedy: str) -> None:
        """Raises a Refusal, or logs a warning once.

        A restarted worker needs a few steps for the same finding, so the override may name any step
        that this worker has made.
        """
        accepted = environment.number(env.CONTINUE_ANYWAY)
        if self._is_strict and (accepted is None or accepted not in self._steps):
            advice = override.advice(self._steps.stop - 1)
            raise self._script.refusal(reason, f"{remedy}. {advice}")
        if reason not in self._logged:
            self._logged.add(reason)
            log_line(f"{reason}. {remedy}", is_warning=True)
