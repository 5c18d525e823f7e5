"""Keeps the best checkpoint of a library through a restart, and without a shared disk."""

import contextlib
import functools
import logging
import os
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from _gradfold_startup.patches import replaced
from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.state.data_position import is_a
from gradfold._checkpoint.state.variables import hashes
from gradfold._integrations import support
from gradfold._torch_utils.dtensor import is_opaque, is_sharded

logger = logging.getLogger(__name__)


def warn_of_loss(path: str) -> None:
    logger.warning("the best checkpoint so far is not on this machine: %r", path)


# -- The Trainer of transformers ------------------------------------------------------------------


@contextlib.contextmanager
def on_all_ranks(trainer: Any) -> Iterator[None]:
    """Lets load_best_model_at_end give all ranks the weights that only rank 0 may have in a file.

    All ranks must make this call.
    """
    ranks, state = Ranks(), trainer.state
    is_replicated = not trainer.is_fsdp_enabled and not any(
        map(is_sharded, trainer.model.parameters())
    )
    if ranks.size == 1 or not (trainer.args.load_best_model_at_end and is_replicated):
        yield
        return
    own, original = state.best_model_checkpoint, trainer._load_best_model

    def load_best_model() -> None:
        state.best_model_checkpoint = own
        if own and (ranks.rank == 0 or any(Path(own).glob("*model*"))):
            original()
        _broadcast_differences(ranks, trainer.model)

    # The Trainer calls load_best_model() only on ranks that have a path.
    state.best_model_checkpoint = ranks.gather(own, (str, type(None)))[0]
    with replaced(trainer, "_load_best_model", load_best_model):
        yield


@torch.no_grad()
def _broadcast_differences(ranks: Ranks, model: torch.nn.Module) -> None:
    """Frozen weights, and those that all ranks have read from a shared disk, are not sent."""
    tensors = [
        tensor
        for tensor in model.state_dict().values()
        if isinstance(tensor, torch.Tensor) and tensor.numel() and not is_opaque(tensor)
    ]
    first, *others = ranks.gather([hashes(tensor) for tensor in tensors], list)
    for index, tensor in enumerate(tensors):
        if any(other[index] != first[index] for other in others):
            buffer = tensor.contiguous()
            dist.broadcast(buffer, 0)
            tensor.copy_(buffer)


# -- Lightning ------------------------------------------------------------------------------------


def continue_lightning(
    trainer: Any, states: Mapping[str, Any], saved_time: float, cleanup: contextlib.ExitStack
) -> None:
    """Prepares each ModelCheckpoint for its saved state. All ranks must make this call.

    Args:
        states: Those of the callbacks, by their keys.
        saved_time: When gradfold's checkpoint was saved, in seconds since 1970.
        cleanup: Is closed at the end of fit().
    """
    if support.is_resume_given():  # another run may have used the directory in the meantime
        return
    for callback in _model_checkpoints(trainer):
        directory = states.get(callback.state_key, {}).get("dirpath")
        # The callback forgets its best files in another directory, such as one with a new date.
        kept = directory if directory and os.path.isdir(directory) else None
        callback.dirpath = Ranks().gather(kept, (str, type(None)))[0] or callback.dirpath
        exists = functools.partial(_file_exists, callback.file_exists, saved_time, time.time())
        cleanup.enter_context(replaced(callback, "file_exists", exists))


def forget_lost_files(trainer: Any) -> None:
    """Makes each ModelCheckpoint choose among the files that exist. All ranks must make this call.

    A file is lost with the disk of rank 0, or a lost step has replaced it by a better one.
    """
    for callback in _model_checkpoints(trainer):
        own = [path for path in callback.best_k_models if not callback._fs.exists(path)]
        lost = Ranks().gather(own, [str])[0]
        if not lost:
            continue
        if trainer.is_global_zero and callback.best_model_path in lost:
            if not any(Path(callback.dirpath).glob(f"*{callback.FILE_EXTENSION}")):
                warn_of_loss(callback.best_model_path)
        scores = {path: score for path, score in callback.best_k_models.items() if path not in lost}
        ranking = sorted(scores, key=scores.__getitem__, reverse=callback.mode == "max")
        callback.best_k_models = scores
        callback.best_model_path = ranking[0] if ranking else ""
        callback.best_model_score = scores.get(callback.best_model_path)
        callback.kth_best_model_path = ""  # is set again when there are save_top_k files


def _model_checkpoints(trainer: Any) -> list[Any]:
    return [callback for callback in trainer.callbacks if is_a(callback, "ModelCheckpoint")]


def _file_exists(
    original: Callable[[str, Any], bool], start: float, end: float, path: str, trainer: Any
) -> bool:
    """A repeated step replaces the file that it wrote in the last attempt, and adds no "-v1"."""
    if not original(path, trainer):
        return False
    is_of_lost_step = os.path.isfile(path) and start < os.path.getmtime(path) < end
    return not trainer.strategy.broadcast(is_of_lost_step)
