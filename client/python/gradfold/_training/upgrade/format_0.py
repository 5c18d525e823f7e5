"""All that a worker needs to continue a job of format 0, which gradfold 0.17.0 writes.

| | format 0 | format 1 |
|---|---|---|
| the origin of `Steps` | only a sketch of the first floats, in the position | under "origin" |
| the origin of a Trainer | under "base model": four sums, and no data | under "origin" |
| the checksum of a dataset | of its rows as text | of its columns |
| paths in a Trainer's settings | are compared | are omitted |
| images and audio | each worker of a Trainer loads all batches | only its own |
| `--microbatches` | `Steps` ignores it | `Steps` obeys it |
"""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
import xxhash

from gradfold._elastic import state_trees
from gradfold._elastic.adapter import Lines
from gradfold._training.checks import origin
from gradfold._training.data.batches import Batch, floats_of
from gradfold._training.data.step_batches import Position
from gradfold._training.sketches import Sketch

_BASE_MODEL, _POSITION, _FIRST_FLOATS = "base model", "data position", "first_floats"
_CLAMPED_NORM = 1e9  # from here on, the two formats treat the elements of a sketch differently
_DATA_SUMS, _DATA_MAX = 13, 1e30
_ROUNDING_OF_DATA = 1e-3  # as a fraction of the norm


class Required(Exception):
    """The worker has prepared a feature that a job of format 0 lacks, and must join without it."""


def is_format_of(definition: str) -> bool:
    """An imported job has new settings, so only its checkpoint tells the format."""
    is_of_steps = _FIRST_FLOATS in state_trees.keys_below(definition, _POSITION)
    keys = state_trees.top_keys(definition)
    return is_of_steps or (_BASE_MODEL in keys and _POSITION not in keys)


def add_rows(hasher: xxhash.xxh32, table: Any) -> None:
    """Adds a table of Arrow to the checksum of a dataset."""
    hasher.update(repr(sorted(table.to_pydict().items())).encode())


def sketch_of_data(batches: list[Batch]) -> Sketch:
    """Returns what a job of `Steps` records of the floats in step 0."""
    generator = np.random.RandomState(0)
    norm, sums = 0.0, np.zeros(_DATA_SUMS)
    for tensor in floats_of(batches):
        if not tensor.is_complex():
            values = tensor.detach().cpu().double().reshape(-1).numpy()
            values = np.where(np.abs(values) < _DATA_MAX, values, 0)
            rows = np.pad(values, (0, -len(values) % _DATA_SUMS)).reshape(-1, _DATA_SUMS)
            sums += (2.0 * generator.randint(2, size=len(rows)) - 1) @ rows
            norm = math.hypot(norm, np.linalg.norm(values))
    return [norm, *sums.tolist()]


def without_paths(of_job: Lines, own: Lines) -> Lines:
    """Omits the job's settings that may differ between machines in format 1."""

    def is_local(key: str, text: str) -> bool:
        value = text.partition(" ")[2] if text.startswith("#") else text
        return key.endswith("model_name") or value.startswith(('"/', '"./', '"../', '"~/'))

    return {key: text for key, text in of_job.items() if key in own or not is_local(key, text)}


class _BaseModel:
    """Compares what format 0 has recorded of a Trainer's origin, and saves that again."""

    def __init__(self, job_origin: origin.Origin) -> None:
        self._origin = job_origin
        self._saved: Mapping[str, Sketch] = {}

    def state_dict(self) -> Mapping[str, Sketch]:
        return self._saved

    def load_state_dict(self, saved: Mapping[str, Sketch]) -> None:
        completed = dict(self._origin.state_dict())
        for name, sketch in saved.items():
            if name in completed and sketch[0] < _CLAMPED_NORM:
                completed[name] = sketch + completed[name][len(sketch) :]
        self._origin.load_state_dict(completed)
        self._saved = saved


class _PositionWithFloats:
    """Compares the job's sketch of the first step's floats, and saves that again."""

    def __init__(self, position: Position, job_origin: origin.Origin, first_floats: Sketch) -> None:
        self._position, self._origin, self._first_floats = position, job_origin, first_floats

    def state_dict(self) -> dict[str, Any]:
        return {**self._position.state_dict(), _FIRST_FLOATS: self._first_floats}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        position = dict(saved)
        of_job, own = position.pop(_FIRST_FLOATS), self._first_floats
        if math.dist(of_job, own) > _ROUNDING_OF_DATA * max(of_job[0], own[0]):
            raise self._origin.different_data()
        self._first_floats = of_job
        self._position.load_state_dict(position)


def convert_state(state: dict[str, Any], first_floats: Sketch) -> str | None:
    """Gives gradfold's own parts of a state the form of format 0. Returns the origin's new key.

    Args:
        first_floats: The result of `sketch_of_data()`, which only `Steps` needs.
    """
    job_origin = state.pop(origin.STATE_KEY)
    if _POSITION in state:
        state[_POSITION] = _PositionWithFloats(state[_POSITION], job_origin, first_floats)
        return None
    state[_BASE_MODEL] = _BaseModel(job_origin)
    return _BASE_MODEL
