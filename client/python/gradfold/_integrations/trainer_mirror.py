"""Resumes a Trainer with DeepSpeed or FSDP1 from the checkpoints that the Trainer saves itself.

gradfold cannot read the state of these engines. So the launchers mirror the `checkpoint-*`
directories of this run, and a restart passes the newest complete one to train().
"""

import contextlib
import importlib
import json
import logging
import os
import time
from pathlib import Path
from typing import Any

from _gradfold_startup import messages
from _gradfold_startup.patches import replaced
from gradfold._checkpoint.manager import take_loop_number, tell_of_early_end
from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.storage.local_store import LocalStore
from gradfold._integrations import loggers, support
from gradfold._monitoring.meter import meter
from gradfold._torch_utils import progress
from gradfold._util import env, formatting
from gradfold._util.files import write_atomically
from gradfold._util.log import once_per_machine
from gradfold.torch import log

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_Callback: Any = importlib.import_module("transformers").TrainerCallback
_STATE_FILE = "trainer_state.json"  # the last file that rank 0 writes in a save
# File in a checkpoint that names the runs of TensorBoard and W&B.
_LOGGERS_FILE = "gradfold_loggers.json"
# File in a checkpoint with the number of its train() in the script.
_LOOP_FILE = "gradfold_loop"
_TIMED_STEPS = 3  # steps after the first one that are timed, to estimate the work that is at risk


def is_needed(trainer: Any) -> bool:
    is_fsdp1 = trainer.is_fsdp_enabled and not trainer.accelerator.is_fsdp2
    return bool(trainer.is_deepspeed_enabled or is_fsdp1)


def unsupported_reason(trainer: Any) -> str | None:
    args = trainer.args
    engine = "DeepSpeed" if trainer.is_deepspeed_enabled else "FSDP1"
    prefix = f"with {engine}, only the Trainer's own checkpoints can be resumed"
    if args.save_strategy == "no":
        return f'{prefix}, and save_strategy is "no"'
    if args.save_only_model:
        return f"{prefix}, and with save_only_model these have no optimizer"
    if (mirrored := os.environ.get(env.MIRROR)) and _output(trainer).is_relative_to(mirrored):
        return "--mirror has its output_dir, so the script must resume itself. Or remove --mirror"
    return None


def _output(trainer: Any) -> Path:
    return Path(trainer.args.output_dir).resolve()


