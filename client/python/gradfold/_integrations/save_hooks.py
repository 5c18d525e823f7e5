"""Keeps a Lightning script's on_save_checkpoint() out of automatic checkpoints, where that can be.

Scripts take that hook to mean that their own ModelCheckpoint saves. They write their best model
there, or cut the checkpoint down. So it runs only if the same object has an on_load_checkpoint(),
which may need what it adds. It then gets a copy, in which it may add keys and edit `state_dict`.
"""

import collections
import contextlib
import copy
import logging
from collections.abc import Callable
from typing import Any

from _gradfold_startup.patches import LIGHTNING_PACKAGES, replaced
from gradfold._checkpoint.state.variables import hashes
from gradfold._util.log import once_per_machine

logger = logging.getLogger(__name__)
logger.addFilter(once_per_machine)

_SAVE, _LOAD = "on_save_checkpoint", "on_load_checkpoint"
_EMPTY_LOAD_HOOKS = (f"Callback.{_LOAD}", f"CheckpointHooks.{_LOAD}")
_WEIGHTS = "state_dict"  # the save hook may rename weights, which the load hook then undoes


def _has_own(owner: object, hook: str) -> bool:
    """True if the hook is not one of Lightning's."""
    module = getattr(getattr(owner, hook), "__module__", None) or ""
    return not module.startswith(tuple(f"{package}." for package in LIGHTNING_PACKAGES))


def has_both_hooks(owner: object) -> bool:
    """True if the script has written a save hook, and the load hook does something.

    The load hook may be inherited, as from Lightning's WeightAveraging.
    """
    load = getattr(getattr(owner, _LOAD), "__qualname__", "")
    return _has_own(owner, _SAVE) and load not in _EMPTY_LOAD_HOOKS


class SaveHooks:
    """The script's save hooks, in the callbacks and the module of one Trainer."""

    def __init__(self, trainer: Any):
        self._trainer = trainer
        self._has_warned = False

    def checkpoint(self, dump: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Returns the result of dump(), which would call all hooks, with what a resume needs."""
        trainer, module = self._trainer, self._trainer.lightning_module
        owners = [owner for owner in (*trainer.callbacks, module) if _has_own(owner, _SAVE)]
        with contextlib.ExitStack() as silenced:
            for owner in owners:
                silenced.enter_context(replaced(owner, _SAVE, lambda *_: None))
            original = dump()
        needed = list(filter(has_both_hooks, owners))
        if not needed:
            return original
        edited = _copied(original)
        for owner in needed:
            before = self._hashes_of_weights()
            owner.on_save_checkpoint(*([] if owner is module else [trainer, module]), edited)
            if before != self._hashes_of_weights():
                self._warn_of_changed_weights(owner)
        weights = edited.get(_WEIGHTS, original[_WEIGHTS])
        return {**_with_additions(original, edited), _WEIGHTS: weights}

    def _hashes_of_weights(self) -> list[list[int]]:
        weights = () if self._has_warned else self._trainer.lightning_module.parameters()
        return [hashes(weight) for weight in weights if weight.requires_grad]

    def _warn_of_changed_weights(self, owner: object) -> None:
        self._has_warned = True
        logger.warning(
            "%s.on_save_checkpoint() changes the weights, and each automatic checkpoint calls it "
            "because of on_load_checkpoint(). So the training differs from one without gradfold. "
            "Let the hook change only its argument",
            type(owner).__name__,
        )


def _copied(value: Any) -> Any:
    """Copies dicts and lists at any depth, but no tensor."""
    if type(value) in (dict, collections.OrderedDict):
        result = copy.copy(value)
        result.update({key: _copied(item) for key, item in value.items()})
        return result
    return list(map(_copied, value)) if type(value) is list else value


def _with_additions(original: Any, edited: Any) -> Any:
    """Returns the original, with the keys that only the edited value has, at any depth."""
    if not (type(original) is dict and isinstance(edited, dict)):
        return original
    return edited | {key: _with_additions(item, edited.get(key)) for key, item in original.items()}
