"""Adapts a library when the script imports it. Importing it for the script would take seconds."""

import contextlib
import importlib.util
import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from _gradfold_startup import patches

Callback = Callable[[ModuleType], None]


def after_import(name: str, callback: Callback) -> None:
    """Passes a module to the callback at the end of its import, or now if that is over."""
    if name not in sys.modules:
        sys.meta_path.insert(0, _Finder(name, callback))
    elif _is_running(sys.modules[name]):
        sys.meta_path.insert(0, _Follower(sys.modules[name], callback))
    else:
        callback(sys.modules[name])


def _is_running(module: ModuleType) -> bool:
    return getattr(module.__spec__, "_initializing", False)


class _Follower:
    """For a module that is being imported: runs the callback at the next import after that."""

    def __init__(self, module: ModuleType, callback: Callback) -> None:
        self._module: ModuleType | None = module
        self._callback = callback

    def find_spec(self, *_: object) -> None:
        if (module := self._module) and not _is_running(module):
            self._module = None
            self._callback(module)


class _Finder:
    """An import hook. It stays until the module runs, as libraries also probe for modules."""

    def __init__(self, name: str, callback: Callback) -> None:
        self._name = name
        self._callback = callback
        self._is_searching = False

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != self._name or self._is_searching:
            return None
        self._is_searching = True
        try:
            spec = importlib.util.find_spec(name)
        finally:
            self._is_searching = False
        if spec and spec.loader:
            self._wrap(spec.loader)
        return spec

    def _wrap(self, loader: Any) -> None:
        def exec_module(module: ModuleType) -> None:
            original(module)
            if module.__name__ == self._name:  # one loader may serve many modules
                self._name = ""
                with contextlib.suppress(AttributeError):
                    del loader.exec_module
                self._callback(module)

        original = patches.wrap(loader, "exec_module", exec_module)
