"""gradfold for PyTorch Lightning. Import `lightning` or `pytorch_lightning` before this module."""

import importlib
import importlib.util
import itertools
import math
import sys
from typing import Any, Optional

from .torch._loop import Loop, require_rounds
from .torch._seeds import Shuffles

__all__ = ["GradfoldCallback"]

# Lightning has two packages, and each accepts only its own callbacks.
_Callback: Any = importlib.import_module(
    "lightning.pytorch" if "lightning.pytorch" in sys.modules or
    not importlib.util.find_spec("pytorch_lightning") else "pytorch_lightning").Callback


class GradfoldCallback(_Callback):  # type: ignore[misc]
    """Lets the Trainers of several machines train one model with DiLoCo, for slow links. Each
    machine needs its own part of the data.

        trainer = Trainer(max_epochs=3, callbacks=[GradfoldCallback(sync_every=50, job="run-7")])

    options: those of gradfold.torch.DiLoCo. Without `sync_every`, TypeError is raised.

    A machine that is started again continues with the round of the others, without a checkpoint.
    fit() raises ValueError if the machines plan different numbers of steps.
    """

    def __init__(self, **options: Any):
        require_rounds(options, "gradfold.lightning.Resume()")
        self._options, self._shuffles = options, Shuffles()
        self._loop: Optional[Loop] = None

    def on_train_start(self, trainer: Any, module: Any) -> None:
        if not module.automatic_optimization or trainer.strategy.handles_gradient_accumulation:
            raise ValueError("gradfold needs automatic optimization, with DDP or FSDP2 inside of a "
                             "machine. Use `gradfold run`, or DiLoCo in a loop of your own")
        for callback in trainer.callbacks:
            if any("WeightAveraging" in kind.__name__ for kind in type(callback).__mro__):
                raise ValueError(f"cannot use {type(callback).__name__} with sync_every: each "
                                 "machine would end with another model")
        total = trainer.estimated_stepping_batches
        if not 0 < total < math.inf:
            raise ValueError("cannot count the steps of this training: set max_steps")
        stateful = [*(config.scheduler for config in trainer.lr_scheduler_configs),
                    getattr(trainer.precision_plugin, "scaler", None)]
        self._size, self._batches = trainer.accumulate_grad_batches, trainer.num_training_batches
        self._loop = Loop(trainer.optimizers[0], trainer.strategy.model, stateful,
                          trainer.global_step, int(total), self._options)
        if self._loop.step > 0:
            self._skip(trainer.fit_loop, self._loop.step)
        trainer.should_stop |= self._loop.done

    def _skip(self, fit_loop: Any, steps: int) -> None:
        """Sets the counters of Lightning, and lets the next epoch skip the batches of old steps."""
        epochs, made = (0, steps) if self._batches == math.inf else divmod(
            steps, math.ceil(self._batches / self._size))
        loop, batches = fit_loop.epoch_loop, made * self._size
        for part in (fit_loop, loop, loop.val_loop):  # a checkpoint may be of an earlier step
            part.on_iteration_done()
        for counters, count in (
                (fit_loop.epoch_progress.total, epochs), (fit_loop.epoch_progress.current, epochs),
                (loop.batch_progress.total, epochs and epochs * self._batches),
                (loop.automatic_optimization.optim_progress.optimizer.step.total, steps)):
            counters.load_state_dict(dict.fromkeys(counters.state_dict(), count))
        loop._batches_that_stepped = steps

        def on_run_start(fetcher: Any) -> None:
            del loop.on_run_start
            loop.on_run_start(fetcher)
            skipped: Any = itertools.islice(iter(fetcher.__next__, None), batches)
            if sum(1 for _ in skipped) < batches:
                raise RuntimeError(f"cannot skip {batches} batches: give the data set a length")
            loop.batch_progress.increment_by(batches)

        loop.on_run_start = on_run_start

    def on_train_epoch_start(self, trainer: Any, module: Any) -> None:
        self._shuffles.begin(trainer.current_epoch, trainer.fit_loop._combined_loader.flattened)

    def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, index: int) -> None:
        if (self._size, self._batches) != (trainer.accumulate_grad_batches,
                                           trainer.num_training_batches):
            raise RuntimeError("cannot count the steps of this training: keep the number of "
                               "batches and accumulate_grad_batches equal in all epochs")
        if self._loop and index % self._size == 0:
            self._loop.begin_step()

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
        if self._loop and not trainer.fit_loop._should_accumulate():
            self._loop.end_step()
            if outputs and "loss" in outputs:  # Lightning has divided it
                self._loop.log(loss=float(outputs["loss"]) * self._size)
            trainer.should_stop |= self._loop.done

    def on_train_end(self, trainer: Any, module: Any) -> None:
        self._close(complete=True)

    def on_exception(self, trainer: Any, module: Any, exception: BaseException) -> None:
        self._close(complete=False)

    def _close(self, complete: bool) -> None:
        loop, self._loop = self._loop, None
        if loop:
            loop.close(complete)
