"""The processes of one machine, which hold a model with DDP or FSDP2. Together they are one worker.

1. The first process of the group is its leader. Only the leader connects to the server.
2. All processes call lead(work) at the same place. The leader does the work, and the others wait.
3. The work may need the others: to collect sharded tensors, or to write new weights. When the
   leader calls a method with @everywhere, all processes call it, with the leader's arguments.
4. At the end, all get the result of the work, or an exception. If a process dies, the others get an
   exception from gloo, and the launcher starts the whole machine again.

A model without DDP and FSDP2 has a group of one process, which simply calls the functions.
"""

import datetime
import functools
import gc
import weakref
from typing import Any, Callable, List, Optional, TypeVar, cast

import torch
from torch.nn.parallel import DistributedDataParallel

from ..distributed._private import uncompiled

from ._shards import is_sharded
from ._state import pack, unpack

# A timeout would break the group for ever. The leader has timeouts of its own.
_TIMEOUT = datetime.timedelta(days=7)
dist: Any = torch.distributed  # most of its functions have no types

Result = TypeVar("Result")
Method = TypeVar("Method", bound=Callable[..., Any])


def everywhere(method: Method) -> Method:
    """Marks a method that all processes run when the leader calls it in lead(). The object needs an
    attribute `group` from Group.add(). The arguments must be possible for pack()."""
    @functools.wraps(method)
    def call(self: Any, *arguments: Any) -> Any:
        return self.group.call(self, method, arguments)
    return cast(Method, call)


def has_peers() -> bool:
    """True if torch.distributed connects this process with others."""
    return bool(dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1)


def _wrappers_of(model: torch.nn.Module) -> List[DistributedDataParallel]:
    """Finds the DDP around a model. Programs often pass the model without it, and Accelerate does
    not keep it. The model has no reference to it."""
    if not has_peers():
        return []
    gc.collect()
    return [thing for thing in gc.get_objects() if issubclass(type(thing), DistributedDataParallel)
            and any(part is model for part in thing.modules())]


