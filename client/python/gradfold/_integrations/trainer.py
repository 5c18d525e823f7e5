"""Resumes the Trainer of `transformers`. A checkpoint is taken when a step has read its batches."""

import contextlib
import copy
import dataclasses
import importlib
import inspect
import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from _gradfold_startup.patches import TRAINER, TRAINER_LOOP_METHODS, replaced
from gradfold._checkpoint.early_load import EarlyLoad
from gradfold._checkpoint.manager import CheckpointManager, LoopKind, skip_loop
from gradfold._checkpoint.resume_checks import describe_samples, describe_stored_samples
from gradfold._checkpoint.state.callbacks import (
    CallbackAttributes,
    extra_attributes,
    load_extra_attributes,
    modules_by_name,
)
from gradfold._checkpoint.state.data_position import is_stream
from gradfold._checkpoint.state.rng import Epoch, start_persistent_workers
from gradfold._checkpoint.state.state_dict import unwrapped
from gradfold._integrations import best_model, loggers, support, trainer_mirror
from gradfold._util.log import once_per_machine
from gradfold.torch import average_weights, log

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

# A type checker gives the same result with and without the package.
_Callback: Any = importlib.import_module("transformers").TrainerCallback
_STATE_FIELDS = {
    field.name for field in dataclasses.fields(importlib.import_module("transformers").TrainerState)
}
_EVERY = "_gradfold_every"  # an attribute of a Trainer whose script has called resume()
# Each of these methods calls the next one.
_LOOP = ("train", "_inner_training_loop", "_run_epoch", "get_batch_samples")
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
_SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos")
_TRL_SUMS = ("_total_train_tokens",)


def request(trainer: Any, every: int | None) -> None:
    """Notes that the script itself asks for checkpoints."""
    if unsupported_reason := _unsupported_class_reason(trainer) or support.missing_name(TRAINER):
        support.refuse(unsupported_reason, is_explicit=True)
    setattr(trainer, _EVERY, every)


def create(original: Callable[..., None], trainer: Any, *args: object, **kwargs: object) -> None:
    """Runs in the place of Trainer.__init__(). A subclass may never call Trainer.train()."""
    original(trainer, *args, **kwargs)
    if support.is_automatic() and (unsupported_reason := _unsupported_class_reason(trainer)):
        support.refuse(unsupported_reason, is_explicit=False)


def train(
    original: Callable[..., object],
    trainer: Any,
    resume_from_checkpoint: object = None,
    *args: object,
    **kwargs: object,
) -> object:
    """Runs in the place of Trainer.train()."""
    is_explicit = hasattr(trainer, _EVERY)
    with contextlib.ExitStack() as cleanup:
        if is_explicit or support.is_automatic():
            if unsupported_reason := _unsupported_class_reason(
                trainer
            ) or _unsupported_setup_reason(trainer):
                support.refuse(unsupported_reason, is_explicit)
            elif reason := support.missing_name_of_any_rank(TRAINER):
                support.refuse_for_missing_name(reason, is_explicit)
            elif trainer_mirror.is_needed(trainer):
                support.compare_samples(trainer.train_dataset)
                mirrored = trainer_mirror.Mirrored(trainer)
                resume_from_checkpoint = mirrored.attach(cleanup, resume_from_checkpoint)
            else:
                if not is_explicit:  # before the progress bar begins
                    support.announce("the Trainer of transformers")
                support.compare_samples(trainer.train_dataset)
                if support.replaces(resume_from_checkpoint):
                    resume_from_checkpoint = None
                _Resume(trainer, cleanup, is_explicit).attach()
        support.tell_of_results_at_exit(trainer.args.output_dir, trainer.args.save_on_each_node)
        return original(trainer, resume_from_checkpoint, *args, **kwargs)


