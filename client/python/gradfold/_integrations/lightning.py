"""Resumes Lightning's Trainer. A checkpoint is taken before a step reads its first batch."""

import contextlib
import dataclasses
import functools
import importlib
import itertools
import logging
import math
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch

from _gradfold_startup.patches import LIGHTNING, LIGHTNING_LOGGERS, LIGHTNING_PACKAGES, replaced
from gradfold._checkpoint.early_load import EarlyLoad
from gradfold._checkpoint.manager import (
    CheckpointManager,
    LoopKind,
    has_had_loop,
    is_launched,
    skip_loop,
    storage_of_next_loop,
)
from gradfold._checkpoint.resume_checks import describe_samples, describe_stored_samples
from gradfold._checkpoint.state.callbacks import CallbackAttributes, modules_by_name
from gradfold._checkpoint.state.data_position import is_a, is_stream, skip
from gradfold._checkpoint.state.rng import Epoch, batch_size_of
from gradfold._checkpoint.state.state_dict import restored
from gradfold._checkpoint.state.variables import hashes
from gradfold._integrations import best_model, loggers, support
from gradfold._integrations.save_hooks import SaveHooks, has_both_hooks
from gradfold._torch_utils.devices import is_stateful, tensors_in
from gradfold._util.log import once_per_machine
from gradfold.torch import average_weights, log

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_END = object()  # no iterator yields it
# Attributes of a Trainer that schedulers and callbacks read, and scripts after fit().
_METRICS = ("callback_metrics", "logged_metrics")


def fit(original: Callable[..., object], trainer: Any, *args: object, **kwargs: object) -> object:
    """Runs in the place of Trainer.fit()."""
    support.tell_of_results_at_exit(trainer.default_root_dir)
    if any(isinstance(callback, Hooks) for callback in trainer.callbacks):
        with _preparing(trainer):
            return original(trainer, *args, **kwargs)
    if not support.is_automatic():
        return original(trainer, *args, **kwargs)
    if unsupported_reason := _unsupported_setup_reason(trainer):
        support.refuse(unsupported_reason, is_explicit=False)
        return original(trainer, *args, **kwargs)
    hooks = _callback_class(_package_of(trainer))(every=None, is_explicit=False)
    trainer.callbacks = [*trainer.callbacks, hooks]
    # With a missing name, the hooks only look for a checkpoint, once there is a process group.
    if not _missing_name(trainer):
        trainer.callbacks = trainer._callback_connector._reorder_callbacks(trainer.callbacks)
    try:
        with _preparing(trainer):
            return original(trainer, *args, **kwargs)
    finally:
        trainer.callbacks = [callback for callback in trainer.callbacks if callback is not hooks]


def _preparing(trainer: Any) -> contextlib.AbstractContextManager[None]:
    """Lightning has no hook between making the process group and starting the loggers."""
    # This launcher pickles the Trainer.
    if is_a(trainer.strategy.launcher, "_MultiProcessingLauncher"):
        return contextlib.nullcontext()
    # A rank that lacks another name keeps this hook, so that all ranks compare their names
    # here.
    if not hasattr(getattr(trainer, "_data_connector", None), "prepare_data"):
        return contextlib.nullcontext()  # Hooks.setup() reports it
    original = trainer._data_connector.prepare_data

    def prepare_data() -> None:
        original()
        _last_hooks(trainer).prepare(trainer)

    return replaced(trainer._data_connector, "prepare_data", prepare_data)


def _last_hooks(trainer: Any) -> "Hooks":
    """The module's configure_callbacks() may have added the script's own callback."""
    return [callback for callback in trainer.callbacks if isinstance(callback, Hooks)][-1]


def _package_of(trainer: Any) -> str:
    module = type(trainer.fit_loop.epoch_progress).__module__
    return next(package for package in LIGHTNING_PACKAGES if module.startswith(package))


def _missing_name(trainer: Any) -> str | None:
    return support.missing_name(LIGHTNING[_package_of(trainer)])


@functools.cache
def _callback_class(package: str) -> type:
    """Returns the class of gradfold's callback. Each package accepts only its own callbacks."""
    return type("Resume", (Hooks, importlib.import_module(package).Callback), {})


