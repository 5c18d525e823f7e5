"""Compares a worker's first weights, data and optimizer with those of the job's first worker.

Frozen weights and data are in no checkpoint. So the job's state contains sketches of both, which
unlike a checksum can ignore rounding. It also has the optimizer's first numbers, because a load
replaces those of the worker.
"""

import weakref
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from gradfold import errors
from gradfold._arrays.leaves import is_instance
from gradfold._client import environment
from gradfold._elastic import libraries, override
from gradfold._elastic.log import log_line
from gradfold._training import sketches
from gradfold._training.data.survey import Survey
from gradfold._training.samples import is_plain_tensor
from gradfold._training.script import Script
from gradfold._training.weights import saved_buffers
from gradfold._util import env

STATE_KEY = "origin"  # in the job's state, where it must be uncompared

# Names beside those of the tensors. Only a job of format 1 has the first one.
_DATA, _SURVEY, _OPTIMIZERS = "the first step's data", "the survey", "the optimizers"
# As fractions of the norm
_ROUNDING, _ROUNDING_OF_16_BITS, _ROUNDING_OF_DATA = 1e-4, 1e-3, 1e-3
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
_LIBRARIES = ("peft.", "torch.", "transformers.")


class _Described(NamedTuple):
    """A tensor as it was at the worker's start."""

    sketch: sketches.Sketch
    rounding: float
    elements: int

    @staticmethod
    def of(tensor: torch.Tensor) -> _Described:
        rounding = _ROUNDING_OF_16_BITS if tensor.element_size() <= 2 else _ROUNDING
        return _Described(sketches.sketch_of([tensor]), rounding, tensor.numel())

    def differs_from(self, other: sketches.Sketch | None) -> bool:
        return other is None or sketches.distance_of(self.sketch, other) > self.rounding


# The job and the first trained weights of a model. After an interrupt, a script may join again with
# a model that has been trained meanwhile.
_first_of_model: weakref.WeakKeyDictionary[torch.nn.Module, tuple[str, dict[str, _Described]]] = (
    weakref.WeakKeyDictionary()
)


def _replaced_by_peft(model: torch.nn.Module) -> set[int]:
    """Returns the ids of the frozen weights in whose place PEFT trains a copy.

    They are only the first values of that copy, such as those of a new head without a seed.
    """
    originals = tuple(
        f"{name}.original_module."
        for name, module in model.named_modules(prefix="model", remove_duplicate=False)
        if is_instance(module, "peft.utils", "ModulesToSaveWrapper")
    )
    weights = model.named_parameters(prefix="model", remove_duplicate=False)
    # A layer that is tied to an original weight still uses it.
    used = {id(weight) for name, weight in weights if not name.startswith(originals)}
    return set(map(id, model.parameters())) - used


def _tensors(script: Script) -> Iterator[tuple[str, torch.Tensor, bool]]:
    """Yields each tensor of the model, or of a teacher, and whether the job trains it."""
    seen: set[int] = set()
    replaced = _replaced_by_peft(script.model)
    for path, module in script.reachable():
        if not isinstance(module, torch.nn.Module) or id(module) in seen:
            continue
        seen.update(map(id, module.modules()))
        owner = ".".join(part for part in path if isinstance(part, str))
        tensors: dict[str, torch.Tensor] = dict(module.named_parameters())
        for name, tensor in (tensors | saved_buffers(module)).items():
            if not is_plain_tensor(tensor) or id(tensor) in seen:
                continue
            seen.add(id(tensor))
            is_updated = (
                tensor.requires_grad or name.endswith(_STATISTICS) or id(tensor) in replaced
            )
            yield f"{owner}.{name}", tensor, is_updated and module is script.model


def _buffers_of_libraries(model: torch.nn.Module) -> set[int]:
    """Returns the ids of the buffers that another version of a library may lack."""
    layers = (layer for layer in model.modules() if type(layer).__module__.startswith(_LIBRARIES))
    return {id(buffer) for layer in layers for buffer in layer.buffers(recurse=False)}


