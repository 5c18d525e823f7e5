"""Finds a scheduler that a script with its own loop has left out of `state`.

One step cannot show that, so no witness does. A scheduler needs no saving if the script tells it
each step's number. So its counter is replaced by an equal number of a marked type, which only an
addition passes on: a marked counter that has grown follows from its own history.

A scheduler that advances once in an epoch would show that late, so the source is read, too.
"""

import ast
import contextlib
import dis
import linecache
import re
from collections.abc import Iterable, Iterator
from typing import SupportsIndex

import torch
from torch.optim import lr_scheduler

from _gradfold_startup import patches
from gradfold._elastic import torch_state
from gradfold._training.checks import callers
from gradfold._training.checks.findings import Findings
from gradfold._training.script import Path, Script, path_text

_CLASS_NAMES = re.compile("Schedule|Warm[uU]p|Noam|LR$")  # of schedulers outside of PyTorch


class _Counter(int):
    def __add__(self, other: int) -> int:
        return _Counter(int(self) + other) if type(other) is int else int(self) + other

    def __floor__(self) -> int:
        return self

    def __reduce_ex__(self, _: SupportsIndex) -> tuple[type, tuple[int]]:
        """The script's own files get a plain number."""
        return int, (int(self),)


def _names_that_methods_assign(kind: type) -> set[str]:
    return {
        instruction.argval
        for method in patches.methods_of(kind)
        if method.__name__ != "__init__"
        for instruction in dis.get_instructions(method)
        if instruction.opname == "STORE_ATTR"
    }


def _counter_names(scheduler: object) -> list[str]:
    """Omits constants: their _Counter would spread to other values, and break torch.load()."""
    names = [name for name, value in vars(scheduler).items() if type(value) in (int, _Counter)]
    if isinstance(scheduler, lr_scheduler.LRScheduler):
        return [name for name in names if name == "last_epoch"]
    assigned = _names_that_methods_assign(type(scheduler))
    return [name for name in names if name in assigned]


def _calls_at_end_of_epoch() -> Iterator[tuple[str, bool]]:
    """Yields the owner of each `.step()` right below `if steps.ends_epoch:`, such as "self.decay".

    The second value tells whether the call has arguments.
    """
    frame = next(callers.frames(), None)
    if frame is None:
        return
    text = "".join(linecache.getlines(frame.f_code.co_filename))
    nodes: Iterable[ast.AST] = ()
    with contextlib.suppress(SyntaxError, ValueError):
        nodes = ast.walk(ast.parse(text)) if "ends_epoch" in text else ()
    loops = (node for node in nodes if isinstance(node, ast.For) and node.lineno == frame.f_lineno)
    for branch in (statement for loop in loops for statement in loop.body):
        if isinstance(branch, ast.If) and getattr(branch.test, "attr", "") == "ends_epoch":
            for statement in branch.body:
                match statement:
                    case ast.Expr(ast.Call(ast.Attribute(owner, "step"), args, keywords)):
                        yield ast.unparse(owner), bool(args or keywords)


class Schedulers:
    """Watches all schedulers that `watch()` has got."""

    def __init__(self, script: Script, findings: Findings) -> None:
        self._script, self._findings = script, findings
        self._known: dict[int, object] = {}  # by their ids
        self._marked: dict[str, tuple[object, dict[str, int]]] = {}  # with their first counters

    def _needs_saving(self, value: object) -> bool:
        is_of_pytorch = isinstance(value, lr_scheduler.LRScheduler)
        if not is_of_pytorch and not _CLASS_NAMES.search(type(value).__name__):
            return False
        held = getattr(value, "__dict__", {}).values()
        optimizers = [own for own in held if isinstance(own, torch.optim.Optimizer)]
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        weights = {id(weight) for group in groups for weight in group["params"]}
        if weights.isdisjoint(map(id, self._script.model.parameters())):
            return False
        # These two only multiply the rate, which their optimizer saves.
        only_multiplies = type(value) is lr_scheduler.ExponentialLR or (
            type(value) is lr_scheduler.StepLR and value.step_size == 1
        )
        saved = list(map(torch_state.unwrapped, self._script.optimizers))
        return not (only_multiplies and torch_state.unwrapped(optimizers[0]) in saved)

    def _is_saved(self, scheduler: object) -> bool:
        """A wrapper's state_dict() contains the marked counter itself."""
        counters = [own for own in vars(scheduler).values() if type(own) is _Counter]
        return not set(map(id, [scheduler, *counters])).isdisjoint(map(id, self._script.state()))

    def watch(self, found: Iterable[tuple[Path, object]]) -> None:
        """Takes the result of `callers.search()`."""
        for path, value in found:
            if id(value) in self._known or not self._needs_saving(value):
                continue
            self._known[id(value)], name = value, path_text(path)
            counters = {key: vars(value)[key] for key in _counter_names(value)}
            vars(value).update({key: _Counter(count) for key, count in counters.items()})
            self._unmark(name)
            self._marked[name] = value, counters
            if self._is_saved(value):
                self._unmark(name)

    def check_source(self) -> None:
        """Call it after the first step of a training that lasts longer than one epoch."""
        for name, has_arguments in _calls_at_end_of_epoch() if self._marked else ():
            if name in self._marked:
                is_by_metric = isinstance(self._marked[name][0], lr_scheduler.ReduceLROnPlateau)
                if is_by_metric or not has_arguments:
                    self._report(name)

    def check(self) -> None:
        """Call it between all steps."""
        for name, (scheduler, counters) in list(self._marked.items()):
            now = [(vars(scheduler).get(key), first) for key, first in counters.items()]
            if any(type(count) is _Counter and count != first for count, first in now):
                self._report(name)

    def _report(self, name: str) -> None:
        is_saved = self._is_saved(self._marked[name][0])
        self._unmark(name)
        if not is_saved:
            self._findings.report(
                f"its steps advance the scheduler '{name}', which is not in `state`. A worker that "
                "joins or restarts would begin the schedule anew",
                "Add it to `state`",
            )

    def _unmark(self, name: str) -> None:
        if name in self._marked:
            attributes = vars(self._marked.pop(name)[0])
            marked = [key for key, value in attributes.items() if type(value) is _Counter]
            attributes.update({key: int(attributes[key]) for key in marked})

    def close(self) -> None:
        for name in list(self._marked):
            self._unmark(name)
