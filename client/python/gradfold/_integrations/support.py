"""Decides whether gradfold can resume a library's loop, and tells the user."""

import functools
import logging
import os
import re
import sys
import traceback
from collections.abc import Iterable

import torch

from gradfold._checkpoint.manager import has_checkpoint, is_inside_loop, is_launched
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.serialization import to_blobs, without_functions
from gradfold._checkpoint.state_dict import check_modules, check_stateful
from gradfold._client import env
from gradfold._log import once_per_machine
from gradfold._torch_utils.devices import is_stateful

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

# All that depends on the version of a library
OLDEST = {"transformers": "5.6", "lightning": "2.5", "pytorch_lightning": "2.5"}
NEWER_TRAINER_SUMS = ("_initial_global_step",)  # transformers 5.6 lacks these attributes

# Packages that call a training with other hyperparameters in each attempt
_SEARCHES = ("optuna.", "hyperopt.", "ray.tune.", "wandb.agents.", "hydra_plugins.hydra_optuna")


def is_automatic() -> bool:
    """True if the integrations install themselves."""
    return is_launched() and os.environ.get(env.INTEGRATIONS) != "off"


def world_size() -> int:
    """The number of ranks that `gradfold run` has started."""
    return int(os.environ.get("WORLD_SIZE", "1"))


def version_obstacle(package: str) -> str | None:
    version, oldest = sys.modules[package].__version__, OLDEST[package]
    if _numbers(version) < _numbers(oldest):
        return f"{package} {version} is older than {oldest}"
    return None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]+", version)[:2]]


def caller_obstacle() -> str | None:
    """Returns why no loop that begins now can be resumed, if there is a reason."""
    if is_inside_loop():
        return "it runs inside another checkpointed loop"
    for frame, _ in traceback.walk_stack(None):
        if str(frame.f_globals.get("__name__")).startswith(_SEARCHES):
            return "it is a trial of a hyperparameter search"
    return None


def state_obstacle(objects: Iterable[object]) -> str | None:
    """Returns why some rank cannot save these objects. All ranks must make this call."""
    try:
        with Ranks().fail_together():
            for obj in objects:
                check_stateful([obj])
                if isinstance(obj, torch.nn.Module):
                    check_modules(obj)
                elif is_stateful(obj) and not isinstance(obj, torch.optim.Optimizer):
                    to_blobs(without_functions(obj.state_dict()))
    except RankError as error:
        return str(error)
    return None


def refuse(obstacle: str, is_explicit: bool) -> None:
    """Logs the obstacle, or raises TypeError if the script itself has asked for checkpoints."""
    message = f"cannot resume this Trainer after a failure: {obstacle}"
    if is_explicit:
        raise TypeError(message)
    _log_once(logging.WARNING, f"{message}. It trains without gradfold's checkpoints")


def announce(library: str) -> None:
    _log_once(
        logging.INFO,
        f"{library} saves checkpoints automatically. --no-integrations turns that off",
    )


@functools.cache
def _log_once(level: int, message: str) -> None:
    logger.log(level, "%s", message)


def replaces(own_checkpoint: object) -> bool:
    """True if gradfold resumes the next loop, so that the script's checkpoint must not be read.

    Without a shared disk, that checkpoint is complete on one machine at most. All ranks must make
    this call, and get the same result.
    """
    given = Ranks().gather(bool(own_checkpoint), bool)
    if not any(given):
        return False
    if has_checkpoint():
        logger.info("gradfold's checkpoint replaces the one that the script asks for")
        return True
    if not all(given):
        logger.warning(
            "the script resumes from its own checkpoint on rank %d, but not on rank %d. Copy that "
            "checkpoint to all machines, or delete it",
            given.index(True),
            given.index(False),
        )
    return False
