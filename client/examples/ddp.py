"""A DDP program with the one added line: gradfold run ddp.py [STEPS]

All processes print the same weights, also after failures. deploy/compose.yaml runs this program.
"""

import hashlib
import sys

import torch
import torch.distributed as dist

import gradfold.torch

steps = int(sys.argv[1]) if len(sys.argv) > 1 else 50
dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(10, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
model = torch.nn.parallel.DistributedDataParallel(model)
opt = torch.optim.Adam(model.parameters(), lr=0.01)
for step in gradfold.torch.steps(steps, model, opt):  # instead of range(steps)
    x = torch.randn(64, 10, generator=torch.Generator().manual_seed(ranks * step + rank))
    loss = (model(x) - x.sum(dim=1, keepdim=True).sin()).square().mean()
    opt.zero_grad()
    loss.backward()
    opt.step()
    if rank == 0 and step % 100 == 0:
        print(f"step {step}: loss {loss.item():.4f}", flush=True)
weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
print(f"weights {hashlib.sha256(weights).hexdigest()[:16]}", flush=True)
dist.destroy_process_group()
