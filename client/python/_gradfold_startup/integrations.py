"""Passes Trainer.train() of transformers and Trainer.fit() of Lightning through gradfold."""

import functools
import pkgutil
from collections.abc import Callable
from types import ModuleType
from typing import Any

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
        setattr(library.Trainer, method, _wrap(getattr(library.Trainer, method), function))


def _wrap(original: Callable[..., Any], function: str) -> Callable[..., Any]:
    @functools.wraps(original)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return pkgutil.resolve_name(f"gradfold._integrations.{function}")(original, *args, **kwargs)

    return wrapper
