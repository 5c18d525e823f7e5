"""Lets the loggers of a restarted training continue their directory or run.

A checkpoint has what identifies the run, such as Lightning's version or the ID of W&B. It is given
to the logger before the logger would begin a new run. Only rank 0 has such runs.
"""

import contextlib
import csv
import functools
import logging
import os
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from _gradfold_startup.patches import replaced
from gradfold._checkpoint.state.data_position import is_a
from gradfold._integrations import support

logger = logging.getLogger(__name__)

_NEW_RUN = "%s logs to a new run. To continue the last one, give the logger a fixed ID"


def _wandb_run() -> str | None:
    run = getattr(sys.modules.get("wandb"), "run", None)
    return None if run is None or run.disabled else str(run.id)


@contextlib.contextmanager
def continuing_wandb(run: str | None) -> Iterator[None]:
    """A call of wandb.init() in this block continues the run, unless the script names one."""
    wandb = sys.modules.get("wandb")
    if not run or not wandb or os.environ.get("WANDB_RUN_ID"):
        yield
        return
    with replaced(wandb, "init", functools.partial(wandb.init, id=run, resume="allow")):
        yield
    if _wandb_run() not in (None, run):
        logger.warning(_NEW_RUN, "W&B")


# -- The Trainer of transformers ------------------------------------------------------------------


def of_trainer(trainer: Any) -> dict[str, Any]:
    """Returns the runs of the Trainer's callbacks, for continuing_trainer()."""
    runs = {"wandb": _wandb_run()}
    for callback in trainer.callback_handler.callbacks:
        if is_a(callback, "TensorBoardCallback") and callback.logging_dir:
            runs["tensorboard"] = os.fspath(callback.logging_dir)
    return runs


@contextlib.contextmanager
def continuing_trainer(trainer: Any, runs: Mapping[str, Any]) -> Iterator[None]:
    """The block must call on_train_begin() of the callbacks."""
    directory = runs.get("tensorboard")
    for callback in trainer.callback_handler.callbacks:
        if is_a(callback, "TensorBoardCallback"):
            if directory and directory.startswith(os.path.join(trainer.args.output_dir, "")):
                callback.logging_dir = callback.logging_dir or directory
        elif is_a(callback, "MLflowCallback") and not os.environ.get("MLFLOW_RUN_ID"):
            if trainer.is_world_process_zero():
                logger.warning(_NEW_RUN, "MLflow")
    with continuing_wandb(runs.get("wandb")):
        yield


# -- Lightning ------------------------------------------------------------------------------------


def of_lightning(trainer: Any) -> list[list[str | int | None]]:
    """Returns the class and the version of each logger, for continue_lightning()."""
    runs: list[list[str | int | None]] = []
    for each in trainer.loggers if trainer.is_global_zero else []:
        version = each.version
        runs.append([type(each).__name__, version if isinstance(version, (str, int)) else None])
    return runs


def flush_lightning(trainer: Any) -> None:
    """Writes the rows that CSVLogger keeps in memory. A restart would not log them again."""
    for each in trainer.loggers:
        if is_a(each, "CSVLogger") and trainer.is_global_zero:
            each.save()


def continue_lightning(trainer: Any, runs: Sequence[Sequence[Any]], step: int) -> None:
    """Call this before Lightning starts its loggers. step: the first that will be logged again"""
    for each, (kind, version) in zip(trainer.loggers, runs):
        if kind != type(each).__name__ or version is None:
            continue
        if is_a(each, "TensorBoardLogger", "CSVLogger"):
            _continue_version(each, version, step)
        elif is_a(each, "WandbLogger"):
            if each.version is None and not os.environ.get("WANDB_RUN_ID"):
                each._id = each._wandb_init["id"] = version
            if _wandb_run() not in (None, version):
                logger.warning(_NEW_RUN, kind)
        elif each.version != version:
            logger.warning(_NEW_RUN, kind)


def _continue_version(directory_logger: Any, version: str | int, step: int) -> None:
    """The logger has chosen the next version already if the script has asked for its directory."""
    if directory_logger._version not in (None, version):
        if support.is_resume_given():  # the user may have named a different version
            return
        directory_logger._experiment = None
    directory_logger._version = version
    if is_a(directory_logger, "CSVLogger") and directory_logger._experiment is None:
        _continue_table(directory_logger, step)


def _continue_table(csv_logger: Any, step: int) -> None:
    """CSVLogger deletes its file when it starts, so it must write the earlier rows again."""
    rows = []
    path = os.path.join(csv_logger.log_dir, "metrics.csv")
    with contextlib.suppress(FileNotFoundError), open(path, newline="", encoding="utf-8") as file:
        for row in csv.DictReader(file):
            is_whole = None not in row and None not in row.values()  # a kill may cut the last one
            if is_whole and row["step"] and float(row["step"]) < step:
                rows.append(row)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Experiment logs directory")
        writer = csv_logger.experiment
    writer.metrics = rows
    writer.save()
