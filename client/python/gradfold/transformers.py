"""gradfold for the Trainer of the package `transformers`, also with PEFT."""

import importlib
import logging
import os
from collections.abc import Mapping
from typing import Any

from gradfold._checkpoint.manager import CheckpointManager, check_interval, is_launched
from gradfold._checkpoint.rng import Epoch
from gradfold.torch import average_weights, log

logger = logging.getLogger(__name__)

__all__ = ["resume"]

# A type checker gives the same result with and without the package.
_Callback: Any = importlib.import_module("transformers").TrainerCallback
# What a checkpoint has of the Trainer's `state`, and of the Trainer itself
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


def _check_version(trainer: object) -> None:
    if not all(
        hasattr(trainer, name)
        for name in ("_init_training_state", "_run_epoch", "_finalize_training")
    ):
        raise TypeError("cannot skip steps in this Trainer: pip install --upgrade transformers")


def resume(trainer: Any, every: int | None = None) -> None:
    """Makes `trainer.train()` save checkpoints and resume from the latest one.

    The checkpoint replaces what `resume_from_checkpoint` has loaded. `train()` raises the errors of
    `gradfold.torch.steps()`, and TypeError with DeepSpeed or FSDP1. Without `gradfold run`, this
    call does nothing.

    Example:
        ```python
        gradfold.transformers.resume(trainer)
        trainer.train()
        ```

    Args:
        trainer: A `transformers.Trainer`, before `train()`.
        every: Steps between two checkpoints. By default, saving takes about 3 % of the time.

    Raises:
        TypeError: The version of transformers is too old.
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
            callback
            for callback in trainer.callback_handler.callbacks
            if callable(getattr(callback, "state", None))
        ]

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "state": {name: getattr(trainer.state, name) for name in _PROGRESS},
            "sums": {name: getattr(trainer, name) for name in _SUMS},
            "loss": trainer._tr_loss,
            "callbacks": [callback.state().get("attributes", {}) for callback in self._callbacks],
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        trainer, current = self._trainer, self.state_dict()
        for owner, names, values in (
            (trainer.state, _PROGRESS, saved["state"]),
            (trainer, _SUMS, saved["sums"]),
            *zip(self._callbacks, current["callbacks"], saved["callbacks"]),
        ):
            for name in names:
                setattr(owner, name, values[name])
        trainer._tr_loss.copy_(saved["loss"])
        best = trainer.state.best_model_checkpoint
        if best and not os.path.isdir(best):
            trainer.state.best_model_checkpoint = None
            logger.warning("the best checkpoint so far is not on this machine: %r", best)


class _Resume(_Callback):  # type: ignore[misc]
    """Callbacks can neither skip batches nor act before the Trainer loads its best model. So this
    one wraps some methods. Checkpoints are of the moment when a step has read its batches."""

    def __init__(self, trainer: Any, every: int | None):
        self._trainer, self._every = trainer, every
        self._manager: CheckpointManager | None = None
        self._originals = {}
        for name in (
            "_init_training_state",
            "_run_epoch",
            "get_batch_samples",
            "_save_checkpoint",
            "_finalize_training",
        ):
            self._originals[name] = getattr(trainer, name)
            setattr(trainer, name, getattr(self, name))

    def _init_training_state(self, *args: object, **kwargs: object) -> object:
        """The Trainer's own checkpoint may be of a later epoch than gradfold's."""
        original = self._originals["_init_training_state"]
        self._first_epoch, self._first_batch = original(*args, **kwargs)
        return 0, self._first_batch

    def on_train_begin(self, args: object, state: Any, control: Any, **_: object) -> None:
        trainer, self._epoch = self._trainer, Epoch()
        self._close()
        self._manager = CheckpointManager(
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
        self._must_skip = self._manager.is_resuming

    def _run_epoch(self, **kwargs: Any) -> None:
        trainer, manager, epoch = self._trainer, self._manager, self._epoch
        assert manager
        accumulation_steps = trainer.args.gradient_accumulation_steps
        if self._must_skip and manager.saved_world_size != manager.ranks.size:
            epoch.number, epoch.completed = divmod(
                manager.step, kwargs["num_update_steps_per_epoch"]
            )
        if self._must_skip:
            if trainer.args.ignore_data_skip:
                epoch.completed = 0
            self._first_epoch = epoch.number
            self._first_batch = epoch.completed * accumulation_steps
        if kwargs["epoch"] < self._first_epoch:
            return
        kwargs.update(
            epochs_trained=self._first_epoch, steps_trained_in_current_epoch=self._first_batch
        )
        if self._must_skip:  # the Trainer must skip batches, but not look for a file
            kwargs["resume_from_checkpoint"] = os.devnull if epoch.completed else None
            trainer._load_rng_state = lambda _: None
        epoch.begin(kwargs["epoch"], [kwargs["train_dataloader"]], manager.is_own)
        if kwargs["epoch"] == self._first_epoch:
            epoch.completed = self._first_batch // accumulation_steps
        self._must_skip = False
        try:
            self._originals["_run_epoch"](**kwargs)
        except BaseException:
            self._close()
            raise
        finally:
            vars(trainer).pop("_load_rng_state", None)

    def get_batch_samples(self, *args: object, **kwargs: object) -> object:
        samples = self._originals["get_batch_samples"](*args, **kwargs)
        if samples[0] and self._manager:
            self._manager.before_step(self._trainer.state.global_step)
            self._epoch.completed += 1
        return samples

    def on_log(
        self, args: object, state: Any, control: object, logs: dict[str, float], **_: object
    ) -> None:
        if "loss" in logs:
            log(loss=logs["loss"])

    def on_step_end(self, args: object, state: Any, control: Any, **_: object) -> None:
        if control.should_training_stop:  # before the last evaluation
            average_weights()

    def _save_checkpoint(self, *args: object, **kwargs: object) -> None:
        if self._trainer.control.should_training_stop:  # an evaluation may have stopped it early
            average_weights()
        self._originals["_save_checkpoint"](*args, **kwargs)

    def _finalize_training(self, *args: object, **kwargs: object) -> object:
        if self._manager:
            self._manager.finish(self._trainer.state.global_step)
        return self._originals["_finalize_training"](*args, **kwargs)

    def _close(self) -> None:
        if self._manager:
            self._manager.close()
