"""The objects that a rank passes to steps(): their state, and which training they belong to.

A state has no frozen parameter that is as it was when the loop began, only its hash. Of a tensor of
FSDP2, it has the shard of this rank. So taking a state needs no other rank.

With --sync-every, only machine 0 stores the synchronized weights and their optimizers. The other
machines borrow these when they resume.
"""

import collections.abc
import contextlib
import functools
import sys
import zlib
from collections.abc import Callable, Iterable, Mapping
from fractions import Fraction
from typing import Any

import torch

from gradfold._checkpoint.attributes import Attributes
from gradfold._checkpoint.optimizer_state import (
    check_scheduler,
    describe_optimizer,
    groups_of,
    load_optimizer,
)
from gradfold._checkpoint.ranks import Ranks
from gradfold._checkpoint.rng import (
    GENERATORS,
    devices_of,
    process_state,
    set_process_state,
    set_state,
    state_of,
)
from gradfold._checkpoint.serialization import hash_of_settings, loading, without_functions
from gradfold._checkpoint.variables import Buffers, Variables, fits, hashes
from gradfold._diloco.registry import registry
from gradfold._torch_utils.devices import check_device, device_of, is_extra, load_state, placed
from gradfold._torch_utils.dtensor import is_opaque, is_sharded, local

# The only key of a dictionary that stands for such a tensor in a state
_FROZEN, _SHARD, _SPARSE = "gradfold.frozen", "gradfold.shard", "gradfold.sparse"
_BORROWED = "gradfold.borrowed"  # likewise; the value is the rank that has stored the content
_CONTAINERS = (dict, collections.OrderedDict)
_CHOSEN = 10**6  # people choose smaller seeds; larger ones come from a clock or from the system
_SAMPLE = 16  # elements of each parameter that show with which weights a training began
_SCALED = ("lr", "weight_decay", "step")  # in names of options that may follow the number of ranks
_HEAD_BYTES = 1 << 22
_HIDDEN = ("FullyShardedDataParallel", "DeepSpeedEngine")


def check(things: Iterable[Any]) -> None:
    """Raises TypeError for an object whose state cannot be stored."""
    for thing in things:
        kind = type(thing).__name__
        if not (
            thing is None
            or isinstance(thing, (dict, *GENERATORS))
            or hasattr(thing, "state_dict")
            and hasattr(thing, "load_state_dict")
        ):
            raise TypeError(
                f"cannot store the state of a {kind}: pass objects with state_dict() and "
                "load_state_dict(), random generators, and a dict for the variables of the program"
            )


def lacks_scheduler(things: Iterable[Any]) -> bool:
    """True if one of the optimizers has a scheduler that cannot be among these objects. PyTorch's
    schedulers, except ReduceLROnPlateau, write "initial_lr" into their optimizer."""
    things = [_unwrapped(thing) for thing in things if thing is not None]
    plain = (
        torch.nn.Module,
        torch.optim.Optimizer,
        torch.amp.GradScaler,
        collections.abc.Iterable,
        *GENERATORS,
    )
    return all(isinstance(thing, plain) for thing in things) and any(
        "initial_lr" in group
        for thing in things
        if isinstance(thing, torch.optim.Optimizer)
        for group in thing.param_groups
    )


def _hash_of_program() -> int:
    """The hash of the file that Python was started with, or 0 if there is none."""
    path = getattr(sys.modules["__main__"], "__file__", None)
    with contextlib.suppress(OSError), open(path or "", "rb") as file:
        return zlib.crc32(file.read())
    return 0


def _place(tensor: Any) -> Any:
    """Is equal for a parameter and its entry in a state_dict()."""
    tensor = local(tensor)
    if is_opaque(tensor):
        return _place(getattr(tensor, tensor.__tensor_flatten__()[0][0]))
    return tensor.data_ptr(), tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def _unwrapped(thing: Any) -> Any:
    """Libraries leave DDP out when a training goes on with one rank. No wrapper has a state."""
    if isinstance(thing, torch.nn.parallel.DistributedDataParallel):
        return _unwrapped(thing.module)
    if type(thing).__name__ == "AcceleratedOptimizer":
        return _unwrapped(thing.optimizer)
    return thing