class Origin:
    """The part of the state that says what the job began with. Loading it compares that.

    Only what was added is compared, so add everything before the worker joins.

    Attributes:
        is_strict: The job has format 2 or later, and so has all checks.
        other_data_at: The step from which the job continues with this worker's different data.
    """

    def __init__(self, job: str) -> None:
        self._job = job
        self._trained: dict[str, _Described] = {}
        self._frozen: dict[str, _Described] = {}
        self._optional: set[str] = set()  # names of frozen tensors that the job need not have
        self._data: sketches.Sketch | None = None
        self._model_elements = 0
        self._survey: Survey | None = None
        self._libraries: dict[str, str] = {}  # their versions at the survey
        self._optimizers: dict[str, str] = {}
        self._of_job: dict[str, Any] | None = None  # None: nothing was loaded yet
        self._has_compared = False
        self.other_data_at: int | None = None
        self.is_strict = True

    def add_trained_weights(self, script: Script) -> None:
        """Call it before a Trainer loads its checkpoint, because each worker may have its own."""
        model = script.model
        if _first_of_model.get(model, ("", {}))[0] != self._job:
            tensors = _tensors(script)
            trained = {name: _Described.of(own) for name, own, is_trained in tensors if is_trained}
            _first_of_model[model] = self._job, trained
        self._trained = _first_of_model[model][1]
        self._model_elements = sum(weight.numel() for weight in model.parameters())

    def add_frozen_weights(self, script: Script) -> None:
        """Call it after a Trainer has loaded its checkpoint, which may replace them."""
        state = list(script.state())
        state_ids = set(map(id, state))
        optional_ids = _buffers_of_libraries(script.model)
        for name, tensor, is_trained in _tensors(script):
            if not is_trained and id(tensor) not in state_ids:
                self._frozen[name] = _Described.of(tensor)
            if id(tensor) in optional_ids:
                self._optional.add(name)

    def add_data(self, first_floats: sketches.Sketch, survey: Survey) -> None:
        """`first_floats` is the sketch of the floats in step 0."""
        self._data, self._survey, self._libraries = first_floats, survey, libraries.versions()

    def add_optimizers(self, numbers: dict[str, str]) -> None:
        """Takes the result of `optimizer_numbers.describe()`."""
        self._optimizers = numbers

    def _own_survey(self) -> dict[str, Any]:
        assert self._survey is not None
        return {"digests": self._survey.summary(), "libraries": self._libraries}

    def state_dict(self) -> dict[str, Any]:
        if self._of_job is not None:
            return self._of_job
        own = {name: tensor.sketch for name, tensor in (self._trained | self._frozen).items()}
        if self.is_strict:
            return own | {_SURVEY: self._own_survey(), _OPTIMIZERS: self._optimizers}
        return own | {_DATA: self._data}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Raises AlreadyExists if the job has begun with a different model. See `compare()`."""
        if self._of_job is None:
            self._compare_frozen_weights(saved)
            if _DATA in saved:  # an imported job has new settings, but maybe an old checkpoint
                self.is_strict = False
                self._compare_data(saved[_DATA])
            self._compare_trained_weights(saved)
        self._of_job = dict(saved)

    def compare(self, step: int, may_read: bool) -> None:
        """Makes the comparisons that the user can override. Call it before each step.

        Args:
            may_read: The loader is idle, so the survey can read further batches.

        Raises:
            AlreadyExists: The first checkpoint that was loaded has other data or other numbers.
        """
        if self._has_compared or self._of_job is None or _SURVEY not in self._of_job:
            return
        self._compare_optimizers(self._of_job, step)
        self._compare_survey(self._of_job, step, may_read)
        self._has_compared = True

    def _compare_optimizers(self, saved: dict[str, Any], step: int) -> None:
        """An option that only one side has comes from another version of a library."""
        for name, of_job in saved[_OPTIMIZERS].items():
            if (own := self._optimizers.get(name, of_job)) != of_job:
                override.refuse(
                    step,
                    f"cannot join job '{self._job}': it was started with {of_job} as {name}, and "
                    f"this worker has {own}. The job would keep its own number",
                    "For a new training, choose a new job name",
                )
                saved[_OPTIMIZERS] = self._optimizers
                return

    def _compare_survey(self, saved: dict[str, Any], step: int, may_read: bool) -> None:
        assert self._survey is not None
        if not self._survey.differs_from(saved[_SURVEY]["digests"], may_read):
            return
        changes = [
            f"{name} {self._libraries[name]} in place of {version}"
            for name, version in saved[_SURVEY]["libraries"].items()
            if self._libraries.get(name, version) != version
        ]
        if changes:
            log_line(
                f"this worker reads different data than job '{self._job}' has read. It continues, "
                f"because the cause may be that it has {', '.join(changes)}",
                is_warning=True,
            )
        else:
            override.refuse(
                step,
                f"cannot join job '{self._job}': it has read different data than this worker, in "
                "a sample of the first epoch",
                "Give all workers the same files, in the same order, for example with sorted(), "
                "and the same transforms",
            )
        # From here on, the job has this worker's data.
        saved[_SURVEY], self.other_data_at = self._own_survey(), step

    def _compare_frozen_weights(self, saved: Mapping[str, sketches.Sketch]) -> None:
        for name, tensor in self._frozen.items():
            if name in self._optional and name not in saved:
                continue
            if tensor.differs_from(saved.get(name)):
                raise errors.AlreadyExists(
                    f"cannot join job '{self._job}': it has different frozen weights in '{name}'. "
                    "Load the same files on all workers, and set a seed for random weights. For a "
                    "different base model, choose a different job name"
                )

    def _compare_data(self, of_job: sketches.Sketch) -> None:
        if self._data is not None and sketches.distance_of(self._data, of_job) > _ROUNDING_OF_DATA:
            raise self.different_data()

    def different_data(self) -> errors.AlreadyExists:
        return errors.AlreadyExists(
            f"cannot join job '{self._job}': it has read different data than this worker, "
            "because the floating-point numbers of the first step differ. Give all workers the "
            "same files, in the same order, for example with sorted(), and the same transforms"
        )

    def _compare_trained_weights(self, saved: Mapping[str, sketches.Sketch]) -> None:
        replaced = [
            name for name, tensor in self._trained.items() if tensor.differs_from(saved.get(name))
        ]
        if not replaced or environment.is_on(env.ANY_FIRST_WEIGHTS, default=False):
            return
        # A new head or adapter often has no seed.
        if 2 * sum(self._trained[name].elements for name in replaced) > self._model_elements:
            raise errors.AlreadyExists(
                f"cannot join job '{self._job}': it was started with different weights, such as in "
                f"'{min(replaced)}'. For a different base model, choose a different job name. If "
                "the script loads its own saved weights, or draws them without a seed, "
                f"{env.ANY_FIRST_WEIGHTS}=1 continues the job"
            )
        log_line(
            f"job '{self._job}' was started with different weights in {len(replaced)} tensors, "
            f"such as '{min(replaced)}', and this worker loads the job's weights. To train this "
            "worker's own weights, choose a different job name",
            is_warning=True,
        )