class Mirrored(_Callback):  # type: ignore[misc]
    """Serves one call of train(). Methods that have the name of the Trainer's replace them."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._directory = trainer, _output(trainer)
        self._loop = take_loop_number()
        self._step_times: list[float] = []
        self._is_open = False
        self._notes = LocalStore.from_json(os.environ[env.CHECKPOINTS]).mirror_directory(self._loop)
        names = ("_save_checkpoint", "_run_epoch", "_finalize_training")
        self._originals = {name: getattr(trainer, name) for name in names}

    def attach(self, cleanup: contextlib.ExitStack, own_checkpoint: object) -> object:
        """Takes the script's value of resume_from_checkpoint, and returns that for the Trainer.

        Raises:
            RuntimeError: The machines no longer have the checkpoint.
        """
        progress.on_loop()
        existed = isinstance(own_checkpoint, str | os.PathLike) and _is_complete(own_checkpoint)
        answer = messages.ask(messages.OpenMirror(self._loop, list(self._directory.parts)))
        if answer == messages.PARTLY_SHARED:
            support.refuse(f"only some machines share '{self._directory}'", is_explicit=False)
            return own_checkpoint
        if isinstance(answer, str):
            raise _refusal(answer)
        self._is_open = True
        messages.tell(messages.LoopBegun(self._loop))
        for name in self._originals:
            cleanup.enter_context(replaced(self._trainer, name, getattr(self, name)))
        self._trainer.add_callback(self)
        cleanup.callback(self._trainer.pop_callback, self)
        cleanup.callback(meter.end_loop)
        if answer:
            checkpoint = self._checkpoint_of(answer)
            self._continue_loggers(checkpoint, cleanup)
            return str(checkpoint)
        if isinstance(own_checkpoint, str | os.PathLike) and not _is_complete(own_checkpoint):
            is_ours = Path(own_checkpoint).resolve().parent == self._directory
            if is_ours and (existed or os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"):
                # The script has chosen a checkpoint of this run that was never complete.
                own_checkpoint = _newest(self._directory)
        support.warn_of_one_sided(own_checkpoint)
        return own_checkpoint

    def _checkpoint_of(self, step: int) -> Path:
        """Returns the directory of the step's checkpoint, or of a newer one.

        The mirror restores it in output_dir. But it leaves a shared directory alone, and that of a
        single machine. There, the script may have chosen a new output_dir, and the Trainer may
        have replaced the checkpoint just before the failure. So the noted saves are used, too.
        """
        own = json.dumps([note.read_text("utf-8") for note in self._notes.glob("save-*")])
        noted = {path for paths in Ranks().gather(own, str) for path in json.loads(paths)}
        paths = [str(self._directory / f"checkpoint-{step}"), *sorted(noted, key=_step_of)]
        for path in paths:
            if _step_of(path) >= step and _is_complete(path) and self._has_saved(path):
                logger.info("the Trainer resumes from '%s'", path)
                return Path(path)
        if _is_complete(paths[-1]) and not self._has_saved(paths[-1]):
            raise _refusal(
                f"cannot resume from '{paths[-1]}': another training of this script has replaced "
                "it. Give each training an output_dir of its own, and use `gradfold run --fresh`"
            )
        raise _refusal(f"cannot resume from '{paths[-1]}': it is no longer there")

    def _has_saved(self, checkpoint: str) -> bool:
        """False if another train() of the script has saved the checkpoint."""
        try:
            return Path(checkpoint, _LOOP_FILE).read_text("ascii") == str(self._loop)
        except FileNotFoundError:  # 0.12.0 wrote no such file
            return True

    def _note_save(self, path: Path, step: int) -> None:
        try:
            write_atomically(self._notes / f"save-{step}", bytes(path), self._notes / "new-save")
        except OSError as error:
            logger.warning("cannot note the path of '%s': %s", path, error)

    def _forget_saves_before(self, step: int) -> None:
        for note in self._notes.glob("save-*"):
            if _step_of(note.name) < step:
                note.unlink(missing_ok=True)

    def _continue_loggers(self, checkpoint: Path, cleanup: contextlib.ExitStack) -> None:
        runs = {}
        with contextlib.suppress(OSError, ValueError):  # the training had no logger
            runs = json.loads((checkpoint / _LOGGERS_FILE).read_bytes())
        handler = self._trainer.callback_handler
        original = handler.on_train_begin

        def begin(*args: object, **kwargs: object) -> object:
            with loggers.continuing_trainer(self._trainer, runs):
                return original(*args, **kwargs)

        cleanup.enter_context(replaced(handler, "on_train_begin", begin))

    def on_train_begin(self, args: object, state: Any, control: object, **_: object) -> None:
        meter.begin_loop(self._loop, state.global_step, is_resuming=state.global_step > 0)

    def _run_epoch(self, **kwargs: Any) -> None:
        """Runs an epoch, unless the training has made all its steps.

        After its last checkpoint, the Trainer would make one step too many.
        """
        trainer = self._trainer
        if trainer.state.global_step >= trainer.state.max_steps:
            trainer.control.should_training_stop = True
        else:
            self._originals["_run_epoch"](**kwargs)

    def on_step_begin(self, args: Any, state: Any, control: object, **_: object) -> None:
        meter.on_loop_step(state.global_step, state.max_steps)
        if len(self._step_times) <= _TIMED_STEPS + 1:
            self._step_times.append(time.monotonic())
            if len(self._step_times) > _TIMED_STEPS + 1:
                self._report_risk(args, state)

    def _report_risk(self, args: Any, state: Any) -> None:
        steps = state.save_steps
        if args.save_strategy == "epoch":
            steps = state.max_steps // max(state.num_train_epochs, 1)
        elif args.save_strategy != "steps":  # only a better result is saved
            steps = state.max_steps
        steps = min(steps, state.max_steps)
        seconds = steps * (self._step_times[-1] - self._step_times[1]) / _TIMED_STEPS
        logger.info(
            "a failure costs the work since the Trainer's last mirrored checkpoint: up to %s, or "
            "about %s, plus the time of the copy. save_steps changes that",
            formatting.counted(steps, "step"),
            formatting.duration(seconds),
        )

    def on_log(
        self, args: object, state: Any, control: object, logs: dict[str, float], **_: object
    ) -> None:
        if "loss" in logs:
            log(loss=logs["loss"])

    def _save_checkpoint(self, *args: object, **kwargs: object) -> None:
        step = self._trainer.state.global_step
        path = self._directory / f"checkpoint-{step}"
        path.mkdir(parents=True, exist_ok=True)  # so each machine finds it, if it is the best one
        if os.environ.get("LOCAL_RANK", "0") == "0":
            _remove_hard_links(path)
            self._note_save(path, step)
        if self._trainer.is_world_process_zero():
            (path / _LOOP_FILE).write_text(str(self._loop), "ascii")
        runs = loggers.of_trainer(self._trainer)
        if self._trainer.is_world_process_zero() and any(runs.values()):
            (path / _LOGGERS_FILE).write_text(json.dumps(runs), "utf-8")
        Ranks().gather(True, bool)
        with meter.saving():
            self._originals["_save_checkpoint"](*args, **kwargs)
            is_complete = any(Ranks().gather(_is_complete(path), bool))
        if not is_complete:
            logger.warning(
                "cannot resume from the save of step %d after a failure: '%s' has no %s",
                step,
                path,
                _STATE_FILE,
            )
        elif mirrored_step := messages.ask(messages.ScanPoint(self._loop, step)):
            meter.on_checkpoint(mirrored_step)
            self._forget_saves_before(mirrored_step)

    def _finalize_training(self, *args: object, **kwargs: object) -> object:
        """Afterwards each machine has all shards, which load_best_model_at_end needs."""
        state = self._trainer.state
        meter.on_loop_step(state.global_step, state.max_steps)
        tell_of_early_end(state.global_step, state.max_steps)
        if self._is_open:
            self._is_open = False
            if mirrored_step := messages.ask(messages.CloseMirror(self._loop)):
                meter.on_checkpoint(mirrored_step)
        return self._originals["_finalize_training"](*args, **kwargs)


def _remove_hard_links(checkpoint: Path) -> None:
    """Deletes the files of a checkpoint that have further hard links.

    A second save under one name would change the mirror's copies in place.
    """
    for path in checkpoint.rglob("*"):
        with contextlib.suppress(OSError):
            if path.is_file() and path.lstat().st_nlink > 1:
                path.unlink()


def _is_complete(checkpoint: "str | os.PathLike[str]") -> bool:
    return Path(checkpoint, _STATE_FILE).is_file()


def _time_of(checkpoint: "str | os.PathLike[str]") -> float:
    return Path(checkpoint, _STATE_FILE).stat().st_mtime


def _step_of(checkpoint: str) -> int:
    return int(checkpoint.rpartition("-")[2])


def _newest(directory: Path) -> str | None:
    paths = [
        str(path)
        for path in directory.glob("checkpoint-*")
        if path.name.rpartition("-")[2].isdecimal() and _is_complete(path)
    ]
    return max(paths, key=_time_of, default=None)


def _refusal(message: str) -> RuntimeError:
    messages.tell(messages.Refused(message))
    return RuntimeError(message)
