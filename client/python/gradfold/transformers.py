"""gradfold for the Trainer of the package `transformers`, also with PEFT."""

import importlib
import os
from typing import Any

from .accelerate import open_prepared
from .torch._loop import require_rounds

__all__ = ["GradfoldCallback"]

# A type checker gives the same result with and without the package.
_Callback: Any = importlib.import_module("transformers").TrainerCallback


class GradfoldCallback(_Callback):  # type: ignore[misc]
    """Lets the Trainers of several machines train one model with DiLoCo, for slow links. Each
    machine needs its own part of the data.

        trainer.add_callback(GradfoldCallback(trainer, sync_every=50, job="run-7"))

    options: those of gradfold.torch.DiLoCo. Without `sync_every`, TypeError is raised.

    A machine that is started again continues with the round of the others, without a checkpoint.
    train() raises ValueError if the machines plan different numbers of steps.
    """

    def __init__(self, trainer: Any, **options: Any):
        require_rounds(options, "gradfold.transformers.resume(trainer)")
        if not hasattr(trainer, "_run_epoch"):
            raise TypeError("cannot skip steps in this Trainer: pip install --upgrade transformers")
        if trainer.args.auto_find_batch_size:
            raise ValueError("cannot use auto_find_batch_size: one machine would begin anew alone")
        if trainer.args.load_best_model_at_end:
            raise ValueError("cannot use load_best_model_at_end with sync_every: each machine "
                             "would end with another model")
        self._trainer, self._options = trainer, options

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer = self._trainer
        self._loop = open_prepared(trainer.accelerator, trainer.optimizer, trainer.model_wrapped,
                                   [trainer.lr_scheduler], state.global_step, state.max_steps,
                                   self._options)
        self._first = state.global_step = self._loop.step
        trainer._initial_global_step = trainer._globalstep_last_logged = self._first
        # Callbacks cannot skip batches.
        self._plain = trainer._run_epoch, trainer.get_batch_samples
        trainer._run_epoch, trainer.get_batch_samples = self._run_epoch, self._begin_step

    def _run_epoch(self, **arguments: Any) -> None:
        """Runs an epoch as if the Trainer had loaded a checkpoint of the first step."""
        trainer = self._trainer
        epochs, steps = divmod(self._first, arguments["num_update_steps_per_epoch"])
        if self._first > 0:
            arguments.update(
                resume_from_checkpoint=os.devnull,  # random numbers depend on the step alone
                steps_trained_in_current_epoch=steps * trainer.args.gradient_accumulation_steps,
                epochs_trained=epochs)
        try:
            if arguments["epoch"] >= epochs and not self._loop.done:
                self._plain[0](**arguments)
            trainer.control.should_training_stop |= self._loop.done
        except BaseException:
            self._close(complete=False)
            raise
        if trainer.control.should_training_stop:  # before the Trainer loads its best model
            self._close(complete=True)

    def _begin_step(self, *arguments: Any) -> Any:
        """Reads the batches of a step."""
        batches, tokens = self._plain[1](*arguments)
        if batches:
            self._loop.begin_step()
        elif 0 < self._first == self._loop.step:
            raise RuntimeError(f"cannot skip the batches of {self._first} steps: give the data set "
                               "a length, or let it repeat itself")
        return batches, tokens

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._loop.end_step()
        if self._loop.done:
            control.should_training_stop = True
            control.should_save |= args.save_strategy == "steps"

    def on_log(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        if "loss" in more["logs"]:
            self._loop.log(loss=more["logs"]["loss"])

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self._close(complete=True)

    def _close(self, complete: bool) -> None:
        self._trainer._run_epoch, self._trainer.get_batch_samples = self._plain
        self._loop.close(complete)
