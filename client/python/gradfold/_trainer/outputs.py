"""Decides which worker writes to a directory, and which one reports to W&B or TensorBoard."""

import contextlib
import copy
import errno
import fcntl
import functools
import os
import sys
import time
from typing import IO, Any

from _gradfold_startup.patches import replaced
from gradfold._elastic.loop import log_line

_LOCK_FILE = ".gradfold-lock"  # lists the trainings whose result the directory has
_CHECKPOINTS_BYTE, _RESULTS_BYTE = 0, 1  # each is a lock of its own
_SAVER_SECONDS = 30.0  # a worker that saves for longer after the end may be frozen
_POLL_SECONDS = 0.1


@functools.cache  # closing the file would end all locks of this process
def _lock_file(directory: str) -> IO[bytes]:
    os.makedirs(directory, exist_ok=True)
    return open(os.path.join(directory, _LOCK_FILE), "a+b")


@functools.cache  # once for each directory
def _warn_of_no_locks(directory: str) -> None:
    log_line(
        f"'{directory}' has no file locks. Give each worker its own output_dir", is_warning=True
    )


def _try_lock(directory: str, byte: int, flags: int) -> bool:
    try:
        fcntl.lockf(_lock_file(os.path.realpath(directory)), fcntl.LOCK_EX | flags, 1, byte)
    except (BlockingIOError, PermissionError):  # POSIX allows both for a lock that is taken
        return False
    except OSError as error:
        if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
            raise
        _warn_of_no_locks(directory)
    return True


def may_save_checkpoints(directory: str) -> bool:
    """Elects one writer for the directory: the first worker that asks, until it exits."""
    return _try_lock(directory, _CHECKPOINTS_BYTE, fcntl.LOCK_NB)


def wait_for_turn(directory: str, run_id: str, has_finished: bool) -> None:
    """Workers that share the directory run the rest of their script one after the other.

    Nothing else covers all that a script may write there. If the job has finished, the worker that
    saves should be the first, because its last checkpoint may not be whole yet.

    Raises:
        RuntimeError: This worker has left early, and would overwrite the job's result.
    """
    deadline = time.monotonic() + _SAVER_SECONDS
    while has_finished and not may_save_checkpoints(directory) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
    if not _try_lock(directory, _RESULTS_BYTE, fcntl.LOCK_NB):
        log_line(f"waiting for the end of another worker that writes to '{directory}'")
        _try_lock(directory, _RESULTS_BYTE, 0)
    file = _lock_file(os.path.realpath(directory))
    file.seek(0)
    has_result = run_id.encode() in file.read().split()
    if has_finished and not has_result:
        file.write(f"{run_id}\n".encode())
        file.flush()
    elif has_result and not has_finished:
        raise RuntimeError(
            f"this worker has left before the end, and must not save its model in '{directory}': "
            "another worker has written the job's result there"
        )


def _is_reporting(callback: Any) -> bool:
    modules = [kind.__module__ for kind in type(callback).__mro__]
    return any(module.startswith("transformers.integrations") for module in modules)


class Reporters:
    """The callbacks of `report_to`. The Trainer has them only while its worker is the reporter.

    That also holds after train(), so that evaluate() begins no further runs.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._given = list(filter(_is_reporting, trainer.callback_handler.callbacks))
        self._unused = [copy.copy(callback) for callback in self._given]
        self._active: list[Any] = []
        self._has_reported = False
        for callback in self._given:
            trainer.remove_callback(callback)

    def update(self, is_reporter: bool, job: str, run_id: str) -> None:
        if is_reporter and self._given and not self._active:
            self._begin(f"{job}-{run_id}")
        elif self._active and not is_reporter:
            for callback in self._active:
                self._trainer.remove_callback(callback)
                if _is_a(callback, "WandbCallback"):
                    sys.modules["wandb"].finish()
            self._active = []

    def _begin(self, run: str) -> None:
        trainer, handler = self._trainer, self._trainer.callback_handler
        self._active = list(map(copy.copy, self._unused) if self._has_reported else self._given)
        self._has_reported = True
        arguments = trainer.args, trainer.state, trainer.control
        names = "model", "processing_class", "optimizer", "lr_scheduler", "train_dataloader"
        objects = {name: getattr(handler, name) for name in names}
        for callback in self._active:
            if _is_a(callback, "TensorBoardCallback") and not getattr(callback, "logging_dir", ""):
                callback.logging_dir = os.path.join(trainer.args.output_dir, "runs", run)
            handler.callbacks.append(callback)
            with _continuing_wandb(run[-64:] if _is_a(callback, "WandbCallback") else None):
                callback.on_train_begin(*arguments, **objects)
            for line in trainer.state.log_history if trainer.state.global_step == 0 else []:
                logs = {key: value for key, value in line.items() if key != "step"}
                callback.on_log(*arguments, logs=logs, **objects)  # that of eval_on_start


def _is_a(value: object, *class_names: str) -> bool:
    """Like isinstance(), without an import of the classes."""
    return any(kind.__name__ in class_names for kind in type(value).__mro__)


def _continuing_wandb(run: str | None) -> contextlib.AbstractContextManager[None]:
    """A call of wandb.init() in this block continues the run, unless the script names one."""
    wandb = sys.modules.get("wandb")
    if not run or not wandb or os.environ.get("WANDB_RUN_ID"):
        return contextlib.nullcontext()
    return replaced(wandb, "init", functools.partial(wandb.init, id=run, resume="allow"))
