"""Resumes Lightning's Trainer. A checkpoint is taken before a step reads its first batch."""

import contextlib
import dataclasses
import functools
import importlib
import math
import os
import signal
import threading
from collections.abc import Callable
from typing import Any

import torch

from gradfold._checkpoint.manager import CheckpointManager, has_had_loop, is_launched, skip_loop
from gradfold._checkpoint.rng import Epoch, batch_size_of
from gradfold._integrations import support
from gradfold._integrations.patches import replaced
from gradfold.torch import average_weights, log

_PACKAGES = ("lightning.pytorch", "pytorch_lightning")


def fit(original: Callable[..., object], trainer: Any, *args: object, **kwargs: object) -> object:
    """Runs in the place of Trainer.fit()."""
    support.tell_of_results_at_exit(trainer.default_root_dir)
    if not support.is_automatic() or any(isinstance(c, Hooks) for c in trainer.callbacks):
        return original(trainer, *args, **kwargs)
    if obstacle := _setup_obstacle(trainer):
        support.refuse(obstacle, is_explicit=False)
        return original(trainer, *args, **kwargs)
    hooks = _callback_class(_package_of(trainer))(every=None, is_explicit=False)
    trainer.callbacks = trainer._callback_connector._reorder_callbacks([*trainer.callbacks, hooks])
    try:
        return original(trainer, *args, **kwargs)
    finally:
        trainer.callbacks = [callback for callback in trainer.callbacks if callback is not hooks]


def _package_of(trainer: Any) -> str:
    module = type(trainer.fit_loop.epoch_progress).__module__
    return next(package for package in _PACKAGES if module.startswith(package))


@functools.cache
def _callback_class(package: str) -> type:
    """Each package accepts only its own callbacks."""
    return type("Resume", (Hooks, importlib.import_module(package).Callback), {})


def _is_a(obj: object, *class_names: str) -> bool:
    return any(kind.__name__ in class_names for kind in type(obj).__mro__)


def _setup_obstacle(trainer: Any) -> str | None:
    """Raises RuntimeError if the Trainer is not made for the ranks of `gradfold run`."""
    if obstacle := support.caller_obstacle():
        return obstacle
    if any(_is_a(c, "LearningRateFinder", "BatchSizeFinder") for c in trainer.callbacks):
        return "it runs Lightning's tuner"
    if _is_a(trainer.strategy.launcher, "_MultiProcessingLauncher"):
        return 'it starts its own processes (use strategy="ddp")'
    if trainer.num_nodes * trainer.num_devices != support.world_size():
        if not has_had_loop():
            raise RuntimeError(_other_world(trainer))
        return "it does not use all ranks"  # such as a probe on rank 0, after the real training
    if obstacle := support.version_obstacle(_package_of(trainer).partition(".")[0]):
        return obstacle
    if _is_a(trainer.strategy, "DeepSpeedStrategy"):
        return "it uses DeepSpeed"
    if _is_a(trainer.strategy, "FSDPStrategy"):
        return "it uses FSDP1"
    if trainer.world_size != support.world_size():
        return f"its {type(trainer.strategy).__name__} does not use all ranks"
    return None


def _other_world(trainer: Any) -> str:
    machines, devices = (os.environ.get(f"{kind}_WORLD_SIZE", "1") for kind in ("GROUP", "LOCAL"))
    return (
        f"cannot train one model: Lightning's Trainer has num_nodes={trainer.num_nodes} and "
        f"devices={trainer.num_devices}, but `gradfold run` has --nnodes {machines} and "
        f"--nproc-per-node {devices}. Pass num_nodes={machines}, devices={devices} and "
        'strategy="ddp" to the Trainer, or change these options'
    )


