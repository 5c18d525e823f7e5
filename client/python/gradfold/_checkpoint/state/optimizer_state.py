"""Saves and loads the state of an optimizer, with the names of its parameters."""

import collections
import math
from collections.abc import Mapping
from typing import Any

import torch

from gradfold._checkpoint.serialization import checked
from gradfold._torch_utils.devices import device_of, placed

# What the optimizers of PyTorch keep for a parameter. Fused ones give the first to native code.
_FUSED = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum")
_KEPT = (
    *_FUSED,
    "acc_delta",
    "ax",
    "col_var",
    "eta",
    "exp_inf",
    "grad_avg",
    "mu",
    "mu_product",
    "prev",
    "row_var",
    "square_avg",
    "step",
    "step_size",
    "variance",
)


def groups_of(module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> list[list[str]]:
    """Returns the names of the parameters in each group of the optimizer. The name of a parameter
    that does not belong to the model is "?" and its place."""
    names = {id(parameter): name for name, parameter in module.named_parameters()}
    return [
        [names.get(id(p), f"?{i}.{j}") for j, p in enumerate(group["params"])]
        for i, group in enumerate(optimizer.param_groups)
    ]


def describe_optimizer(module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Returns the state of the optimizer with the names of its parameters, so that a process that
    has them in a different order can load it."""
    return {"state": optimizer.state_dict(), "groups": groups_of(module, optimizer)}


@torch.no_grad()
def load_optimizer(
    module: torch.nn.Module, optimizer: torch.optim.Optimizer, description: Mapping[str, Any]
) -> None:
    """Loads a state of describe_optimizer(). Each tensor keeps its dtype: PyTorch would round it to
    that of the parameter."""
    state = checked(description["state"], {"state": dict, "param_groups": [{"params": list}]})
    saved = [
        dict(zip(names, group["params"]))
        for names, group in zip(description["groups"], state["param_groups"])
    ]
    arranged = []
    for names in groups_of(module, optimizer):
        number = next((i for i, ids in enumerate(saved) if ids.keys() == set(names)), None)
        if number is None:
            theirs = {name for ids in saved for name in ids}
            other = sorted(theirs.symmetric_difference(names))
            raise ValueError(
                "cannot load the state of the optimizer: its groups have different parameters, "
                f"such as {(other or names)[0]}. If the script changes the model during the "
                "training, as in pruning, a new process must begin with the changed model"
            )
        arranged.append(
            {**state["param_groups"][number], "params": [saved[number][name] for name in names]}
        )
    check_options(optimizer, arranged)
    arranged = placed(arranged, optimizer.param_groups, device_of(module))
    for group, current, owner in zip(arranged, optimizer.param_groups, _owners(optimizer)):
        fused = bool(group.get("fused") or current.get("fused"))
        if fused or _is_from_pytorch(owner):
            for number, parameter in zip(group["params"], current["params"]):
                _check_shapes(state["state"].get(number, {}), parameter, fused)
    given = state["state"]
    if replaces_its_state(optimizer):
        given = given | {
            number: _without_other_dtypes(given[number], parameter)
            for group, current in zip(arranged, optimizer.param_groups)
            for number, parameter in zip(group["params"], current["params"])
            if isinstance(given.get(number), dict) and not parameter.is_cpu
        }
    optimizer.load_state_dict({**state, "state": given, "param_groups": arranged})
    states = optimizer.state
    for group, loaded in zip(arranged, optimizer.param_groups):
        for number, parameter in zip(group["params"], loaded["params"]):
            if number in state["state"]:
                states[parameter] = _exact(states[parameter], state["state"][number])


def replaces_its_state(optimizer: torch.optim.Optimizer) -> bool:
    """True if PyTorch's own load_state_dict() serves the optimizer, which reads no old state."""
    return type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict


def _without_other_dtypes(state: dict[str, Any], parameter: torch.Tensor) -> dict[str, Any]:
    """PyTorch converts all states to the dtype of their parameters, which can be larger. So it gets
    empty tensors in the place of those with different dtypes, and _exact() loads these."""
    return {
        key: value.new_empty(0)
        if type(value) is torch.Tensor and value.numel() > 1 and value.dtype != parameter.dtype
        else value
        for key, value in state.items()
    }


def _owners(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """The optimizer that makes the steps, for each group of parameters."""
    if hasattr(optimizer, "gradient_state") and hasattr(optimizer, "optimizer"):  # Accelerate
        return _owners(optimizer.optimizer)
    return [optimizer] * len(optimizer.param_groups)


def _is_from_pytorch(obj: object) -> bool:
    """Other optimizers and schedulers may keep anything, also under the same names."""
    return type(obj).__module__.startswith("torch.optim")


def _check_shapes(state: Mapping[str, Any], parameter: torch.Tensor, fused: bool) -> None:
    """Another process has chosen the state. Tensors of other shapes broadcast to huge ones."""
    for key in _KEPT:
        if isinstance(state.get(key), torch.Tensor):
            shape = state[key].shape
            fits = len(shape) <= max(parameter.dim(), 1) and all(
                size in (1, full) for size, full in zip(shape[::-1], (*parameter.shape[::-1], 1))
            )
            if not fits or fused and key in _FUSED and shape != parameter.shape:
                raise ValueError(
                    f"cannot load the state of the optimizer: its {key} has a different "
                    "shape than the parameter"
                )


def check_options(optimizer: torch.optim.Optimizer, groups: list[dict[str, Any]]) -> None:
    """Checks the learning rates and other options that another process has chosen."""
    for group, owner in zip(groups, _owners(optimizer)):
        if _is_from_pytorch(owner):
            _check_numbers(owner, owner.defaults, group)


def check_scheduler(stateful: object, state: Mapping[str, Any]) -> None:
    """Raises ValueError if a scheduler of PyTorch would load a string or a list for a number."""
    if isinstance(stateful, torch.optim.lr_scheduler.LRScheduler) and _is_from_pytorch(stateful):
        _check_numbers(stateful, vars(stateful), state)


def _check_numbers(owner: object, current: Mapping[str, Any], theirs: Mapping[str, Any]) -> None:
    """Numbers and lists of numbers must stay so. A product with a string or a list repeats it."""

    def is_number(value: object) -> bool:
        return (
            bool(math.prod(value.shape) == 1)
            if hasattr(value, "shape")
            else value is None or isinstance(value, (int, float))
        )

    def is_like(old: object, new: object) -> bool:
        if isinstance(old, (list, tuple)):
            return (
                all(map(is_like, old, new))
                if isinstance(new, (list, tuple))
                else getattr(new, "shape", None) == (len(old),)
            )
        return old is None or not is_number(old) or is_number(new)

    for key in current.keys() & theirs.keys():
        if not is_like(current[key], theirs[key]):
            raise ValueError(
                f"cannot load the state of this {type(owner).__name__}: its {key} has a different "
                "type"
            )


def _exact(loaded: Any, saved: Any) -> Any:
    """Returns `loaded` with the dtypes, the strings and the limits of deques that `saved` has."""
    if (
        type(saved) in (list, tuple, collections.deque)
        and type(loaded) is type(saved)
        and len(loaded) == len(saved)
    ):
        items = map(_exact, loaded, saved)
        if isinstance(saved, collections.deque):
            return collections.deque(items, saved.maxlen)
        return type(saved)(items)
    if isinstance(saved, torch.Tensor) and isinstance(loaded, torch.Tensor):
        is_loaded = loaded.dtype == saved.dtype and (loaded.numel() or not saved.numel())
        return loaded if is_loaded else saved.to(loaded.device)
    if isinstance(saved, dict) and isinstance(loaded, dict):
        for key in saved.keys() & loaded.keys():
            loaded[key] = _exact(loaded[key], saved[key])
    return saved if isinstance(saved, str) else loaded
