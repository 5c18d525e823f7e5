"""The training script of `diloco.py step` and `diloco.py cpu`."""

import json
import sys
import time

import torch
import torch.distributed as dist

WARMUP_STEPS = 12


def main(benchmark: str, steps: int) -> None:
    dist.init_process_group()
    torch.manual_seed(0)
    rows = 1_240 if benchmark == "step" else 100_000
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1000, rows, bias=False))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    torch.manual_seed(dist.get_rank())

    # The script's own work runs from the inner forward pass to the end of the step.
    own_starts = []
    model.module.register_forward_pre_hook(lambda *_: own_starts.append(time.thread_time()))
    own_seconds = 0.0
    for step in range(-min(WARMUP_STEPS, steps), steps):
        if step == 0:
            start, cpu_start = time.monotonic(), time.process_time() - own_seconds
        loss = model(torch.randn(1, 1000)).square().mean()
        if benchmark == "step":
            time.sleep(0.3)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        own_seconds += time.thread_time() - own_starts[-1]
    result = {
        "step_ms": 1000 * (time.monotonic() - start) / steps,
        "sync_cpu_ms_per_step": 1000 * (time.process_time() - own_seconds - cpu_start) / steps,
    }
    if dist.get_rank() == dist.get_world_size() - 1:
        print("result", json.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
