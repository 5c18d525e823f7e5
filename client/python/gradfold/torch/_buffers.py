"""The buffers of a model, such as the averages of BatchNorm.

The forward pass may change a buffer: averages, codebooks, ranges of quantization, vectors of
spectral norm. Each process has other data, so it would get other values. Therefore one worker sends
the buffers that have changed, and all others take them over:

1. All processes have the same buffers before a step. Each has a copy, `common`.
2. The forward pass changes some of them. They are found by comparing them with the copy.
3. changed() returns those of this process. One worker pushes them.
4. take_result() sets all buffers to the pushed ones. Those that were not pushed get their old
   values.

The values of a buffer do not matter. So its bits are sent as integers, and infinities are allowed.
A device compares its buffers itself, and the host reads all results with one wait.
"""

import zlib
from typing import Any, Callable, Dict, Iterable, Iterator, List, Mapping, Tuple

import numpy as np
import torch
from numpy.typing import NDArray

from .._job import Node
from .._log import warn
from .._operation import PullResult
from ..distributed._private import own_buffers, unsaved_buffers, version_of
from ._copies import has_streams, upload
from ._model import Model, node_name
from ._questions import Question, answer, differs
from ._state import bytes_of

_WORD = 4  # bytes in an element of a node
_WATCHED_STEPS = 2  # in these first steps, each buffer is compared with its copy


def _places(model: Model) -> Iterator[Tuple[str, torch.nn.Module, str]]:
    """Yields the name, the module and the key of each buffer."""
    for prefix, module in model.module.named_modules():
        for key, buffer in own_buffers(module).items():
            name = f"{prefix}.{key}".lstrip(".")
            if buffer is not None and name not in model.averaged:
                yield name, module, key


