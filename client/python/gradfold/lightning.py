"""gradfold for PyTorch Lightning. Import `lightning` or `pytorch_lightning` before this module."""

import importlib
import importlib.util
import math
import signal
import sys
import threading
from typing import Any

from gradfold._checkpoint.manager import CheckpointManager, check_interval, is_launched
from gradfold._checkpoint.rng import Epoch
from gradfold.torch import average_weights, log

__all__ = ["Resume"]

# Lightning has two packages, and each accepts only its own callbacks.
_Callback: Any = importlib.import_module(
    "lightning.pytorch"
    if "lightning.pytorch" in sys.modules or not importlib.util.find_spec("pytorch_lightning")
    else "pytorch_lightning"
).Callback


class _Checkpoint:
    """Lightning's own checkpoint, without what other objects of the state or the script have."""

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


class Resume(_Callback):  # type: ignore[misc]
    """A callback that makes `fit()` save checkpoints and resume, also within an epoch.

    After SIGTERM to any rank, all ranks save before their next step and exit with status 143.
    `fit()` raises the errors of `gradfold.torch.steps()`, and TypeError with DeepSpeed or FSDP1.
    Without `gradfold run`, the callback does nothing.

    Example:
        ```python
        trainer = Trainer(max_epochs=3, callbacks=[gradfold.lightning.Resume()])
        ```

    Args:
        every: Steps between two checkpoints. By default, saving takes about 3 % of the time.
    """

    def __init__(self, every: int | None = None):
        check_interval(every)
        self._every, self._is_stopped = every, False
        self._manager: CheckpointManager | None = None

    def on_train_start(self, trainer: Any, module: object) -> None:
        if not is_launched():
            return
        self._trainer, self._epoch, fit_loop = trainer, Epoch(), trainer.fit_loop
        plan = {"should_stop": False}
        self._manager = manager = CheckpointManager(
            [
                _Checkpoint(trainer),
                trainer.strategy.model,
                *trainer.optimizers,
                *(config.scheduler for config in trainer.lr_scheduler_configs),
                self._epoch,
                plan,
            ],
            _planned_steps(trainer),
            self._every,
        )
        self._plan, self._must_skip = plan, manager.is_resuming
        trainer.should_stop |= plan["should_stop"]
        if self._must_skip:  # the epoch begins again, and _begin_epoch() then loads all counters
            for counters in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
                counters.ready = counters.started = counters.completed
        loop = fit_loop.epoch_loop
        self._original_start, loop.on_run_start = loop.on_run_start, self._begin_epoch
        self._original_advance, loop.advance = loop.advance, self._advance
        fit_loop.on_run_end = self._end
        self._original_save, trainer.save_checkpoint = (
            trainer.save_checkpoint,
            self._save_checkpoint,
        )
        # Lightning's handler makes a collective at any moment, and lets the script exit with 0.
        # _advance() makes one collective for each step in the place of Lightning's own.
        loop._broadcast_sigterm_tensor = lambda: None
        if threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGTERM, self._on_sigterm)

    def _on_sigterm(self, *arguments: object) -> None:
        self._is_stopped = True
        handler = self._trainer._signal_connector._original_handlers.get(signal.SIGTERM)
        if callable(handler):  # the script's
            handler(*arguments)

    def _begin_epoch(self, fetcher: Any) -> None:
        manager, fit_loop = self._manager, self._trainer.fit_loop
        assert manager
        loaders = fit_loop._combined_loader.flattened
        self._epoch.begin(self._trainer.current_epoch, loaders, manager.is_own)
        self._original_start(fetcher)
        if not self._must_skip:
            return
        self._must_skip, completed = False, self._epoch.completed
        states = fit_loop._combined_loader_states_to_load
        if len(states) == len(loaders) and manager.is_own:  # all loaders are stateful
            fit_loop._combined_loader._load_state_dicts(states)
            iter(fetcher)
            fetcher.fetched += completed
        else:
            for _ in range(completed):  # iter(fetcher) would restart the loader
                if next(fetcher, None) is None:
                    break
        manager.load()
        fit_loop._combined_loader_states_to_load = []

    def _advance(self, fetcher: Any) -> None:
        """Checkpoints are of the moment before a step reads its first batch."""
        trainer, manager = self._trainer, self._manager
        assert manager
        self._epoch.completed = trainer.fit_loop.epoch_loop.batch_progress.current.completed
        if self._epoch.completed % trainer.accumulate_grad_batches == 0 and not fetcher.done:
            self._plan["should_stop"] = trainer.should_stop
            manager.before_step(trainer.global_step)
            if any(manager.ranks.gather(self._is_stopped, bool)):
                manager.save(trainer.global_step)
                raise SystemExit(128 + signal.SIGTERM)
        self._original_advance(fetcher)

    def on_train_batch_end(self, trainer: Any, module: object, outputs: Any, *_: object) -> None:
        if self._manager and _has_made_last_step(trainer):  # before the last validation
            average_weights()
        if (
            self._manager
            and outputs
            and "loss" in outputs
            and trainer.global_step % max(trainer.log_every_n_steps, 1) == 0
        ):
            log(loss=outputs["loss"] * trainer.accumulate_grad_batches)  # Lightning has divided it

    def _save_checkpoint(self, *args: object, **kwargs: object) -> None:
        trainer = self._trainer
        if trainer.should_stop and trainer.fit_loop._can_stop_early:
            average_weights()
        self._original_save(*args, **kwargs)

    def _end(self) -> None:
        """Saves the final checkpoint before other callbacks can replace the weights."""
        assert self._manager
        self._plan["should_stop"] = self._trainer.should_stop
        self._manager.finish(self._trainer.global_step)
        self._close()
        self._trainer.fit_loop.on_run_end()

    def on_exception(self, trainer: Any, module: object, exception: BaseException) -> None:
        self._close()

    def _close(self) -> None:
        manager, self._manager = self._manager, None
        if manager:
            manager.close()
            loop = self._trainer.fit_loop.epoch_loop
            del loop.on_run_start, loop.advance, loop._broadcast_sigterm_tensor
            del self._trainer.fit_loop.on_run_end, self._trainer.save_checkpoint


def _has_made_last_step(trainer: Any) -> bool:
    if 0 <= trainer.max_steps <= trainer.global_step:
        return True
    is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
    return bool(is_last_epoch and trainer.fit_loop.epoch_loop._num_ready_batches_reached())


def _planned_steps(trainer: Any) -> int | None:
    total = trainer.estimated_stepping_batches
    return int(total) if 0 < total < math.inf else None
