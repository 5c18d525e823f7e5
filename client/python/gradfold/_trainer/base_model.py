"""Compares the weights that a worker's script has loaded with those of the job's first worker.

A *sketch* of a tensor is its norm, and a few sums of its elements with random signs. The distance
of two sketches estimates that of their tensors. So unlike a checksum, it can ignore rounding.
"""

import functools
import math
import os
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch

from gradfold import errors
from gradfold._elastic.log import log_line
from gradfold._trainer import checks

ANY_FIRST_WEIGHTS = "GRADFOLD_ANY_FIRST_WEIGHTS"
_SUMS, _COLUMNS, _ROWS_AT_ONCE = 4, 1021, 4096
_ROUNDING, _ROUNDING_OF_16_BITS = 1e-4, 1e-3  # as parts of the norm

Sketches = dict[str, list[float]]
# For a train() after an interrupt, whose model has been trained meanwhile: the job and the sketches
_first_of_model: "weakref.WeakKeyDictionary[Any, tuple[str, Sketches]]" = (
    weakref.WeakKeyDictionary()
)


@functools.cache
def _signs(*shape: int) -> Any:
    """RandomState gives the same numbers in all versions of NumPy."""
    return np.random.RandomState(len(shape)).randint(2, size=shape).astype(np.float32) * 2 - 1


def _sketch(tensor: torch.Tensor) -> list[float]:
    """Uses no product of matrices, which a GPU may compute with only 11 bits."""
    sums, norm = np.zeros(_COLUMNS), 0.0
    for part in torch.split(tensor.detach().reshape(-1), _COLUMNS * _ROWS_AT_ONCE):
        padding = 0, -len(part) % _COLUMNS
        rows = torch.nn.functional.pad(
            part.float().nan_to_num(0, 0, 0).clamp(-1e9, 1e9), padding
        ).view(-1, _COLUMNS)
        signs = torch.from_numpy(_signs(_ROWS_AT_ONCE)[: len(rows), None]).to(rows.device)
        sums = np.roll(sums, 1) + (rows * signs).sum(0).cpu().numpy()
        norm = math.hypot(norm, float(rows.norm()))
    return [norm, *(_signs(_SUMS, _COLUMNS) @ sums).tolist()]


def _tensors(trainer: Any) -> Iterator[tuple[str, torch.Tensor, bool]]:
    """Yields each tensor of the model, or of a teacher, and whether the job trains it."""
    seen: set[int] = set()
    for path, module in checks.reachable(trainer, ()):
        if not isinstance(module, torch.nn.Module) or id(module) in seen:
            continue
        seen.update(map(id, module.modules()))
        for name, value in module.state_dict(keep_vars=True).items():
            is_plain = isinstance(value, torch.Tensor) and type(value.data) is torch.Tensor
            if (
                not is_plain
                or id(value) in seen
                or value.is_meta
                or value.is_sparse
                or not value.numel()
            ):
                continue
            if isinstance(value, torch.nn.Parameter):  # other entries may be temporary
                seen.add(id(value))
            is_statistic = name.endswith(("running_mean", "running_var", "num_batches_tracked"))
            is_trained = module is trainer.model and (value.requires_grad or is_statistic)
            owner = ".".join(part for part in path if isinstance(part, str))
            yield f"{owner}.{name}", value, is_trained


def _differs(tensor: torch.Tensor, own: list[float] | None, other: list[float] | None) -> bool:
    if own is None or other is None:
        return own is not other
    rounding = _ROUNDING_OF_16_BITS if tensor.element_size() <= 2 else _ROUNDING
    return math.dist(own[1:], other[1:]) > rounding * own[0] * math.sqrt(_SUMS)


class BaseModel:
    """The part of the state that describes the first weights. Loading it compares them.

    Make it before the Trainer loads a checkpoint, because each worker may have a different one.
    """

    def __init__(self, trainer: Any, job: str) -> None:
        self._trainer, self._job = trainer, job
        if _first_of_model.get(trainer.model, ("", {}))[0] != job:
            trained = {
                name: _sketch(value) for name, value, is_trained in _tensors(trainer) if is_trained
            }
            _first_of_model[trainer.model] = job, trained
        self._sketches = _first_of_model[trainer.model][1]
        self._is_compared = False

    def add_frozen_weights(self) -> None:
        """Call it after the Trainer has loaded its checkpoint, which may replace them."""
        tensors = _tensors(self._trainer)
        self._sketches = self._sketches | {
            name: _sketch(value) for name, value, is_trained in tensors if not is_trained
        }

    def state_dict(self) -> Sketches:
        return self._sketches

    def load_state_dict(self, saved: Mapping[str, list[float]]) -> None:
        if not self._is_compared:
            self._compare(saved)
        self._sketches, self._is_compared = dict(saved), True

    def _compare(self, saved: Mapping[str, list[float]]) -> None:
        replaced: dict[str, int] = {}
        for name, value, is_trained in _tensors(self._trainer):
            if not _differs(value, self._sketches.get(name), saved.get(name)):
                continue
            if not is_trained:
                raise errors.AlreadyExists(
                    f"cannot join job '{self._job}': it has different frozen weights in '{name}'. "
                    "For a different base model, choose a different job name"
                )
            replaced[name] = value.numel()
        if not replaced or os.environ.get(ANY_FIRST_WEIGHTS) == "1":
            return
        # A new head or adapter often has no seed.
        if 2 * sum(replaced.values()) > sum(map(torch.numel, self._trainer.model.parameters())):
            raise errors.AlreadyExists(
                f"cannot join job '{self._job}': it was started with different weights, such as in "
                f"'{min(replaced)}'. For a different base model, choose a different job name. If "
                "the script loads its own saved weights, or draws them without a seed, "
                f"{ANY_FIRST_WEIGHTS}=1 continues the job"
            )
        log_line(
            f"job '{self._job}' was started with different weights in {len(replaced)} tensors, "
            f"such as '{min(replaced)}', and this worker loads the job's weights. To train this "
            "worker's own weights, choose a different job name",
            is_warning=True,
        )
