"""The objects that the variables of a script with its own loop lead to."""

import collections
import inspect
import itertools
import traceback
from collections.abc import Iterator
from types import FrameType

import torch

from gradfold._training import references
from gradfold._training.script import Key, Path, children_of

_DEPTH, _OBJECTS_MAX = 3, 10_000
_TENSORS_MAX = 2_000  # in one container
_DATA = (torch.utils.data.Dataset, torch.utils.data.DataLoader, torch.utils.data.Sampler)


def frames() -> Iterator[FrameType]:
    """Yields the running functions of the script, the innermost first."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        is_own = str(frame.f_globals.get("__name__")).startswith("gradfold.")
        if references.is_of_script(frame.f_code) and not is_own:
            yield frame


def variables() -> dict[str, object]:
    """Returns the local and global variables of those functions."""
    found: dict[str, object] = {}
    for frame in frames():
        found = {**frame.f_globals, **frame.f_locals, **found}
    return {name: value for name, value in found.items() if not str(name).startswith("__")}


def _children(value: object) -> dict[Key, object]:
    kind = type(value)
    if issubclass(kind, torch.nn.Module):
        assert isinstance(value, torch.nn.Module)
        tensors = itertools.chain(value.named_parameters(), value.named_buffers())
        return {name: child for name, child in [*vars(value).items(), *tensors]}
    if isinstance(value, (dict, list, tuple, collections.deque)):
        first = next(iter(value.values() if isinstance(value, dict) else value), None)
        if len(value) > (
            _TENSORS_MAX if isinstance(first, torch.Tensor) else references.SEARCHED_ITEMS
        ):
            return {}
    if issubclass(kind, torch.optim.lr_scheduler.LRScheduler):
        return dict(vars(value).items())
    if kind.__module__ == "accelerate.scheduler":
        return {"scheduler": vars(value).get("scheduler")}
    return {} if issubclass(kind, _DATA) else children_of(value)


def search(roots: dict[str, object], skipped: list[object]) -> Iterator[tuple[Path, object]]:
    """Yields each object near the variables once, the nearest first."""
    seen = {id(value): value for value in skipped}
    queue: collections.deque[tuple[Path, object]]
    queue = collections.deque(((name,), value) for name, value in roots.items())
    while queue and len(seen) < _OBJECTS_MAX:
        path, value = queue.popleft()
        if value is None or type(value) in (str, int, float, bool) or id(value) in seen:
            continue
        seen[id(value)] = value
        try:
            children = _children(value) if len(path) <= _DEPTH else {}
        except Exception:  # a proxy, such as a dead weak one, may raise at any access
            continue
        yield path, value
        queue.extend(((*path, key), child) for key, child in children.items())


def follow(root: object, keys: Path) -> object:
    """Returns what is now at the rest of a path of `search()`, or None."""
    for key in keys:
        if isinstance(root, torch.nn.Module) and isinstance(key, str):
            for name in key.split("."):
                root = getattr(root, name, None)
        else:
            root = _children(root).get(key)
    return root
