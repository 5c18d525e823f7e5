"""Finds the objects that a loader or a function refers to, also through a script's variables.

The paths decide the seeds of held generators, so a different search changes a stored job's bits.
"""

import collections
import contextlib
import functools
import itertools
import random
import sysconfig
import types
from collections.abc import Iterable, Iterator

import numpy as np
import torch

from gradfold._arrays.leaves import is_instance

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
_NOT_SEARCHED = (
    str,
    bytes,
    int,
    float,
    torch.Tensor,
    np.ndarray,
    types.ModuleType,
    random.SystemRandom,
)
_NOT_SEARCHED_OF_TRANSFORMERS = (
    ("transformers.trainer", "Trainer"),
    ("transformers.modeling_utils", "PreTrainedModel"),
    ("transformers.tokenization_utils_base", "PreTrainedTokenizerBase"),
)
_NOT_SEARCHED_PACKAGES = (
    "accelerate.state",
    "fsspec",
    "gradfold.",
    "logging",
    "multiprocess",
    "pyarrow",
)
SEARCHED_ITEMS = 200  # a longer container has rows of data

Path = tuple[str | int, ...]  # the names and positions that lead from one object to another


def _used_names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _used_names(constant)


def is_of_script(code: types.CodeType) -> bool:
    """False for the code of an installed library, or of Python itself."""
    path = code.co_filename
    return "-packages" not in path and not path.startswith(
        (sysconfig.get_path("stdlib"), "<frozen")
    )


def _variables_of(function: types.FunctionType) -> Iterator[object]:
    """A script's transform often uses a global variable. Those of libraries are not searched."""
    if not is_of_script(function.__code__):
        return
    yield from map(function.__globals__.get, _used_names(function.__code__))
    yield from function.__defaults__ or ()
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def items_of(container: Iterable[object]) -> list[object]:
    items = container.values() if isinstance(container, dict) else container
    return list(itertools.islice(items, SEARCHED_ITEMS))


def references_of(value: object) -> Iterable[tuple[str | int, object]]:
    """Returns the values that `value` refers to, each after its name or its position."""
    if isinstance(value, (dict, list, tuple)):
        return enumerate(items_of(value))
    if isinstance(value, types.FunctionType):
        return enumerate(_variables_of(value))
    if isinstance(value, types.MethodType):
        return enumerate((value.__self__, value.__func__))
    if isinstance(value, functools.partial):
        return enumerate((value.func, value.args, value.keywords))
    if isinstance(value, type):
        kinds = (types.FunctionType, *GENERATORS)
        parts = [(name, part) for name, part in vars(value).items() if isinstance(part, kinds)]
        return [*parts, *enumerate(value.__bases__)]
    return [*getattr(value, "__dict__", {}).items(), ("__class__", type(value))]


def is_searched(value: object) -> bool:
    if isinstance(value, _NOT_SEARCHED) or type(value).__module__.startswith(
        _NOT_SEARCHED_PACKAGES
    ):
        return False
    return not any(is_instance(value, *name) for name in _NOT_SEARCHED_OF_TRANSFORMERS)


def search(root: object, kinds: type | tuple[type, ...]) -> Iterator[tuple[Path, object, object]]:
    """Yields the path, the holder and each object that `root` leads to. It stops at those kinds."""
    seen = {id(root): root}
    queue: collections.deque[tuple[Path, object]] = collections.deque([((), root)])
    while queue:
        holder_path, holder = queue.popleft()
        for name, value in references_of(holder):
            if id(value) in seen or not is_searched(value):
                continue
            seen[id(value)] = value
            path = (*holder_path, name)
            yield path, holder, value
            if not isinstance(value, kinds):
                queue.append((path, value))


def all_objects(root: object) -> Iterator[tuple[Path, object]]:
    """Yields each object that `root` leads to, also through the variables of a script's code."""
    return ((path, value) for path, _, value in search(root, ()))


def held_objects[Kind](root: object, kind: type[Kind]) -> Iterator[Kind]:
    """Yields each object of that class that `root` leads to."""
    return (value for _, _, value in search(root, kind) if isinstance(value, kind))
