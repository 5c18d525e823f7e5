"""Watches the script's arrays of floats that are not in the job's state.

A worker that joins lacks what earlier steps have left in such an array. So a step may change one
only in these cases:

- Each batch writes it anew, as with activations that are kept for a plot.
- Each batch derives it from the state, as with pruning. A trial with wrong values shows that.
- A script with its own loop sets it at the beginning of a step, as with a schedule.
- A script with its own loop changes it, and no batch reads it, as with an evaluation's predictions.
"""

import contextlib
import math
from collections.abc import Iterable, Iterator

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from gradfold._elastic.log import log_line
from gradfold._training.batch_norm import Statistics
from gradfold._training.samples import Sample, is_float_array, is_plain_tensor, sample_of
from gradfold._training.script import ROUNDING, Key, Path, Refusal, Script, path_text
from gradfold._training.trials import Result, Trial

# What a trial puts into an array. A NaN spreads through arithmetic, but a comparison swallows it.
_WRONG_VALUES = (math.nan, 1e4, -1e4)
_CHECKS_BETWEEN_TRIALS_MAX = 16  # a trial computes four batches
_COPIED_ELEMENTS_MAX = 1 << 24  # of all arrays together, on the host

_Samples = dict[Path, Sample | None]


def _attribute_of(path: Path) -> Path:
    """Returns the path of the attribute that holds the array, or that holds its list."""
    while path and isinstance(path[-1], tuple):
        path = path[:-1]
    return path


def _is_derived_by_pytorch(owner: object, name: Key) -> bool:
    """True for the weight of a layer that is pruned or normalized by one of PyTorch's hooks.

    A trial cannot show that if its batch skips the layer, as with experts or LayerDrop.
    """
    if not isinstance(owner, torch.nn.Module):
        return False
    return any(
        (isinstance(hook, BasePruningMethod) and hook._tensor_name == name)
        or (isinstance(hook, (SpectralNorm, WeightNorm)) and hook.name == name)
        for hook in owner._forward_pre_hooks.values()
    )


def _memory_of(value: object) -> int | None:
    """Returns a number that an array shares with the tensors that are views of it."""
    if isinstance(value, np.ndarray):
        return int(value.ctypes.data)
    return value.untyped_storage().data_ptr() if is_plain_tensor(value) else None


def _without_reversal(array: NDArray[np.generic]) -> NDArray[np.generic]:
    """Returns a view without negative strides, which PyTorch does not support."""
    return np.flip(array, tuple(axis for axis, stride in enumerate(array.strides) if stride < 0))


def _elements_of(array: object) -> torch.Tensor:
    """Returns a view that can be written, with each element of an expanded array only once."""
    if isinstance(array, np.ndarray):
        array = _without_reversal(array)
    tensor = torch.as_tensor(array).data
    shape = [
        size if stride else min(size, 1) for size, stride in zip(tensor.shape, tensor.stride())
    ]
    return tensor.as_strided(shape, tensor.stride())


def _copy_of(array: object) -> torch.Tensor:
    if isinstance(array, np.ndarray):  # it may be read-only
        return torch.from_numpy(_without_reversal(array).astype(np.float64))
    return _elements_of(array).to("cpu", copy=True)


@contextlib.contextmanager
def _filled(array: object, first: torch.Tensor | None, value: float) -> Iterator[None]:
    """Puts the value into the elements that differ from `first`, or into all."""
    tensor = _elements_of(array)
    usual = tensor.to("cpu", copy=True)
    try:
        with torch.inference_mode():  # only this mode can write a tensor that it has created
            if first is not None and first.shape == usual.shape:
                tensor.copy_(usual.masked_fill(usual != first, value))
            else:
                tensor.fill_(value)
        yield
    finally:
        with torch.inference_mode():
            tensor.copy_(usual)


