"""Hands the accelerators of a subgroup to PyTorch's own backend if its ranks are on one machine.

Tensor parallelism and HSDP exchange much data in such groups. NCCL moves it directly from GPU to
GPU, whereas gradfold would copy it through the host. Those sums are therefore not exact. Tensors of
the CPU stay with gradfold, because gloo ignores their strides. dist.get_backend() still returns the
name that the script chose.
"""

import functools

import torch
import torch.distributed as dist

from gradfold._torch_utils import internals


@functools.cache  # once in a process
def install() -> None:
    internals.redirect_new_groups(_choose)
    internals.split_groups_by_hand(lambda group: hasattr(internals.backend_of(group), "topology"))


def _choose(backend: str, ranks: list[int]) -> tuple[str, str] | None:
    """The backend is a name, or a list such as "cpu:gradfold,cuda:nccl"."""
    names = [pair.rpartition(":")[2] for pair in backend.lower().split(",")]
    if "gradfold" not in names or not ranks or len(ranks) == dist.get_world_size():
        return None
    assert dist.group.WORLD is not None
    world = getattr(internals.backend_of(dist.group.WORLD), "topology", None)
    if world is None or len({world.machines[rank] for rank in ranks}) > 1:
        return None
    backends = _with_native_accelerator(backend.lower(), names)
    # After a restart, torchrun's store still has the addresses of dead ranks. A prefix hides them.
    return backends, world.name


def _with_native_accelerator(backend: str, names: list[str]) -> str:
    """Gives the accelerator the script's other backend, or else the usual one."""
    device = torch.accelerator.current_accelerator(check_available=True)
    if device is None:
        return backend
    usual = dist.Backend.default_device_backend_map.get(device.type, "gloo")
    chosen = [name for name in (*names, usual) if name not in ("gloo", "gradfold")]
    for_cpu = "gloo" if "cpu:gloo" in backend.split(",") else "gradfold"
    return f"cpu:{for_cpu},{device.type}:{chosen[0]}" if chosen else backend