class _Checkpoint:
    """Lightning's own checkpoint, without what other objects of the state or the script have."""

    # Lightning copies these weights into models, so the device needs no further copy of them.
    keys_on_host = ("state_dict", "current_model_state")

    def __init__(self, trainer: Any):
        self._trainer, self._connector = trainer, trainer._checkpoint_connector

    def state_dict(self) -> dict[str, Any]:
        checkpoint = self._connector.dump_checkpoint(weights_only=False)
        return {
            key: value
            for key, value in checkpoint.items()
            if "hyper_parameters" not in key and key not in ("optimizer_states", "lr_schedulers")
        }

    def load_state_dict(self, checkpoint: dict[str, Any]) -> None:
        connector, fit_loop = self._connector, self._trainer.fit_loop
        connector._loaded_checkpoint = dict(checkpoint)
        for part in ("model", "datamodule", "callbacks", "precision_plugin_state", "loops"):
            getattr(connector, f"restore_{part}")()
        connector._loaded_checkpoint = {}
        for loop in (fit_loop, fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
            loop.on_iteration_done()  # Lightning would guess at which moment the state was taken


class Hooks:
    """The methods of a callback of either package."""

    def __init__(self, every: int | None, is_explicit: bool):
        self._every, self._is_explicit = every, is_explicit
        self._is_pending = False  # fit() is supported, and its loop has not begun
        self._loop: _Loop | None = None

    def setup(self, trainer: Any, module: object, stage: str) -> None:
        """Lightning has made the process group, and will now read `ckpt_path`."""
        if stage != "fit":
            return
        self._is_pending = False
        # The module's configure_callbacks() may have added the script's own callback.
        hooks = [callback for callback in trainer.callbacks if isinstance(callback, Hooks)]
        if not is_launched() or self is not hooks[-1]:
            return
        if obstacle := _setup_obstacle(trainer):
            is_tuning = any(
                getattr(callback, "_early_exit", False) for callback in trainer.callbacks
            )
            support.refuse(obstacle, self._is_explicit and not is_tuning)
            return
        self._is_pending = True
        connector = trainer._checkpoint_connector

        def resume_start(path: object = None, *args: object, **kwargs: object) -> None:
            del connector.resume_start
            connector.resume_start(None if support.replaces(path) else path, *args, **kwargs)

        connector.resume_start = resume_start

    def on_train_start(self, trainer: Any, module: object) -> None:
        if not self._is_pending:
            return
        loop = _Loop(trainer)
        if obstacle := support.state_obstacle(loop.stateful):
            support.refuse(obstacle, self._is_explicit)
            return
        if not self._is_explicit:
            support.announce("Lightning")
        self._loop, self._is_pending = loop, False
        loop.open(self._every)

    def on_train_batch_end(self, trainer: Any, module: object, outputs: Any, *_: object) -> None:
        if not self._loop:
            return
        if _has_made_last_step(trainer):  # before the last validation
            average_weights()
        loss = outputs.get("loss") if isinstance(outputs, dict) else None
        is_due = trainer.global_step % max(trainer.log_every_n_steps, 1) == 0
        if is_due and isinstance(loss, torch.Tensor) and loss.numel() == 1:
            log(loss=loss * trainer.accumulate_grad_batches)  # Lightning has divided it

    def on_fit_end(self, trainer: Any, module: object) -> None:
        if self._is_pending:  # Lightning makes no loop after a checkpoint of its last epoch
            skip_loop()
        self._loop, self._is_pending = None, False

    def on_exception(self, trainer: Any, module: object, exception: BaseException) -> None:
        loop, self._loop = self._loop, None
        if loop:
            loop.close()


class _Loop:
    """Serves one call of fit()."""

    def __init__(self, trainer: Any):
        self._trainer, self._epoch, self._plan = trainer, Epoch(), {"should_stop": False}
        self._is_stopped = False
        self._cleanup = contextlib.ExitStack()
        self.stateful = [
            _Checkpoint(trainer),
            trainer.strategy.model,
            *trainer.optimizers,
            *(config.scheduler for config in trainer.lr_scheduler_configs),
            self._epoch,
            self._plan,
        ]

    def open(self, every: int | None) -> None:
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        self._manager = CheckpointManager(self.stateful, _planned_steps(trainer), every)
        self._cleanup.callback(self._manager.close)
        self._must_skip = self._manager.is_resuming
        trainer.should_stop |= self._plan["should_stop"]
        if self._must_skip:  # the epoch begins again, and _begin_epoch() then loads all counters
            for counters in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
                counters.ready = counters.started = counters.completed
        loop = fit_loop.epoch_loop
        self._original_start, self._original_advance = loop.on_run_start, loop.advance
        self._original_save = trainer.save_checkpoint
        for patch in (
            replaced(loop, "on_run_start", self._begin_epoch),
            replaced(loop, "advance", self._advance),
            replaced(fit_loop, "on_run_end", self._end),
            replaced(trainer, "save_checkpoint", self._save_checkpoint),
            # Lightning's handler makes a collective at any moment, and lets the script exit with 0.
            # _advance() makes one collective for each step in the place of Lightning's own.
            replaced(loop, "_broadcast_sigterm_tensor", lambda: None),
        ):
            self._cleanup.enter_context(patch)
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._on_sigterm)

    def _on_sigterm(self, *arguments: object) -> None:
        self._is_stopped = True
        handler = self._trainer._signal_connector._original_handlers.get(signal.SIGTERM)
        if callable(handler):  # the script's
            handler(*arguments)

    def _begin_epoch(self, fetcher: Any) -> None:
        trainer, manager, epoch = self._trainer, self._manager, self._epoch
        loaders = trainer.fit_loop._combined_loader.flattened
        batch_samples = batch_size_of(loaders[0]) * trainer.world_size
        accumulation = trainer.accumulate_grad_batches
        epoch.begin(trainer.current_epoch, loaders, manager.is_own, batch_samples, accumulation)
        self._original_start(fetcher)
        if self._must_skip:
            self._must_skip = False
            self._skip_batches(fetcher)
            manager.load()
            trainer.fit_loop._combined_loader_states_to_load = []
            self._plan_remaining_steps()

    def _skip_batches(self, fetcher: Any) -> None:
        fit_loop, manager = self._trainer.fit_loop, self._manager
        states = fit_loop._combined_loader_states_to_load
        is_same = manager.saved_world_size == manager.ranks.size and not self._epoch.is_resized
        if is_same and len(states) == len(fit_loop._combined_loader.flattened):  # all are stateful
            fit_loop._combined_loader._load_state_dicts(states)
            iter(fetcher)
            fetcher.fetched += self._epoch.completed
        else:
            for _ in range(self._epoch.completed):  # iter(fetcher) would restart the loader
                if next(fetcher, None) is None:
                    break

    def _plan_remaining_steps(self) -> None:
        """The batches and steps before the checkpoint may have had another number of samples."""
        trainer, completed = self._trainer, self._epoch.completed
        counters = trainer.fit_loop.epoch_loop.batch_progress.current
        for field in dataclasses.fields(counters):
            setattr(counters, field.name, completed)
        total = _planned_steps(trainer)
        if total and trainer.max_steps < 0:
            accumulation = trainer.accumulate_grad_batches
            steps_per_epoch = math.ceil(trainer.num_training_batches / accumulation)
            steps = trainer.current_epoch * steps_per_epoch + completed // accumulation
            self._manager.replan(total + trainer.global_step - steps)

    def _advance(self, fetcher: Any) -> None:
        trainer, manager = self._trainer, self._manager
        self._epoch.completed = trainer.fit_loop.epoch_loop.batch_progress.current.completed
        if self._epoch.completed % trainer.accumulate_grad_batches == 0 and not fetcher.done:
            self._plan["should_stop"] = trainer.should_stop
            manager.before_step(trainer.global_step)
            if any(manager.ranks.gather(self._is_stopped, bool)):
                manager.save(trainer.global_step)
                raise SystemExit(128 + signal.SIGTERM)
        self._original_advance(fetcher)

    def _save_checkpoint(self, *args: object, **kwargs: object) -> None:
        trainer = self._trainer
        if trainer.should_stop and trainer.fit_loop._can_stop_early:
            average_weights()
        self._original_save(*args, **kwargs)

    def _end(self) -> None:
        """Saves the final checkpoint before other callbacks can replace the weights."""
        self._manager.finish(self._trainer.global_step)
        self.close()
        self._trainer.fit_loop.on_run_end()

    def close(self) -> None:
        self._cleanup.close()


def _has_made_last_step(trainer: Any) -> bool:
    if 0 <= trainer.max_steps <= trainer.global_step:
        return True
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return bool(is_last_epoch and trainer.fit_loop.epoch_loop._num_ready_batches_reached())


def _planned_steps(trainer: Any) -> int | None:
    total = trainer.estimated_stepping_batches
    return int(total) if 0 < total < math.inf else None