def _unsupported_setup_reason(trainer: Any) -> str | None:
    """Raises RuntimeError if the Trainer is not made for the ranks of `gradfold run`."""
    if unsupported_reason := support.unsupported_caller_reason():
        return unsupported_reason
    if any(is_a(c, "LearningRateFinder", "BatchSizeFinder") for c in trainer.callbacks):
        return "it runs Lightning's tuner"
    if is_a(trainer.strategy.launcher, "_MultiProcessingLauncher"):
        return 'it starts its own processes (use strategy="ddp")'
    if trainer.num_nodes * trainer.num_devices != support.world_size():
        if not has_had_loop():
            raise RuntimeError(_other_world(trainer))
        return "it does not use all ranks"  # such as a probe on rank 0, after the real training
    if unsupported_reason := support.unsupported_version_reason(
        _package_of(trainer).partition(".")[0]
    ):
        return unsupported_reason
    if is_a(trainer.strategy, "DeepSpeedStrategy"):
        return "it uses DeepSpeed"
    if is_a(trainer.strategy, "FSDPStrategy"):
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
    """Lightning's own checkpoint, without what other objects of the state or the script have.

    Attributes:
        attributes: The plain attributes of the callbacks.
        first_batch: The hashes of the first batch of this epoch, if the script may position the
            data itself.
        metrics: The Trainer's own dicts of the last metrics.
    """

    # Lightning copies these weights into models, so the device needs no further copy of them.
    keys_on_host = ("state_dict", "current_model_state")

    def __init__(self, trainer: Any):
        self._trainer, self._connector = trainer, trainer._checkpoint_connector
        with_state = [callback for callback in trainer.callbacks if _saves_state(callback)]
        module = trainer.lightning_module
        self.attributes = CallbackAttributes(trainer.callbacks, with_state, module)
        self.attributes.watch_objects_of({"trainer": trainer, **modules_by_name(module)})
        self.first_batch: list[list[int]] = []
        self._save_hooks = SaveHooks(trainer)
        # Lightning fills these dicts in place. To read its properties again would compute metrics.
        self.metrics: dict[str, dict[str, Any]] = {
            name: getattr(trainer, name) for name in _METRICS
        }

    def state_dict(self) -> dict[str, Any]:
        loggers.flush_lightning(self._trainer)
        checkpoint = self._save_hooks.checkpoint(
            lambda: self._connector.dump_checkpoint(weights_only=False)
        )
        checkpoint["gradfold"] = {
            "attributes": self.attributes.state(),
            "first_batch": self.first_batch,
            "loggers": loggers.of_lightning(self._trainer),
            "metrics": {name: _tensors_of(metrics) for name, metrics in self.metrics.items()},
        }
        return {
            key: value
            for key, value in checkpoint.items()
            if "hyper_parameters" not in key and key not in ("optimizer_states", "lr_schedulers")
        }

    def load_state_dict(self, checkpoint: dict[str, Any]) -> None:
        _restore(self._trainer, checkpoint, "model", "datamodule", "callbacks")
        _restore_loops(self._trainer, checkpoint)
        own = checkpoint.get("gradfold", {})
        self.attributes.load(own.get("attributes", {}))
        self.first_batch = own.get("first_batch", [])
        for name, metrics in self.metrics.items():
            saved = own.get("metrics", {}).get(name, {})
            metrics.update({key: value.clone() for key, value in saved.items()})


def _saves_state(callback: object) -> bool:
    """True if the callback has its own state_dict(), or hooks that save and load."""
    own = [kind for kind in type(callback).__mro__ if kind.__name__ != "Callback"]
    return any("state_dict" in vars(kind) for kind in own) or has_both_hooks(callback)


def _restore(trainer: Any, checkpoint: dict[str, Any], *parts: str) -> None:
    connector = trainer._checkpoint_connector
    with replaced(connector, "_loaded_checkpoint", dict(checkpoint)):
        for part in parts:
            getattr(connector, f"restore_{part}")()


