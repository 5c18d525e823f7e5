"""gradfold for the Trainer of the package `transformers`, also with PEFT."""

import importlib
import os
from collections.abc import Mapping
from typing import Any

from gradfold._checkpoint.manager import CheckpointManager, check_interval, is_launched
from gradfold._checkpoint.rng import Epoch
from gradfold._log import warn
from gradfold.torch import average_weights, log

__all__ = ["resume"]

# A type checker gives the same result with and without the package.
_Callback: Any = importlib.import_module("transformers").TrainerCallback
# What a state has of the Trainer's `state`, and of the Trainer itself
_PROGRESS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "log_history",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
_SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "current_flos")


def _check_version(trainer: Any) -> None:
    if not all(
        hasattr(trainer, name)
        for name in ("_init_training_state", "_run_epoch", "_finalize_training")
    ):
        raise TypeError("cannot skip steps in this Trainer: pip install --upgrade transformers")


def resume(trainer: Any, every: int | None = None) -> None:
    """Lets train() store its states on the server, and continue with the last one, as from a
    checkpoint of its own. No disk is used. Without `gradfold run`, this call does nothing.

        gradfold.transformers.resume(trainer)
        trainer.train()

    every: steps between two states. By default, states take about 3 % of the time.

    A stored state replaces what `resume_from_checkpoint` has loaded. train() raises the errors of
    gradfold.torch.steps(), and TypeError with DeepSpeed or FSDP1.
    """
    check_interval(every)
    if is_launched():
        _check_version(trainer)
        trainer.add_callback(_Resume(trainer, every))


class _Progress:
    """The counters of a Trainer, and the states of callbacks such as that for early stopping."""

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._callbacks = [
            one
            for one in trainer.callback_handler.callbacks
            if callable(getattr(one, "state", None))
        ]

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "state": {name: getattr(trainer.state, name) for name in _PROGRESS},
            "sums": {name: getattr(trainer, name) for name in _SUMS},
            "loss": trainer._tr_loss,
            "callbacks": [one.state().get("attributes", {}) for one in self._callbacks],
        }

    def load_state_dict(self, found: Mapping[str, Any]) -> None:
        trainer, mine = self._trainer, self.state_dict()
        for owner, names, values in (
            (trainer.state, _PROGRESS, found["state"]),
            (trainer, _SUMS, found["sums"]),
            *zip(self._callbacks, mine["callbacks"], found["callbacks"]),
        ):
            for name in names:
                setattr(owner, name, values[name])
        trainer._tr_loss.copy_(found["loss"])
        best = trainer.state.best_model_checkpoint
        if best and not os.path.isdir(best):
            trainer.state.best_model_checkpoint = None
            warn(f"the best checkpoint so far is not on this machine: {best}")


class _Resume(_Callback):  # type: ignore[misc]
    """Callbacks can neither skip batches nor act before the Trainer loads its best model. So this
    one wraps some methods. A state belongs to the moment when a step has read its batches."""

    def __init__(self, trainer: Any, every: int | None):
        self._trainer, self._every = trainer, every
        self._keeper: CheckpointManager | None = None
        self._plain = {}
        for name in (
            "_init_training_state",
            "_run_epoch",
            "get_batch_samples",
            "_save_checkpoint",
            "_finalize_training",
        ):
            self._plain[name] = getattr(trainer, name)
            setattr(trainer, name, getattr(self, name))

    def _init_training_state(self, *arguments: Any, **keywords: Any) -> Any:
        """The Trainer's own checkpoint may be of a later epoch than the stored state."""
        self._own = self._plain["_init_training_state"](*arguments, **keywords)
        return 0, self._own[1]

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        trainer, self._epoch = self._trainer, Epoch()
        self._close()
        self._keeper = CheckpointManager(
            [
                trainer.model_wrapped,
                trainer.optimizer,
                trainer.lr_scheduler,
                trainer.accelerator.scaler,
                _Progress(trainer),
                self._epoch,
            ],
            state.max_steps,
            self._every,
        )
        self._skips = self._keeper.continues

    def _run_epoch(self, **arguments: Any) -> None:
        trainer, keeper, epoch = self._trainer, self._keeper, self._epoch
        assert keeper
        accumulates = trainer.args.gradient_accumulation_steps
        if self._skips and keeper.ranks_before != keeper.ranks.size:
            epoch.number, epoch.made = divmod(keeper.step, arguments["num_update_steps_per_epoch"])
        if self._skips:
            epoch.made *= not trainer.args.ignore_data_skip
            self._own = epoch.number, epoch.made * accumulates
        trainer.control.should_training_stop |= keeper.has_ended
        if keeper.has_ended or arguments["epoch"] < self._own[0]:
            return
        arguments.update(epochs_trained=self._own[0], steps_trained_in_current_epoch=self._own[1])
        if self._skips:  # the Trainer must skip batches, but not look for a file
            arguments["resume_from_checkpoint"] = os.devnull if epoch.made else None
            trainer._load_rng_state = lambda _: None
        epoch.begin(arguments["epoch"], [arguments["train_dataloader"]], keeper.is_own)
        if arguments["epoch"] == self._own[0]:
            epoch.made = self._own[1] // accumulates
        self._skips = False
        try:
            self._plain["_run_epoch"](**arguments)
        except BaseException:
            self._close()
            raise
        finally:
            vars(trainer).pop("_load_rng_state", None)

    def get_batch_samples(self, *arguments: Any, **keywords: Any) -> Any:
        found = self._plain["get_batch_samples"](*arguments, **keywords)
        if found[0] and self._keeper:
            self._keeper.before_step(self._trainer.state.global_step)
            self._epoch.made += 1
        return found

    def on_log(self, args: Any, state: Any, control: Any, **more: Any) -> None:
        if "loss" in more["logs"]:
            log(loss=more["logs"]["loss"])

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if control.should_training_stop:  # before the last evaluation
            average_weights()

    def _save_checkpoint(self, *arguments: Any, **keywords: Any) -> None:
        if self._trainer.control.should_training_stop:  # an evaluation may have stopped it early
            average_weights()
        self._plain["_save_checkpoint"](*arguments, **keywords)

    def _finalize_training(self, *arguments: Any, **keywords: Any) -> Any:
        if self._keeper:
            self._keeper.end(self._trainer.state.global_step)
        return self._plain["_finalize_training"](*arguments, **keywords)

    def _close(self) -> None:
        if self._keeper:
            self._keeper.close()
