"""Decides whether gradfold can resume a library's loop, and tells the user."""

import atexit
import contextlib
import functools
import logging
import os
import re
import sys
import traceback
from collections.abc import Iterable
from typing import Any

import torch

from _gradfold_startup import patches, world
from gradfold._checkpoint.manager import (
    has_checkpoint,
    is_inside_loop,
    is_launched,
    take_loop_number,
)
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.serialization import to_blobs, without_functions
from gradfold._checkpoint.state.state_dict import check_modules, check_stateful
from gradfold._checkpoint.storage.local_store import LocalStore
from gradfold._mirror.store import RESUMABLE
from gradfold._torch_utils.devices import is_stateful
from gradfold._torch_utils.progress import has_trained
from gradfold._util import env
from gradfold._util.log import once_per_machine
from gradfold.distributed import _own_group, _versions

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

# All that depends on the version of a library
OLDEST = {"transformers": "5.6", "lightning": "2.5", "pytorch_lightning": "2.5"}
NEWER_TRAINER_SUMS = ("_initial_global_step",)  # transformers 5.6 lacks these attributes

# Packages that call a training with different hyperparameters in each attempt
_SEARCHES = ("optuna.", "hyperopt.", "ray.tune.", "wandb.agents.", "hydra_plugins.hydra_optuna")


def is_automatic() -> bool:
    """True if the integrations install themselves."""
    return is_launched() and os.environ.get(env.INTEGRATIONS) != "off"


def is_resume_given() -> bool:
    """True under `gradfold run --resume`, after which the user may have changed the script."""
    return bool(os.environ.get(env.IS_RESUME_GIVEN))


def world_size() -> int:
    """The number of ranks that `gradfold run` has started."""
    return int(os.environ.get("WORLD_SIZE", "1"))


def unsupported_version_reason(package: str) -> str | None:
    """Counts the versions of all ranks, so that all choose the same integration."""
    _versions.warn_of_differences()
    version, oldest = sys.modules[package].__version__, OLDEST[package]
    if _numbers(version) < _numbers(oldest):
        return f"{package} {version} is older than {oldest}"
    for version, owner in _versions.of_all_ranks(package):
        if _numbers(version) < _numbers(oldest):
            return f"{package} {version} of {owner} is older than {oldest}"
    return None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]+", version)[:2]]


def unsupported_caller_reason() -> str | None:
    """Returns why no loop that begins now can be resumed, if there is a reason."""
    if is_inside_loop():
        return "it runs inside another checkpointed loop"
    for frame, _ in traceback.walk_stack(None):
        if str(frame.f_globals.get("__name__")).startswith(_SEARCHES):
            return "it is a trial of a hyperparameter search"
    return None


def unsupported_state_reason(objects: Iterable[object]) -> str | None:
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


def compare_samples(dataset: Any) -> None:
    """Warns unless all ranks have equally many samples. All ranks must make this call."""
    samples = None
    with contextlib.suppress(TypeError):  # a stream has no length
        samples = len(dataset)
    if not _own_group.meet("samples"):
        return
    counts = Ranks().gather(samples, (int, type(None)))
    for rank, count in enumerate(counts):
        if count != counts[0]:
            logger.warning(
                "the ranks have data of different lengths: rank 0 has %s samples, but rank %d has "
                "%s. Each rank takes its share of the whole data, so all machines need the same",
                counts[0],
                rank,
                count,
            )
            return


def tell_of_results_at_exit(directory: object, is_on_each_machine: bool = False) -> None:
    """Libraries print "saved to" on each machine, although only rank 0 has written the model."""
    atexit.unregister(_tell_of_results)  # an earlier training may have registered the function
    if output_list := os.environ.get(env.OUTPUT_LIST):  # the starting machine names what stays
        with contextlib.suppress(OSError), open(output_list, "a", encoding="utf-8") as file:
            print(os.path.abspath(str(directory)), file=file)
    if is_automatic() and not is_on_each_machine:
        atexit.register(_tell_of_results, str(directory))


def _tell_of_results(directory: str) -> None:
    place, ranks = world.place(), _versions.of_all_ranks("torch")
    is_spread = place is not None and place.group_world_size > 1 and len(ranks) > 1
    if not (place and is_spread and has_trained()) or hasattr(sys, "last_value"):
        return
    logger.info(
        "the results in '%s' are on %s: the model is saved by %s",
        directory,
        "this machine" if place.group_rank == 0 else "machine 0, not on this one",
        ranks[0].owner,
    )


def refuse(unsupported_reason: str, is_explicit: bool) -> None:
    """Logs why a loop is unsupported, or raises TypeError if the script asks for checkpoints."""
    message = f"cannot resume this Trainer after a failure: {unsupported_reason}"
    if is_explicit:
        raise TypeError(message)
    _log_once(logging.WARNING, f"{message}. It trains without gradfold's checkpoints")


def missing_name(integration: patches.Feature) -> str | None:
    """Returns which private name an integration needs and a library lacks, if there is one."""
    return (
        patches.BACKEND.unsupported_reason()
        or patches.CHECKPOINTS.unsupported_reason()
        or integration.unsupported_reason()
    )


def missing_name_of_any_rank(integration: patches.Feature) -> str | None:
    """Like missing_name(), but all ranks must make this call, and get the same result."""
    _own_group.meet("names")  # frees a rank that validates alone before the loop
    reasons = Ranks().gather(missing_name(integration) or "", str)
    return next(filter(None, reasons), None)


def refuse_for_missing_name(reason: str, is_explicit: bool) -> None:
    """Like refuse(), for a loop that may have saved checkpoints before a library was upgraded.

    All ranks must make this call.

    Raises:
        RuntimeError: The loop has a checkpoint, and would silently begin from scratch.
    """
    if not is_explicit and _has_checkpoint_or_mirror():
        raise patches.refusal(f"cannot resume this Trainer from its checkpoint: {reason}")
    refuse(reason, is_explicit)


def _has_checkpoint_or_mirror() -> bool:
    """Gives the next loop its number, so that a later loop has the same one in each attempt."""
    has_own = has_checkpoint()
    mirror = LocalStore.from_json(os.environ[env.CHECKPOINTS]).mirror_directory(take_loop_number())
    return any(Ranks().gather(has_own or (mirror / RESUMABLE).exists(), bool))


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
    _warn_unless_all(given)
    return False


def warn_of_one_sided(own_checkpoint: object) -> None:
    """Warns if only some ranks resume from the script's own checkpoint.

    All ranks must make this call.
    """
    _warn_unless_all(Ranks().gather(bool(own_checkpoint), bool))


def _warn_unless_all(given: list[bool]) -> None:
    if any(given) and not all(given):
        logger.warning(
            "the script resumes from its own checkpoint on rank %d, but not on rank %d. Copy that "
            "checkpoint to all machines, or delete it",
            given.index(True),
            given.index(False),
        )
