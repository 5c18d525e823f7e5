"""The buffers of a model, such as the averages of BatchNorm.

The forward pass may change a buffer: averages, codebooks, ranges of quantization, vectors of
spectral norm. Each process has other data, so it would get other values. Therefore one worker sends
the buffers that have changed, and all others take them over:

1. All processes have the same buffers before a step. `_common` is a copy of them.
2. The forward pass changes some of them. They are found by comparing them with the copy.
3. changed() returns those of this process. One worker pushes them.
4. take_result() sets all buffers to the pushed ones. Those that were not pushed get their old
   values.

The values of a buffer do not matter. So its bits are sent as integers, and infinities are allowed.
"""

import zlib
from typing import Callable, Dict, Iterable, List, Mapping, Set, Tuple

import numpy as np
import torch

from .._job import Node
from .._operation import PullResult
from ._model import Model, node_name
from ._state import bytes_of, hash_of

_WORD = 4  # bytes
_WATCHED_STEPS = 2  # in these first steps, each buffer is compared with its copy


class Buffers:
    """The buffers of a model, and a node for each."""

    def __init__(self, model: Model):
        self._places: List[Tuple[str, torch.nn.Module, str]] = []
        for prefix, module in model.module.named_modules():
            for key, buffer in module._buffers.items():
                if buffer is not None:
                    self._places.append((f"{prefix}.{key}".lstrip("."), module, key))
        self._first, self._steps, self._model = len(model.nodes), 0, model
        self._count = len(self._places)  # of the buffers that refuse_changes() knows
        self._common = [self._now(i).detach().clone() for i in range(len(self._places))]
        self._seen = [self._mark(i) for i in range(len(self._places))]
        self.set_by_program = 0  # a hash of the buffers that the program has set before this step
        self.names_set: List[str] = []  # their names
        self._moving: Set[int] = set()  # buffers that a forward pass has changed
        self._expected: Set[int] = set()  # nodes that were pushed in the last step
        taken = {node.name for node in model.nodes}
        self.nodes = [
            Node(node_name(name, taken, self._first + i), (self._words(i),), "i32", auxiliary=True)
            for i, (name, _, _) in enumerate(self._places)]

    @property
    def nbytes(self) -> int:
        return sum(_WORD * self._words(i) for i in range(len(self._places)))

    def _now(self, i: int) -> torch.Tensor:
        _, module, key = self._places[i]
        return module._buffers[key]

    def _mark(self, i: int) -> List[Tuple[int, int]]:
        """Changes with each ordinary write to a buffer of this module, but not with writes to
        `buffer.data`. BatchNorm writes one of its buffers in the ordinary way, and hides others."""
        _, module, _ = self._places[i]
        return [(id(buffer), buffer._version) for buffer in module._buffers.values()
                if buffer is not None]

    def _words(self, i: int) -> int:
        common = self._common[i]
        return -(-common.numel() * common.element_size() // _WORD)

    def _has_changed(self, i: int) -> bool:
        """Compares a buffer in the first steps, when it is its turn, if it was written, and always
        after it has changed once."""
        now, common = self._now(i), self._common[i]
        if now is None or now.shape != common.shape or now.dtype != common.dtype:
            if self._is_cache(i):
                return False
            raise RuntimeError(
                f"the forward pass has changed the shape of the buffer {self._places[i][0]}: call "
                "the model once with some data before you create the gradfold optimizer")
        due = self._steps < _WATCHED_STEPS or self._steps % len(self._places) == i
        if not (due or i in self._moving or self._mark(i) != self._seen[i]):
            return False
        if torch.equal(now, common):
            return False
        self._moving.add(i)
        return True

    def _is_cache(self, i: int) -> bool:
        """A buffer that is not saved may be made anew at any time."""
        _, module, key = self._places[i]
        return key in module._non_persistent_buffers_set

    def adopt(self) -> None:
        """Takes over the buffers that the program has set since the last step."""
        hashes = []
        for i, common in enumerate(self._common):
            if self._has_changed(i):
                common.copy_(self._now(i))
                hashes.append((i, hash_of(common)))
        self._seen = [self._mark(i) for i in range(len(self._places))]
        self.names_set = [self._places[i][0] for i, _ in hashes]
        self.set_by_program = zlib.crc32(repr(hashes).encode()) if hashes else 0

    def changed(self) -> Dict[int, np.ndarray]:
        """Returns the bits of the buffers that the forward pass has changed."""
        found = {}
        for i in range(len(self._places)):
            if self._has_changed(i):
                found[self._first + i] = words = np.zeros(self._words(i), np.int32)
                data = bytes_of(self._now(i))
                words.view(np.uint8)[:len(data)] = data
        return found

    def refuse_changes(self) -> None:
        """Raises an error if the forward pass has changed a buffer, or if there is a new one."""
        names = [self._places[node - self._first][0] for node in self.changed()]
        for name in names or self._new():
            raise ValueError(
                f"the forward pass or the program changes the buffer {name}, which would differ "
                "between machines. DiLoCo exchanges weights only. If the program sets it, as in "
                "pruning, do so before you create the DiLoCo, alike on all machines, or make it an "
                "attribute. Use LayerNorm or GroupNorm instead of BatchNorm. Or use "
                "DistributedOptimizer")
        self._steps += 1

    def _new(self) -> List[str]:
        """The names of the buffers that the program has registered since the start, but for caches,
        which are not saved."""
        count = sum(buffer is not None for some in self._model.buffers for buffer in some.values())
        if count == self._count:
            return []
        self._count, known = count, {name for name, _, _ in self._places}
        return [name for prefix, module in self._model.module.named_modules()
                for key, buffer in module._buffers.items()
                for name in [f"{prefix}.{key}".lstrip(".")]
                if buffer is not None and name not in known
                and key not in module._non_persistent_buffers_set]

    def _ids(self) -> range:
        return range(self._first, self._first + len(self._places))

    def targets(self) -> Dict[int, np.ndarray]:
        """Returns arrays for the buffers that were pushed in the last step, because they will
        probably be pushed again."""
        return {node: np.empty(self._words(node - self._first), np.int32)
                for node in sorted(self._expected)}

    @torch.no_grad()
    def take_result(self, result: PullResult, pushed: int,
                    pull: Callable[[Iterable[int]], PullResult]) -> None:
        """Sets the buffers to those that were pushed, and all others to their old values.

        result: of a pull with targets(); pushed: number of buffers that were pushed; pull: pulls
        other nodes of the same round"""
        if pushed > sum(result.contributions.get(node, 0) for node in self._ids()):
            result = pull(self._ids())
        self._expected = {node for node in self._ids() if result.contributions.get(node)}
        for node in self._expected:
            common = self._common[node - self._first]
            data = result[node].view(np.uint8)[:common.numel() * common.element_size()]
            common.copy_(torch.from_numpy(data).view(common.dtype).view(common.shape))
            self._moving.add(node - self._first)
        self.restore()
        self._steps += 1

    @torch.no_grad()
    def restore(self) -> None:
        """Sets all buffers to their values before the step."""
        for i, common in enumerate(self._common):
            if self._has_changed(i):
                self._now(i).copy_(common)
        self._seen = [self._mark(i) for i in range(len(self._places))]

    # -- As a part of the state of a training ------------------------------------------------------

    def state(self) -> Dict[str, torch.Tensor]:
        """The buffers before the current step."""
        return {name: common for (name, _, _), common in zip(self._places, self._common)}

    def moving(self) -> Dict[str, torch.Tensor]:
        """The part of state() that a forward pass has ever changed."""
        return {self._places[i][0]: self._common[i] for i in self._moving}

    def difference(self, state: Mapping[str, torch.Tensor]) -> str:
        """Says why load() cannot load a state, or returns ""."""
        mine = self.state()
        caches = {name for i, (name, _, _) in enumerate(self._places) if self._is_cache(i)}
        for name in {**mine, **state}.keys() - caches:
            if name not in mine or name not in state or mine[name].shape != state[name].shape:
                return (f", whose buffer {name} has another shape. If the forward pass makes the "
                        "buffer, call the model once with some data before you create the gradfold "
                        "optimizer")
        return ""

    @torch.no_grad()
    def load(self, state: Mapping[str, torch.Tensor]) -> None:
        for i, (name, _, _) in enumerate(self._places):
            if name in state and state[name].shape == self._common[i].shape:
                self._common[i].copy_(state[name])
                self._now(i).copy_(self._common[i])
        self._seen = [self._mark(i) for i in range(len(self._places))]
