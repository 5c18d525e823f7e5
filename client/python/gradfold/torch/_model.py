"""The parameters of a model as nodes of a job, and its tensors as arrays."""

import functools
import importlib
import re
import weakref
import zlib
from dataclasses import dataclass
from typing import Any, Dict, List, Optional, Set

import numpy as np
import torch
from numpy.typing import NDArray

from .._job import Node
from .._log import warn
from ..distributed._private import (
    ignored_by_ddp, own_buffers, own_modules, own_parameters, version_of
)
from ._attributes import Attributes
from ._copies import upload
from ._devices import check_device
from ._group import Group, everywhere
from ._shards import is_opaque, is_sharded, shard_like, whole
from ._state import integers

_DTYPES = {torch.float32: "f32", torch.float64: "f64", torch.float16: "f16", torch.bfloat16: "bf16"}

# Each gradfold optimizer, and the parameters that it exchanges, by their ids. A reference in a
# parameter would make it impossible to save the model with torch.save().
_owners: "weakref.WeakKeyDictionary[Any, Any]" = weakref.WeakKeyDictionary()
_seen: "weakref.WeakSet[Any]" = weakref.WeakSet()  # optimizers that _find_strangers() has checked
_warned: "weakref.WeakSet[Any]" = weakref.WeakSet()  # owners for which it has logged a warning


@dataclass(frozen=True)
class Slot:
    """A tensor of the model as a node of the job."""

    node: int
    name: str
    tensor: torch.Tensor

    @property
    def nbytes(self) -> int:
        return self.tensor.numel() * self.tensor.element_size()


def dense(gradient: torch.Tensor) -> torch.Tensor:
    if gradient.is_sparse:
        raise TypeError("gradfold does not support sparse gradients in its optimizers: use "
                        "sparse=False, or DDP under `gradfold run`")
    return gradient


def host_array(tensor: torch.Tensor) -> NDArray[Any]:
    """Returns the tensor as an array, without a copy if it is contiguous and in host memory."""
    tensor = dense(tensor).detach().cpu().contiguous()
    if tensor.dtype == torch.bfloat16:  # NumPy has no bfloat16
        return np.asarray(tensor.view(torch.int16).numpy()).view(np.uint16)
    return np.asarray(tensor.numpy())


def tensor_of(array: NDArray[Any], dtype: torch.dtype) -> torch.Tensor:
    """The opposite of host_array()."""
    if dtype == torch.bfloat16:
        return torch.from_numpy(array.view(np.int16)).view(dtype)
    return torch.from_numpy(array)


def node_name(name: str, taken: Set[str], node: int) -> str:
    """Replaces characters that the server does not allow, and makes the name unique."""
    allowed = re.sub(r"[^A-Za-z0-9._-]", "_", name)[:200]
    if allowed in taken:
        allowed = f"{allowed}-{node}"
    taken.add(allowed)
    return allowed


def groups_of(module: torch.nn.Module, optimizer: torch.optim.Optimizer) -> List[List[str]]:
    """Returns the names of the parameters in each group of the optimizer. The name of a parameter
    that does not belong to the model is "?" and its place."""
    names = {id(parameter): name for name, parameter in module.named_parameters()}
    return [[names.get(id(p), f"?{i}.{j}") for j, p in enumerate(group["params"])]
            for i, group in enumerate(optimizer.param_groups)]


def claim(module: torch.nn.Module, owner: Any) -> None:
    """Refuses a second gradfold optimizer for the same model: both would exchange all parameters.

    owner: has `is_open`, which is True while it is used"""
    trained = {id(p): p for p in module.parameters() if p.requires_grad}
    for other in _open_owners():
        if other is not owner and _owners[other].keys() & trained:
            raise ValueError(f"another {type(other).__name__} exchanges parameters of this model "
                             "already: pass all optimizers of the model to one, as a list, or "
                             "close the other one before. If two models have common layers, pass "
                             "as the model only what each optimizer trains")
    _owners[owner] = trained
    _watch_steps()


def _open_owners() -> List[Any]:
    """Other threads may add owners meanwhile, so only a copy can be iterated."""
    owners = [reference() for reference in _owners.keyrefs()]
    return [owner for owner in owners if owner is not None and owner.is_open]


