"""Finds a moving average of the weights that a script with its own loop has left out of `state`.

No gradient shows it, so no witness does. An array counts as such an average if a step has moved it
a part of the way toward a trained weight. A copy of the weights, as for an evaluation, does not.
"""

import collections
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gradfold._training.checks import callers
from gradfold._training.checks.findings import Findings
from gradfold._training.samples import Sample, is_plain_tensor, sample_of
from gradfold._training.script import Path, Script, path_text

_PROBES = 2  # the weights whose averages are looked for
# A shorter array may move straight toward a weight by chance, and a single number often does.
_ELEMENTS_MIN, _ELEMENTS_PREFERRED = 4, 8
_ARRAYS_MAX = 32
_DEVIATION = 0.01  # from the straight way, as a fraction of the move

_Values = NDArray[np.float64]


class _Array(NamedTuple):
    """A tensor that has the shape of a probe."""

    root: object  # the value of its variable
    sample: Sample | None


def _probes_of(model: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Chooses rare shapes, so that few arrays must be watched."""
    counts = collections.Counter(
        weight.shape for weight in filter(is_plain_tensor, model.parameters())
    )
    weights = [own for own in model.parameters() if own.requires_grad and is_plain_tensor(own)]
    weights.sort(key=lambda own: (own.numel() < _ELEMENTS_PREFERRED, counts[own.shape]))
    return [own for own in weights if own.numel() >= _ELEMENTS_MIN][:_PROBES]


def _has_moved_toward(old: _Values, new: _Values, weight: _Values, rounding: float) -> bool:
    move, way = new - old, weight - old
    fraction = move @ way / (way @ way)
    distance, deviation = np.linalg.norm(move), np.linalg.norm(move - fraction * way)
    is_straight = deviation <= _DEVIATION * distance + rounding
    return bool(0 < fraction < 1 and distance > 4 * rounding and is_straight)


def _is_average(old: _Values, new: _Values, weights: list[_Values], precision: float) -> bool:
    """`weights` has a probe before and after the step. An average may follow either."""
    with np.errstate(all="ignore"):
        rounding = precision * float(np.linalg.norm(new)) / 2
        # What begins at the last weights needs no history, such as the middle of an update.
        pairs = [(old, weights[0]), *((new, weight) for weight in weights)]
        if any(np.linalg.norm(first - second) <= rounding for first, second in pairs):
            return False
        return any(_has_moved_toward(old, new, weight, rounding) for weight in weights)


class Averages:
    """Watches the arrays that `watch()` has got last."""

    def __init__(self, script: Script, findings: Findings) -> None:
        self._script, self._findings = script, findings
        self._probes = _probes_of(script.model)
        self._weights: list[Sample | None] = []  # the probes at the last look
        self._arrays: dict[Path, _Array] = {}
        self._settled: set[Path] = set()  # paths that are in the state, or were reported

    def watch(self, variables: dict[str, object], found: Iterable[tuple[Path, object]]) -> None:
        """Takes the result of `callers.search()`. Call `check()` right afterwards."""
        shapes = {probe.shape for probe in self._probes}
        earlier, self._arrays = self._arrays, {}
        for path, value in found:
            is_alike = (
                is_plain_tensor(value) and value.is_floating_point() and value.shape in shapes
            )
            if is_alike and path not in self._settled and len(self._arrays) < _ARRAYS_MAX:
                sample = earlier[path].sample if path in earlier else None
                self._arrays[path] = _Array(variables[str(path[0])], sample)

    def check(self) -> None:
        """Call it between all steps."""
        before, self._weights = self._weights, []
        if self._arrays:
            self._weights = list(map(sample_of, self._probes))
        for path, (root, old) in list(self._arrays.items()):
            tensor = callers.follow(root, path[1:])
            new = sample_of(tensor)
            self._arrays[path] = _Array(root, new)
            if old and new and old != new and isinstance(tensor, torch.Tensor):
                for weights in zip(before, self._weights):
                    self._judge(path, tensor, [old, new, *weights])

    def _judge(self, path: Path, tensor: torch.Tensor, samples: list[Sample | None]) -> None:
        alike = [own for own in samples if own and own.shape == tensor.shape]
        values = [np.frombuffer(own.elements) for own in alike]
        if len(alike) < len(samples) or len(set(map(len, values))) > 1 or path in self._settled:
            return
        old, new, *weights = values
        if not tensor.is_floating_point():
            return
        if not _is_average(old, new, weights, torch.finfo(tensor.dtype).eps):
            return
        self._settled.add(path)
        del self._arrays[path]
        # An object's state_dict() may return copies.
        saved = (own for own in self._script.state() if getattr(own, "shape", 0) == tensor.shape)
        if alike[1] not in map(sample_of, saved):
            self._findings.report(
                f"its steps update a moving average of the weights in '{path_text(path)}', "
                "which is not in `state`. A worker that joins or restarts would begin it anew",
                "Add the object that owns it to `state`",
            )
