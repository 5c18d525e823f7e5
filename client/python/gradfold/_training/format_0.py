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

import xxhash

from gradfold._elastic import state_trees
from gradfold._elastic.adapter import Lines
from gradfold._training import origin
from gradfold._training.sketches import Sketch
from gradfold._training.step_batches import Position

_BASE_MODEL, _POSITION, _FIRST_FLOATS = "base model", "data position", "first_floats"
_CLAMPED_NORM = 1e9  # from here on, the two formats treat the elements of a sketch differently
_ROUNDING_OF_NORM = 0.05  # format 1 adds the squares in float32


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
    """Of the first step's floats, both formats have only the norm in common."""

    def __init__(self, position: Position, job_origin: origin.Origin) -> None:
        self._position, self._origin = position, job_origin
        self._first_floats: list[float] = []

    def state_dict(self) -> dict[str, Any]:
        return {**self._position.state_dict(), _FIRST_FLOATS: self._first_floats}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        position = dict(saved)
        self._first_floats = position.pop(_FIRST_FLOATS)
        norm = self._first_floats[0]
        is_close = math.isclose(norm, self._origin.norm_of_data, rel_tol=_ROUNDING_OF_NORM)
        if norm < _CLAMPED_NORM and not is_close:
            raise self._origin.different_data()
        self._position.load_state_dict(position)


def convert_state(state: dict[str, Any]) -> str | None:
    """Gives gradfold's own parts of a state the form of format 0. Returns the origin's new key."""
    job_origin = state.pop(origin.STATE_KEY)
    if _POSITION in state:
        state[_POSITION] = _PositionWithFloats(state[_POSITION], job_origin)
        return None
    state[_BASE_MODEL] = _BaseModel(job_origin)
    return _BASE_MODEL