def _restore_loops(trainer: Any, checkpoint: dict[str, Any]) -> None:
    _restore(trainer, checkpoint, "precision_plugin_state", "loops")
    fit_loop = trainer.fit_loop
    for loop in (fit_loop, fit_loop.epoch_loop, fit_loop.epoch_loop.val_loop):
        loop.on_iteration_done()  # Lightning would guess at which moment the state was taken


class _Start:
    """Loads gradfold's checkpoint at the moments at which Lightning loads `ckpt_path`.

    Attributes:
        schedulers: Those that the module has configured.
        files: Those that this fit() has saved, in any attempt.
    """

    def __init__(self, trainer: Any):
        self.schedulers: list[object] = []
        self._trainer, self._early = trainer, EarlyLoad()
        self.files = best_model.OwnFiles(storage_of_next_loop().directory)
        self._checkpoint: dict[str, Any] = {}
        self._cleanup = contextlib.ExitStack()
        connector = trainer._checkpoint_connector
        self._original_start, self._original_setup = connector.resume_start, trainer.strategy.setup
        self._cleanup.enter_context(replaced(connector, "resume_start", self._load_modules))
        if not self._early.is_resuming:
            return
        self._cleanup.enter_context(replaced(trainer.strategy, "setup", self._setup))
        self._cleanup.enter_context(replaced(connector, "restore_training_state", self._load_loops))
        with self._early.attempt():
            self._checkpoint = self._early.state_of(_Checkpoint)
            epoch_loop = self._checkpoint["loops"]["fit_loop"]["epoch_loop.state_dict"]
            runs = self._checkpoint.get("gradfold", {}).get("loggers", [])
            if LIGHTNING_LOGGERS[_package_of(trainer)].is_available():
                loggers.continue_lightning(trainer, runs, epoch_loop["_batches_that_stepped"])
        for callback in trainer.callbacks:
            # LightningCLI's callback refuses its own old file.
            if is_a(callback, "SaveConfigCallback"):
                callback.overwrite = True

    def _load_modules(self, path: object = None, *args: object, **kwargs: object) -> None:
        self._original_start(None if support.replaces(path) else path, *args, **kwargs)
        trainer, checkpoint = self._trainer, self._checkpoint
        if not checkpoint:
            return
        best_model.continue_lightning(trainer, checkpoint, self.files, self._cleanup)
        self._early.take_names(trainer.lightning_module)
        for part in ("model", "datamodule", "callbacks"):
            with self._early.attempt():
                _restore(trainer, restored(checkpoint, trainer.lightning_module), part)

    def _setup(self, trainer: Any) -> None:
        self._original_setup(trainer)
        self.schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]

    def _load_loops(self) -> None:
        trainer = self._trainer
        self._early.load_optimizers(trainer.lightning_module, trainer.optimizers, self.schedulers)
        if self._early.is_finished:  # Lightning would call no hook, so the manager loads the loops
            return
        with self._early.attempt():
            _restore_loops(trainer, self._checkpoint)

    def end_loading(self) -> None:
        self._checkpoint = {}
        self._early.close()

    def warn_of_failure(self) -> None:
        self._early.warn_of_failure()

    def close(self) -> None:
        self.end_loading()
        self._cleanup.close()


