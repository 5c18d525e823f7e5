"""Collects the stateful objects of one rank into a state dict, and loads one into them.

Of an unchanged frozen parameter, the state dict has only a hash. Of a DTensor, it has the local
shard. So neither direction needs another rank.

With --sync-every, the synchronized weights and their optimizers go into a second dictionary, the
*replica*. A new machine loads its rank's state together with the replica of another machine.
"""

import collections.abc
import copy
import itertools
import logging
from collections.abc import Collection, Hashable, Iterable, Mapping
from typing import Any, TypeVar

import torch

from gradfold._checkpoint.serialization import (
    StateDict,
    loading,
    without_functions,
)
from gradfold._checkpoint.state.attributes import Attributes, Buffers
from gradfold._checkpoint.state.optimizer_state import (
    check_scheduler,
    describe_optimizer,
    groups_of,
    load_optimizer,
    replaces_its_state,
)
from gradfold._checkpoint.state.rng import (
    GENERATORS,
    devices_of,
    process_state,
    set_process_state,
    set_state,
    state_of,
)
from gradfold._checkpoint.state.variables import Variables, fits, hashes
from gradfold._diloco.registry import registry
from gradfold._torch_utils import gpus, internals, streams
from gradfold._torch_utils.devices import (
    WAS_ON_DEVICE,
    check_device,
    device_of,
    is_extra,
    is_stateful,
    load_state,
    placed,
    was_on_device,
)
from gradfold._torch_utils.dtensor import inner_tensors, is_opaque, is_sharded, local

logger = logging.getLogger(__name__)

# The only key of a dictionary that stands for such a tensor in a state
FROZEN, SHARD, _SPARSE = "gradfold.frozen", "gradfold.shard", "gradfold.sparse"
# Key of a dictionary that stands for a tensor of the replica; the value is its key there.
_REPLICA = "gradfold.replica"
_CONTAINERS = (dict, collections.OrderedDict)
_HEAD_BYTES = 1 << 22
_UNSUPPORTED = ("FullyShardedDataParallel", "DeepSpeedEngine")

T = TypeVar("T")


def check_stateful(objects: Iterable[object]) -> None:
    """Raises TypeError for an object that cannot be checkpointed."""
    for obj in objects:
        if not (obj is None or isinstance(obj, (dict, *GENERATORS)) or is_stateful(obj)):
            raise TypeError(
                f"cannot checkpoint a {type(obj).__name__}: pass objects with state_dict() and "
                "load_state_dict(), random generators, and a dict for the variables of the script"
            )


def check_modules(model: torch.nn.Module) -> None:
    """Raises TypeError for a model that cannot be checkpointed."""
    for module in model.modules():
        if type(module).__name__ in _UNSUPPORTED:
            raise TypeError(
                f"cannot checkpoint a {type(module).__name__}: use DDP or "
                "fully_shard(), or its own checkpoints with `gradfold run --mirror DIR`"
            )
    for parameter in model.parameters():
        check_device(parameter.device)


def lacks_scheduler(objects: Iterable[object]) -> bool:
    """True if one of the optimizers has a scheduler that cannot be among these objects. PyTorch's
    schedulers, except ReduceLROnPlateau, write "initial_lr" into their optimizer."""
    objects = [unwrapped(obj) for obj in objects if obj is not None]
    plain = (
        torch.nn.Module,
        torch.optim.Optimizer,
        torch.amp.GradScaler,
        collections.abc.Iterable,
        *GENERATORS,
    )
    return all(isinstance(obj, plain) for obj in objects) and any(
        "initial_lr" in group
        for obj in objects
        if isinstance(obj, torch.optim.Optimizer)
        for group in obj.param_groups
    )


def _storage_key(tensor: torch.Tensor) -> Hashable:
    """Is equal for a parameter and its entry in a state_dict()."""
    tensor = local(tensor)
    if is_opaque(tensor):
        return _storage_key(inner_tensors(tensor)[0])
    return tensor.data_ptr(), tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def unwrapped(obj: object) -> object:
    """Libraries leave DDP out when a training resumes with one rank. No wrapper has a state."""
    if isinstance(obj, torch.nn.parallel.DistributedDataParallel):
        return unwrapped(obj.module)
    if (inner := internals.without_compiler(obj)) is not obj:
        return unwrapped(inner)
    if type(obj).__name__ == "AcceleratedOptimizer" and hasattr(obj, "optimizer"):
        return unwrapped(obj.optimizer)
    return obj