class _Buffer:
    """One buffer of a module. The module may replace the tensor at any time."""

    def __init__(self, name: str, module: torch.nn.Module, key: str):
        self.name, self._module, self._key = name, module, key
        self.common: torch.Tensor = self.now.detach().clone()  # the value before the step
        self.nbytes = self.common.numel() * self.common.element_size()
        self.words = -(-self.nbytes // _WORD)
        self.seen = self.mark()
        self.moves = False  # the buffer has changed in any step

    @property
    def now(self) -> Any:
        return own_buffers(self._module)[self._key]

    @property
    def is_cache(self) -> bool:
        """A buffer that is not saved may be made anew at any time."""
        return self._key in unsaved_buffers(self._module)

    def mark(self) -> List[Tuple[int, int]]:
        """Changes with each ordinary write to a buffer of this module, but not with writes to
        `buffer.data`. BatchNorm writes one of its buffers in the ordinary way, and hides others."""
        return [(id(buffer), version_of(buffer)) for buffer in own_buffers(self._module).values()
                if buffer is not None]

    def may_differ(self, due: bool) -> bool:
        """True if the buffer is due, if it was written, or if it has ever changed."""
        now = self.now
        if now is not None and now.device != self.common.device:  # the program has moved the model
            self.common = self.common.to(now.device)
        common = self.common
        if now is None or now.shape != common.shape or now.dtype != common.dtype:
            if self.is_cache:
                return False
            raise RuntimeError(
                f"the forward pass has changed the shape of the buffer {self.name}: call the model "
                "once with some data before you create the gradfold optimizer")
        return due or self.moves or self.mark() != self.seen


class Buffers:
    """The buffers of a model, and a node for each."""

    def __init__(self, model: Model):
        self._all = {node: _Buffer(*place)
                     for node, place in enumerate(_places(model), len(model.nodes))}
        self._model, self._steps = model, 0
        self._count = len(self._all)  # the number of buffers at the last call of _new()
        self.set_by_program = 0  # a hash of the buffers that the program has set before this step
        self.names_set: List[str] = []  # the names of the buffers in `set_by_program`
        self._expected: List[int] = []  # nodes that were pushed in the last step
        taken = {node.name for node in model.nodes}
        self.nodes = [Node(node_name(one.name, taken, node), (one.words,), "i32", auxiliary=True)
                      for node, one in self._all.items()]

    def _suspects(self) -> Dict[int, _Buffer]:
        """The buffers that may differ from their copies. All are due in the first steps, and then
        one in each step."""
        return {node: one for i, (node, one) in enumerate(self._all.items()) if one.may_differ(
            self._steps < _WATCHED_STEPS or self._steps % len(self._all) == i)}

    def _changed(self) -> Question[Dict[int, torch.Tensor]]:
        """The values of the buffers that differ from their copies. Only a buffer that changes for
        the first time needs a second wait for the device."""
        suspects = self._suspects()
        replies = yield [reply for one in suspects.values() for reply in (
            differs(one.now, one.common), one.now if one.moves else None)]
        found = {node: value for node, flag, value in zip(suspects, replies[::2], replies[1::2])
                 if flag}
        if new := [node for node, value in found.items() if value is None]:
            found.update(zip(new, (yield [suspects[node].now for node in new])))
        for node in new:
            suspects[node].moves = True
        return found

    def _see(self) -> None:
        for one in self._all.values():
            one.seen = one.mark()

    def adopt(self) -> Question[None]:
        """Takes over the buffers that the program has set since the last step."""
        hashes = {}
        for node, value in (yield from self._changed()).items():
            one = self._all[node]
            one.common.copy_(one.now)
            hashes[one.name] = zlib.crc32(bytes_of(value).data)
        self._see()
        self.names_set = list(hashes)
        self.set_by_program = zlib.crc32(repr(hashes).encode()) if hashes else 0

    def changed(self) -> Question[Dict[int, NDArray[Any]]]:
        """Returns the bits of the buffers that the forward pass has changed."""
        found = {}
        for node, value in (yield from self._changed()).items():
            one = self._all[node]
            found[node] = np.zeros(one.words, np.int32)
            found[node].view(np.uint8)[:one.nbytes] = bytes_of(value)
        return found

    def refuse_changes(self) -> None:
        """Raises an error if the forward pass has changed a buffer, or if there is a new one."""
        for name in [self._all[node].name for node in answer(self._changed())] or self._new():
            raise ValueError(
                f"the forward pass or the program changes the buffer {name}, which would differ "
                "between machines. DiLoCo exchanges only weights and the averages of BatchNorm. If "
                "the program sets it, as in pruning, do so before you create the DiLoCo, alike on "
                "all machines, or make it an attribute. Or use DistributedOptimizer")
        self._steps += 1

    def _new(self) -> List[str]:
        """The names of the buffers that the program has added since the start, but for caches,
        which are not saved."""
        count = sum(buffer is not None for some in self._model.buffers for buffer in some.values())
        if count == self._count:
            return []
        self._count, known = count, self.state()
        return [name for name, module, key in _places(self._model)
                if name not in known and key not in unsaved_buffers(module)]

    def targets(self) -> Dict[int, NDArray[Any]]:
        """Returns arrays for the buffers that were pushed in the last step, because they will
        probably be pushed again."""
        return {node: np.empty(self._all[node].words, np.int32) for node in self._expected}

    def take_result(self, result: PullResult, pushed: int,
                    pull: Callable[[Iterable[int]], PullResult]) -> None:
        """Sets the buffers to those that were pushed, and all others to their old values.

        result: of a pull with targets(); pushed: number of buffers that were pushed; pull: pulls
        other nodes of the same round"""
        if pushed > sum(result.contributions.get(node, 0) for node in self._all):
            result = pull(list(self._all))
        self._expected = [node for node in self._all if result.contributions.get(node)]
        for node in self._expected:
            one = self._all[node]
            data = torch.from_numpy(result[node].view(np.uint8)[:one.nbytes].copy())  # writable
            upload(one.common, data.view(one.common.dtype).view(one.common.shape))
            one.moves = True
        self.restore()
        for name in self._new()[-1:]:
            warn(f"the buffer {name} was made after this training began, so processes do not "
                 "share it. If its values depend on the data, call the model once before you "
                 "create the gradfold optimizer. For masks of pruning, call prune.identity() "
                 "before that")
        self._steps += 1

    def restore(self) -> None:
        """Sets all buffers to their values before the step. On a device, adopt() or changed() must
        have compared them since the last forward pass."""
        for one in self._suspects().values():
            if has_streams(one.common.device):  # a comparison would wait for the device
                if one.moves:
                    one.now.data.copy_(one.common)  # autograd may still need an unchanged buffer
            elif differs(one.now, one.common):
                one.moves = True
                one.now.detach().copy_(one.common)
        self._see()

    # -- As a part of the state of a training ------------------------------------------------------

    def state(self) -> Dict[str, torch.Tensor]:
        """The buffers before the current step."""
        return {one.name: one.common for one in self._all.values()}

    def moving(self) -> Dict[str, torch.Tensor]:
        """The part of state() that a forward pass has ever changed."""
        return {one.name: one.common for one in self._all.values() if one.moves}

    def difference(self, state: Mapping[str, torch.Tensor]) -> str:
        """Says why load() cannot load a state, or returns ""."""
        mine, caches = self.state(), {one.name for one in self._all.values() if one.is_cache}
        for name in {*mine, *state} - caches:
            if name not in mine or name not in state or mine[name].shape != state[name].shape:
                return (f", whose buffer {name} has another shape. If the forward pass makes the "
                        "buffer, call the model once with some data before you create the gradfold "
                        "optimizer")
        return ""

    @torch.no_grad()
    def load(self, state: Mapping[str, torch.Tensor]) -> None:
        for one in self._all.values():
            if one.name in state and state[one.name].shape == one.common.shape:
                one.now.copy_(upload(one.common, state[one.name]))
        self._see()
