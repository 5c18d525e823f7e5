"""Passes Trainer.train() of transformers and Trainer.fit() of Lightning through gradfold."""

import functools
import pkgutil
from types import ModuleType
from typing import Any

from _gradfold_startup import patches
from _gradfold_startup.imports import after_import

# The methods of each module's Trainer, with the functions in gradfold._integrations that call them
_METHODS = {
    "transformers.trainer": {"__init__": "trainer:create", "train": "trainer:train"},
    "lightning.pytorch": {"fit": "lightning:fit"},
    "pytorch_lightning": {"fit": "lightning:fit"},
}


@functools.cache
def install() -> None:
    for library, methods in _METHODS.items():
        after_import(library, functools.partial(_wrap_all, methods))


def _wrap_all(methods: dict[str, str], library: ModuleType) -> None:
    for method, function in methods.items():
        if hasattr(library.Trainer, method):
            _wrap(library.Trainer, method, function)


def _wrap(trainer_class: type, method: str, function: str) -> None:
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        if not patches.BACKEND.is_available():  # even the import of an integration may fail
            return original(*args, **kwargs)
        return pkgutil.resolve_name(f"gradfold._integrations.{function}")(original, *args, **kwargs)

    original = patches.wrap(trainer_class, method, wrapper)
