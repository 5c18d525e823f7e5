"""Lets a worker continue a job that other versions of gradfold or of a library have begun.

A job keeps its format and its settings until it ends, and the worker adapts to them. Nothing is
rewritten, so the version that began the job can still continue it.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from gradfold import errors
from gradfold._elastic import adapter, state_trees
from gradfold._elastic.adapter import Lines
from gradfold._elastic.loop import ElasticLoop
from gradfold._training.checks import origin, used_data
from gradfold._training.data import loaders
from gradfold._training.sketches import Sketch
from gradfold._training.upgrade import format_0

# Raise the number if a job's state or its bits change, and keep a file like format_0.py for each
# lower number. A job without this setting has format 0. Format 1 differs from format 2 only in its
# checks: it compares the first step's data in place of a survey, has no array for used_data.py, and
# is not `is_strict`.
FORMAT_KEY, FORMAT = "(format of the training)", 2

# A later format adds keys to the state only with the first prefix. The state of `Steps` also has
# the script's keys, and one that could be taken for gradfold's is stored with the second prefix.
_OWN_PREFIX, _SCRIPT_PREFIX = "(gradfold) ", "(script) "
_KEYS_OF_STEPS = frozenset({"weights", "buffers", "data position", "loss scale", origin.STATE_KEY})


class Difference(NamedTuple):
    """A setting in which a worker differs from its job. None: that side lacks the setting."""

    key: str
    of_job: str | None
    own: str | None
    advice: str = "Give all workers the same program, or choose a different job name"


class JobAdapter(adapter.Adapter):
    """The rules that `Steps` and a Trainer share.

    Args:
        state: The parts of the state that gradfold has chosen.
        settings: What must be equal for all workers.
        needs_format_1: The worker has prepared a feature that format 0 lacks. Opening the loop of
            such a job then raises `format_0.Required`.
    """

    def __init__(
        self,
        job: str,
        state: dict[str, Any],
        uncompared: Sequence[str],
        settings: Mapping[str, Any],
        needs_format_1: bool,
    ) -> None:
        super().__init__(job, state, uncompared)
        self.settings, self._needs_format_1 = settings, needs_format_1
        self._first_floats: Sketch = []  # of `Steps`, in format 0
        self._origin: origin.Origin = state[origin.STATE_KEY]

    @property
    def compares_programs(self) -> bool:
        return self._origin.is_strict

    def settings_for(self, job_format: int) -> str:
        """Returns the text with which to open the loop."""
        self._origin.is_strict = job_format >= 2
        return adapter.join(self.own_lines(job_format))

    def open_loop(
        self, job_format: int, like: dict[str, Any], open_with: Callable[[Any], ElasticLoop]
    ) -> ElasticLoop:
        """Calls `open_with(like)`, and adds the array of used_data.py if the job can have it."""
        if job_format >= 2:
            self.unchecked_arrays = 1
            try:
                return open_with(like | {used_data.KEY: used_data.LIKE})
            except used_data.Unsupported:
                self.unchecked_arrays = 0
        return open_with(like)

    def used_data_of(self, checksums: Sequence[int], share: range) -> dict[str, used_data.Digits]:
        """Returns what a micro-batch adds to its tree of gradients."""
        if not self.unchecked_arrays:
            return {}
        return {used_data.KEY: used_data.digits_of(checksums, share)}

    def own_lines(self, job_format: int) -> Lines:
        """Returns the settings with which this worker would begin a job of that format."""
        stated = {FORMAT_KEY: str(job_format)} if job_format > 0 else {}
        lines = adapter.lines_of(self.settings) | stated
        if job_format >= 2:
            lines.pop(loaders.FIRST_STEP_KEY, None)
        return lines

    def difference(self, key: str, of_job: Lines, own: Lines) -> Difference | None:
        """Judges a setting whose texts differ. Returns None if that is harmless."""
        return Difference(key, of_job.get(key), own.get(key))

    def accepts_settings(self, of_job: str, own: str) -> bool:
        super().accepts_settings(of_job, own)
        theirs = adapter.split(of_job)
        stated = theirs.get(FORMAT_KEY, "0")
        if not stated.isdecimal() or int(stated) > FORMAT:
            raise adapter.newer_job(self.job)
        if int(stated) < 2 and self.unchecked_arrays:
            raise used_data.Unsupported
        ours = adapter.split(own) | self.own_lines(int(stated))
        self._origin.is_strict = int(stated) >= 2
        if int(stated) == 0:
            self._require_format_0()
            theirs = format_0.without_paths(theirs, ours)
        # A key that both sides have is the likelier cause, so those come first.
        keys = sorted(theirs.keys() & ours.keys()) + sorted(theirs.keys() ^ ours.keys())
        for key in keys:
            if key != FORMAT_KEY and theirs.get(key) != ours.get(key):
                if found := self.difference(key, theirs, ours):
                    raise self._refusal(found)
        return True

    def adapt_to_checkpoint(self, definition: str) -> None:
        if any(str(key).startswith(_OWN_PREFIX) for key in state_trees.top_keys(definition)):
            raise adapter.newer_job(self.job)
        if format_0.is_format_of(definition):
            self._require_format_0()
            self._origin.is_strict = False
            key = format_0.convert_state(self.state, self._first_floats)
            others = [other for other in self.uncompared if other != origin.STATE_KEY]
            self.uncompared = others if key is None else [*others, key]

    def _require_format_0(self) -> None:
        if self._needs_format_1:
            raise format_0.Required

    def _refusal(self, found: Difference) -> errors.AlreadyExists:
        of_job, own = (
            f"no '{found.key}'" if text is None else f"'{found.key}={text[:100]}'"
            for text in (found.of_job, found.own)
        )
        contrast = "not" if found.of_job and found.own else "but this worker has"
        return errors.AlreadyExists(
            f"cannot join job '{self.job}': its settings have {of_job}, {contrast} {own}. "
            f"{found.advice}. To keep the job's steps, use `gradfoldctl import` to create a new "
            "job from an export of it, or from the newest file in its checkpoint folder. That job "
            "needs the same data, and keeps the old options of the optimizer, such as the "
            "learning rate"
        )


class StepsAdapter(JobAdapter):
    """Stores the script's state beside gradfold's own, so that their keys never collide.

    Args:
        first_floats: The result of `format_0.sketch_of_data()`.
    """

    def __init__(
        self,
        job: str,
        own_state: dict[str, Any],
        script_state: dict[Any, Any],
        uncompared: Sequence[str],
        settings: Mapping[str, Any],
        needs_format_1: bool,
        first_floats: Sketch,
    ) -> None:
        super().__init__(job, own_state, [origin.STATE_KEY], settings, needs_format_1)
        self._first_floats = first_floats
        if isinstance(uncompared, str) or any(key not in script_state for key in uncompared):
            raise ValueError(f"uncompared is {uncompared!r}, but must list keys of the state")
        self._script_state, self._uncompared_of_script = script_state, uncompared
        self._own_keys = _KEYS_OF_STEPS
        self._order: list[Any] = []  # of the keys in the last checkpoint, on which its hash depends
        self.uncompared = [origin.STATE_KEY, *map(self._stored_key, uncompared)]

    def _stored_key(self, key: Any) -> Any:
        is_taken = key in self._own_keys or str(key).startswith((_OWN_PREFIX, _SCRIPT_PREFIX))
        return f"{_SCRIPT_PREFIX}{key}" if is_taken else key

    def stored_state(self) -> dict[Any, Any]:
        of_script = {self._stored_key(key): part for key, part in self._script_state.items()}
        parts = self.state | of_script
        return {key: parts[key] for key in self._order if key in parts} | parts

    def take_loaded(self, stored: dict[Any, Any]) -> None:
        self._order = list(stored)
        self._script_state.clear()
        for key, part in stored.items():
            if key in self._own_keys:
                self.state[key] = part
            else:
                own_key = key.removeprefix(_SCRIPT_PREFIX) if isinstance(key, str) else key
                self._script_state[own_key] = part

    def adapt_to_checkpoint(self, definition: str) -> None:
        super().adapt_to_checkpoint(definition)
        if origin.STATE_KEY not in self.state:
            self._own_keys -= {origin.STATE_KEY}
            self.uncompared = list(map(self._stored_key, self._uncompared_of_script))
