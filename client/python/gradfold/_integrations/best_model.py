"""Keeps the best checkpoint of a library through a restart, and without a shared disk."""

import contextlib
import functools
import json
import logging
import os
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


class OwnFiles:
    """The record of the files that one fit() has saved on this machine. Only rank 0 has entries.

    A file counts as this run's own while it has the recorded size and time.

    Args:
        directory: That of gradfold's checkpoints of this loop.
    """

    def __init__(self, directory: Path) -> None:
        self._record = directory / "own-files.jsonl"
        # Entries from earlier attempts, by path.
        self._earlier: dict[str, tuple[int, list[int]]] = {}
        with contextlib.suppress(OSError):
            for line in self._record.read_bytes().splitlines():
                with contextlib.suppress(TypeError, ValueError):  # a kill has cut the line short
                    path, step, version = json.loads(line)
                    self._earlier[path] = step, version

    def note(self, path: str, step: int) -> None:
        with contextlib.suppress(OSError), open(self._record, "a", encoding="ascii") as record:
            record.write(json.dumps([os.path.abspath(path), step, _version_of(path)]) + "\n")

    def step_of(self, path: str) -> int | None:
        """Returns at which step an earlier attempt has saved a file, or None for any other file."""
        with contextlib.suppress(KeyError, OSError):
            step, version = self._earlier[os.path.abspath(path)]
            if version == _version_of(path):
                return step
        return None


def _version_of(path: str) -> list[int]:
    stat = os.stat(path)
    return [stat.st_size, stat.st_mtime_ns]


def continue_lightning(
    trainer: Any, checkpoint: Mapping[str, Any], files: OwnFiles, cleanup: contextlib.ExitStack
) -> None:
    """Prepares each ModelCheckpoint for its saved state. All ranks must make this call.

    Args:
        checkpoint: Lightning's part of gradfold's checkpoint.
        cleanup: Is closed at the end of fit().
    """
    for callback in _model_checkpoints(trainer):
        state = checkpoint["callbacks"].get(callback.state_key, {})
        # The callback forgets its best files in a different directory, such as one with a new date.
        kept = Ranks().gather(_own_directory(state, files), (str, type(None)))[0]
        if kept and kept != callback.dirpath:
            callback.dirpath = kept
            if trainer.is_global_zero and support.is_resume_given():
                logger.info("ModelCheckpoint continues in '%s', which has this run's files", kept)
        step = checkpoint["global_step"]
        exists = functools.partial(_file_exists, callback.file_exists, files, step)
        cleanup.enter_context(replaced(callback, "file_exists", exists))


def _own_directory(state: Mapping[str, Any], files: OwnFiles) -> str | None:
    """Returns the directory of a saved ModelCheckpoint, if that may continue there."""
    directory: str | None = state.get("dirpath")
    if not (directory and os.path.isdir(directory)):
        return None
    if support.is_resume_given():  # a different run may have used the directory in the meantime
        best = filter(os.path.exists, state.get("best_k_models", {}))
        if any(files.step_of(path) is None for path in best):
            return None
    return directory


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
    original: Callable[[str, Any], bool], files: OwnFiles, step: int, path: str, trainer: Any
) -> bool:
    """A repeated step replaces the file that it wrote in the last attempt, and adds no "-v1"."""
    if not original(path, trainer):
        return False
    is_of_lost_step = (files.step_of(path) or 0) > step
    return not trainer.strategy.broadcast(is_of_lost_step)
