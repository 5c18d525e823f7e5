"""Shows a checkpoint to a library's callbacks before its loop begins.

A library loads its own checkpoint before it calls the hooks that start a training. But these hooks
may change what a checkpoint must contain: they freeze parameters, add modules or wrap optimizers.
So an integration loads twice:

1. EarlyLoad loads the weights, the counters and the optimizers when the library would.
2. The hooks run, and see the resumed state, as after the library's own resume.
3. The CheckpointManager checks the checkpoint, and loads all of it. That undoes what the hooks have
   done to the state. In an undisturbed run, they ran before the checkpoint was saved.
"""

import collections
import contextlib
import functools
import logging
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from gradfold._checkpoint.manager import storage_of_next_loop
from gradfold._checkpoint.ranks import RankError, Ranks
from gradfold._checkpoint.serialization import StateDict, loading
from gradfold._checkpoint.state.names import respell
from gradfold._checkpoint.state.state_dict import load_object, restored, unwrapped, with_replica
from gradfold._checkpoint.storage.distributed_store import IncompleteCheckpoint
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)


class EarlyLoad:
    """The checkpoint of the next loop, if there is one. All ranks must make this object.

    A checkpoint that does not fit is no error here. The manager reports that, with the remedy.
    """

    def __init__(self) -> None:
        self._storage = storage_of_next_loop()
        self._state: StateDict = {}
        self._undo = contextlib.ExitStack()
        self._failure = ""
        with contextlib.suppress(IncompleteCheckpoint, RankError):
            self._storage.restore(loads_finished=True)
            if self._storage.manifest:
                self._state = Ranks().run_long(lambda: with_replica(*self._storage.load()))

    @property
    def is_resuming(self) -> bool:
        return bool(self._state)

    @property
    def is_finished(self) -> bool:
        """True if the training has ended in an earlier attempt, and will make no step."""
        return bool(self._storage.manifest and self._storage.manifest.is_final)

    @contextlib.contextmanager
    def attempt(self) -> Iterator[None]:
        """Notes an exception of the block for warn_of_failure()."""
        try:
            with loading():
                yield
        except (TypeError, ValueError) as error:
            logger.debug("cannot load the checkpoint before the loop", exc_info=True)
            self._failure = self._failure or str(error)

    def state_of(self, kind: type, number: int = 0) -> Any:
        """Returns the saved state of an object of this class. number: among those of the class"""
        types = self._state["fingerprint"]["object_types"]
        indices = [index for index, name in enumerate(types) if name == kind.__name__]
        return self._state["objects"][indices[number]]

    def take_names(self, model: torch.nn.Module) -> None:
        """The saved model may have had different wrappers, such as that of torch.compile()."""
        with self.attempt():
            index = self._state["models"][0]
            if self._state["objects"][index].keys() != model.state_dict().keys():
                objects: list[object] = [None] * len(self._state["objects"])
                objects[index] = model
                respell(self._state, objects)

    def load_model(self, model: torch.nn.Module) -> None:
        self.take_names(model)
        with self.attempt():
            saved = self._state["objects"][self._state["models"][0]]
            load_object(model, restored(saved, model), model)

    def load_optimizers(
        self, model: torch.nn.Module, optimizers: Iterable[Any], schedulers: Iterable[Any]
    ) -> None:
        """Loads optimizers and schedulers until close(). An optimizer that has a state already is
        left to the manager, so that the device never needs room for two states."""
        numbers: collections.Counter[type] = collections.Counter()
        objects: list[Any] = [*map(unwrapped, optimizers), *schedulers]
        for obj in objects:
            number = numbers[type(obj)]
            numbers[type(obj)] += 1
            # The manager reports what does not fit. A hook may also replace such an object.
            with contextlib.suppress(Exception):
                saved = restored(self.state_of(type(obj), number), model)
                if not isinstance(obj, torch.optim.Optimizer):
                    self._undo.callback(obj.load_state_dict, obj.state_dict())
                    load_object(obj, saved, model)
                elif _is_untouched(obj) and len(saved["groups"]) == len(obj.param_groups):
                    initial = [dict(group) for group in obj.param_groups]
                    load_object(obj, saved, model)
                    loaded = [dict(group) for group in obj.param_groups]
                    self._undo.callback(functools.partial(_unload, obj, initial, loaded))

    def close(self) -> None:
        """Call this before the manager is made, which reads the script's own hyperparameters."""
        self._undo.close()
        self._state = {}
        self._storage.release()

    def warn_of_failure(self) -> None:
        """Call this when the manager has accepted the checkpoint."""
        if self._failure:
            logger.warning(
                "the checkpoint was loaded only after the callbacks had started, so they may have "
                "seen the initial weights. Before that: %s",
                self._failure,
            )


def _is_untouched(optimizer: torch.optim.Optimizer) -> bool:
    return not optimizer.state and not hasattr(optimizer, "consolidate_state_dict")


def _unload(
    optimizer: torch.optim.Optimizer, initial: list[StateDict], loaded: list[StateDict]
) -> None:
    """Gives the optimizer the script's options again, except those that a hook has set."""
    optimizer.state.clear()
    for group, before, after in zip(optimizer.param_groups, initial, loaded):
        for key, value in after.items():
            if key in group and group[key] is value:
                if key in before:
                    group[key] = before[key]
                else:
                    del group[key]