class Hooks:
    """The methods of a callback of either package."""

    def __init__(self, every: int | None, is_explicit: bool):
        self._every, self._is_explicit = every, is_explicit
        self._is_prepared = False  # prepare() has been called for this fit()
        self._is_pending = False  # fit() is supported, and its loop has not begun
        self._start: _Start | None = None
        self._loop: _Loop | None = None

    def setup(self, trainer: Any, module: object, stage: str) -> None:
        if stage == "fit" and not self._is_prepared:  # fit() is not wrapped
            self.prepare(trainer)
        self._is_prepared = False

    def prepare(self, trainer: Any) -> None:
        """Lightning has made the process group, and has not read `ckpt_path` yet."""
        self._is_prepared, self._is_pending = True, False
        if not is_launched() or self is not _last_hooks(trainer):
            return
        if unsupported_reason := _unsupported_setup_reason(trainer):
            is_tuning = any(
                getattr(callback, "_early_exit", False) for callback in trainer.callbacks
            )
            support.refuse(unsupported_reason, self._is_explicit and not is_tuning)
            return
        if reason := support.missing_name_of_any_rank(LIGHTNING[_package_of(trainer)]):
            support.refuse_for_missing_name(reason, self._is_explicit)
            return
        self._is_pending, self._start = True, _Start(trainer)

    def on_train_start(self, trainer: Any, module: object) -> None:
        if not (self._is_pending and self._start):
            return
        self._start.end_loading()
        loop = _Loop(trainer, self._start.schedulers, self._start.files)
        if unsupported_reason := support.unsupported_state_reason(loop.stateful):
            support.refuse(unsupported_reason, self._is_explicit)
            return
        if not self._is_explicit:
            support.announce("Lightning")
        self._loop, self._is_pending = loop, False
        loop.open(self._every)
        self._start.warn_of_failure()

    def on_train_batch_end(self, trainer: Any, module: object, outputs: Any, *_: object) -> None:
        if not self._loop:
            return
        if _has_made_last_step(trainer):  # before the last validation
            average_weights()
        loss = outputs.get("loss") if isinstance(outputs, dict) else None
        is_due = trainer.global_step % max(trainer.log_every_n_steps, 1) == 0
        if is_due and isinstance(loss, torch.Tensor) and loss.numel() == 1:
            log(loss=loss * trainer.accumulate_grad_batches)  # Lightning has divided it

    def on_validation_end(self, trainer: Any, module: object) -> None:
        if self._loop:
            self._loop.note_metrics()

    def on_train_epoch_end(self, trainer: Any, module: object) -> None:
        if self._loop:
            self._loop.warn_of_partial_metrics()

    def on_fit_end(self, trainer: Any, module: object) -> None:
        if self._is_pending:  # Lightning makes no loop after a checkpoint of its last epoch
            skip_loop()
        self._close()

    def on_exception(self, trainer: Any, module: object, exception: BaseException) -> None:
        self._close()

    def _close(self) -> None:
        parts = self._loop, self._start
        self._loop = self._start = None
        self._is_prepared = self._is_pending = False
        for part in parts:
            if part:
                part.close()


