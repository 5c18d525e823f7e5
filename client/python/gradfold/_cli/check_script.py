"""The training script of `gradfold check`. Its arguments are a directory and the backend.

1. The ranks train with DDP, in a group without a name. The device's generator makes their data.
2. The last rank kills itself once, two steps after a checkpoint. All ranks restart.
3. Each rank repeats the training alone, with the data of all ranks, and compares the weights.
4. The ranks do what other scripts do: they name backends, make subgroups, and use FSDP2.
5. The ranks measure steps with the backend, with gloo through the host, and without all-reduce.
"""

import hashlib
import json
import os
import signal
import statistics
import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import gradfold.torch
from gradfold._torch_utils import gpus
from gradfold._torch_utils.internals import FileStore
from gradfold._util import env

_LAYERS, _WIDTH, _BATCH = 8, 1024, 16  # the gradients fill more than one bucket of DDP
_STEPS, _CHECKPOINT_STEP = 8, 4
_TIMED_STEPS = 7
_CUDA_NAMES = ("nccl", "cuda:nccl,cpu:gloo", "cpu:gloo,cuda:nccl")


def _choose_device() -> tuple[torch.device, str]:
    """Returns the device of this rank, and its description. Ranks may share a device."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return torch.device("cpu"), "cpu, because PyTorch sees no GPU"
    count = torch.accelerator.device_count()
    device = torch.device(accelerator.type, int(os.environ["LOCAL_RANK"]) % count)
    torch.accelerator.set_device_index(device.index)
    name = getattr(torch.get_device_module(device), "get_device_name", lambda _: "without a name")
    return device, f"{device.type}, {count} x {name(device.index)}"


def _build(device: torch.device) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential()
    for _ in range(_LAYERS):
        model.extend([nn.Linear(_WIDTH, _WIDTH), nn.LayerNorm(_WIDTH), nn.Tanh()])
    model.to(device)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def _random_batch(device: torch.device) -> torch.Tensor:
    return torch.randn(_BATCH, _WIDTH, device=device)


def _backward(model: nn.Module, batch: torch.Tensor, accumulation_steps: int = 1) -> None:
    loss = (model(batch) - batch.sin()).square().mean()
    (loss / accumulation_steps).backward()


def _flat(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).cpu()


def _train_together(device: torch.device, notes: Path) -> tuple[nn.Module, int]:
    """Returns the model, and the step with which this attempt has begun.

    notes: a file for this rank's peak of device memory in each attempt"""
    model, optimizer = _build(device)
    model, completed = nn.parallel.DistributedDataParallel(model), 0
    torch.manual_seed(1 + dist.get_rank())
    is_first_attempt = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    for step in gradfold.torch.steps(_STEPS, model, optimizer, every=_CHECKPOINT_STEP):
        if step == _CHECKPOINT_STEP + 2:
            with open(notes, "a", encoding="ascii") as file:
                print(_peak_bytes(device), file=file)
            dist.barrier()
            if is_first_attempt and dist.get_rank() == dist.get_world_size() - 1:
                os.kill(os.getpid(), signal.SIGKILL)
        optimizer.zero_grad()
        _backward(model, _random_batch(device))
        optimizer.step()
        completed += 1
    return model, _STEPS - completed


def _peak_bytes(device: torch.device) -> int:
    return 0 if device.type == "cpu" else torch.accelerator.max_memory_allocated(device)


def _pinned_bytes(device: torch.device) -> int:
    stats = torch.cuda.host_memory_stats() if device.type == "cuda" else {}
    return int(max(stats.get(f"{kind}_bytes.peak", 0) for kind in ("allocated", "reserved")))


def _use_group(group: Any, device: torch.device) -> None:
    """Raises AssertionError for a wrong result."""
    size, own = dist.get_world_size(group), dist.get_rank(group)
    dist.all_reduce(total := torch.full((3,), own + 1.0, device=device), group=group)
    objects: list[object] = [None] * size
    dist.all_gather_object(objects, {"rank": own}, group)
    assert total.tolist() == [size * (size + 1) / 2] * 3, f"an all-reduce has given {total}"
    assert objects == [{"rank": rank} for rank in range(size)], f"the objects are {objects}"


