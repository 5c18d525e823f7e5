#!/usr/bin/env bash
# deepspeed 0.20.4: with ZeRO stage 1 or 2, one engine.step() calls optimizer.step() once for each
# parameter group, and each call sees only that group.
#
# Expected: one call with all groups, as in stage 0.
# Seen: with the usual two groups, with and without weight decay, three steps make six calls. So a
# step hook, or an optimizer that counts its calls or takes a norm over all groups, sees another
# training than without ZeRO.
# Remedy: count steps with engine.global_steps.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 transformers==5.27.1 accelerate==1.16.0 \
    deepspeed==0.20.4 <<'END'
import os
import sys

os.environ.update(DS_ACCELERATOR="cpu", RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
import deepspeed
import torch

sys.modules["deepspeed.comm.torch"].build_shm_op = lambda: None  # which would need a compiler
torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)

for stage, expected in ((0, [2] * 3), (1, [1] * 6), (2, [1] * 6)):
    model, seen = torch.nn.Linear(4, 4), []
    groups = [{"params": [model.weight]}, {"params": [model.bias], "weight_decay": 0}]
    optimizer = torch.optim.AdamW(groups)
    config = {"train_batch_size": 1, "zero_optimization": {"stage": stage, "reduce_bucket_size": 99}}
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    optimizer.register_step_pre_hook(lambda optimizer, *_: seen.append(len(optimizer.param_groups)))
    for _ in range(3):
        engine.backward(engine(torch.ones(1, 4)).sum())
        engine.step()
    print(f"stage {stage}: 3 steps call optimizer.step() {len(seen)} times, with {seen[0]} groups")
    assert seen == expected
END