class _Loop:
    """Serves one call of fit()."""

    def __init__(
        self, trainer: Any, configured_schedulers: list[object], files: best_model.OwnFiles
    ):
        self._files = files
        self._trainer, self._epoch, self._plan = trainer, Epoch(), {"should_stop": False}
        self._is_stopped = False
        self._cleanup = contextlib.ExitStack()
        self._checkpoint = _Checkpoint(trainer)
        self._lacks_batches = False  # this epoch has begun in another process
        self._metrics_before_end: dict[str, torch.Tensor] = {}
        # StochasticWeightAveraging removes the module's schedulers when it has loaded a state.
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        self.stateful = [
            self._checkpoint,
            trainer.strategy.model,
            *trainer.optimizers,
            *(schedulers or configured_schedulers),
            self._epoch,
            self._plan,
        ]

    def open(self, every: int | None) -> None:
        trainer, fit_loop = self._trainer, self._trainer.fit_loop
        dataset = getattr(self._first_loader(), "dataset", None)
        may_change = trainer.reload_dataloaders_every_n_epochs > 0
        self._manager = CheckpointManager(
            self.stateful,
            _planned_steps(trainer),
            every,
            LoopKind.LIBRARY,
            describe_data=self._describe_data,
            stored_data=None if may_change else describe_stored_samples(dataset),
        )
        self._cleanup.callback(self._manager.close)
        self._must_skip = self._manager.is_resuming and not self._manager.is_finished
        trainer.should_stop |= self._plan["should_stop"] or self._manager.is_finished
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

    def _first_loader(self) -> Any:
        return self._trainer.fit_loop._combined_loader.flattened[0]

    def _describe_data(self) -> str | None:
        loader = self._first_loader()
        samples = describe_samples(getattr(loader, "dataset", None))
        sampler = getattr(loader, "sampler", None)
        # The sampler of a cross-validation fold.
        if samples and isinstance(sampler, torch.utils.data.SubsetRandomSampler):
            return f"{samples}, indices {describe_samples(sampler.indices)}"
        return samples

    def _on_sigterm(self, *arguments: object) -> None:
        self._is_stopped = True
        handler = self._trainer._signal_connector._original_handlers.get(signal.SIGTERM)
        if callable(handler):  # the script's
            handler(*arguments)

    def _begin_epoch(self, fetcher: Any) -> None:
        trainer, manager, epoch = self._trainer, self._manager, self._epoch
        loaders = trainer.fit_loop._combined_loader.flattened
        sizes = batch_size_of(loaders[0]) * trainer.world_size, trainer.accumulate_grad_batches
        epoch.begin(trainer.current_epoch, loaders, manager.is_own, manager.has_same_ranks, *sizes)
        self._original_start(fetcher)
        if self._must_skip:
            self._must_skip = False
            self._skip_batches(fetcher)
            manager.load()
            self._checkpoint.attributes.apply()
            best_model.forget_lost_files(trainer)
            trainer.fit_loop._combined_loader_states_to_load = []
            self._plan_remaining_steps()
            self._lacks_batches = epoch.completed > 0
            self.note_metrics()
        else:
            self._checkpoint.first_batch = _first_batch(trainer, fetcher)

    def _skip_batches(self, fetcher: Any) -> None:
        fit_loop, manager = self._trainer.fit_loop, self._manager
        states = fit_loop._combined_loader_states_to_load
        completed, stream = self._epoch.completed, self._epoch.stream
        is_same = manager.has_same_ranks and not self._epoch.is_resized
        if stream.start:
            with stream.positioned():
                iter(fetcher)
                _peek(fetcher)
            fetcher.fetched += stream.start
            skip(_remaining(fetcher), completed - stream.start)
        elif is_same and len(states) == len(
            fit_loop._combined_loader.flattened
        ):  # all are stateful
            # At the beginning of a stream, the state is that after the batch which was read ahead.
            if completed or self._has_other_start(fetcher) or not self._checkpoint.first_batch:
                fit_loop._combined_loader._load_state_dicts(states)
                iter(fetcher)
                fetcher.fetched += completed
        elif is_same and completed and self._has_other_start(fetcher):
            # Lightning's own resume skips nothing. So scripts do that, by the step or by a state.
            logger.warning(
                "the data begins with a different batch than before the restart. gradfold skips no "
                "batches, because the script has probably set the position itself. If the data "
                "is only random, this epoch repeats its first batches"
            )
            fetcher.fetched += completed
        else:
            skip(_remaining(fetcher), completed)

    def _has_other_start(self, fetcher: Any) -> bool:
        """True if the first batch of each rank differs from the first one of the saved epoch."""
        saved = self._checkpoint.first_batch
        now = _first_batch(self._trainer, fetcher) if saved else []
        # A random mask differs, too. But one equal tensor that tells samples apart shows that the
        # samples are the same.
        is_same = any(old == new and old[-1] for old, new in zip(saved, now))
        has_moved = now != saved and not is_same
        return all(self._manager.ranks.gather(has_moved, bool))

    def _plan_remaining_steps(self) -> None:
        """Batches and steps before the checkpoint may have had a different number of samples."""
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
        self._epoch.stream.record(fetcher.fetched, self._epoch.completed)
        if self._epoch.completed % trainer.accumulate_grad_batches == 0 and not fetcher.done:
            self._plan["should_stop"] = trainer.should_stop
            manager.before_step(trainer.global_step, self._epoch.lacks_position)
            if any(manager.ranks.gather(self._is_stopped, bool)):
                manager.save(trainer.global_step)
                raise SystemExit(128 + signal.SIGTERM)
        self._original_advance(fetcher)
        self.note_metrics()

    def note_metrics(self) -> None:
        """Notes the metrics of steps and validations, to tell them from those of the epoch."""
        if self._lacks_batches:
            self._metrics_before_end = _tensors_of(self._checkpoint.metrics["callback_metrics"])

    def warn_of_partial_metrics(self) -> None:
        """Names what the end of a resumed epoch reduces. Lightning's running sums are private."""
        if not self._lacks_batches:
            return
        self._lacks_batches, before = False, self._metrics_before_end
        names = [
            name
            for name, value in _tensors_of(self._trainer.callback_metrics).items()
            if name not in before or hashes(value) != hashes(before[name])
        ]
        if names:
            logger.warning(
                "in epoch %d, the metrics with on_epoch=True cover only the batches since the "
                "restart: %s. A scheduler, a ModelCheckpoint or an EarlyStopping that monitors "
                "one of them may decide otherwise than in an undisturbed run",
                self._trainer.current_epoch,
                ", ".join(names),
            )

    def _save_checkpoint(self, filepath: Any, *args: object, **kwargs: object) -> None:
        trainer = self._trainer
        if trainer.should_stop and trainer.fit_loop._can_stop_early:
            average_weights()
        self._original_save(filepath, *args, **kwargs)
        if trainer.is_global_zero:
            self._files.note(str(filepath), trainer.global_step)

    def _end(self) -> None:
        """Saves the final checkpoint before other callbacks can replace the weights."""
        trainer, manager, checkpoint = self._trainer, self._manager, self._checkpoint
        if not trainer.should_stop:  # Lightning's number of steps was only an estimate
            manager.replan(trainer.global_step)
        manager.finish(trainer.global_step)
        if manager.is_finished:
            checkpoint.attributes.apply()
            trainer.fit_loop._combined_loader_states_to_load = []
        self.close()
        with manager.watching_weights():
            trainer.fit_loop.on_run_end()

    def close(self) -> None:
        self._cleanup.close()


