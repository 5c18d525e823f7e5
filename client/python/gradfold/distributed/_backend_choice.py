"""Decides which backend serves a new process group, from the name that the script has given.

| the script asks for     | a group of some ranks of one machine | any other group |
|-------------------------|--------------------------------------|-----------------|
| a name that is replaced | PyTorch's own, for CPU and GPU       | gradfold        |
| any other name          | that backend                         | that backend    |

"gradfold" is always replaced. `gradfold run` adds "gloo" and all kinds of "nccl", unless it has
--backend native. A group without a name counts as "gloo", and always serves the CPU, too.
dist.get_backend() returns the script's name in any case.
"""

import functools
import os
import threading
from collections.abc import Callable

import torch
import torch.distributed as dist

from _gradfold_startup import lifeline, messages, world
from gradfold._monitoring.meter import meter
from gradfold._torch_utils import gpus, internals
from gradfold._util import env

_NO_NAME = "undefined"  # PyTorch's word

_replaced = {"gradfold"}
_asked = threading.local()  # .name: the kind of the group that this thread is creating


def replace(name: str) -> None:
    """From now on, gradfold serves the groups that ask for this backend."""
    _replaced.add(name)
    install()


@functools.cache  # once in a process
def install() -> None:
    internals.intercept_new_groups(_create_group)
    internals.split_groups_by_hand(lambda group: hasattr(internals.backend_of(group), "members"))


def asked_name() -> str:
    """The name for the profiler's events of the group that is being created."""
    return getattr(_asked, "name", "gradfold")


def _names_in(backend: str) -> list[str]:
    """Takes a name, or a list such as "cpu:gloo,cuda:nccl"."""
    return [pair.rpartition(":")[2] for pair in backend.lower().split(",")]


def _kind_of(name: str) -> str:
    """PyTorch also has "nccl2" and "nccl-lazy"."""
    if name == _NO_NAME:
        return "gloo"
    return "nccl" if name.startswith("nccl") else name


def _create_group(request: internals.GroupRequest, create: Callable[[str], object]) -> object:
    names = _names_in(request.backend)
    kinds = set(map(_kind_of, names))
    is_launched = env.ATTEMPT_ID in os.environ
    is_default = not (request.ranks or dist.is_initialized())  # RL tools make further worlds
    if is_launched:
        lifeline.hold()
        if request.timeout > dist.default_pg_timeout:
            messages.tell(messages.TimeoutRaised(request.timeout.total_seconds()))
        if is_default:
            gpus.check_present(asks_for_nccl="nccl" in kinds)

    if kinds & _replaced and _is_within_machine(request.ranks):
        backend = _own_backends(names, may_share_gpus=True)
    elif kinds <= _replaced:
        backend = "gradfold"
    elif kinds & _replaced:  # a list, of which gradfold serves only some devices
        pairs = [pair.split(":") for pair in request.backend.lower().split(",")]
        backend = ",".join(
            f"{device}:{'gradfold' if _kind_of(name) in _replaced else name}"
            for device, name in pairs
        )
    elif names == [_NO_NAME] and is_launched:
        backend = _own_backends(names)
    else:
        backend = request.backend
    _asked.name = max(kinds & _replaced, default="gradfold")
    group = create(backend)

    if is_launched and is_default and isinstance(group, dist.ProcessGroup):
        _on_default_group(group, request, backend)
    return group


def _on_default_group(
    group: dist.ProcessGroup, request: internals.GroupRequest, backend: str
) -> None:
    from gradfold.distributed import _own_group, _versions  # too slow for `import torch`

    names = _names_in(backend)
    foreign = [name for name in names if name != "gradfold" and group.size() > 1]
    meter.set_foreign_backend(max(foreign, key=lambda name: name != "gloo", default=""))
    # The other ranks of a backend such as "fake" need not exist.
    if set(map(_kind_of, names)) & {"gradfold", "gloo", "nccl"}:
        _own_group.create(group, request.store, request.timeout.total_seconds())
        if own := _own_group.current():
            _versions.exchange(own)
    elif group.size() > 1:
        world.note_meeting(group.size())


def _is_within_machine(ranks: list[int]) -> bool:
    """True for some, but not all ranks of the world, if they are on one machine."""
    if not ranks or len(ranks) == dist.get_world_size():
        return False
    assert dist.group.WORLD is not None
    members = getattr(internals.backend_of(dist.group.WORLD), "members", None)
    return members is not None and len({members.machines[rank] for rank in ranks}) == 1


def _own_backends(names: list[str], may_share_gpus: bool = False) -> str:
    """Returns gloo for the CPU, and for an accelerator the script's choice or the usual one.

    may_share_gpus: the usual one is gloo if workers share a GPU, which NCCL refuses"""
    if set(names) == {"gloo"}:
        return "gloo"
    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None:
        return "gloo"
    usual = dist.Backend.default_device_backend_map.get(device.type, "gloo")
    if may_share_gpus and os.environ.get(env.SHARES_GPUS):
        usual = "gloo"
    chosen = [name for name in (*names, usual) if name not in (_NO_NAME, "gloo", "gradfold")]
    return f"cpu:gloo,{device.type}:{chosen[0]}" if chosen else "gloo"
