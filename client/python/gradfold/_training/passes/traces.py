"""Notices a function that leaves traces besides its result, such as a list of predictions.

Each worker would have only the traces of its own batches, so such a function cannot be shared. The
check compares the script's objects before and after one call. It cannot see files, objects of
libraries such as loggers, or a trace that only other batches leave.

Tests: tests/python/e2e/test_shared_evaluation.py
"""

import collections
import functools
import math
import types

import numpy as np
import torch

from gradfold._training import references, script
from gradfold._training.data.batches import checksum_of
from gradfold._training.samples import is_plain_tensor, sample_of

_ELEMENTS_MAX = 1 << 16  # of a larger array, only a sample is compared

Snapshot = dict[
    tuple[str, object], list[object]
]  # by each object's name for the user, and its path


def _describe(value: object) -> object:
    """Returns something that changes with the value, apart from the objects that it contains."""
    if isinstance(value, torch.nn.Parameter):
        return None
    if is_plain_tensor(value) or isinstance(value, np.ndarray):
        is_small = math.prod(value.shape) <= _ELEMENTS_MAX
        return checksum_of(value) if is_small else sample_of(value)
    if isinstance(value, (list, tuple, dict, set, collections.deque)):
        return len(value)
    if isinstance(value, (int, float, str, np.generic)):
        return repr(value)  # unlike a NaN, its text equals itself
    return None


def _is_code_of_script(value: object) -> bool:
    """A library may create new functions in each batch, such as hooks."""
    while isinstance(value, (functools.partial, types.MethodType)):
        value = value.func if isinstance(value, functools.partial) else value.__func__
    if not isinstance(value, types.FunctionType):
        return False
    return references.is_of_script(value.__code__) and not str(value.__module__).startswith(
        "gradfold."
    )


def _is_harmless(key: object) -> bool:
    """True for an attribute that a library changes in each batch, and that no later batch needs."""
    if key == "rope_deltas":  # Qwen-VL and its relatives keep these only for one generation
        return True
    # The GRPO of TRL 1.21 adds hooks to the embeddings in each generation, and removes none.
    return isinstance(key, str) and key.startswith("_") and "_hook" in key


def snapshot_of(searched: script.Script, function: object = None) -> Snapshot:
    """Describes all that the script's model, its owner and a further function lead to."""
    snapshot: Snapshot = {}
    held = dict(searched.reachable())
    for path, value in held.items():
        if not any(map(_is_harmless, path)):
            children = script.children_of(value).items()
            name = searched.quoted(path) if path else "the Trainer"
            snapshot[name, path] = [
                _describe(own) for key, own in children if not _is_harmless(key)
            ]
    # A method or a function may change global variables, and those of its closure.
    classes = dict.fromkeys(type(value) for value in held.values() if hasattr(value, "__dict__"))
    code = [function, *filter(_is_code_of_script, held.values()), *classes]
    for first in range(0, len(code), references.SEARCHED_ITEMS):
        for place, value in references.all_objects(code[first : first + references.SEARCHED_ITEMS]):
            described = [_describe(own) for _, own in references.references_of(value)]
            snapshot["a variable of the script", (first, place)] = described
    return snapshot


def first_change(before: Snapshot, after: Snapshot) -> str | None:
    """Returns the name of an object that differs, or None."""
    for key in [*before, *after]:
        if before.get(key) != after.get(key):
            return key[0]
    return None
