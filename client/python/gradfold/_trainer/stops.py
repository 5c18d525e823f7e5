"""Decides whether a callback's stop ends the job, or only this worker.

An end of the job cannot be undone. So only a callback whose `state()` all workers share can make
one, as EarlyStoppingCallback does. Any other stop may come from a timer or signal, and is private.
That also holds if all workers make it in one step, because a zone takes its machines together.
The stop of an epoch changes the data of all workers, so it follows the same rule.
"""

from collections.abc import Callable, Iterator
from typing import Any

from transformers.trainer_callback import DefaultFlowCallback, ExportableState

# The job's step is completed first, because other workers may have its gradients already.
_WITHIN_STEP = (
    *("on_epoch_begin", "on_step_begin", "on_substep_end"),
    *("on_pre_optimizer_step", "on_optimizer_step"),
)


class _CallbackList(list[Any]):
    """Stands for the handler's list in one call of `call_event`, and controls the loop over it."""

    def __init__(self, callbacks: list[Any], iterator: Iterator[Any]) -> None:
        super().__init__(callbacks)
        self._iterator = iterator

    def __iter__(self) -> Iterator[Any]:
        return self._iterator


class Stops:
    """Looks at the flags after each callback, to see which of them stops the training.

    Attributes:
        shared: Who has ended the job, or None.
        private: Who has ended this worker, or None. The Trainer does not see that stop.
        after_callback: Gets the event, the callback and the control after each callback.
    """

    def __init__(self, handler: Any) -> None:
        self._handler = handler
        self._call_original = handler.call_event  # a library may have replaced it, as SetFit does
        self.shared: str | None = None
        self.private: str | None = None
        self.after_callback: Callable[[str, Any, Any], None] = lambda *_: None
        self._is_planned_end = self._ends_epoch = self._is_in_epoch = False
        self._caller: tuple[Any, str] = None, "the script"  # a callback may cause further events

    def call_event(self, event: str, args: Any, state: Any, control: Any, **kwargs: Any) -> Any:
        handler, outer = self._handler, self._caller
        if event in ("on_epoch_begin", "on_epoch_end"):
            self._is_in_epoch, self._ends_epoch = event == "on_epoch_begin", False
        self._take_flags(control)
        if outer[0] is not None:  # what a callback has done before it causes this event is its own
            self.after_callback(event, outer[0], control)
        callbacks = handler.callbacks
        handler.callbacks = _CallbackList(callbacks, self._each(callbacks, event, control))
        try:
            control = self._call_original(event, args, state, control, **kwargs)
        finally:
            handler.callbacks, self._caller = callbacks, outer
        if event in _WITHIN_STEP:
            self.hold_back(control)
        else:
            self._take_flags(control)
        return control

    def hold_back(self, control: Any) -> None:
        """Notes new stops, but lets the Trainer complete the job's step."""
        self._take_flags(control)
        control.should_training_stop = control.should_epoch_stop = False

    def _each(self, callbacks: list[Any], event: str, control: Any) -> Iterator[Any]:
        self._handler.callbacks = callbacks  # a callback may add another one, or cause an event
        for callback in callbacks:
            self._caller = callback, f"{type(callback).__name__}.{event}()"
            yield callback
            self._take_flags(control)
            self.after_callback(event, callback, control)

    def _take_flags(self, control: Any) -> None:
        """Notes new stops as those of the caller, and leaves only the shared ones set."""
        callback, name = self._caller
        stops = control.should_training_stop and not (self.shared or self._is_planned_end)
        stops_epoch = control.should_epoch_stop and self._is_in_epoch and not self._ends_epoch
        if type(callback) is DefaultFlowCallback:
            self._is_planned_end |= bool(stops)
        elif isinstance(callback, ExportableState):
            self.shared = name if stops else self.shared
            self._ends_epoch |= bool(stops_epoch)
        elif stops or stops_epoch:
            self.private = self.private or name
        control.should_training_stop = bool(self.shared or self._is_planned_end)
        control.should_epoch_stop = self._ends_epoch