class Group:
    """module: the model without DDP; size: the number of processes; leads: True in the leader
    place: the number of this process in the group, 0 in the leader
    wraps: True if the model has DDP or FSDP2; sharded: the modules of FSDP2"""

    def __init__(self, model: torch.nn.Module):
        parts = list(model.modules())
        if any(type(part).__name__ == "FullyShardedDataParallel" for part in parts):
            raise TypeError("gradfold does not support FullyShardedDataParallel in its "
                            "optimizers: use fully_shard(), or `gradfold run`")
        self._copied = [part for part in parts if isinstance(part, DistributedDataParallel)
                        ] or _wrappers_of(model)
        self.sharded: List[Any] = [part for part in parts if hasattr(part, "unshard")]
        self.wraps = bool(self._copied or self.sharded)
        self.reshard()
        compiled = uncompiled(model)
        self.module = compiled.module if isinstance(compiled, DistributedDataParallel) else model
        ranks = self._ranks()
        self.size, self.leads, self._leader = len(ranks), True, ranks[0]
        self._objects: List[Any] = []  # weak references from add(), alike in all processes
        self._others_wait, self.place = False, 0
        if self.size > 1:
            self.place = ranks.index(dist.get_rank())
            self.leads = dist.get_rank() == self._leader
            some = {"use_local_synchronization": True} if self.size < dist.get_world_size() else {}
            self._gloo = dist.new_group(ranks, _TIMEOUT, "gloo", **some)

    def _ranks(self) -> List[int]:
        """Returns the processes that train each parameter. They must be the same for all."""
        owners = {id(p): part.process_group for part in self._copied for p in part.parameters()}
        found = {}
        for name, parameter in self.module.named_parameters():
            if parameter.requires_grad:
                owner = owners.get(id(parameter))
                ranks = (cast(Any, parameter).device_mesh.mesh.flatten().tolist()
                         if is_sharded(parameter) else [0] if owner is None else
                         dist.get_process_group_ranks(owner))
                found[tuple(sorted(ranks))] = name
        if len(found) > 1:
            raise ValueError(f"different processes train {' and '.join(found.values())}: wrap the "
                             "whole model in DistributedDataParallel, or pass it to fully_shard()")
        return list(next(iter(found), [0]))

    def reshard(self) -> None:
        """After an evaluation, FSDP2 keeps whole weights, and loses what is written to them."""
        for part in self.sharded:
            part.reshard()

    @property
    def averages(self) -> bool:
        """False in DDP's no_sync(), where each process keeps its own gradients."""
        return not self._copied or bool(self._copied[0].require_backward_grad_sync)

    def agrees(self, number: int) -> bool:
        """Returns True if all processes call this method with the same number."""
        if self.size == 1:
            return True
        bounds = torch.tensor([number, -number], device="cpu")
        dist.all_reduce(bounds, dist.ReduceOp.MAX, self._gloo)
        return int(bounds.sum()) == 0

    def spread(self, flat: torch.Tensor) -> None:
        """Copies a contiguous tensor of the leader into that of all processes, which all make this
        call. The process group of DDP needs no copy on the host."""
        if self.size > 1 and flat.numel() > 0:
            data = flat.view(torch.uint8)
            if self._copied and not self.sharded:
                dist.broadcast(data, self._leader, self._copied[0].process_group)
            else:
                host = data.cpu()
                dist.broadcast(host, self._leader, self._gloo)
                data.copy_(host)

    def gather(self, value: Any) -> List[Any]:
        """Returns the values of all processes in the leader. They must be possible for pack()."""
        if self.size == 1:
            return [value]
        data = torch.from_numpy(pack(value))
        size = torch.tensor(len(data), device="cpu")
        dist.all_reduce(size, dist.ReduceOp.MAX, self._gloo)
        data = torch.cat([data, data.new_zeros(int(size) - len(data))])
        found = [torch.empty_like(data) for _ in range(self.size)] if self.leads else None
        dist.gather(data, found, self._leader, self._gloo)
        return [unpack(one.numpy()) for one in found or ()]

    def add(self, owner: Any) -> "Group":
        """Adds an object that has methods with @everywhere."""
        self._objects.append(weakref.ref(owner))
        return self

    def lead(self, work: Callable[[], Result]) -> Result:
        """Lets the leader do the work. Returns its result in all processes."""
        if self.size == 1:
            return work()
        if not self.leads:
            return cast(Result, self._follow())
        self._others_wait = True
        try:
            result = work()
        except Exception as error:
            if self._others_wait:
                self._broadcast(["failure", str(error)])
            raise
        finally:
            self._others_wait = False
        self._broadcast(["result", result])
        return result

    def call(self, owner: Any, method: Callable[..., Any], arguments: Any) -> Any:
        """Calls a method with @everywhere."""
        if not self._others_wait:
            return method(owner, *arguments)
        number = self._objects.index(weakref.ref(owner))
        self._others_wait = False  # stays False after an exception: the others get it, too
        self._broadcast(["call", [number, method.__name__, arguments]])
        result = method(owner, *arguments)
        self._others_wait = True
        return result

    def _follow(self) -> Any:
        while True:
            kind, content = self._broadcast(None)
            if kind == "result":
                return content
            if kind == "failure":
                raise RuntimeError(f"the first process of this machine has failed: {content}")
            number, name, arguments = content
            getattr(self._objects[number](), name)(*arguments)

    def _broadcast(self, message: Optional[List[Any]]) -> Any:
        """Sends the message of the leader, and returns it."""
        data = torch.from_numpy(pack(message))
        size = torch.tensor(len(data), device="cpu")
        dist.broadcast(size, self._leader, self._gloo)
        data = data if self.leads else data.new_empty(int(size))
        dist.broadcast(data, self._leader, self._gloo)
        return message if self.leads else unpack(data.numpy())
