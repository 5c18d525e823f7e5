"""The DDP script of deploy/demo: a small network learns handwritten digits.

Each process prints a line of JSON for each step, and at the end one with the hash of its weights.
"""

import hashlib
import json
import os
import time

import digits
import torch
import torch.distributed as dist

import gradfold.torch

STEPS = 300
STEP_SECONDS = 0.03  # stands for the computation of a larger model


def report(**fields: object) -> None:
    print(json.dumps({"rank": dist.get_rank(), **fields}))


dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
training, _ = digits.load()
model = torch.nn.Sequential(
    torch.nn.Linear(64, 48), torch.nn.ReLU(), torch.nn.Dropout(0.1), torch.nn.Linear(48, 10)
)
model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)

for step in gradfold.torch.steps(STEPS, model, optimizer, every=25):  # in place of range(STEPS)
    images, labels = map(
        torch.from_numpy, digits.batch(*training, rank, dist.get_world_size(), step)
    )
    optimizer.zero_grad()
    loss = torch.nn.functional.cross_entropy(model(images), labels)
    time.sleep(STEP_SECONDS)
    loss.backward()
    optimizer.step()
    report(pid=os.getpid(), number=step, time=time.monotonic(), loss=loss.item())

weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
report(weights=hashlib.sha256(weights).hexdigest()[:16])
dist.destroy_process_group()