def _unsupported_class_reason(trainer: Any) -> str | None:
    if unsupported_reason := support.unsupported_version_reason("transformers"):
        return unsupported_reason
    if not all(hasattr(type(trainer), name) for name in _LOOP):
        return None  # support.missing_name() tells the reason
    for name, callee in zip(_LOOP, _LOOP[1:]):
        code = getattr(inspect.unwrap(getattr(type(trainer), name)), "__code__", None)
        if code and name not in code.co_names and callee not in code.co_names:
            return f"{type(trainer).__name__} has its own {name}()"
    return None


def _unsupported_setup_reason(trainer: Any) -> str | None:
    if trainer_mirror.is_needed(trainer) and (
        unsupported_reason := trainer_mirror.unsupported_reason(trainer)
    ):
        return unsupported_reason
    if trainer.hp_search_backend is not None:
        return "it is a trial of a hyperparameter search"
    if trainer.args.world_size != support.world_size():
        return (
            f"it uses {trainer.args.world_size} of {support.world_size()} ranks, so the ranks "
            "train apart (on CPUs, set use_cpu=True)"
        )
    return support.unsupported_caller_reason()


class _Progress:
    """The counters of a Trainer, and the states of callbacks such as that for early stopping.

    Attributes:
        extra_steps: The steps that were made, minus those that the same samples would take now.
            It is 0 until the number of samples in a step changes.
        attributes: Those of the callbacks and of plain objects, once the training has begun.
    """

    def __init__(self, trainer: Any):
        self.extra_steps = 0
        self.attributes: CallbackAttributes | None = None
        self._trainer = trainer
        self._at_end: dict[str, Any] = {}
        optional = [*support.NEWER_TRAINER_SUMS, *_TRL_SUMS]
        self._sums = [*_SUMS, *(name for name in optional if name in vars(trainer))]
        self._callbacks = [
            callback
            for callback in trainer.callback_handler.callbacks
            if callable(getattr(callback, "state", None))
        ]

    def watch_attributes(self) -> None:
        trainer = self._trainer
        models = torch.nn.ModuleList([trainer.model])
        # TRL's trainers have a reference model.
        if isinstance(reference := getattr(trainer, "ref_model", None), torch.nn.Module):
            models.append(reference)
        callbacks = trainer.callback_handler.callbacks
        self.attributes = CallbackAttributes(callbacks, self._callbacks, models)
        self.attributes.watch_object("trainer", trainer)
        holders = {"trainer": trainer, **modules_by_name(trainer.model)}
        self.attributes.watch_objects_of(holders)

    def freeze(self) -> None:
        """Keeps the counters of the last step. The Trainer's summary changes them, and is made
        again when the final checkpoint is loaded."""
        self._at_end = copy.deepcopy(self.state_dict()) | {"is_at_end": True}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        return self._at_end or {
            "state": {name: getattr(trainer.state, name) for name in _PROGRESS},
            # For example, axolotl's token counts.
            "extra_state": extra_attributes(trainer.state, _STATE_FIELDS),
            "sums": {name: getattr(trainer, name) for name in self._sums},
            "loss": trainer._tr_loss,
            "extra_steps": self.extra_steps,
            "callbacks": [callback.state().get("attributes", {}) for callback in self._callbacks],
            "attributes": self.attributes.state() if self.attributes else {},
            "loggers": loggers.of_trainer(trainer),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        trainer, current = self._trainer, self.state_dict()
        for owner, names, values in (
            (trainer.state, _PROGRESS, saved["state"]),
            (trainer, self._sums, saved["sums"]),
            *zip(self._callbacks, current["callbacks"], saved["callbacks"]),
        ):
            for name in names:
                setattr(owner, name, values.get(name, getattr(owner, name, None)))
        trainer._tr_loss.copy_(saved["loss"])
        self.extra_steps = saved["extra_steps"]
        extra = saved.get("extra_state", {})
        lost = load_extra_attributes(trainer.state, extra, trainer.args.device)
        if self.attributes:
            self.attributes.load(saved.get("attributes", {}))
            if lost:
                logger.warning(
                    "the checkpoint lacks the attribute %s of the Trainer's state, which is not "
                    "plain data or larger than 1 MiB",
                    lost[0],
                )
        best = trainer.state.best_model_checkpoint
        if best and not saved.get("is_at_end") and not os.path.isdir(best):
            trainer.state.best_model_checkpoint = None
            if trainer.args.should_save and self.attributes:  # not in the EarlyLoad
                best_model.warn_of_loss(best)


class _Batches:
    """Stands for the loader of a stream, and yields the rest of an epoch."""

    def __init__(self, loader: Any, epoch: Epoch):
        self._loader, self._epoch = loader, epoch

    def __iter__(self) -> Iterator[Any]:
        return self._epoch.rest_of_stream(self._loader)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


class _Resume(_Callback):  # type: ignore[misc]
    """Serves one call of train(). Methods that have the name of the Trainer's replace them."""

    def __init__(self, trainer: Any, cleanup: contextlib.ExitStack, is_explicit: bool):
        self._trainer, self._cleanup, self._is_explicit = trainer, cleanup, is_explicit
        self._manager: CheckpointManager | None = None
        self._originals = {name: getattr(trainer, name) for name in TRAINER_LOOP_METHODS}
        self._original_begin = trainer.callback_handler.on_train_begin
        self._until_first_epoch = cleanup.enter_context(contextlib.ExitStack())

    def attach(self) -> None:
        for name in TRAINER_LOOP_METHODS:
            self._cleanup.enter_context(replaced(self._trainer, name, getattr(self, name)))
        handler = self._trainer.callback_handler
        self._cleanup.enter_context(replaced(handler, "on_train_begin", self._begin))
        self._trainer.add_callback(self)
        self._cleanup.callback(self._trainer.pop_callback, self)
        self._cleanup.callback(self._close)

    def _init_training_state(self, *args: object, **kwargs: object) -> object:
        """Returns the epoch at which the loop begins, and the batches to skip in that epoch."""
        self._close()  # auto_find_batch_size begins again
        original = self._originals["_init_training_state"]
        self._first_epoch, self._first_batch = original(*args, **kwargs)
        self._early = EarlyLoad()
        if self._early.is_resuming:
            with self._early.attempt():
                epoch = Epoch()
                epoch.load_state_dict(self._early.state_of(Epoch))
                # With fewer ranks, the epoch may lie beyond the plan: see _run_epoch().
                return max(min(epoch.number, self._trainer.state.num_train_epochs - 1), 0), 0
        return self._first_epoch, self._first_batch

    def _begin(self, args: Any, state: Any, control: object, **kwargs: object) -> object:
        """Runs in the place of the call of on_train_begin() of all callbacks."""
        trainer, early = self._trainer, self._early
        runs = None
        with contextlib.closing(early):
            if early.is_resuming:
                runs = self._load_early()
            with contextlib.ExitStack() as hooks:
                if runs is not None:
                    hooks.enter_context(loggers.continuing_trainer(trainer, runs))
                control = self._original_begin(args, state, control, **kwargs)
        self._open(args, state)
        if self._manager and self._manager.is_resuming:
            early.warn_of_failure()
            # The first attempt has made that evaluation. A second one would affect early stopping.
            self._until_first_epoch.enter_context(replaced(args, "eval_on_start", False))
        return control

    def _load_early(self) -> Mapping[str, Any] | None:
        """Returns the runs of the loggers."""
        trainer, early = self._trainer, self._early
        model = unwrapped(trainer.model_wrapped)
        assert isinstance(model, torch.nn.Module)
        early.load_model(model)
        early.load_optimizers(model, [trainer.optimizer], [trainer.lr_scheduler])
        with early.attempt():
            saved = early.state_of(_Progress)
            _Progress(trainer).load_state_dict(copy.deepcopy(saved))
            return dict(saved.get("loggers", {}))
        return None

    def _open(self, args: object, state: Any) -> None:
        trainer = self._trainer
        self._progress, self._epoch = _Progress(trainer), Epoch()
        self._progress.watch_attributes()
        stateful = [
            trainer.model_wrapped,
            trainer.optimizer,
            trainer.lr_scheduler,
            trainer.accelerator.scaler,
            self._progress,
            self._epoch,
        ]
        # With this option, TRL updates the reference model during the training.
        if getattr(args, "sync_ref_model", False):
            stateful.append(getattr(trainer, "ref_model", None))
        if unsupported_reason := support.unsupported_state_reason(stateful):
            support.refuse(unsupported_reason, self._is_explicit)
            skip_loop()
            return
        every = getattr(trainer, _EVERY, None)
        self._manager = CheckpointManager(
            stateful,
            state.max_steps,
            every,
            LoopKind.LIBRARY,
            describe_data=self._describe_data,
            stored_data=describe_stored_samples(trainer.train_dataset),
        )
        self._must_skip = self._manager.is_resuming
        if self._must_skip:
            self._first_epoch, self._first_batch = self._epoch.number, 0

    def _describe_data(self) -> str | None:
        samples = describe_samples(self._trainer.train_dataset)
        return samples and f"{samples}, seed {self._trainer.args.seed}"

    def _run_epoch(self, **kwargs: Any) -> None:
        self._until_first_epoch.close()
        if not self._manager:
            self._originals["_run_epoch"](**kwargs)
            return
        trainer, number = self._trainer, kwargs["epoch"]
        if self._manager.is_finished:
            trainer.control.should_training_stop = True
            return
        if number >= self._first_epoch:
            self._run_rest_of_epoch(self._manager, kwargs)
        # If earlier steps had more samples, max_steps takes more epochs than the Trainer plans.
        if trainer.args.max_steps > 0 and number + 1 == trainer.state.num_train_epochs:
            while self._lacks_steps():
                number = max(number + 1, self._first_epoch)
                trainer.control = trainer.callback_handler.on_epoch_begin(
                    trainer.args, trainer.state, trainer.control
                )
                self._run_rest_of_epoch(self._manager, kwargs | {"epoch": number})

    def _lacks_steps(self) -> bool:
        is_ahead = self._must_skip or self._progress.extra_steps < 0
        return is_ahead and not self._trainer.control.should_training_stop

    def _run_rest_of_epoch(self, manager: CheckpointManager, kwargs: dict[str, Any]) -> None:
        trainer, epoch = self._trainer, self._epoch
        accumulation = trainer.args.gradient_accumulation_steps
        loaders = [kwargs["train_dataloader"]]
        sizes = _batch_samples(trainer), accumulation
        epoch.begin(kwargs["epoch"], loaders, manager.is_own, manager.has_same_ranks, *sizes)
        if not self._must_skip:
            if kwargs["epoch"] == self._first_epoch:
                epoch.completed = self._first_batch
            self._run_original_epoch(kwargs)
            return

        self._must_skip = False
        if self._progress.attributes:
            self._progress.attributes.apply()
        if trainer.args.ignore_data_skip and not epoch.stream.start:
            epoch.completed = 0
        self._plan_remaining_steps(manager, kwargs["num_update_steps_per_epoch"])
        if trainer.state.global_step >= trainer.state.max_steps:
            trainer.control.should_training_stop = True
            return
        position = {
            "epochs_trained": epoch.number,
            "steps_trained_in_current_epoch": epoch.completed,
            "resume_from_checkpoint": os.devnull if epoch.completed else None,
        }
        with replaced(trainer, "_load_rng_state", lambda _: None):  # skip batches, but read no file
            self._run_original_epoch(kwargs | position)
        if not trainer.control.should_training_stop:
            start_persistent_workers(loaders[0])

    def _run_original_epoch(self, kwargs: dict[str, Any]) -> None:
        """The Trainer reads a stream again in silence, so gradfold skips its batches instead."""
        loader, epoch = kwargs["train_dataloader"], self._epoch
        with contextlib.ExitStack() as patches:

            def skip_first_batches(loader: object, *_: object, **__: object) -> _Batches:
                patches.close()
                return _Batches(loader, epoch)

            if epoch.completed and (is_stream(loader) or epoch.stream.has_state):
                module = sys.modules["transformers.trainer"]
                patches.enter_context(replaced(module, "skip_first_batches", skip_first_batches))
                patches.enter_context(replaced(self._trainer.args, "ignore_data_skip", False))
            elif epoch.stream.has_state:
                kwargs = kwargs | {"train_dataloader": _Batches(loader, epoch)}
            self._originals["_run_epoch"](**kwargs)

    def _plan_remaining_steps(self, manager: CheckpointManager, steps_per_epoch: int) -> None:
        """The Trainer plans as if all steps had today's number of samples."""
        trainer, epoch, progress = self._trainer, self._epoch, self._progress
        is_in_epochs = trainer.args.max_steps <= 0
        if epoch.is_resized:
            steps = epoch.completed // trainer.args.gradient_accumulation_steps
            steps += epoch.number * steps_per_epoch
            progress.extra_steps = trainer.state.global_step - steps
            is_planned = isinstance(trainer.lr_scheduler, torch.optim.lr_scheduler.LambdaLR)
            if is_in_epochs and is_planned and trainer._created_lr_scheduler:
                trainer.lr_scheduler.last_epoch = steps - 1
                trainer.lr_scheduler.step()
        if is_in_epochs:
            trainer.state.max_steps += progress.extra_steps
            manager.replan(trainer.state.max_steps)

    def get_batch_samples(self, *args: object, **kwargs: object) -> object:
        samples = self._originals["get_batch_samples"](*args, **kwargs)
        if samples[0] and self._manager:
            self._manager.before_step(self._trainer.state.global_step, self._epoch.lacks_position)
            self._epoch.completed += self._trainer.args.gradient_accumulation_steps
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
        """The final checkpoint is saved when the Trainer has loaded its best model."""
        trainer, manager = self._trainer, self._manager
        self._until_first_epoch.close()
        with contextlib.ExitStack() as cleanup:
            if manager:
                self._original_end = trainer.callback_handler.on_train_end
                cleanup.enter_context(replaced(trainer.callback_handler, "on_train_end", self._end))
            if manager and manager.is_finished:
                best = trainer.state.best_model_checkpoint
                manager.finish(manager.step)
                if self._progress.attributes:
                    self._progress.attributes.apply()
                # Without this path, the Trainer neither loads nor deletes a later training's files.
                self._best, trainer.state.best_model_checkpoint = best, None
            else:
                if manager:
                    average_weights()
                    self._progress.freeze()
                cleanup.enter_context(best_model.on_all_ranks(trainer))
            return self._originals["_finalize_training"](*args, **kwargs)

    def _end(self, args: object, state: Any, control: object, **kwargs: object) -> object:
        """Runs in the place of the call of on_train_end() of all callbacks."""
        manager = self._manager
        assert manager
        if manager.is_finished:
            state.best_model_checkpoint = self._best
        else:
            manager.finish(state.global_step, is_averaged=True)
        with manager.watching_weights():
            return self._original_end(args, state, control, **kwargs)

    def _close(self) -> None:
        manager, self._manager = self._manager, None
        if manager:
            manager.close()


def _batch_samples(trainer: Any) -> int:
    """The samples in one batch of all ranks."""
    if trainer.accelerator.split_batches:
        return int(trainer._train_batch_size)
    step_samples = trainer.get_total_train_batch_size(trainer.args)
    return int(step_samples // trainer.args.gradient_accumulation_steps)