def short_name(parameter: str) -> str:
    """The name of a parameter in its own model."""
    return parameter.partition(".")[2]


def _omitted_frozen(parameters: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns the frozen parameters that checkpoints omit.

    Checkpoints keep 1 % from the end of the model: PEFT freezes a copy of a new head, whose random
    weights differ in each attempt.
    """
    frozen = {
        name: parameter for name, parameter in parameters.items() if not parameter.requires_grad
    }
    sizes = {
        name: parameter.numel() * parameter.element_size() for name, parameter in frozen.items()
    }
    budget = min(_HEAD_BYTES, sum(sizes.values()) // 100)
    for name, size in reversed(sizes.items()):
        if size <= budget and frozen[name].is_floating_point() and not is_opaque(frozen[name]):
            budget -= size
            del frozen[name]
    return frozen


def _not_finite(parameters: Mapping[str, torch.Tensor]) -> set[str]:
    """Returns the trained parameters with a NaN or an infinity. Unlike isfinite(), aminmax() needs
    no memory of the tensor's size."""
    bounds = {}
    for name, parameter in parameters.items():
        shard = local(parameter).detach()
        is_plain = shard.layout == torch.strided and not (is_opaque(shard) or shard.is_meta)
        if parameter.requires_grad and is_plain and shard.numel() and shard.element_size() > 1:
            values = torch.view_as_real(shard) if shard.is_complex() else shard
            bounds[name] = torch.stack(values.aminmax())
    if not bounds:
        return set()
    device = next(iter(bounds.values())).device
    is_finite = torch.stack([pair.to(device) for pair in bounds.values()]).cpu().isfinite().all(1)
    return set(itertools.compress(bounds, (~is_finite).tolist()))


def _local_optimizer(optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
    """Returns the optimizer with the state of this rank, which ZeroRedundancyOptimizer wraps."""
    if hasattr(optimizer, "consolidate_state_dict"):
        return getattr(optimizer, "optim", optimizer)
    return optimizer


def hyperparameters(optimizer: torch.optim.Optimizer) -> list[StateDict]:
    return [
        {key: value for key, value in group.items() if key != "params"}
        for group in optimizer.param_groups
    ]


def _load_gradient(parameter: torch.Tensor, saved: torch.Tensor | None) -> None:
    """Fills an existing gradient in place: it may be a view of a tensor that the script clears."""
    if saved is None:
        parameter.grad = None
    elif parameter.grad is not None and fits(parameter.grad, saved):
        parameter.grad.copy_(saved)
    else:
        parameter.grad = saved.to(parameter.device, copy=True)


def _load_gradients(parameters: Mapping[str, torch.Tensor], state: StateDict) -> None:
    """With gradient_as_bucket_view, the gradients of a training lie in DDP's buckets. Loaded ones
    cannot, so a full GPU may have no room for them."""
    allocated = [parameter for parameter in parameters.values() if parameter.grad is None]
    try:
        for name, parameter in parameters.items():
            _load_gradient(parameter, state["gradients"][name])
    except torch.OutOfMemoryError:
        if not state.get("follows_optimizer_step") or len(allocated) < len(parameters):
            raise
        for parameter in allocated:
            parameter.grad = None
        logger.warning(
            "the GPU has no memory for the gradients that the optimizer has already used, so they "
            "are left out. That changes nothing if the next step begins with zero_grad()"
        )


def with_replica(state: Any, replica: StateDict) -> Any:
    """Joins the two results of TrainingState.state_dict()."""
    if type(state) in (list, tuple):
        return type(state)(with_replica(item, replica) for item in state)
    if type(state) not in _CONTAINERS:
        return state
    if _REPLICA in state:
        return replica[state[_REPLICA]]
    return type(state)((key, with_replica(item, replica)) for key, item in state.items())


def _is_synchronized(obj: object, synchronized: Collection[torch.Tensor]) -> bool:
    """Returns True for an optimizer that trains only parameters which DiLoCo synchronizes."""
    if not isinstance(obj, torch.optim.Optimizer):
        return False
    parameters = {parameter for group in obj.param_groups for parameter in group["params"]}
    others = parameters.difference(synchronized)
    return others != parameters and not any(parameter.requires_grad for parameter in others)


class TrainingState:
    """The stateful objects that a rank passes to steps().

    Attributes:
        objects: All objects, without wrappers such as DDP.
        wrapped_modules: The models, as the script calls them.
        frozen_hashes: The initial hashes of the frozen parameters that checkpoints omit, by name.
        is_sharded: Each rank has only a shard of the weights or of the optimizer state.
    """

    def __init__(self, objects: Iterable[object]):
        objects = [obj for obj in objects if obj is not None]
        self.wrapped_modules = [obj for obj in objects if isinstance(obj, torch.nn.Module)]
        self.objects = list(map(unwrapped, objects))
        self._modules = torch.nn.ModuleList(self._of_kind(torch.nn.Module))
        check_modules(self._modules)
        self.optimizers = self._of_kind(torch.optim.Optimizer)
        # A load replaces the state of these, so their old state need not be on the device with it.
        self._replaceable = [
            inner
            for inner in map(_local_optimizer, self.optimizers)
            if replaces_its_state(inner) or not getattr(inner, "state", True)
        ]
        self._variables = {id(obj): Variables(obj) for obj in self._of_kind(dict)}
        self._buffers = [Buffers(module) for module in self._modules]
        self._attributes = Attributes(self._modules)
        self._names = set(self._modules.state_dict())
        parameters = self.parameters()
        for parameter in parameters.values():
            check_device(parameter.device)
        self._devices = devices_of(parameters.values())
        self.frozen_hashes = {
            name: hashes(parameter) for name, parameter in _omitted_frozen(parameters).items()
        }
        self._not_finite = _not_finite(parameters)  # such as a mask of minus infinity
        self.is_sharded = any(map(is_sharded, parameters.values())) or any(
            _local_optimizer(optimizer) is not optimizer for optimizer in self.optimizers
        )

    def check_loaders_not_started(self) -> None:
        """A StatefulDataLoader gives a loaded state only to its next iterator."""
        if any(getattr(obj, "_iterator", None) is not None for obj in self.objects):
            raise ValueError(
                "cannot load the state of a loader whose iterator exists already: "
                "call iter(loader) after steps(), as zip(steps(…), loader) does"
            )

    def _of_kind(self, kind: type[T]) -> list[T]:
        return [obj for obj in self.objects if isinstance(obj, kind)]

    def parameters(self) -> dict[str, torch.Tensor]:
        """All parameters, also those that only an optimizer has, such as a learned temperature."""
        for module in self._modules:
            module.state_dict()  # FSDP2 puts its shards back in the place of whole parameters
        parameters: dict[str, torch.Tensor] = dict(self._modules.named_parameters())
        known = set(map(id, parameters.values()))
        for i, optimizer in enumerate(self.optimizers):
            for names, group in zip(groups_of(self._modules, optimizer), optimizer.param_groups):
                parameters.update(
                    (f"?{i}{name}", parameter)
                    for name, parameter in zip(names, group["params"])
                    if id(parameter) not in known
                )
        return parameters

    # -- Saving -----------------------------------------------------------------------------------

    def state_dict(self) -> tuple[StateDict, StateDict]:
        """Returns the state and the replica, with references to the tensors.

        Gradients are included, because steps may accumulate them.
        """
        streams.synchronize(self._devices)  # the waits of .item() and .cpu() keep a core busy
        if changed := self._names ^ self._modules.state_dict().keys():
            raise ValueError(
                f"the loop has added or removed {short_name(min(changed))}, so a restart could not "
                "load it. Change the model before the loop, as with prune.identity()"
            )
        parameters = self.parameters()
        if broken := _not_finite(parameters) - self._not_finite:
            raise ValueError(f"the parameter {short_name(min(broken))} has become NaN or infinite")
        frozen = {
            _storage_key(parameter): name
            for name, parameter in parameters.items()
            if name in self.frozen_hashes
            and parameter.numel()
            and hashes(parameter) == self.frozen_hashes[name]
        }
        synchronized = registry.synchronized_parameters()
        replica: StateDict = {}

        def to_replica(key: str, value: object) -> object:
            replica[key] = self._portable(value, {})
            return {_REPLICA: key}

        objects = [self._state_of(obj) for obj in self.objects]
        for index, obj in enumerate(self.objects):
            if _is_synchronized(obj, synchronized):
                objects[index] = to_replica(f"optimizer {index}", objects[index])
        gradients: StateDict = {name: parameter.grad for name, parameter in parameters.items()}
        omitted: dict[Hashable, object] = {place: {FROZEN: name} for place, name in frozen.items()}
        for name, parameter in parameters.items():
            if parameter in synchronized and local(parameter).numel():
                omitted[_storage_key(parameter)] = to_replica(f"weight {name}", parameter)
                gradients[name] = to_replica(f"gradient {name}", parameter.grad)
        state: StateDict = self._portable(
            {
                "objects": objects,
                "models": [
                    i for i, obj in enumerate(self.objects) if isinstance(obj, torch.nn.Module)
                ],
                "diloco": to_replica("diloco", registry.state_dict()),
                "buffers": [buffers.state() for buffers in self._buffers],
                "attributes": self._attributes.state(),
                "loose": {
                    name: parameter
                    for name, parameter in parameters.items()
                    if name.startswith("?")
                },
                "gradients": gradients,
                "trained": {
                    name: parameter.requires_grad for name, parameter in parameters.items()
                },
                "modes": {name: module.training for name, module in self._modules.named_modules()},
                "random": process_state(self._devices),
            },
            omitted,
        )
        state["frozen"] = {name: self.frozen_hashes[name] for name in frozen.values()}
        return state, replica

    def _state_of(self, obj: object) -> object:
        if isinstance(obj, GENERATORS):
            return state_of(obj)
        if isinstance(obj, torch.optim.Optimizer):
            inner = _local_optimizer(obj)
            return {**describe_optimizer(self._modules, inner), "options": hyperparameters(obj)}
        if isinstance(obj, dict):
            return self._variables[id(obj)].state()
        assert is_stateful(obj)
        return without_functions(obj.state_dict())

    def _portable(self, value: Any, omitted: Mapping[Hashable, object]) -> Any:
        """Replaces omitted parameters, sparse tensors and the tensors of FSDP2."""
        if type(value) in _CONTAINERS:
            return type(value)((key, self._portable(item, omitted)) for key, item in value.items())
        if type(value) in (list, tuple):
            return type(value)(self._portable(item, omitted) for item in value)
        if not isinstance(value, torch.Tensor):
            return value
        tensor = value
        if tensor.is_sparse:  # the gradient of an embedding; a dense one would break its optimizer
            return {
                _SPARSE: {
                    "indices": tensor.coalesce().indices(),
                    "values": tensor.coalesce().values(),
                    "size": list(tensor.shape),
                }
            }
        if omitted and _storage_key(tensor) in omitted:
            return omitted[_storage_key(tensor)]
        if is_sharded(tensor):
            return {
                SHARD: {
                    "shard": local(tensor),
                    "mesh": repr(tensor.device_mesh.mesh.tolist()),
                    "placements": [repr(placement) for placement in tensor.placements],
                    "shape": list(tensor.shape),
                    "stride": tensor.stride(),
                }
            }
        return tensor

    # -- Loading ----------------------------------------------------------------------------------

    def check_frozen(self, state: StateDict) -> None:
        """Raises ValueError if a parameter that the checkpoint omits has different values here."""
        for name, saved in state["frozen"].items():
            if self.frozen_hashes.get(name) != saved:
                raise ValueError(
                    f"its frozen parameter {short_name(name)} has different values. Frozen "
                    "parameters are not saved: load them, or set a seed before you build the model"
                )

    def check_devices(self, state: StateDict) -> None:
        """Raises RuntimeError if the models were saved from a GPU, and this machine has none."""
        if was_on_device([state["objects"][index] for index in state["models"]]):
            gpus.require("the checkpoint was saved from one")

    @loading()
    @torch.no_grad()
    def load_state_dict(self, state: StateDict, is_own: bool) -> None:
        """Loads a state. Unless it is this rank's own, skips loaders and RNG state."""
        parameters = self.parameters()
        state, device = _Restorer(parameters).restore(state), device_of(self._modules)
        # After an EarlyLoad, a frozen parameter may have values that only the checkpoint has.
        self.frozen_hashes = {name: self.frozen_hashes[name] for name in state["frozen"]}
        for used in filter(streams.has_streams, self._devices):
            torch.accelerator.synchronize(used)  # Lightning builds DDP in another stream
        for optimizer in self._replaceable:
            optimizer.state.clear()
        for obj, saved in zip(self.objects, state["objects"]):
            if isinstance(obj, torch.nn.Module):
                self._load_module(obj, saved, device)
            elif isinstance(obj, torch.optim.Optimizer):
                self._load_optimizer(obj, saved)
            elif isinstance(obj, dict):
                self._variables[id(obj)].load(saved, device)
            elif is_stateful(obj) and (is_own or not hasattr(obj, "__iter__")):
                check_scheduler(obj, saved)
                load_state(obj, saved, device)
        for buffers, saved in zip(self._buffers, state["buffers"]):
            buffers.load(saved)
        registry.load_state_dict(state["diloco"])
        self._attributes.load(state["attributes"])
        for name, parameter in self.parameters().items():
            if name.startswith("?"):
                parameter.copy_(state["loose"][name])
            parameter.requires_grad_(state["trained"][name])
        _load_gradients(self.parameters(), state)
        for name, module in self._modules.named_modules():
            module.training = state["modes"].get(name, module.training)
        if is_own:
            self.load_rng_state(state)

    @loading()
    def load_rng_state(self, state: StateDict) -> None:
        set_process_state(state["random"], self._devices)
        for obj, saved in zip(self.objects, state["objects"]):
            if isinstance(obj, GENERATORS):
                set_state(obj, saved)

    @staticmethod
    def _load_module(module: torch.nn.Module, saved: StateDict, device: torch.device) -> None:
        state = module.state_dict()  # this dictionary also has the versions of the layers
        if changed := state.keys() ^ saved.keys():
            raise ValueError(
                f"the script has added or removed {min(changed)} during training. To resume, "
                "it must begin with the changed model"
            )
        for name, value in saved.items():
            state[name] = placed(value, state[name], device) if is_extra(name) else value
            if isinstance(value, torch.nn.Parameter):  # a frozen one of this model
                del state[name]
        module.load_state_dict(state, strict=False)

    def _load_optimizer(self, optimizer: torch.optim.Optimizer, saved: StateDict) -> None:
        parameters = dict(self._modules.named_parameters())
        inner = _local_optimizer(optimizer)
        for names in saved["groups"][len(inner.param_groups) :]:  # added during the training
            inner.add_param_group({"params": [parameters[name] for name in names]})
        load_optimizer(self._modules, inner, saved)
        if inner is not optimizer:
            for group, options in zip(optimizer.param_groups, saved["options"]):
                group.update(options, params=group["params"])


def restored(saved: object, model: torch.nn.Module) -> Any:
    """Returns a part of a checkpoint with the frozen parameters and the meshes of its one model."""
    modules = torch.nn.ModuleList([model])
    return _Restorer(dict(modules.named_parameters())).restore(saved)


@torch.no_grad()
def load_object(obj: Any, saved: StateDict, model: torch.nn.Module) -> None:
    """Loads the one model of a checkpoint, an optimizer or a scheduler, without a TrainingState."""
    if obj is model:
        TrainingState._load_module(model, saved, device_of(model))
    elif isinstance(obj, torch.optim.Optimizer):
        load_optimizer(torch.nn.ModuleList([model]), obj, saved)
    else:
        check_scheduler(obj, saved)
        load_state(obj, copy.deepcopy(saved), device_of(model))


class _Restorer:
    """Undoes TrainingState._portable(), with the parameters and the meshes of this process."""

    def __init__(self, parameters: Mapping[str, torch.Tensor]):
        self._parameters = parameters
        sharded = [parameter for parameter in parameters.values() if is_sharded(parameter)]
        self._meshes = {
            repr(parameter.device_mesh.mesh.tolist()): parameter.device_mesh
            for parameter in sharded
        }
        self._placements = [
            placement for parameter in sharded for placement in parameter.placements
        ]

    def restore(self, value: Any) -> Any:
        if type(value) in (list, tuple):
            return type(value)(map(self.restore, value))
        if type(value) not in _CONTAINERS:
            return value
        if FROZEN in value:
            return self._parameters[value[FROZEN]]
        if SHARD in value:
            return self._sharded(**value[SHARD])
        if _SPARSE in value:
            sparse = value[_SPARSE]
            return torch.sparse_coo_tensor(
                sparse["indices"], sparse["values"], sparse["size"], check_invariants=True
            )
        return type(value)((key, self.restore(item)) for key, item in value.items())

    def _sharded(
        self,
        shard: torch.Tensor,
        mesh: str,
        placements: list[str],
        shape: list[int],
        stride: tuple[int, ...],
    ) -> torch.Tensor:
        import torch.distributed.tensor as tensors  # slow, and needed only with FSDP2

        known = {
            repr(placement): placement
            for placement in (
                *self._placements,
                tensors.Replicate(),
                tensors.Partial(),
                *map(tensors.Shard, range(len(shape))),
            )
        }
        chosen = [known[name] for name in placements]
        tensor: torch.Tensor = internals.dtensor_of(
            shard, self._meshes[mesh], chosen, torch.Size(shape), stride
        )
        setattr(tensor, WAS_ON_DEVICE, getattr(shard, WAS_ON_DEVICE, False))
        return tensor