def _name(parameter: str) -> str:
    """The name of a parameter in its own model."""
    return parameter.partition(".")[2]


def _compared(parameters: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """The frozen parameters that a state leaves out. It keeps a hundredth, from the model's end:
    PEFT freezes a copy of a new head, whose random weights are others in each start."""
    frozen = {name: one for name, one in parameters.items() if not one.requires_grad}
    sizes = {name: one.numel() * one.element_size() for name, one in frozen.items()}
    room = min(_HEAD_BYTES, sum(sizes.values()) // 100)
    for name, size in reversed(sizes.items()):
        if size <= room and frozen[name].is_floating_point() and not is_opaque(frozen[name]):
            room -= size
            del frozen[name]
    return frozen


def _is_divided(optimizer: Any) -> bool:
    """True for ZeroRedundancyOptimizer, whose `optim` has the state of this rank."""
    return hasattr(optimizer, "consolidate_state_dict")


def _options(optimizer: Any) -> list[dict[str, Any]]:
    return [
        {key: value for key, value in group.items() if key != "params"}
        for group in optimizer.param_groups
    ]


def _has_stepped(optimizer: Any) -> bool:
    """Adagrad has a state before its first step."""
    return any(
        not isinstance(state, dict) or state and torch.as_tensor(state.get("step", 1)).any()
        for state in optimizer.state.values()
    )


def _load_gradient(parameter: torch.Tensor, saved: torch.Tensor | None) -> None:
    """Fills an existing gradient in place: it may be a view of a tensor that the script clears."""
    if saved is None:
        parameter.grad = None
    elif parameter.grad is not None and fits(parameter.grad, saved):
        parameter.grad.copy_(saved)
    else:
        parameter.grad = saved.to(parameter.device, copy=True)


def with_borrowed(state: Any, state_of_rank: Callable[[int], Any]) -> Any:
    """Returns a state with the values that it borrows from the same places in other states."""
    state_of_rank = functools.cache(state_of_rank)

    def fill(value: Any, path: tuple[Any, ...]) -> Any:
        if type(value) in (list, tuple):
            return type(value)(fill(item, (*path, i)) for i, item in enumerate(value))
        if type(value) not in _CONTAINERS:
            return value
        if _BORROWED in value:
            lender = state_of_rank(value[_BORROWED])
            return functools.reduce(lambda container, key: container[key], path, lender)
        return type(value)((key, fill(item, (*path, key))) for key, item in value.items())

    return fill(state, ())


class Objects:
    """identity: what must be equal in a program that loads the state of these objects
    wrapped:  the models among them, as the program calls them"""

    def __init__(self, things: Iterable[Any]):
        things = [thing for thing in things if thing is not None]
        self.wrapped = [thing for thing in things if isinstance(thing, torch.nn.Module)]
        self._things = list(map(_unwrapped, things))
        self._modules = torch.nn.ModuleList(self._of_kind(torch.nn.Module))
        for part in self._modules.modules():
            if type(part).__name__ in _HIDDEN:
                raise TypeError(
                    f"cannot store the state of a {type(part).__name__}: use DDP or "
                    "fully_shard(), or its own checkpoints on a shared disk"
                )
        self._optimizers = self._of_kind(torch.optim.Optimizer)
        self._variables = {id(one): Variables(one) for one in self._of_kind(dict)}
        self._buffers = [Buffers(module) for module in self._modules]
        self._attributes = Attributes(self._modules)
        self._names = set(self._modules.state_dict())
        parameters = self._parameters()
        for parameter in parameters.values():
            check_device(parameter.device)
        self._devices = devices_of(parameters.values())
        self._frozen = {name: hashes(one) for name, one in _compared(parameters).items()}
        self.is_sharded = any(map(is_sharded, parameters.values())) or any(
            map(_is_divided, self._optimizers)
        )
        self.identity: dict[str, Any] = {
            "kinds": [type(thing).__name__ for thing in self._things],
            "arguments": sys.argv[1:],
            "parameters": {
                name: f"{one.dtype} {list(one.shape)}" for name, one in parameters.items()
            },
            "begin": self._begin(parameters),
            "program": _hash_of_program(),
        }

    def refuse_running_loaders(self) -> None:
        """A StatefulDataLoader gives a loaded state only to its next iterator."""
        if any(getattr(thing, "_iterator", None) is not None for thing in self._things):
            raise ValueError(
                "cannot load the state of a loader whose iterator exists already: "
                "call iter(loader) after steps(), as zip(steps(…), loader) does"
            )

    def _of_kind(self, kind: Any) -> list[Any]:
        return [thing for thing in self._things if isinstance(thing, kind)]

    def _parameters(self) -> dict[str, torch.Tensor]:
        """All parameters, also those that only an optimizer has, such as a learned temperature."""
        for module in self._modules:
            module.state_dict()  # FSDP2 puts its shards back in the place of whole parameters
        found: dict[str, torch.Tensor] = dict(self._modules.named_parameters())
        known = set(map(id, found.values()))
        for i, optimizer in enumerate(self._optimizers):
            for names, group in zip(groups_of(self._modules, optimizer), optimizer.param_groups):
                found.update(
                    (f"?{i}{name}", one)
                    for name, one in zip(names, group["params"])
                    if id(one) not in known
                )
        return found

    def _begin(self, parameters: Mapping[str, torch.Tensor]) -> dict[str, Any] | None:
        """How the training begins. None: a checkpoint or an earlier loop has hidden that."""
        if any(map(_has_stepped, self._optimizers)):
            return None
        schedules = [one.state_dict() for one in self._things if hasattr(one, "get_last_lr")]
        samples = [
            local(one).detach().flatten()[:_SAMPLE].real.float().cpu()
            for name, one in parameters.items()
            if name not in self._frozen and not is_opaque(one)
        ]
        options = [group for optimizer in self._optimizers for group in _options(optimizer)]
        unscaled = [
            item
            for group in options
            for item in group.items()
            if not any(word in str(item[0]) for word in _SCALED)
        ]
        return {
            "settings": hash_of_settings([options, schedules]),
            "unscaled": hash_of_settings(unscaled),
            "seed": torch.initial_seed(),
            "weights": torch.cat([torch.zeros(1, device="cpu"), *samples]),
        }

    @loading()
    def difference(self, theirs: Mapping[str, Any], ranks: Ranks, ranks_before: int) -> str:
        """Says why the state with this identity belongs to another training, or returns "".

        With another number of ranks, the learning rate and the schedules may differ. So may the
        seeds, but that of the first rank only in proportion, as in `seed * size + rank`."""
        mine = self.identity
        if mine["arguments"] != theirs["arguments"]:
            return f"its program had the arguments {theirs['arguments']}"
        if mine["kinds"] != theirs["kinds"]:
            return f"it has the states of other objects: {', '.join(theirs['kinds'])}"
        for name, _ in sorted(theirs["parameters"].items() ^ mine["parameters"].items()):
            return f"its model is another one: the parameter {_name(name)} differs"
        if ranks.size == ranks_before:
            return self._other_begin(mine["begin"], theirs["begin"], "settings", Fraction(1))
        if self.is_sharded:
            return "its state is divided among another number of ranks"
        if ranks.rank != 0:
            return ""
        return self._other_begin(
            mine["begin"], theirs["begin"], "unscaled", Fraction(ranks.size, ranks_before)
        )

    @staticmethod
    def _other_begin(mine: Any, theirs: Any, options: str, growth: Fraction) -> str:
        if not mine or not theirs:
            return ""
        if mine[options] != theirs[options]:
            return "it began with other options of the optimizer or of a scheduler"
        if (
            mine["seed"] not in (theirs["seed"], theirs["seed"] * growth)
            and max(mine["seed"], theirs["seed"]) < _CHOSEN
        ):
            return f"it began with the seed {theirs['seed']}"
        return ""

    @loading()
    def has_other_weights(self, theirs: Mapping[str, Any]) -> bool:
        """True if the training with this identity began with other weights. That is no reason to
        refuse it: many programs build their model before they set a seed."""
        if not self.identity["begin"] or not theirs["begin"]:
            return False
        mine, other = self.identity["begin"]["weights"], theirs["begin"]["weights"]
        return bool(mine.shape != other.shape or (mine - other).norm() > 1e-3 * mine.norm())

    # -- Taking a state ---------------------------------------------------------------------------

    def state(self) -> dict[str, Any]:
        """Its tensors are no copies. It has the gradients, because steps may accumulate them."""
        for name in sorted(self._names ^ self._modules.state_dict().keys()):
            raise ValueError(
                f"the loop has added or removed {_name(name)}, so a new start could "
                "not load it. Change the model before the loop, as with "
                "prune.identity()"
            )
        parameters = self._parameters()
        frozen = {
            _place(one): name
            for name, one in parameters.items()
            if name in self._frozen and one.numel() and hashes(one) == self._frozen[name]
        }
        borrowed = {
            parameter: {_BORROWED: rank}
            for parameter, rank in registry.source_ranks().items()
            if rank != torch.distributed.get_rank()
        }
        omitted: dict[Any, Any] = {
            _place(parameter): mark
            for parameter, mark in borrowed.items()
            if local(parameter).numel()
        }
        omitted.update({place: {_FROZEN: name} for place, name in frozen.items()})
        state: dict[str, Any] = self._portable(
            {
                "things": [self._state_of(thing, borrowed) for thing in self._things],
                "diloco": registry.state_dict(),
                "buffers": [buffers.state() for buffers in self._buffers],
                "attributes": self._attributes.state(),
                "loose": {name: one for name, one in parameters.items() if name.startswith("?")},
                "gradients": {
                    name: borrowed.get(one, one.grad) for name, one in parameters.items()
                },
                "trained": {name: one.requires_grad for name, one in parameters.items()},
                "modes": {name: part.training for name, part in self._modules.named_modules()},
                "random": process_state(self._devices),
            },
            omitted,
        )
        return {**state, "frozen": {name: self._frozen[name] for name in frozen.values()}}

    def _state_of(self, thing: Any, borrowed: Mapping[torch.Tensor, Any]) -> Any:
        if isinstance(thing, GENERATORS):
            return state_of(thing)
        if isinstance(thing, torch.optim.Optimizer):
            trained = [
                parameter
                for group in thing.param_groups
                for parameter in group["params"]
                if parameter.requires_grad or parameter in borrowed
            ]
            if trained and all(parameter in borrowed for parameter in trained):
                return borrowed[trained[0]]
            inner = getattr(thing, "optim") if _is_divided(thing) else thing
            return {**describe_optimizer(self._modules, inner), "options": _options(thing)}
        if isinstance(thing, dict):
            return self._variables[id(thing)].state()
        return without_functions(thing.state_dict())

    def _portable(self, value: Any, omitted: Mapping[Any, Any]) -> Any:
        """Replaces omitted parameters, sparse tensors and the tensors of FSDP2."""
        if type(value) in _CONTAINERS:
            return type(value)((key, self._portable(item, omitted)) for key, item in value.items())
        if type(value) in (list, tuple):
            return type(value)(self._portable(item, omitted) for item in value)
        if not isinstance(value, torch.Tensor):
            return value
        tensor: Any = value
        if tensor.is_sparse:  # the gradient of an embedding; a dense one would break its optimizer
            return {
                _SPARSE: [
                    tensor.coalesce().indices(),
                    tensor.coalesce().values(),
                    list(tensor.shape),
                ]
            }
        if omitted and _place(tensor) in omitted:
            return omitted[_place(tensor)]
        if is_sharded(tensor):
            return {
                _SHARD: [
                    local(tensor),
                    repr(tensor.device_mesh.mesh.tolist()),
                    list(map(repr, tensor.placements)),
                    list(tensor.shape),
                    tensor.stride(),
                ]
            }
        return tensor

    # -- Loading a state --------------------------------------------------------------------------

    @loading()
    def other_frozen(self, state: Mapping[str, Any]) -> str:
        """Like difference(), for the parameters that the state does not contain."""
        for name, found in state["frozen"].items():
            if self._frozen.get(name) != found:
                return (
                    f"its frozen parameter {_name(name)} is another one. Frozen parameters "
                    "are not stored: load them, or set a seed before you build the model"
                )
        return ""

    @loading()
    @torch.no_grad()
    def load(self, state: Mapping[str, Any], is_own: bool) -> None:
        """is_own: False for the state of another rank, whose data this rank must not repeat"""
        parameters = self._parameters()
        state, device = _Restorer(parameters).restore(state), device_of(self._modules)
        for thing, found in zip(self._things, state["things"]):
            if isinstance(thing, torch.nn.Module):
                self._load_module(thing, found, device)
            elif isinstance(thing, torch.optim.Optimizer):
                self._load_optimizer(thing, found)
            elif isinstance(thing, dict):
                self._variables[id(thing)].load(found, device)
            elif hasattr(thing, "load_state_dict") and (is_own or not hasattr(thing, "__iter__")):
                check_scheduler(thing, found)
                load_state(thing, found, device)
        for buffers, found in zip(self._buffers, state["buffers"]):
            buffers.load(found)
        registry.load_state_dict(state["diloco"])
        self._attributes.load(state["attributes"])
        for name, one in self._parameters().items():
            if name.startswith("?"):
                one.copy_(state["loose"][name])
            one.requires_grad_(state["trained"][name])
            _load_gradient(one, state["gradients"][name])
        for name, part in self._modules.named_modules():
            part.training = state["modes"].get(name, part.training)
        if is_own:
            self.load_generators(state)

    @loading()
    def load_generators(self, state: Mapping[str, Any]) -> None:
        set_process_state(state["random"], self._devices)
        for thing, found in zip(self._things, state["things"]):
            if isinstance(thing, GENERATORS):
                set_state(thing, found)

    @staticmethod
    def _load_module(
        module: torch.nn.Module, found: Mapping[str, Any], device: torch.device
    ) -> None:
        state = module.state_dict()  # it also has the versions of the layers
        for name in sorted(state.keys() ^ found.keys()):
            raise ValueError(
                f"the program has added or removed {name} during the training. A new "
                "start must begin with the changed model"
            )
        for name, value in found.items():
            state[name] = placed(value, state[name], device) if is_extra(name) else value
            if isinstance(value, torch.nn.Parameter):  # a frozen one of this model
                del state[name]
        module.load_state_dict(state, strict=False)

    def _load_optimizer(self, optimizer: Any, found: Mapping[str, Any]) -> None:
        parameters = dict(self._modules.named_parameters())
        inner = optimizer.optim if _is_divided(optimizer) else optimizer
        for names in found["groups"][len(inner.param_groups) :]:  # added during the training
            inner.add_param_group({"params": [parameters[name] for name in names]})
        load_optimizer(self._modules, inner, found)
        for group, options in zip(
            optimizer.param_groups if _is_divided(optimizer) else (), found["options"]
        ):
            group.update(options, params=group["params"])


class _Restorer:
    """Undoes Objects._portable(), with the parameters and the meshes of this process."""

    def __init__(self, parameters: Mapping[str, Any]):
        self._parameters = parameters
        sharded = [one for one in parameters.values() if is_sharded(one)]
        self._meshes = {repr(one.device_mesh.mesh.tolist()): one.device_mesh for one in sharded}
        self._placements = [place for one in sharded for place in one.placements]

    def restore(self, value: Any) -> Any:
        if type(value) in (list, tuple):
            return type(value)(map(self.restore, value))
        if type(value) not in _CONTAINERS:
            return value
        if _FROZEN in value:
            return self._parameters[value[_FROZEN]]
        if _SHARD in value:
            return self._sharded(*value[_SHARD])
        if _SPARSE in value:
            make: Any = torch.sparse_coo_tensor
            return make(*value[_SPARSE], check_invariants=True)
        return type(value)((key, self.restore(item)) for key, item in value.items())

    def _sharded(self, shard: Any, mesh: str, places: list[str], shape: Any, stride: Any) -> Any:
        import torch.distributed.tensor as tensors  # slow, and needed only with FSDP2

        known = {
            repr(place): place
            for place in (
                *self._placements,
                tensors.Replicate(),
                tensors.Partial(),
                *map(tensors.Shard, range(len(shape))),
            )
        }
        return tensors.DTensor.from_local(
            shard,
            self._meshes[mesh],
            [known[one] for one in places],
            shape=torch.Size(shape),
            stride=stride,
        )
