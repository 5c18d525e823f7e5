"""The training of `gradfold check`. `gradfold run` starts it, with a folder as its argument.

1. The ranks train with DDP. The generator of the device makes their data.
2. The last rank kills itself once, two steps after a stored state. All ranks start again.
3. Each rank repeats the training alone, with the data of all ranks, and compares the weights.
4. The ranks measure steps with gradfold, with gloo through the host, and without an exchange.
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

import gradfold.torch

_LAYERS, _WIDTH, _BATCH = 8, 1024, 16  # the gradients fill more than one bucket of DDP
_STEPS, _STORED_STEP = 8, 4
_TIMED_STEPS = 7


def _choose_device() -> tuple[Any, str]:
    """Returns the device of this rank, and its description. Ranks may share a device."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return torch.device("cpu"), "cpu, because PyTorch finds no accelerator"
    count = torch.accelerator.device_count()
    device = torch.device(accelerator.type, int(os.environ["LOCAL_RANK"]) % count)
    torch.accelerator.set_device_index(device.index)
    name = getattr(torch.get_device_module(device), "get_device_name", lambda _: "without a name")
    return device, f"{device.type}, {count} x {name(device.index)}"


def _build(device: Any) -> tuple[Any, Any]:
    torch.manual_seed(0)
    model = torch.nn.Sequential()
    for _ in range(_LAYERS):
        model.extend([torch.nn.Linear(_WIDTH, _WIDTH), torch.nn.LayerNorm(_WIDTH), torch.nn.Tanh()])
    model.to(device)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def _draw(device: Any) -> Any:
    return torch.randn(_BATCH, _WIDTH, device=device)


def _loss(model: Any, batch: Any) -> Any:
    return (model(batch) - batch.sin()).square().mean()


def _flat(model: Any) -> Any:
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).cpu()


def _train_together(device: Any, folder: Path) -> tuple[Any, int]:
    """Returns the model, and the step with which this start has begun."""
    model, opt = _build(device)
    model, made = torch.nn.parallel.DistributedDataParallel(model), 0
    torch.manual_seed(1 + dist.get_rank())
    for step in gradfold.torch.steps(_STEPS, model, opt, every=_STORED_STEP):
        if (
            step == _STORED_STEP + 2
            and dist.get_rank() == dist.get_world_size() - 1
            and not (folder / "killed").exists()
        ):
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        opt.zero_grad()
        _loss(model, _draw(device)).backward()
        opt.step()
        made += 1
    return model, _STEPS - made


def _train_alone(device: Any) -> tuple[Any, Any]:
    """Returns the model, and its first weights."""
    model, opt = _build(device)
    first, data = _flat(model), []
    for rank in range(dist.get_world_size()):
        torch.manual_seed(1 + rank)
        data.append([_draw(device) for _ in range(_STEPS)])
    for batches in zip(*data):
        opt.zero_grad()
        for batch in batches:
            (_loss(model, batch) / len(batches)).backward()
        opt.step()
    return model, first


def _measure(wrapped: Any, plain: Any, device: Any, gloo: Any) -> dict[str, float]:
    """Returns the median seconds of a forward and a backward pass, for each way to exchange."""
    batch = _draw(device)
    seconds: dict[str, list[float]] = {}
    for way in ("alone", "gradfold", "gloo") * _TIMED_STEPS:
        model = wrapped if way == "gradfold" else plain
        model.zero_grad()
        gloo.barrier().wait()
        began = time.monotonic()
        _loss(model, batch).backward()
        if way == "gloo":
            copies = [(p.grad, p.grad.to("cpu", copy=True)) for p in model.parameters()]
            for work in [gloo.allreduce([copy]) for _, copy in copies]:
                work.wait()
            for gradient, copy in copies:
                gradient.copy_(copy).div_(dist.get_world_size())
        if device.type != "cpu":
            torch.accelerator.synchronize()
        seconds.setdefault(way, []).append(time.monotonic() - began)
    return {way: statistics.median(times) for way, times in seconds.items()}


def main(folder: Path) -> None:
    device, description = _choose_device()
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if rank == 0:
        (folder / "facts").write_text(
            json.dumps(
                {"PyTorch": torch.__version__, "device": f"{description}; {size} processes"}
            ),
            "utf-8",
        )
    dist.init_process_group("gradfold")
    wrapped, first_step = _train_together(device, folder)
    plain, first = _train_alone(device)
    weights, expected = _flat(wrapped), _flat(plain)
    # The comparison of the ranks must not depend on gradfold. Its launcher replaces "gloo".
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.FileStore(str(folder / f"store-{os.environ['GRADFOLD_ATTEMPT_ID']}"), -1)
    store.set(f"bits/{rank}", hashlib.sha256(weights.numpy()).hexdigest())
    results = {
        "first_step": first_step,
        "stored_step": _STORED_STEP,
        "bytes": weights.nbytes,
        "equal": len({store.get(f"bits/{other}") for other in range(size)}) == 1,
        "error": float((weights - expected).norm() / (expected - first).norm()),
        "seconds": _measure(wrapped, plain, device, dist.ProcessGroupGloo(store, rank, size)),
    }
    if rank == 0:
        (folder / "results").write_text(json.dumps(results), "utf-8")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
