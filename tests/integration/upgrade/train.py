"""The training whose checkpoints each release records. A recording has its own copy of this file.

Each rank writes what it has before the step at which an interrupted run resumes, and at the end.
"""

import json
import os
import random
from pathlib import Path

import numpy as np
import torch

import gradfold.torch

STEPS = 8
SAVED_STEP = 4
FAILING_STEP = 6

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
torch.manual_seed(rank)
np.random.seed(rank)
random.seed(rank)
module = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
model = torch.nn.parallel.DistributedDataParallel(module)
opt = torch.optim.AdamW(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.StepLR(opt, 3, 0.5)
variables = {"steps": 0}


def draw_batch():
    """Uses three generators. Their integers are the same on all CPUs."""
    rows = [
        torch.randint(100, (3,)).tolist(),
        np.random.randint(100, size=3).tolist(),
        [random.randrange(100) for _ in range(3)],
    ]
    return torch.tensor(rows) / 64


def write_state(name, batch):
    state = {
        "weights": module.state_dict(),
        "moments": opt.state_dict()["state"],
        "learning_rate": opt.param_groups[0]["lr"],
        "scheduler_step": scheduler.last_epoch,
        "variables": variables,
        "batch": batch,
    }
    Path(f"{name}-{rank}.json").write_text(json.dumps(state, default=torch.Tensor.tolist))


for step in gradfold.torch.steps(STEPS, model, opt, scheduler, variables, every=SAVED_STEP):
    x = draw_batch()
    if step == SAVED_STEP:
        write_state("saved", x)
    if step == FAILING_STEP and os.environ.get("INTERRUPT"):
        raise SystemExit("interrupted")
    opt.zero_grad()
    (model(x) - x.sum(dim=1, keepdim=True)).square().mean().backward()
    opt.step()
    scheduler.step()
    variables["steps"] += 1
write_state("final", draw_batch())
torch.distributed.destroy_process_group()
