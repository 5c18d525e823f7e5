#!/usr/bin/env bash
# torch 2.16.0: with FSDP2, clip_grad_norm_() gives other bits for another number of shards.
#
# Expected: equal gradients are equal after clipping, however they are stored.
# Seen: each process adds the squares of its own shard. So the norm of equal gradients differs in
# its last bits between one process and two, and so do the clipped gradients. Replicas with
# different numbers of GPUs drift apart, although they get the same mean gradient.
# Remedy: give all replicas the same number of shards, or compute the norm from full_tensor() and
# pass it to clip_grads_with_norm_().
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 <<'END'
import os
import tempfile

import torch
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import distribute_tensor

store = tempfile.mktemp()
child = os.fork()
torch.set_num_threads(1)
torch.distributed.init_process_group("gloo", f"file://{store}", world_size=2, rank=int(child == 0))
plain = torch.nn.Linear(64, 64, bias=False).weight
sharded = fully_shard(torch.nn.Linear(64, 64, bias=False)).weight
different = 0
for seed in range(100):
    torch.manual_seed(seed)
    plain.grad = torch.randn(64, 64)
    sharded.grad = distribute_tensor(plain.grad.clone(), sharded.device_mesh, sharded.placements)
    for parameter in (plain, sharded):
        torch.nn.utils.clip_grad_norm_(parameter, 1.0)
    different += not torch.equal(plain.grad, sharded.grad.full_tensor())
torch.distributed.barrier()
if child == 0:
    os._exit(0)
print(different, "of 100 equal gradients differ after clipping")
assert different > 0
END
