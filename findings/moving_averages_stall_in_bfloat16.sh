#!/usr/bin/env bash
# torch 2.16.0: moving averages in bfloat16 stall, both of the weights and in Adam.
#
# Expected: an average with a decay of 0.999 has reached its input after 20,000 updates.
# Seen: both keep the average in the dtype of the weights. bfloat16 has 8 significant bits, so a
# thousandth of the way is soon rounded away. AveragedModel keeps its first value, 1.0, although the
# weight has been 2.0 all the time. If all gradients are 1, Adam's second moment stops at 0.5, so
# its steps are 1.4 times as large as with float32. It does not fall again for smaller gradients
# either.
# Remedy: keep averages in float32. For Adam, use float32 weights with autocast, or an optimizer
# with float32 states.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 <<'END'
import torch
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

found = {}
for dtype in (torch.float32, torch.bfloat16):
    model = torch.nn.Linear(1, 1, bias=False).to(dtype)
    torch.nn.init.ones_(model.weight)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.999))
    average.update_parameters(model)
    torch.nn.init.constant_(model.weight, 2.0)
    for _ in range(20000):
        average.update_parameters(model)
    found[dtype] = average.module.weight.item()
    print(f"{dtype}: the weight is 2.0, its average {found[dtype]:.4f}")
assert found[torch.float32] > 1.999 and found[torch.bfloat16] == 1.0

found = {}
for dtype in (torch.float32, torch.bfloat16):
    weight = torch.nn.Parameter(torch.zeros(1, dtype=dtype))
    adam = torch.optim.Adam([weight], lr=1e-3, betas=(0.9, 0.999))
    values = []
    for gradient in (1.0, 0.5):
        for _ in range(20000):
            weight.grad = torch.full_like(weight, gradient)
            adam.step()
        values.append(adam.state[weight]["exp_avg_sq"].item())
    found[dtype] = values
    print(f"{dtype}: after gradients of 1: {values[0]:.3f}, then after gradients of 0.5: "
          f"{values[1]:.3f}")
assert max(abs(found[torch.float32][0] - 1), abs(found[torch.float32][1] - 0.25)) < 1e-3
assert found[torch.bfloat16] == [0.5, 0.5]
END
