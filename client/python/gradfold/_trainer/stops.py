"""Decides whether a callback's stop ends the job, or only this worker.

An end of the job cannot be undone. So only a callback whose `state()` all workers share can make
one, as EarlyStoppingCallback does. Any other stop may come from a timer or signal, and is private.
That also holds if all workers make it in one step, because a zone takes its machines together.
The stop of an epoch changes the data of all workers, so it follows the same rule.
"""

import copy
from typing import Any

from transformers.trainer_callback import DefaultFlowCallback, ExportableState

# The job's step is completed first, because other workers may have its gradients already.
_WITHIN_STEP = (
    *("on_epoch_begin", "on_step_begin", "on_substep_end"),
    *("on_pre_optimizer_step", "on_optimizer_step"),
)


class Stops:
    """Calls the callbacks one by one, to see which of them stops the training.

    Attributes:
        shared: Who has ended the job, or None.
        private: Who has ended this worker, or None. The Trainer does not see that stop.
    """

    def __init__(self, handler: Any) -> None:
        self._handler = handler
        self.shared: str | None = None
        self.private: str | None = None
        self._is_planned_end = self._ends_epoch = False

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        single = copy.copy(self._handler)
        if control.should_training_stop and not (self.shared or self._is_planned_end):
            self.private = self.private or "the script"
        self._ends_epoch &= event != "on_epoch_begin"
        for callback in self._handler.callbacks:
            control.should_epoch_stop = was_ending_epoch = self._ends_epoch
            single.callbacks = [callback]
            control.should_training_stop = was_stopping = bool(self.shared or self._is_planned_end)
            control = type(single).call_event(single, event, args, state, control, **kwargs)
            if control.should_training_stop and not was_stopping:
                self._note(callback, event)
            if control.should_epoch_stop and not was_ending_epoch:
                self._note_epoch_stop(callback, event)
        control.should_epoch_stop = self._ends_epoch and event not in _WITHIN_STEP
        is_ending = self._is_planned_end or (self.shared and event not in _WITHIN_STEP)
        control.should_training_stop = bool(is_ending)
        return control

    def _note_epoch_stop(self, callback: Any, event: str) -> None:
        if isinstance(callback, ExportableState):
            self._ends_epoch = True
        elif not self._ends_epoch:  # a nested event may have set the flag
            self._note(callback, event)

    def _note(self, callback: Any, event: str) -> None:
        name = f"{type(callback).__name__}.{event}()"
        if type(callback) is DefaultFlowCallback:
            self._is_planned_end = True
        elif isinstance(callback, ExportableState):
            self.shared = self.shared or name
        else:
            self.private = self.private or name