def _try_other_scripts(device: torch.device) -> None:
    for name in ("gloo", *(_CUDA_NAMES if device.type == "cuda" else ())):
        device_id = device if "nccl" in name else None
        _use_group(dist.new_group(backend=name, device_id=device_id), device)
        _use_group(dist.new_subgroups(group_size=1, backend=name)[0], device)
    on_cpu = nn.parallel.DistributedDataParallel(nn.Linear(_WIDTH, _WIDTH))
    mesh = dist.device_mesh.init_device_mesh(device.type, (dist.get_world_size(),))
    sharded: Any = fully_shard(nn.Linear(_WIDTH, _WIDTH), mesh=mesh)
    optimizers = [torch.optim.SGD(model.parameters(), lr=0.1) for model in (on_cpu, sharded)]
    for _ in gradfold.torch.steps(2, on_cpu, sharded, *optimizers):
        _backward(on_cpu, _random_batch(torch.device("cpu")))
        _backward(sharded, _random_batch(device))
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


def _train_alone(device: torch.device) -> tuple[nn.Module, torch.Tensor]:
    """Returns the model, and its first weights."""
    model, optimizer = _build(device)
    first, data = _flat(model), []
    for rank in range(dist.get_world_size()):
        torch.manual_seed(1 + rank)
        data.append([_random_batch(device) for _ in range(_STEPS)])
    for batches in zip(*data):
        optimizer.zero_grad()
        for batch in batches:
            _backward(model, batch, len(batches))
        optimizer.step()
    return model, first


def _measure(
    wrapped: nn.Module, plain: nn.Module, device: torch.device, gloo: Any
) -> dict[str, float]:
    """Returns the median seconds of a forward and a backward pass, for each kind of all-reduce."""
    batch = _random_batch(device)
    seconds: dict[str, list[float]] = {}
    for mode in ("alone", "backend", "gloo") * _TIMED_STEPS:
        model = wrapped if mode == "backend" else plain
        model.zero_grad()
        gloo.barrier().wait()
        began = time.monotonic()
        _backward(model, batch)
        if mode == "gloo":
            gradients = [p.grad for p in model.parameters() if p.grad is not None]
            copies = [(gradient, gradient.to("cpu", copy=True)) for gradient in gradients]
            for work in [gloo.allreduce([copy]) for _, copy in copies]:
                work.wait()
            for gradient, copy in copies:
                gradient.copy_(copy).div_(dist.get_world_size())
        if device.type != "cpu":
            torch.accelerator.synchronize()
        seconds.setdefault(mode, []).append(time.monotonic() - began)
    return {mode: statistics.median(times) for mode, times in seconds.items()}


def main(directory: Path, backend: str) -> None:
    device, description = _choose_device()
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if rank == 0:
        (directory / "facts").write_text(
            json.dumps(
                {"PyTorch": torch.__version__, "device": f"{description}; {size} processes"}
            ),
            "utf-8",
        )
    dist.init_process_group()
    notes = directory / f"peaks-{backend}-{rank}"
    wrapped, first_step = _train_together(device, notes)
    pinned_bytes = _pinned_bytes(device)
    _try_other_scripts(device)
    plain, first = _train_alone(device)
    weights, expected = _flat(wrapped), _flat(plain)
    # The comparison of the ranks must not depend on gradfold. Its launcher replaces "gloo".
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = FileStore(str(directory / f"store-{os.environ[env.ATTEMPT_ID]}"), -1)
    store.set(f"bits/{rank}", hashlib.sha256(weights.numpy().data).hexdigest())
    results = {
        "first_step": first_step,
        "checkpoint_step": _CHECKPOINT_STEP,
        "bytes": weights.nbytes,
        "equal": len({store.get(f"bits/{other}") for other in range(size)}) == 1,
        "error": float((weights - expected).norm() / (expected - first).norm()),
        "seconds": _measure(wrapped, plain, device, dist.ProcessGroupGloo(store, rank, size)),
        "gpus": gpus.count(),
        "peak_bytes": [int(word) for word in notes.read_text("ascii").split()],
        "pinned_bytes": pinned_bytes,
    }
    if rank == 0:
        if backend == "native":
            others = torch.load(directory / "weights")
            results["distance"] = float((weights - others).norm() / (expected - first).norm())
        torch.save(weights, directory / "weights")
        (directory / f"results-{backend}").write_text(json.dumps(results), "utf-8")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
