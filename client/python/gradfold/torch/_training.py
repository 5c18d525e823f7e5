"""The state that a process needs to continue the training of another process.

A state belongs to the moment before a step: the schedulers have made their last step, and the
program has not changed weights or buffers yet (see _begin.py). Frozen parameters are part of it
only if the program has changed them, as for a teacher that follows the trained model. All processes
must begin with the same ones, which is checked.
"""

import collections
import itertools
import math
import zlib
from typing import Any, Dict, Iterable, List, Mapping, Optional

import numpy as np
import torch

from .._log import printable, warn
from ._begin import Begin
from ._buffers import Buffers
from ._devices import device_of, load_state, placed
from ._generators import devices_of, fingerprint
from ._group import everywhere
from ._joined import JoinedOptimizer
from ._model import Model, groups_of
from ._questions import Question, answer, ask
from ._shards import is_sharded, shard_like, whole
from ._state import (
    Pieces, hash_of, hash_of_order, hash_of_settings, loading, pieces, without_functions
)

_SAMPLE = 1024  # elements of each first weight that are compared
_moments = itertools.count(1)
ROUND = "gradfold_round"  # a key of the first parameter group, so that every checkpoint has it
# The forms of surroundings() and state(), for unpack()
NONE = type(None)
SURROUNDINGS = {"frozen": {str: (int, torch.Tensor)}, "groups": [dict], "stateful": list,
                "attributes": {str: object}, "trained": {str: bool}, "first_weights": int,
                "buffers": (NONE, {str: torch.Tensor}), "orders": (NONE, {str: int})}
STATE: Dict[str, Any] = {
    **SURROUNDINGS, "weights": {str: torch.Tensor}, "settings": int, "seed": int, "modes": dict,
    "optimizer": {"groups": [[str]], "state": {"state": dict, "param_groups": [{"params": list}]}},
    "passes": int}
# What the optimizers of PyTorch keep for a parameter. Fused ones give the first to native code.
_FUSED = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer", "sum")
_KEPT = (*_FUSED, "acc_delta", "ax", "col_var", "eta", "exp_inf", "grad_avg", "mu", "mu_product",
         "prev", "row_var", "square_avg", "step", "step_size", "variance")


def round_of(optimizer: torch.optim.Optimizer) -> int:
    """The number of steps so far."""
    return int(optimizer.param_groups[0].get(ROUND, 0))


