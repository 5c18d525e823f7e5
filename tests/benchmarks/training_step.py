#!/usr/bin/env python3
"""Measures a step of a transformer with AdamW, with one process for each worker.

usage: training_step.py exchange=none|ddp|ddp16|gradfold parameters=small|medium|large|real
                        steps=N [warm-up=N] [autocast=1]

Start it with torchrun. Each worker prints its report.

A report has the median time of a step, the largest memory, and the bytes that eth0 sends in a step.
ddp16: DDP with PyTorch's float16 hook. gradfold: DDP on the backend "gradfold".
"""

import hashlib
import json
import os
import resource
import statistics
import sys
import time

SIZES = {  # width, layers, length of a text, texts in a batch
    "small": (64, 2, 32, 8),
    "medium": (256, 4, 32, 4),
    "large": (512, 8, 16, 2),
    "real": (768, 17, 16, 1),  # 121 million parameters
}
WARM_UP = 5


def model_of(torch, width, layers):
    torch.manual_seed(0)
    layer = torch.nn.TransformerEncoderLayer(width, 4, 4 * width, 0.0, batch_first=True)
    return torch.nn.Sequential(
        torch.nn.Embedding(256, width),
        torch.nn.TransformerEncoder(layer, layers, enable_nested_tensor=False),
        torch.nn.Linear(width, 256),
    )


def sent_bytes():
    with open("/proc/net/dev", encoding="ascii") as file:
        return sum(int(line.split()[9]) for line in file if line.split()[0] == "eth0:")


def work(bench, rank):
    """Returns the report."""
    import torch  # pylint: disable=import-outside-toplevel

    torch.set_num_threads(1)
    width, layers, length, texts = SIZES[bench["parameters"]]
    model = trained = model_of(torch, width, layers)
    opt = torch.optim.AdamW(model.parameters(), 1e-4)
    if bench["exchange"] == "gradfold":
        torch.distributed.init_process_group("gradfold")
        trained = torch.nn.parallel.DistributedDataParallel(model)
    elif bench["exchange"] != "none":
        torch.distributed.init_process_group("gloo")
        trained = torch.nn.parallel.DistributedDataParallel(model)
    else:  # workers that share CPUs must compute at the same time
        torch.distributed.init_process_group("gloo")
        torch.distributed.barrier()
    if bench["exchange"] == "ddp16":
        from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

        trained.register_comm_hook(None, default_hooks.fp16_compress_hook)
    torch.manual_seed(rank)
    x = torch.randint(0, 256, (texts, length + 1))
    times, sent, warm_up = [], [], int(bench.get("warm-up", WARM_UP))
    for _ in range(warm_up + int(bench["steps"])):
        sent.append(sent_bytes())
        began = time.perf_counter()
        opt.zero_grad(set_to_none=True)
        with torch.autocast("cpu", enabled=bench.get("autocast") == "1"):
            scores = trained(x[:, :-1]).flatten(0, 1)
        torch.nn.functional.cross_entropy(scores.float(), x[:, 1:].flatten()).backward()
        opt.step()
        times.append(time.perf_counter() - began)
    report = {
        "rank": rank,
        "step_ms": 1e3 * statistics.median(times[warm_up:]),
        "mean_step_ms": 1e3 * statistics.fmean(times[warm_up:]),
        "peak_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
        "sent_bytes": (sent_bytes() - sent[warm_up]) / int(bench["steps"]),
    }
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    return {
        **report,
        "parameters": weights.size,
        "weights": hashlib.sha256(weights).hexdigest(),
        "torch": torch.__version__,
    }


def main():
    bench = dict(word.split("=", 1) for word in sys.argv[1:] if "=" in word)
    if not {"exchange", "parameters", "steps"} <= bench.keys():
        sys.exit(__doc__)
    # One write, so that the lines of the workers do not mix.
    sys.stdout.write(json.dumps(work(bench, int(os.environ["RANK"]))) + "\n")


if __name__ == "__main__":
    main()
