"""The Trainer of transformers as an elastic worker. docs/elastic-trainer.md is the guide.

worker.py hooks into the Trainer. checks.py rejects unsupported scripts, settings.py compares the
workers' configurations, state.py has the replicated state, and outputs.py elects the worker that
writes files and reports.
"""

import contextlib
import logging
import math
import weakref
from collections.abc import Callable
from typing import Any

from _gradfold_startup import patches, worker_command
from gradfold import errors
from gradfold._client.client import Client
from gradfold._elastic.loop import log_line, read_checkpoint
from gradfold._trainer import checks
from gradfold._trainer.worker import Worker

_jobs: "weakref.WeakKeyDictionary[Any, str]" = weakref.WeakKeyDictionary()  # of running Trainers


def _is_no_warning_of_skipped_epoch(record: logging.LogRecord) -> bool:
    return "not to be a single sample" not in record.getMessage()


def _ignore_resume(client: Client, job: str) -> None:
    """Some tools resume by themselves whenever they find a checkpoint in their directory."""
    try:
        read_checkpoint(client, job, allow_older=True)
    except errors.NotFound:
        raise checks.refusal(
            f"job '{job}' is new, and cannot begin with resume_from_checkpoint. To train from step "
            "0, take an empty output directory, with the saved weights as the model if you like. "
            "To continue the optimizer and the steps, too, run the script without gradfold"
        ) from None
    log_line(f"resume_from_checkpoint is ignored, because job '{job}' has its own checkpoint")


def train(
    original: Callable[..., Any],
    trainer: Any,
    job: str,
    resume_from_checkpoint: Any = None,
    trial: Any = None,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Calls `original`, which is Trainer.train, as a worker of the job."""
    if trainer in _jobs:  # the script calls make_elastic() under `gradfold worker`
        if _jobs[trainer] != job:
            raise checks.refusal(
                f"make_elastic() names the job '{_jobs[trainer]}', and `gradfold worker` names "
                f"'{job}'. Give both the same name"
            )
        return original(trainer, None, None, *args, **kwargs)
    worker_command.report_begin(job)
    patches.ELASTIC_TRAINER.require()
    checks.check_arguments(trainer, is_trial=trial is not None)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(Client(connect_timeout=math.inf))
        if resume_from_checkpoint:
            _ignore_resume(client, job)
        _jobs[trainer] = job
        stack.callback(_jobs.pop, trainer)
        trainer_logger = logging.getLogger("transformers.trainer")
        trainer_logger.addFilter(_is_no_warning_of_skipped_epoch)
        stack.callback(trainer_logger.removeFilter, _is_no_warning_of_skipped_epoch)
        worker = stack.enter_context(Worker(trainer, client, job).installed())
        if args:
            output = original(trainer, None, None, *args, **kwargs)
        else:
            output = original(trainer, **kwargs)
        worker.check_has_trained()
    if worker.has_finished:
        worker_command.report_finish()
    else:
        log_line(
            f"this worker has left job '{job}' before its end, so its model is not the result", True
        )
    return output._replace(training_loss=output.metrics["train_loss"])
