"""Looks through the variables of a script with its own loop for what is missing from `state`."""

from gradfold._training import callers
from gradfold._training.findings import Findings
from gradfold._training.forgotten_averages import Averages
from gradfold._training.forgotten_schedulers import Schedulers
from gradfold._training.script import Script

_EARLY_STEPS, _SEARCH_EVERY = 4, 256  # between them, a search follows the steps 8, 16, 32, ...


class ForgottenObjects:
    """The checks of one worker."""

    def __init__(self, script: Script, findings: Findings) -> None:
        self._script = script
        self._averages, self._schedulers = Averages(script, findings), Schedulers(script, findings)

    def check(self, steps_made: int, has_second_epoch: bool) -> None:
        """Call it before this worker's first step, and after each."""
        is_early = steps_made <= _EARLY_STEPS or steps_made.bit_count() == 1
        if is_early or steps_made % _SEARCH_EVERY == 0:
            variables, model = callers.variables(), self._script.model
            skipped = [model, *model.parameters(), *self._script.state()]
            found = list(callers.search(variables, skipped))
            self._averages.watch(variables, found)
            self._schedulers.watch(found)
        self._averages.check()
        self._schedulers.check()
        if steps_made == 1 and has_second_epoch:
            self._schedulers.check_source()

    def close(self) -> None:
        self._schedulers.close()