@functools.cache
def _watch_steps() -> None:
    """Lets PyTorch 2 call _find_strangers() after each step of any optimizer. Runs once."""
    module = importlib.import_module("torch.optim.optimizer")
    if hasattr(module, "register_optimizer_step_post_hook"):
        module.register_optimizer_step_post_hook(_find_strangers)


def _find_strangers(optimizer: torch.optim.Optimizer, *_: Any) -> None:
    """Warns if an optimizer trains parameters whose gradients no gradfold optimizer exchanges, such
    as those of a loss with weights."""
    owners = [owner for owner in _open_owners() if getattr(owner, "world_size", 2) > 1]
    if not owners or optimizer in _seen:
        return
    _seen.add(optimizer)
    known = {id(p) for owner in owners for p in owner._model.module.parameters()}
    others = any(id(p) not in known for group in optimizer.param_groups for p in group["params"])
    if others and not _warned.intersection(owners):
        _warned.update(owners)
        warn(f"an optimizer ({type(optimizer).__name__}) trains parameters outside of the model. "
             "Their gradients are not exchanged, so they differ between workers. To train them "
             "together, put them and the model into one ModuleList, and give gradfold all "
             "optimizers as a list")


class Model:
    """The parameters of a model. Those that require a gradient now are exchanged during the whole
    training, and are the only ones that may be trained.

    slots: the trained parameters; nodes: a node for each of them
    """

    def __init__(self, group: Group, optimizer: torch.optim.Optimizer, expected: int = 0):
        """expected: Node.expected for all nodes"""
        module = group.module
        self.group, self.module, self._optimizer = group.add(self), module, optimizer
        self.slots: List[Slot] = []
        self.nodes: List[Node] = []
        self.frozen: Dict[str, torch.nn.Parameter] = {}
        self.averaged: Set[str] = set()  # names of the buffers that DiLoCo exchanges itself
        self._note_parts()
        self.attributes = Attributes(module)
        taken: Set[str] = set()
        own = ignored_by_ddp(module)
        for name, parameter in module.named_parameters():
            check_device(parameter.device)
            if parameter.is_meta:
                raise ValueError(
                    f"parameter {name} has no values, because it is on the meta device. Load the "
                    "weights before you create the gradfold optimizer. If this part is only a "
                    "skeleton, as for torch.func, keep it in a list: self.base = [base]")
            if not parameter.requires_grad:
                self.frozen[name] = parameter
                continue
            if name in own:
                raise ValueError(
                    f"the model tells DDP to ignore {name}, so that each worker trains its own, as "
                    "for experts. gradfold exchanges all trained parameters. If this one may be "
                    "equal on all workers, delete _ddp_params_and_buffers_to_ignore. Otherwise use "
                    "DDP under `gradfold run`")
            if is_opaque(parameter):
                raise TypeError(
                    f"parameter {name}: gradfold cannot exchange a {type(parameter).__name__}. "
                    "Train ordinary tensors, and convert the model after the training, or freeze "
                    "this parameter, as LoRA does. Or use DDP under `gradfold run`")
            if parameter.dtype not in _DTYPES:
                raise TypeError(f"parameter {name}: gradfold does not support {parameter.dtype} in "
                                "its optimizers. Use DDP under `gradfold run`")
            node = len(self.nodes)
            self.slots.append(Slot(node, name, parameter))
            self.nodes.append(Node(node_name(name, taken, node), tuple(parameter.shape),
                                   _DTYPES[parameter.dtype], expected=expected))
        if not self.slots:
            raise ValueError("the model has no parameter that requires a gradient")
        if any(isinstance(part, torch.nn.SyncBatchNorm) for part in module.modules()) and not (
                torch.distributed.is_available() and torch.distributed.is_initialized()):
            warn("SyncBatchNorm shares its statistics only in a process group of "
                 "torch.distributed. Without one, each process uses those of its own batch, as "
                 "BatchNorm does")
        if any(name[0] == "?" for names in groups_of(module, optimizer) for name in names):
            raise ValueError("the optimizer has a parameter that does not belong to the model")

    def _note_parts(self) -> None:
        """Notes which objects the model consists of. They are kept, so that no id is used again."""
        self._known = {id(parameter) for parameter in self.module.parameters()}
        self._contents: List[Any] = [contents for part in self.module.modules()
                                     for contents in (own_parameters(part), own_modules(part))]
        self._parts = self._parts_now()
        self._ids = list(map(id, self._parts))
        self.buffers = [own_buffers(part) for part in self.module.modules()]

    def _parts_now(self) -> List[Any]:
        return [part for contents in self._contents for part in contents.values()]

    def _follow_parts(self) -> None:
        """Follows frozen parameters that the program has replaced. Refuses that for others."""
        if self._ids == list(map(id, self._parts_now())):
            return
        self._note_parts()
        self.attributes.find()
        named = dict(self.module.named_parameters())
        for slot in self.slots:
            if slot.name in named and id(slot.tensor) not in self._known:
                raise RuntimeError(
                    f"parameter {slot.name} was replaced by another one after this training began, "
                    "so it is not exchanged. If the forward pass does this, make it a buffer: "
                    "gradfold shares buffers. If the program does it, do it before you create the "
                    "gradfold optimizer, or copy values into the old parameter")
        exchanged = {id(slot.tensor) for slot in self.slots}
        self.frozen.update((name, p) for name, p in named.items() if id(p) not in exchanged)

    def check(self) -> None:
        """Raises an error if a parameter is trained now that the other workers do not expect."""
        self.group.reshard()
        self._follow_parts()
        for slot, node in zip(self.slots, self.nodes):
            if _DTYPES.get(slot.tensor.dtype) != node.dtype:
                raise RuntimeError(
                    f"parameter {slot.name} was converted to {slot.tensor.dtype} after this "
                    "training began: convert the model before you create the gradfold optimizer")
        found = next((name for name, p in self.frozen.items() if p.requires_grad), None)
        if found is None and all(self._known.issuperset(map(id, group["params"]))
                                 for group in self._optimizer.param_groups):
            return
        raise RuntimeError(
            f"parameter {found or 'without a name in the model'} is trained now, but it was frozen "
            "or unknown when this training began, so the workers do not exchange it. Before you "
            "create the gradfold optimizer, add all parameters that will be trained at any time, "
            "and let them require a gradient. They may be frozen after that")

    @everywhere
    def sample_of_frozen(self, size: int) -> int:
        """A 32-bit hash of up to `size` elements of each frozen parameter."""
        sums: Dict[torch.device, List[torch.Tensor]] = {}  # the host waits once for each device
        for _, parameter in sorted(self.frozen.items()):
            if not is_opaque(parameter):
                found = integers(whole(parameter).detach().flatten()[:size]).sum()
                sums.setdefault(found.device, []).append(found)
        return zlib.crc32(repr(sorted(number for some in sums.values()
                                      for number in torch.stack(some).tolist())).encode())

    def versions(self, frozen: bool = False) -> List[int]:
        """Numbers that change with each write to a trained parameter.

        frozen: True to include the frozen parameters"""
        return [version_of(slot.tensor) for slot in self.slots] + \
            [version_of(parameter) for parameter in self.frozen.values() if frozen]

    def refuse_changes(self, versions: List[int]) -> None:
        """Raises an error if a parameter was written since versions(frozen=True)."""
        names = (*(slot.name for slot in self.slots), *self.frozen)
        for name, old, new in zip(names, versions, self.versions(frozen=True)):
            if old != new:
                raise RuntimeError(
                    f"the forward pass has changed the weights of {name}, as it happens in "
                    "Embedding(max_norm=…). The result would depend on which process computes "
                    "what. Make a codebook a buffer, and update a teacher after step(). If a layer "
                    "sets weights from its first batch, as ActNorm does, call the model once "
                    "before you create the gradfold optimizer")


def put_mean(parameter: torch.Tensor, mean: torch.Tensor, weight: int, expected: int,
             kept: Optional[torch.Tensor] = None) -> None:
    """Stores the mean of gradients with this total weight in the parameter's `.grad`. Missing
    gradients count as zero. Without any gradient, `.grad` does not change.

    kept: a `.grad` that is older than the step. The program may use its memory elsewhere, too."""
    if weight == 0:
        return
    if weight != expected:
        mean.mul_(weight / expected)
    if is_sharded(parameter):
        parameter.grad = shard_like(mean.clone(), parameter)
    elif kept is not None:
        parameter.grad = upload(kept, mean)
    elif parameter.device == mean.device and parameter.is_contiguous():
        parameter.grad = mean
    else:  # fused optimizers need the strides of the parameter
        parameter.grad = None  # its memory may also be that of another gradient
        parameter.grad = upload(torch.empty_like(parameter), mean)
