"""Several optimizers of one model as one, such as Muon for matrices and AdamW for the rest."""

import functools
import itertools
import types
from typing import Any, Callable, Dict, Iterator, List, MutableMapping, Sequence, Tuple, Union, cast

import torch

OneOrMore = Union[torch.optim.Optimizer, Sequence[torch.optim.Optimizer]]


def as_one(optimizers: Any) -> torch.optim.Optimizer:
    """Joins a list of optimizers. Returns an optimizer unchanged."""
    for optimizer in optimizers if isinstance(optimizers, (list, tuple)) else [optimizers]:
        if hasattr(optimizer, "consolidate_state_dict"):
            inner = type(optimizer.optim).__name__ if hasattr(optimizer, "optim") else "Adam"
            raise TypeError(f"cannot use {type(optimizer).__name__}: it divides its state, and "
                            "each worker needs the whole one. Use the optimizer that it contains, "
                            f"as in {inner}(model.parameters())")
    if isinstance(optimizers, (list, tuple)):
        return JoinedOptimizer(optimizers)
    if "param_groups" not in optimizers.state_dict():
        raise TypeError(f"cannot use this {type(optimizers).__name__}: its state_dict() has no "
                        "param_groups. If it contains several optimizers, pass them as a list, "
                        "such as [muon, adamw]")
    return cast(torch.optim.Optimizer, optimizers)


def replace_step(optimizer: Any, new: Callable[..., Any]) -> Callable[[], None]:
    """Lets optimizer.step(…) call new(old_step, …). Returns a function that ends this, also for
    libraries that have kept the new step()."""
    old, calls = optimizer.step, [new]

    @functools.wraps(old)
    def step(_: Any, *arguments: Any, **keywords: Any) -> Any:
        return calls[0](old, *arguments, **keywords) if calls else old(*arguments, **keywords)

    def restore() -> None:
        optimizer.step = old
        calls.clear()

    optimizer.step = types.MethodType(step, optimizer)  # schedulers expect a bound method
    return restore


class JoinedOptimizer(torch.optim.Optimizer):
    """Has the parameter groups and the states of the optimizers, in their order."""

    def __init__(self, optimizers: Sequence[torch.optim.Optimizer]):
        self.optimizers = list(optimizers)
        parameters = [p for group in self.param_groups for p in group["params"]]
        if len(parameters) > len(set(parameters)):
            raise ValueError("two optimizers of the list have the same parameter")
        super().__setstate__({"defaults": {}})  # prepares hooks, as in a loaded optimizer

    param_groups: Any = property(lambda self: tuple(
        group for optimizer in self.optimizers for group in optimizer.param_groups))
    state: Any = property(lambda self: _States(self.optimizers))

    def __reduce__(self) -> Tuple[Any, ...]:
        return JoinedOptimizer, (self.optimizers,)

    def __setstate__(self, state: Dict[str, Any]) -> None:
        raise TypeError("cannot set the state of several optimizers at once: change that of each")

    def step(self, closure: Any = None) -> Any:
        for optimizer in self.optimizers:
            optimizer.step()

    def state_dict(self) -> Dict[str, Any]:
        """Returns the state in the usual form. more: what else the optimizers have in theirs"""
        states: Dict[int, Any] = {}
        groups: List[Dict[str, Any]] = []
        more = []
        for optimizer in self.optimizers:
            found = dict(optimizer.state_dict())
            first = sum(len(group["params"]) for group in groups)
            states.update((first + i, state) for i, state in found.pop("state").items())
            groups += [{**group, "params": [first + i for i in group["params"]]}
                       for group in found.pop("param_groups")]
            more.append(found)
        return {"state": states, "param_groups": groups, **({"more": more} if any(more) else {})}

    def load_state_dict(self, state_dict: Dict[str, Any]) -> None:
        groups = iter(state_dict["param_groups"])
        others = state_dict.get("more", itertools.repeat({}))
        for optimizer, more in zip(self.optimizers, others):
            mine = list(itertools.islice(groups, len(optimizer.param_groups)))
            states = {i: state_dict["state"][i] for group in mine for i in group["params"]
                      if i in state_dict["state"]}
            optimizer.load_state_dict({**more, "state": states, "param_groups": mine})


class _States(MutableMapping[torch.Tensor, Any]):
    """The states of all parameters. A change reaches the optimizer of the parameter."""

    def __init__(self, optimizers: List[torch.optim.Optimizer]):
        self._place = {parameter: optimizer.state for optimizer in optimizers
                       for group in optimizer.param_groups for parameter in group["params"]}

    def __getitem__(self, parameter: torch.Tensor) -> Any:
        if parameter not in self._place[parameter]:  # a defaultdict would add the key
            raise KeyError(parameter)
        return self._place[parameter][parameter]

    def __setitem__(self, parameter: torch.Tensor, state: Any) -> None:
        self._place[parameter][parameter] = state

    def __delitem__(self, parameter: torch.Tensor) -> None:
        del self._place[parameter][parameter]

    def __iter__(self) -> Iterator[torch.Tensor]:
        return (parameter for parameter, states in self._place.items() if parameter in states)

    def __len__(self) -> int:
        return sum(1 for _ in self)