def _tensors_of(metrics: dict[str, Any]) -> dict[str, torch.Tensor]:
    return {key: value for key, value in metrics.items() if type(value) is torch.Tensor}


def _remaining(iterator: Any) -> Iterator[Any]:
    """Returns an iterator over the remaining items.

    Lightning's iterators begin again when a `for` loop calls iter() on them.
    """
    return iter(functools.partial(next, iterator), _END)


def _peek(fetcher: Any) -> object:
    """Returns the next batch, or None, and leaves it in the fetcher."""
    if getattr(fetcher, "batches", None):
        return fetcher.batches[0]
    if not is_a(fetcher, "_PrefetchDataFetcher"):  # training_step() reads the batches itself
        return None
    upcoming = list(itertools.islice(_remaining(fetcher.iterator), 1))
    fetcher.iterator = itertools.chain(upcoming, _remaining(fetcher.iterator))
    return upcoming[0] if upcoming else None


def _first_batch(trainer: Any, fetcher: Any) -> list[list[int]]:
    """Returns hashes of the next batch if a script could position this kind of data, or []."""
    loader = trainer.fit_loop._combined_loader.flattened[0]
    if is_stateful(loader) and not getattr(fetcher, "batches", None):
        return []  # reading ahead would change its state
    samplers = [getattr(loader, name, None) for name in ("sampler", "batch_sampler")]
    has_own_sampler = any(
        sampler is not None and not type(sampler).__module__.startswith("torch.")
        for sampler in samplers
    )
    has_state = trainer.datamodule is not None and bool(trainer.datamodule.state_dict())
    if not (is_stream(loader) or has_own_sampler or has_state):
        return []
    tensors = [
        tensor
        for tensor in tensors_in(_peek(fetcher))
        if tensor.layout == torch.strided and not tensor.is_nested and tensor.numel()
    ]
    # Random augmentations change images, but not their labels.
    integers = [tensor for tensor in tensors if not tensor.is_floating_point()]
    return [[*hashes(tensor), int(_tells_samples_apart(tensor))] for tensor in integers or tensors]


def _tells_samples_apart(tensor: torch.Tensor) -> bool:
    """False for position_ids, for example, which are equal in all samples."""
    return tensor.ndim > 0 and bool((tensor != tensor[0]).any())


def _has_made_last_step(trainer: Any) -> bool:
    if 0 <= trainer.max_steps <= trainer.global_step:
        return True
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return bool(is_last_epoch and trainer.fit_loop.epoch_loop._num_ready_batches_reached())


def _planned_steps(trainer: Any) -> int | None:
    total = trainer.estimated_stepping_batches
    return int(total) if 0 < total < math.inf else None
