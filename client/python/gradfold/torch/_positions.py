"""Weights that an optimizer keeps beside those of the model.

Optimizers for 16-bit models often have a copy of the weights with 32 bits. Schedule-free optimizers
and Lookahead have a second point. If an exchange changed the weights of the model alone, the next
step would undo the exchange. Therefore these positions move by the same distance as the weights.

They are not found by their names, but by their values: a position lies near the weights, whereas
momentum and other states do not. It must belong to its parameter, as in `optimizer.state`. Other
copies are refused, because nothing tells which parameter they follow.
"""

from typing import Any, Dict, Iterator, List, Mapping, Set, Tuple

import numpy as np
import torch

from ._model import Slot
from ._shards import is_opaque, whole

_NEAR = 0.25  # largest squared distance of a position from its weight, relative to their norm


def _tensors(thing: Any, owner: Any, name: str,
             seen: Set[int]) -> Iterator[Tuple[Any, str, torch.Tensor]]:
    """Finds the tensors in an optimizer, also in optimizers that it contains. Yields the parameter
    to which the tensor belongs, if that is known, the name of the tensor, and the tensor."""
    if id(thing) in seen:
        return
    seen.add(id(thing))
    if isinstance(thing, torch.Tensor):
        if thing.is_floating_point() and not is_opaque(thing):
            yield owner, name, thing
        return
    if hasattr(thing, "param_groups"):
        thing = vars(thing)
    if isinstance(thing, Mapping):
        for key, value in thing.items():
            yield from _tensors(value, key if isinstance(key, torch.Tensor) else owner,
                                key if isinstance(key, str) else name, seen)
    elif isinstance(thing, (list, tuple)):
        for value in thing:
            yield from _tensors(value, owner, name, seen)


def _square(tensor: torch.Tensor) -> float:
    return float(whole(tensor.square().sum()))


class Positions:
    """Finds the positions of an optimizer."""

    def __init__(self, optimizer: torch.optim.Optimizer):
        self._optimizer = optimizer
        self._names: Dict[str, bool] = {}  # for each name of a state: True if it is a position

    @property
    def exist(self) -> bool:
        return any(self._names.values())

    @torch.no_grad()
    def find(self, slots: List[Slot]) -> None:
        """Judges tensors that are new. Right after the first step of an optimizer, positions are
        still where the weights are, and the gradients tell what is momentum."""
        places = {id(slot.tensor): slot for slot in slots}
        known = {id(p) for group in self._optimizer.param_groups for p in group["params"]}
        sums: Dict[str, Any] = {}
        for owner, name, tensor in _tensors(self._optimizer, None, "", set()):
            if owner is None and id(tensor) not in known:
                self._refuse_copy(name, tensor, slots)
            slot = places.get(id(owner))
            if slot and name not in self._names and tensor.dim() and tensor.shape == owner.shape:
                weight, value = owner.float(), tensor.to(owner.device).float()
                slope = 0 if owner.grad is None else owner.grad
                sums[name] = sums.get(name, 0) + np.array([
                    _square(value - weight), _square(value - slope), _square(value),
                    _square(weight)])
        for name, (apart, from_slope, norm, weights) in sums.items():
            if norm > 0:  # else the optimizer has yet to use the tensor
                self._names[name] = bool(apart < min(_NEAR * max(norm, weights), from_slope))

    @staticmethod
    def _refuse_copy(name: str, tensor: torch.Tensor, slots: List[Slot]) -> None:
        for slot in slots:
            if tensor.shape == slot.tensor.shape:
                weight = whole(slot.tensor).float()
                apart = _square(whole(tensor).to(weight.device).float() - weight)
                if apart < _NEAR * _square(weight - weight.mean()):  # equal elements may be a mask
                    raise ValueError(
                        f"the optimizer keeps a copy of {slot.name} in '{name}', so its next step "
                        "could undo an exchange. DiLoCo can move copies in optimizer.state only. "
                        "Use another optimizer, or DistributedOptimizer")

    def of(self, slots: List[Slot]) -> Dict[int, List[torch.Tensor]]:
        """Returns the positions of these parameters, by the place of the parameter in the list."""
        found: Dict[int, List[torch.Tensor]] = {}
        if self.exist:
            places = {id(slot.tensor): i for i, slot in enumerate(slots)}
            for owner, name, tensor in _tensors(self._optimizer, None, "", set()):
                if id(owner) in places and self._names.get(name) and tensor.shape == owner.shape:
                    found.setdefault(places[id(owner)], []).append(tensor)
        return found