class OutsideArrays:
    """Create it before a worker's first batch. All trials compute the batch with the index 0."""

    def __init__(self, script: Script, statistics: Statistics) -> None:
        self._script, self._statistics = script, statistics
        self._samples = self._sample_all()
        self._scratch: set[Path] = set()  # attributes that each batch writes anew
        self._suspects: list[Path] = []  # arrays that have changed, and wait for their trial
        self._derived: set[Path] = set()  # arrays that have passed a trial
        self._first_values: dict[Path, torch.Tensor] = {}  # what a worker that joins would have
        self._checks = 0
        self._next_trial = 0  # the check at which the derived arrays are tried again

        # For the lines between the beginning of a step and its batches.
        self._unsaved: list[Path] = []  # the arrays that those lines may set
        self._before_lines: _Samples = {}
        self._after_lines: _Samples = {}
        self._step_of_lines = -1  # to which `_after_lines` belongs
        self._scheduled: dict[Path, bool] = {}  # the lines have set it. False: not repeatably

    def _sample_all(self) -> _Samples:
        objects = self._script.reachable()
        return {path: sample_of(value) for path, value in objects if is_float_array(value)}

    def _sample(self, paths: Iterable[Path]) -> _Samples:
        return {path: sample_of(self._script.follow(path)) for path in paths}

    def _saved_with_model(self, paths: Iterable[Path]) -> set[Path]:
        """Wrappers, as for activation checkpointing, have other names in state_dict()."""
        model = self._script.model
        saved = model.state_dict(keep_vars=True)
        names = {f"model.{name}" for name in saved}
        ids = set(map(id, (*saved.values(), *model.parameters())))
        follow = self._script.follow
        return {path for path in paths if path_text(path) in names or id(follow(path)) in ids}

    def _refusal(self, path: Path) -> Refusal:
        return self._script.refusal(
            f"its steps change {self._script.quoted(path)}, which is not a trained weight, such as "
            "a moving average. A worker that joins would not have that value",
            self._script.wording.for_outside_array,
        )

    def find_scratch(self) -> None:
        """Call it after trials have shown that what a batch leaves changes no later result."""
        before, self._samples = self._samples, self._sample_all()
        saved = self._saved_with_model(self._samples)
        for path, sample in self._samples.items():
            earlier = before.get(path)
            # Before the first update, a moving average of the weights changes only by rounding.
            is_kept = earlier and sample and earlier.is_close(sample, ROUNDING)
            if not is_kept and path not in saved:
                self._scratch.add(_attribute_of(path))
        self._find_unsaved(saved)
        self._copy_first_values()

    def _copy_first_values(self) -> None:
        room = _COPIED_ELEMENTS_MAX
        for path in self._unsaved:
            sample = self._samples[path]
            if sample is not None and math.prod(sample.shape) <= room:
                room -= math.prod(sample.shape)
                self._first_values[path] = _copy_of(self._script.follow(path))

    def _find_unsaved(self, saved: set[Path]) -> None:
        unsaved = (path for path in self._samples if path not in saved)
        self._unsaved = [path for path in unsaved if _attribute_of(path) not in self._scratch]

    # -- The lines before the batches of a step ----------------------------------------------------

    def begin_step(self) -> None:
        self._before_lines = self._sample(self._unsaved)

    def begin_batches(self, step: int) -> None:
        """Takes what the script has set since `begin_step()` for a function of the step.

        The loop repeats one early step. If the lines then set other values, they have a history.
        """
        earlier, self._after_lines = self._after_lines, self._sample(self._before_lines)
        is_repeat, self._step_of_lines = step == self._step_of_lines, step
        for path, sample in self._after_lines.items():
            if sample == self._before_lines[path]:
                continue
            self._scheduled.setdefault(path, True)
            if is_repeat and sample != earlier.get(path, sample):
                self._scheduled[path] = False

    # -- Changes from step to step -----------------------------------------------------------------

    def accept_changes(self) -> None:
        """For what an evaluation has left, such as its predictions."""
        self._samples = self._sample_all()

    def find_changes(self) -> None:
        """Refuses a change of what the model saves, and notes others for `try_changes()`."""
        before, self._samples = self._samples, self._sample_all()
        changed = []
        for path, sample in self._samples.items():
            earlier = before.get(path)
            if earlier and sample and earlier.shape == sample.shape and earlier != sample:
                changed.append(path)
        if changed:
            shared = set(map(_memory_of, self._script.state())) - {None}
            follow = self._script.follow
            changed = [path for path in changed if _memory_of(follow(path)) not in shared]
        self._suspects, self._checks = changed, self._checks + 1
        if not changed and self._samples.keys() == before.keys():
            return
        saved = self._saved_with_model(self._samples)
        self._find_unsaved(saved)
        for path in changed:
            if path in saved:  # the workers would save different models
                raise self._refusal(path)

    def _needs_trial(self, path: Path) -> bool:
        if _attribute_of(path) in self._scratch or self._scheduled.get(path):
            return False
        return not _is_derived_by_pytorch(self._script.follow(path[:-1]), path[-1])

    def try_changes(self, is_last: bool) -> Trial[None]:
        """Refuses an array of `find_changes()` that may depend on earlier steps."""
        paths, self._suspects = list(filter(self._needs_trial, self._suspects)), []
        # A moving average may begin as a plain copy, so one trial does not settle the matter.
        if self._checks >= self._next_trial or is_last:
            self._next_trial = self._checks + min(self._checks, _CHECKS_BETWEEN_TRIALS_MAX)
        else:
            paths = [path for path in paths if path not in self._derived]
        if not paths:
            return
        if path := (yield from self._find_history(paths)):
            raise self._refusal(path)
        self._derived.update(paths)

    def _find_history(self, paths: list[Path]) -> Trial[Path | None]:
        """Returns one of the changed arrays that may depend on earlier steps, or None.

        That a batch writes an array proves nothing, because it may update a moving average. So the
        batch also begins with wrong values in the arrays, as on a worker that has just joined. It
        must give its usual result, and leave the usual values in the arrays.

        Elements that still have their first values stay, because that worker has them too. They may
        be a cache of rotary embeddings, which an evaluation on longer texts has extended.
        """
        follow, rounding = self._script.follow, self._script.rounding
        usual_result, usual_samples = yield from self._try_batch(paths)
        for value in _WRONG_VALUES:
            paths = [path for path in paths if is_float_array(follow(path))]
            if not paths:
                return None
            try:
                with contextlib.ExitStack() as stack:
                    for path in paths:
                        first = self._first_values.get(path)
                        stack.enter_context(_filled(follow(path), first, value))
                    wrong_samples = self._sample(paths)
                    result, samples = yield from self._try_batch(paths)
            except Exception:  # the script has noticed the value, or an array is read-only
                return paths[0]
            except GeneratorExit:  # the script's own loop has raised, which no generator sees
                self._explain_failure(paths[0], value)
                raise
            for path in paths:
                usual, left = usual_samples[path], samples[path]
                is_usual = usual and left and usual.is_close(left, rounding)
                # A router may no longer send this batch to an expert that has passed a trial. And
                # in a script's own loop, an array that no batch writes may be an evaluation's.
                may_be_skipped = path in self._derived or self._script.has_own_loop
                if not is_usual and not (may_be_skipped and left == wrong_samples[path]):
                    return path
            if not usual_result.distance_to(result) <= rounding:
                return paths[0]
        return None

    def _try_batch(self, paths: list[Path]) -> Trial[tuple[Result, _Samples]]:
        """Returns the batch's result, and samples of the arrays that it leaves."""
        # As after a load, a cache that watches the weights must be filled again.
        torch.autograd.graph.increment_version(list(self._script.model.parameters()))
        self._statistics.begin_step()
        try:
            result = yield 0
        finally:
            self._statistics.take_change()
        return result, self._sample(paths)

    def _explain_failure(self, path: Path, value: float) -> None:
        log_line(
            f"the script has ended in a trial that had filled {self._script.quoted(path)} with "
            f"{value}. If that was the cause, the batches read this array, although the steps "
            f"change it and a worker that joins would not have it. "
            f"{self._script.wording.for_outside_array}",
            is_warning=True,
        )