def describe_optimizer(module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> Dict[str, Any]:
    """Returns the state of the optimizer with the names of its parameters, so that a process that
    has them in another order can load it."""
    return {"state": optimizer.state_dict(), "groups": groups_of(module, optimizer)}


@torch.no_grad()
def load_optimizer(module: torch.nn.Module, optimizer: torch.optim.Optimizer,
                   found: Mapping[str, Any]) -> None:
    """Loads a state of describe_optimizer(). Each tensor keeps its dtype: PyTorch would round it to
    that of the parameter."""
    state = found["state"]
    saved = [dict(zip(names, group["params"]))
             for names, group in zip(found["groups"], state["param_groups"])]
    arranged = []
    for names in groups_of(module, optimizer):
        number = next((i for i, ids in enumerate(saved) if ids.keys() == set(names)), None)
        if number is None:
            theirs = {name for ids in saved for name in ids}
            other = sorted(theirs.symmetric_difference(names))
            raise ValueError(
                "cannot load the state of the optimizer: its groups have other parameters, such as "
                f"{(other or names)[0]}. If the program changes the model during the training, as "
                "in pruning, a new process must begin with the changed model")
        arranged.append({**state["param_groups"][number],
                         "params": [saved[number][name] for name in names]})
    check_options(optimizer, arranged)
    arranged = placed(arranged, optimizer.param_groups, device_of(module))
    for group, mine, owner in zip(arranged, optimizer.param_groups, _owners(optimizer)):
        fused = bool(group.get("fused") or mine.get("fused"))
        if fused or _is_from_pytorch(owner):
            for number, parameter in zip(group["params"], mine["params"]):
                _check_shapes(state["state"].get(number, {}), parameter, fused)
    shards = {number: {key: shard_like(value, parameter)
                       for key, value in state["state"][number].items()}
              for group, mine in zip(arranged, optimizer.param_groups)
              for number, parameter in zip(group["params"], mine["params"])
              if is_sharded(parameter) and number in state["state"]}
    state = {**state, "state": {**state["state"], **shards}}
    optimizer.load_state_dict({**state, "param_groups": arranged})
    if optimizer.param_groups[0].get(ROUND) != arranged[0].get(ROUND):
        raise ValueError(
            f"cannot load the state of this {type(optimizer).__name__}: its load_state_dict() does "
            "not change its own param_groups. So its training cannot go on in a new process")
    states = optimizer.state
    for group, loaded in zip(arranged, optimizer.param_groups):
        for number, parameter in zip(group["params"], loaded["params"]):
            if number in state["state"]:
                states[parameter] = _exact(states[parameter], state["state"][number])


def _owners(optimizer: Any) -> List[Any]:
    """The optimizer that makes the steps, for each group of parameters."""
    if isinstance(optimizer, JoinedOptimizer):
        return [owner for one in optimizer.optimizers for owner in _owners(one)]
    if hasattr(optimizer, "gradient_state"):  # Accelerate
        return _owners(optimizer.optimizer)
    return [optimizer] * len(optimizer.param_groups)


def _is_from_pytorch(thing: Any) -> bool:
    """Other optimizers and schedulers may keep anything, also under the same names."""
    return type(thing).__module__.startswith("torch.optim")


def _check_shapes(state: Mapping[str, Any], parameter: torch.Tensor, fused: bool) -> None:
    """Another process has chosen the state. Tensors of other shapes broadcast to huge ones."""
    for key in _KEPT:
        if isinstance(state.get(key), torch.Tensor):
            shape = state[key].shape
            fits = len(shape) <= max(parameter.dim(), 1) and all(
                size in (1, full) for size, full in zip(shape[::-1], (*parameter.shape[::-1], 1)))
            if not fits or fused and key in _FUSED and shape != parameter.shape:
                raise ValueError(f"cannot load the state of the optimizer: its {key} has another "
                                 "shape than the parameter")


def check_options(optimizer: torch.optim.Optimizer, groups: List[Dict[str, Any]]) -> None:
    """Checks the learning rates and other options that another process has chosen."""
    for group, owner in zip(groups, _owners(optimizer)):
        if _is_from_pytorch(owner):
            _check_numbers(owner, owner.defaults, group)


def _check_numbers(owner: Any, mine: Mapping[str, Any], theirs: Mapping[str, Any]) -> None:
    """Numbers and lists of numbers must stay so. A product with a text or a list repeats it."""
    def is_number(value: Any) -> bool:
        return bool(math.prod(value.shape) == 1) if hasattr(value, "shape") else \
            value is None or isinstance(value, (int, float))

    def is_like(old: Any, new: Any) -> bool:
        if isinstance(old, (list, tuple)):
            return all(map(is_like, old, new)) if isinstance(new, (list, tuple)) else \
                getattr(new, "shape", None) == (len(old),)
        return old is None or not is_number(old) or is_number(new)

    for key in mine.keys() & theirs.keys():
        if not is_like(mine[key], theirs[key]):
            raise ValueError(f"cannot load the state of this {type(owner).__name__}: its {key} "
                             "has another type")


def _exact(loaded: Any, saved: Any) -> Any:
    """Returns `loaded` with the dtypes, the texts and the limits of deques that `saved` has."""
    if type(saved) in (list, tuple, collections.deque) and type(loaded) is type(saved) and \
            len(loaded) == len(saved):
        limit = [saved.maxlen] if isinstance(saved, collections.deque) else []
        return type(saved)(map(_exact, loaded, saved), *limit)
    if isinstance(saved, torch.Tensor) and isinstance(loaded, torch.Tensor):
        return loaded if loaded.dtype == saved.dtype else saved.to(loaded.device)
    if isinstance(saved, dict) and isinstance(loaded, dict):
        for key in saved.keys() & loaded.keys():
            loaded[key] = _exact(loaded[key], saved[key])
    return saved if isinstance(saved, str) else loaded


class Training:
    """The model, its optimizer and further objects with a state, such as schedulers.

    seed: of random numbers that must be equal on all workers
    began, stepped: numbers that tell whether steps() has yielded the current step of the loop after
                    the last step of the optimizer; 0: outside of a loop over steps(), or no step"""

    began = stepped = 0
    unstorable = ""  # why packed() has failed last

    def __init__(self, model: Model, optimizer: torch.optim.Optimizer, stateful: Iterable[Any]):
        self.model, self.optimizer, self.stateful = model, optimizer, list(stateful)
        if any(hasattr(thing, "__iter__") and not isinstance(thing, torch.nn.Module)
               for thing in self.stateful):
            raise TypeError("stateful takes objects whose state is equal in all processes, such as "
                            "schedulers. Save the state of a data loader in a checkpoint")
        for thing in self.stateful:  # a GradScaler that has scaled nothing refuses step()
            if hasattr(thing, "unscale_") and thing.is_enabled():
                thing.scale(torch.zeros((), device=model.slots[0].tensor.device))
        self.group, self.buffers = model.group.add(self), Buffers(model)
        self._devices: Dict[torch.device, List[torch.device]] = {}
        self.seed = fingerprint(self.devices())
        self._begin = Begin()
        self._begun: Optional[Dict[str, Any]] = None  # _changeable() at the beginning of the step
        self._begin_weights = Begin()
        self._weights = self._trained = [slot.tensor for slot in model.slots]
        self.passes = 0  # backward passes since the step began whose means were dropped, as in SAM
        self._frozen = {name: hash_of(parameter) for name, parameter in model.frozen.items()}
        self._orders = {name: hash_of_order(parameter) for name, parameter in model.frozen.items()}
        # A checkpoint can have changed the settings. Then they are not those of the program.
        self._settings = 0 if self.round > 0 else zlib.crc32(
            repr((self.settings(with_states=False),
                  [hash_of_settings(thing.state_dict()) for thing in self.stateful])).encode())
        self._first_weights = 0 if self.round > 0 or optimizer.state else zlib.crc32(
            repr([hash_of(whole(weight).detach().flatten()[:_SAMPLE]) for weight in self._trained]
                 ).encode())

    def devices(self) -> List[torch.device]:
        """The accelerators of the model. A library may move the model after the start."""
        first = self.model.slots[0].tensor.device
        if first not in self._devices:
            self._devices[first] = devices_of(slot.tensor for slot in self.model.slots)
        return self._devices[first]

    @property
    def scales_gradients(self) -> bool:
        """True if a GradScaler is used. Gradients may then be infinite, and the scaler skips their
        step."""
        return any(hasattr(thing, "unscale_") for thing in self.stateful)

    @property
    def round(self) -> int:
        return round_of(self.optimizer)

    def settings(self, with_states: bool = True) -> int:
        """A hash of the step, the learning rates, all other options of the optimizer, the buffers
        that the program has set, and of which parameters are trained and have a state."""
        groups = [[_plain(value) for key, value in sorted(group.items()) if key != "params"]
                  for group in self.optimizer.param_groups]
        scales = [thing.get_scale() for thing in self.stateful if hasattr(thing, "get_scale")]
        states = self.optimizer.state if with_states else {}
        known = bytes(2 * parameter.requires_grad + bool(states.get(parameter))
                      for group in self.optimizer.param_groups for parameter in group["params"])
        return zlib.crc32(repr((groups, scales, self.buffers.set_by_program, known)).encode())

    @property
    def _has_scheduler(self) -> bool:
        return any(hasattr(thing, "get_last_lr") for thing in self.stateful)

    @property
    def lacks_scheduler(self) -> bool:
        """True if a scheduler changes the learning rate, but its state is not sent."""
        return not self._has_scheduler and _follows_scheduler(self.optimizer.param_groups)

    def begin_step(self) -> None:
        """Called when the loop begins a step. state() then returns the state of this moment."""
        self._begun = self._begin.keep(self._changeable())
        self._keep_weights()
        self.began = next(_moments)

    def before_exchange(self, *questions: Question[Any]) -> List[Any]:
        """Called after the part of the loop that a process repeats if it loads this state. Returns
        the answers to the caller's questions, which share the wait for the device."""
        own = [self._begin.is_exact()] if self._begun and self.passes == 0 else []
        own += [self._begin_weights.is_exact()] if self._begun is not None else []
        return ask(*own, *questions)[len(own):]

    def after_step(self, loaded: bool = False) -> None:
        """Called after a step of the optimizer.

        loaded: this process has loaded the state after the step. Its program may have put back
        weights of before since then."""
        self.stepped = next(_moments)
        if self._begun:
            for tensor, weight in zip(self._trained, self._weights if loaded else ()):
                tensor.detach().copy_(weight.detach())
            self._keep_weights()

    def _keep_weights(self) -> None:
        self._weights = []  # frees the old copies before new ones are made
        self._weights, self.passes = self._begin_weights.keep_tensors(self._trained), 0

    def end_steps(self) -> None:
        self._begun, self._weights, self.began = None, self._trained, 0

    def is_exact(self) -> bool:
        """Returns False if state() would return weights that the program uses only during a step.
        In later steps, it returns those with which the step began."""
        return self._begun is None or answer(self._begin_weights.is_exact())

    def _changeable(self) -> Dict[str, Any]:
        """What a program may change anywhere in its loop."""
        return {"frozen": self.model.frozen, "groups": self._groups(),
                "stateful": [without_functions(thing.state_dict()) for thing in self.stateful],
                "attributes": self.model.attributes.keep()}

    def state(self, **more: Any) -> Dict[str, Any]:
        """Returns the state and further numbers, for load(). Its tensors are no copies."""
        return {**self._state(), **more}

    def packed(self, state: Any) -> Pieces:
        """Returns the bytes of a state that no process waits for. If there are none, warns once and
        returns [], because the training itself needs no stored state."""
        try:
            return pieces(state)
        except Exception as error:
            has_warned, self.unstorable = self.unstorable, str(error) or type(error).__name__
            if not has_warned:
                warn(f"{self.unstorable}. The training goes on, but no new process can get its "
                     "state. Save checkpoints with torch.save()")
            return []

    @everywhere
    def _state(self) -> Any:
        surroundings = self.surroundings()
        optimizer = describe_optimizer(self.model.module, self.optimizer)
        state = optimizer["state"]
        groups = [{**now, **begun} for now, begun in zip(state["param_groups"],
                                                         surroundings["groups"])]
        # A program can freeze BatchNorm with eval().
        modes = {name: part.training for name, part in self.model.module.named_modules()}
        return whole({
            "weights": {slot.name: weight for slot, weight in zip(self.model.slots, self._weights)},
            "optimizer": {**optimizer, "state": {**state, "param_groups": groups}},
            "settings": self._settings, "seed": self.seed, "modes": modes,
            "passes": self.passes if self._begun else 0,
            **surroundings})

    @everywhere
    def surroundings(self) -> Dict[str, Any]:
        """What belongs to a training beside the weights and their optimizer."""
        found = self._begun or self._changeable()
        frozen = {name: self._frozen[name] if hash_of(parameter) == self._frozen.get(name) and
                  hash_of_order(parameter) == self._orders[name] else whole(parameter)
                  for name, parameter in found["frozen"].items()}
        trained = {slot.name: slot.tensor.requires_grad for slot in self.model.slots}
        return {**found, "frozen": frozen, "trained": trained, "buffers": self.buffers.state(),
                "attributes": found["attributes"](), "first_weights": self._first_weights,
                "orders": self._orders}

    def _groups(self) -> List[Dict[str, Any]]:
        """The learning rates and other options of each group of parameters."""
        return [{key: value for key, value in group.items() if key not in ("params", ROUND)}
                for group in self.optimizer.param_groups]

    @loading()
    def difference(self, found: Mapping[str, Any]) -> str:
        """Says why this process cannot continue the training with this state, or returns ""."""
        shapes = {slot.name: slot.tensor.shape for slot in self.model.slots}
        theirs = {name: weight.shape for name, weight in found["weights"].items()}
        if shapes != theirs:
            other = sorted(name for name, _ in shapes.items() ^ theirs.items())
            return (f", whose model is another one: {printable(other[0])} is not trained there in "
                    "the same way")
        if 0 not in (self._settings, found["settings"]) and self._settings != found["settings"]:
            return (", which began with another learning rate, other options of the optimizer or "
                    "other states of the objects in stateful. All workers need the same objects "
                    "there, also an average of the weights")
        groups = found["optimizer"]["state"]["param_groups"]
        if groups[0].get(ROUND, 0) > 0 and _follows_scheduler(groups) and not self._has_scheduler:
            return (", whose learning rate follows a scheduler: pass stateful=[scheduler], so that "
                    "its state is sent")
        return self.difference_of_surroundings(found)

    @loading()
    def difference_of_surroundings(self, found: Mapping[str, Any]) -> str:
        counts = len(found["stateful"]), len(self.stateful)
        if 0 < min(counts) < max(counts):
            return (f", which has {counts[0]} objects in stateful, not {counts[1]}. All workers "
                    "need the same objects there, also an average of the weights")
        frozen, orders = found["frozen"], found.get("orders", self._orders)  # old states have none
        other = [name for name in {**self._frozen, **frozen}
                 if not isinstance(frozen.get(name), torch.Tensor) and
                 (self._frozen.get(name), self._orders.get(name)) !=
                 (frozen.get(name), orders.get(name))]
        if other:
            return (f", whose frozen parameter {printable(other[0])} is another one. Frozen "
                    "parameters are not exchanged: load or initialize them alike in all processes")
        return printable(self.buffers.difference(found["buffers"])) if "buffers" in found else ""

    @everywhere
    @loading()
    @torch.no_grad()
    def load(self, found: Mapping[str, Any], keep_settings: bool = False) -> None:
        """Loads a state that difference() accepts.

        keep_settings: True if the loop has yet to call step(), the schedulers and whatever else it
        does after the last step of the state. Only what step() changes is loaded then."""
        for slot in self.model.slots:
            slot.tensor.copy_(shard_like(found["weights"][slot.name], slot.tensor))
        if self._begun:
            self._keep_weights()
        settings, from_checkpoint = self._groups(), self.round > 0
        load_optimizer(self.model.module, self.optimizer, found["optimizer"])
        for group, kept in zip(self.optimizer.param_groups, settings if keep_settings else ()):
            group.update(kept)
        if from_checkpoint:
            self._tell_of_replaced(settings)
        self._settings, self.seed = found["settings"], found["seed"]
        for name, part in () if keep_settings else self.model.module.named_modules():
            part.training = found["modes"].get(name, part.training)
        self.load_surroundings(found, keep_settings)

    def _tell_of_replaced(self, settings: List[Dict[str, Any]]) -> None:
        """Warns if the program has loaded a checkpoint and then changed an option: the common state
        has replaced this option. Schedulers change the learning rate in each step."""
        for mine, common in zip(settings, self._groups()):
            for key in mine.keys() & common.keys() if "initial_lr" not in mine else ():
                values = _plain(mine[key]), _plain(common[key])
                if values[0] != values[1] and all(isinstance(v, (int, float)) for v in values):
                    warn(f"{key} is {values[1]:g}, as in the training that goes on, not "
                         f"{values[0]:g}. To change it, set it in the loop of all processes, or "
                         "begin a new job from the checkpoint")
                    return

    @loading()
    def load_surroundings(self, found: Mapping[str, Any], keep_settings: bool = False) -> None:
        self._take_first_weights(found["first_weights"])
        self.buffers.load(found.get("buffers", {}))
        if not keep_settings:
            self.model.attributes.load(found["attributes"])
            for slot in self.model.slots:
                slot.tensor.requires_grad_(found["trained"][slot.name])
            with torch.no_grad():
                for name, value in found["frozen"].items():
                    if isinstance(value, torch.Tensor) and name in self.model.frozen:
                        self.model.frozen[name].copy_(shard_like(value, self.model.frozen[name]))
            for thing, state in zip(self.stateful, found["stateful"]):
                if _is_from_pytorch(thing) and hasattr(thing, "get_last_lr"):
                    _check_numbers(thing, vars(thing), state)
                load_state(thing, state, device_of(self.model.module))

    def _take_first_weights(self, theirs: int) -> None:
        """Warns if the training began with other weights than those that this program has made."""
        if 0 not in (self._first_weights, theirs) and self._first_weights != theirs:
            warn("the first weights of this process were replaced by those of another one. If the "
                 "program has copied the model before, such as for an average, its copy differs: "
                 "call torch.manual_seed() with the same number in all processes before you build "
                 "the model")
        self._first_weights = theirs


def _follows_scheduler(groups: Iterable[Dict[str, Any]]) -> bool:
    return any("initial_lr" in group for group in groups)


def _plain(value: Any) -> Any:
    """A number of NumPy or torch becomes one of Python when a state is sent."""
    if isinstance(value, torch.Tensor) and value.dim() > 1:  # its lists could be huge
        value = value.flatten()
    return value.tolist() if isinstance(value, (np.generic, torch.Tensor)) else value
