"""A rank of DDP for the benchmark `cores`. It prints the same lines as cores_worker.c.

    cores_gloo.py FOLDER RANK RANKS PARAMETERS GPU_SECONDS

As with DDP on GPUs, the rank adds no micro-batches on the host. It all-reduces after its sleep, so
nothing overlaps with the backward pass.
"""

import ctypes
import itertools
import json
import os
import sys
import time

import torch
import torch.distributed as dist

BUCKETS = 7  # DDP divides the 168 MB of a LoRA of 42 million parameters into buckets of 25 MB


def main(folder, rank, ranks, parameters, gpu_seconds):
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=ranks, rank=rank)
    buckets = torch.zeros(parameters).chunk(BUCKETS)
    dist.barrier()
    # The simulation begins only here, because it would slow down the import of PyTorch.
    ctypes.CDLL(None).slow_cores_begin(os.fsencode(f"{folder}/simulation"), rank)
    for step in itertools.count():
        time.sleep(gpu_seconds)
        for work in [dist.all_reduce(bucket, async_op=True) for bucket in buckets]:
            work.wait()
        report = {"step": step, "end": time.monotonic(), "hash": 0}
        os.write(sys.stdout.fileno(), f"{json.dumps(report)}\n".encode())


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:5]), float(sys.argv[5]))
