"""Decides which worker writes to a directory, uploads to the hub, and reports to W&B and others."""

import contextlib
import copy
import enum
import errno
import fcntl
import functools
import os
import sys
import time
import zlib
from collections.abc import Iterator
from typing import IO, Any

from _gradfold_startup.patches import replaced
from gradfold._elastic.log import log_line

# Lists the trainings whose result the directory has. The Trainer uploads no file with this prefix.
_LOCK_FILE = "_gradfold-lock"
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


class _Lock(enum.IntEnum):
    """Each training has its own bytes of the lock file, one for each of these locks."""

    CHECKPOINTS = 0  # held by the worker that saves the Trainer's checkpoints
    RESULT = 1  # held while a worker writes or uploads the final model
    REPORTER = 2  # held by the job's reporter, which may not be the worker that saves


class Files:
    """Coordinates the workers that share an output_dir or a repository on the hub.

    `progress` has the training's `run_id`, which is final when the worker has joined.
    """

    def __init__(self, trainer: Any, progress: Any) -> None:
        self._trainer, self._progress = trainer, progress
        self._directory = os.path.realpath(trainer.args.output_dir)
        self._held: dict[_Lock, int] = {}  # the byte of each lock
        self._after_training = contextlib.ExitStack()
        # A worker that starts after the end uploads, which makes up for an upload that failed.
        self._is_reporter = True
        self._has_left = False

    @contextlib.contextmanager
    def installed(self) -> Iterator[Files]:
        """The block is train(). The hooks for the final model stay until the next train()."""
        trainer = self._trainer
        earlier = getattr(trainer.save_model, "__self__", None)
        if isinstance(earlier, Files):
            earlier._after_training.close()
        names = "save_model", "push_to_hub", "_push_from_checkpoint"
        self._original = {name: getattr(trainer, name) for name in names}
        try:
            with replaced(trainer, "_push_from_checkpoint", self._push_from_checkpoint):
                yield self
        except BaseException:
            self._unlock(*_Lock)
            raise
        self._unlock(_Lock.CHECKPOINTS, _Lock.REPORTER)
        if self._has_left:  # all that this script still writes must come before the job's result
            self._after_training.callback(self._unlock, _Lock.RESULT)
        else:
            self._unlock(_Lock.RESULT)
        self._after_training.enter_context(replaced(trainer, "save_model", self._save_model))
        self._after_training.enter_context(replaced(trainer, "push_to_hub", self._push_to_hub))

    def _try_lock(self, lock: _Lock, flags: int = fcntl.LOCK_NB) -> bool:
        byte = zlib.crc32(self._progress.run_id.encode()) % 2**28 * len(_Lock) + lock
        try:
            fcntl.lockf(_lock_file(self._directory), fcntl.LOCK_EX | flags, 1, byte)
            self._held[lock] = byte
        except BlockingIOError, PermissionError:  # POSIX allows both for a lock that is taken
            return False
        except OSError as error:
            if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
                raise
            _warn_of_no_locks(self._directory)
        return True

    def _unlock(self, *locks: _Lock) -> None:
        for lock in self._held.keys() & locks:
            fcntl.lockf(_lock_file(self._directory), fcntl.LOCK_UN, 1, self._held.pop(lock))

    def _lock_result(self) -> None:
        if not self._try_lock(_Lock.RESULT):
            log_line(f"waiting for another worker that writes to '{self._directory}'")
            self._try_lock(_Lock.RESULT, flags=0)

    def _has_result(self) -> bool:
        file = _lock_file(self._directory)
        file.seek(0)
        return self._progress.run_id.encode() in file.read().split()

    def may_save_checkpoints(self) -> bool:
        """Elects one writer for the directory: the first that asks, until its train() ends."""
        return self._try_lock(_Lock.CHECKPOINTS) and not self._has_result()

    def set_reporter(self, is_reporter: bool) -> None:
        self._is_reporter = is_reporter
        if is_reporter and self._trainer.args.push_to_hub:
            self._try_lock(_Lock.REPORTER)
        else:
            self._unlock(_Lock.REPORTER)

    def _push_from_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Uploads the checkpoints of the directory that the reporter uses."""
        if self._is_reporter or not self._try_lock(_Lock.REPORTER):
            self._original["_push_from_checkpoint"](*args, **kwargs)
        else:
            self._unlock(_Lock.REPORTER)

    def end(self, has_finished: bool) -> None:
        """Waits for the worker that saves, because its last checkpoint may not be whole yet.

        Raises:
            RuntimeError: This worker has left early, and would overwrite the job's result.
        """
        self._has_left = not has_finished
        deadline = time.monotonic() + _SAVER_SECONDS
        while (
            has_finished and not self._try_lock(_Lock.CHECKPOINTS) and time.monotonic() < deadline
        ):
            time.sleep(_POLL_SECONDS)
        self._lock_result()
        has_result = self._has_result()
        if has_finished and not has_result:
            file = _lock_file(self._directory)
            file.write(f"{self._progress.run_id}\n".encode())
            file.flush()
        elif has_result and not has_finished:
            raise RuntimeError(
                "this worker has left before the end, and must not save its model in "
                f"'{self._directory}': another worker has written the job's result there"
            )

    @contextlib.contextmanager
    def _writing_result(self) -> Iterator[None]:
        """Is reentrant, because save_model() and push_to_hub() call each other."""
        with contextlib.ExitStack() as stack:
            if _Lock.RESULT not in self._held:
                self._lock_result()
                stack.callback(self._unlock, _Lock.RESULT)
            yield

    def _save_model(self, *args: Any, **kwargs: Any) -> Any:
        with self._writing_result():
            return self._original["save_model"](*args, **kwargs)

    def _push_to_hub(self, *args: Any, **kwargs: Any) -> Any:
        if self._is_reporter and not self._has_left:
            with self._writing_result():
                return self._original["push_to_hub"](*args, **kwargs)
        self._save_model(_internal_call=True)  # as push_to_hub() does
        if self._has_left:
            log_line("this worker has left before the end, so it uploads no model", is_warning=True)
        else:
            log_line("another worker uploads the model. If that fails, run the same command again")
        return None


def _is_reporting(callback: Any) -> bool:
    modules = [kind.__module__ for kind in type(callback).__mro__]
    return any(module.startswith("transformers.integrations") for module in modules)


class Reporters:
    """The callbacks of `report_to`. The Trainer has them only while its worker is the reporter.

    That also holds after train() has returned, so that evaluate() begins no further runs.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._given = list(filter(_is_reporting, trainer.callback_handler.callbacks))
        self._unused = [copy.copy(callback) for callback in self._given]
        self._active: list[Any] = []
        self._has_reported = False

    @contextlib.contextmanager
    def installed(self) -> Iterator[Reporters]:
        """The block is train(). After an exception, a further train() needs the callbacks."""
        handler = self._trainer.callback_handler
        for callback in self._given:
            handler.remove_callback(callback)
        try:
            yield self
        except BaseException:
            if not self._active:
                handler.callbacks.extend(self._unused if self._has_reported else self._given)
            raise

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
