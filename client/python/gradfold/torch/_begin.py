"""What a step began with.

A process that continues a training repeats a whole step of its loop. So it needs the schedulers,
learning rates and parameters of the moment when steps() yielded the step. But others send their
state later, in backward(). A scheduler may have made its step before that. The forward pass may
have moved a teacher (MoCo). The weights may be others until step(): binary ones, or those of the
second pass of SAM.

So numbers are copied when a step begins. Tensors are copied only if they have changed before an
exchange in an earlier step. PyTorch does not count writes to `tensor.data`. So values are compared,
too: a part of each tensor in the first steps, and then of one tensor in each step.
"""

import collections
import copy
import itertools
from typing import Any, Dict, List, Sequence, Set, Tuple

import numpy as np
import torch

from ..distributed._private import version_of
from ._questions import Question, differs
from ._shards import is_opaque, local
from ._state import integers

_WATCHED = 4  # in so many first calls, all tensors are sampled; a step makes two calls
_SAMPLE = 1024  # elements of a tensor that are compared


class Begin:
    """Keeps a state as it is when a step begins."""

    def __init__(self) -> None:
        self._count = 0
        self._moving: Set[int] = set()  # places of tensors that have changed in any step
        self._copied: Set[int] = set()  # places of tensors that were copied when this step began
        self._tensors: List[torch.Tensor] = []
        self._marks: List[Tuple[int, int]] = []
        self._samples: Dict[int, torch.Tensor] = {}

    def keep(self, state: Any) -> Any:
        """Returns the state with copies of whatever may change before an exchange."""
        self._tensors, self._copied = [], set()
        kept = self._copy(state)
        self._watch()
        return kept

    def keep_tensors(self, tensors: List[torch.Tensor]) -> List[torch.Tensor]:
        """Does the same for a list of tensors, in less time."""
        self._tensors, self._copied = tensors, set(self._moving)
        self._watch()
        return [tensor.detach().clone() if i in self._copied else tensor
                for i, tensor in enumerate(tensors)] if self._copied else tensors

    def is_exact(self) -> Question[bool]:
        """Finds the tensors that have changed since then. Returns False if one was not copied."""
        marks = self._mark()
        changed = set() if marks == self._marks else {
            i for i, (old, new) in enumerate(zip(self._marks, marks)) if old != new}
        sampled = [i for i in self._samples if i not in changed]
        flags = yield [differs(self._samples[i], self._sample(i)) for i in sampled]
        changed.update(itertools.compress(sampled, flags))
        if not changed <= self._moving:
            self._moving |= changed
            self._count = 0  # sample all tensors again, because more may change
        return changed <= self._copied

    def _watch(self) -> None:
        self._marks = self._mark()
        places: Sequence[int] = range(len(self._tensors))
        if self._count >= _WATCHED and places:
            places = [self._count // 2 % len(places)]
        self._samples = {i: self._sample(i).clone() for i in places if i not in self._copied}
        self._count += 1

    def _mark(self) -> List[Tuple[int, int]]:
        return [(tensor.data_ptr(), version_of(tensor)) for tensor in self._tensors]

    def _sample(self, i: int) -> torch.Tensor:
        return integers(local(self._tensors[i]).detach().flatten()[:_SAMPLE])

    def _copy(self, value: Any) -> Any:
        if is_opaque(value):  # such as an 8-bit weight, which is not trained
            return value
        if isinstance(value, torch.Tensor):
            place = len(self._tensors)
            self._tensors.append(value)
            if value.numel() == 1 or place in self._moving:
                self._copied.add(place)
                return value.detach().clone()
            return value
        if isinstance(value, list):
            return [self._copy(item) for item in value]
        if not isinstance(value, (dict, set, collections.deque, np.ndarray)):
            return value
        copied: Any = copy.copy(value)
        if isinstance(value, dict):
            copied.update((key, self._copy(item)) for key, item in value.items())
        return copied
