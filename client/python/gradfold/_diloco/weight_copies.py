"""Finds the copies of the weights that inner optimizers keep.

Optimizers for 16-bit models may have master weights. Schedule-free optimizers and Lookahead have a
second point. If a synchronization changed only the model, their next step would undo it. So these
copies move by the same distance as the weights.

A copy is recognized by its values: it is near the weights, whereas a momentum is near the gradient.
"""

import collections
import weakref
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch.optim import Optimizer

from gradfold._diloco.fragments import real_data
from gradfold._torch_utils.dtensor import is_opaque, local
from gradfold._torch_utils.streams import split_rows

_MAX_DISTANCE = 0.5  # largest distance of a copy from its weights, relative to their norm
_SAMPLE_ELEMENTS = 1024  # elements of each tensor that are compared


@dataclass(frozen=True)
class _StateTensor:
    name: str  # name of the state, such as "AdamW.exp_avg"
    parameter: torch.Tensor | None  # the key under which the optimizer keeps the tensor
    tensor: torch.Tensor

    @property
    def is_like_parameter(self) -> bool:
        return self.parameter is not None and self.tensor.shape == self.parameter.shape


def _state_tensors(optimizer: Optimizer) -> Iterator[_StateTensor]:
    """Yields the tensors of an optimizer, and of optimizers within it, except for parameters."""
    seen = {id(parameter) for parameter in parameters_of(optimizer)}

    def visit(value: object, parameter: torch.Tensor | None, name: str) -> Iterator[_StateTensor]:
        if id(value) in seen:
            return
        seen.add(id(value))
        if isinstance(value, torch.Tensor):
            if value.is_floating_point() and not value.is_sparse and not is_opaque(value):
                yield _StateTensor(f"{type(optimizer).__name__}.{name}", parameter, value)
        elif isinstance(value, Optimizer):
            yield from visit(vars(value), parameter, name)
        elif isinstance(value, Mapping):
            for key, item in value.items():
                if isinstance(key, torch.Tensor):
                    yield from visit(item, key, name)
                else:
                    yield from visit(item, parameter, str(key))
        elif isinstance(value, list | tuple):
            for item in value:
                yield from visit(item, parameter, name)

    return visit(optimizer, None, "")


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _sample(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Returns the first elements of all tensors, in one flat tensor on the host."""
    heads = [next(split_rows(real_data(tensor), _SAMPLE_ELEMENTS)) for tensor in tensors]
    return torch.cat([head.flatten().to(heads[0].device, torch.float32) for head in heads]).cpu()


def _gradient_or_zeros(parameter: torch.Tensor) -> torch.Tensor:
    if parameter.grad is None or parameter.grad.is_sparse:
        shard: torch.Tensor = local(parameter)
        return shard.new_zeros(()).expand(shard.shape)
    return parameter.grad


class WeightCopies:
    """The copies in all optimizers of this process.

    Attributes:
        is_copy: The result for each name of a state. It is part of a checkpoint, because a copy
            can be far from the weights later in the training.
    """

    def __init__(self) -> None:
        self.is_copy: dict[str, bool] = {}
        # Optimizers that have copies of the weights.
        self._optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()

    def inspect(self, optimizer: Optimizer) -> None:
        """Classifies the states with new names. Call this right after a step of the optimizer."""
        unknown = collections.defaultdict(list)
        states = [state for state in _state_tensors(optimizer) if state.is_like_parameter]
        for state in states:
            if state.name not in self.is_copy and state.tensor.numel() > 1:  # not a step count
                unknown[state.name].append((state.tensor, state.parameter))
        for name, pairs in unknown.items():
            tensors, parameters = zip(*pairs, strict=True)
            values, weights = _sample(tensors), _sample(parameters)
            gradients = _sample([_gradient_or_zeros(parameter) for parameter in parameters])
            if values.any() and gradients.isfinite().all():  # else the step has shown nothing
                limit = min(_MAX_DISTANCE * weights.norm().item(), values.dist(gradients).item())
                self.is_copy[name] = values.dist(weights).item() < limit
        if any(self.is_copy.get(state.name) for state in states):
            self._optimizers.add(optimizer)

    def by_parameter(self) -> dict[torch.Tensor, list[torch.Tensor]]:
        copies: dict[torch.Tensor, dict[int, torch.Tensor]] = collections.defaultdict(dict)
        for optimizer in self._optimizers:  # an optimizer and its wrapper have the same tensors
            for state in _state_tensors(optimizer):
                if self.is_copy.get(state.name) and state.is_like_parameter:
                    assert state.parameter is not None
                    if local(state.tensor).data_ptr() != local(state.parameter).data_ptr():
                        copies[state.parameter][id(state.tensor)] = state.tensor
        return {parameter: list(tensors.values()) for parameter, tensors in copies.items()}


def has_detached_copy(optimizer: Optimizer, parameters: Sequence[torch.Tensor]) -> bool:
    """Returns True if the optimizer has a copy of these weights that no key assigns to them."""
    return any(
        state.tensor.shape == parameter.shape and _is_near(state.tensor, parameter)
        for state in _state_tensors(optimizer)
        if state.parameter is None
        for parameter in parameters
    )


def _is_near(tensor: torch.Tensor, parameter: torch.Tensor) -> bool:
    values, weights = _sample([tensor]), _sample([parameter])
    # Without the mean, a mask of ones would pass for a copy of a LayerNorm.
    limit = _MAX_DISTANCE * weights.dist(weights.mean())
    return values.shape == weights.shape and bool(values.dist(weights) < limit)
