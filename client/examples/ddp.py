"""DDP on the backend "gradfold", with a checkpoint of its own.

    torchrun --nproc-per-node 2 --max-restarts 3 ddp.py 2000

All ranks print the same hash of their weights, and a restart does not change it. Only rank 0 reads
and writes the checkpoint. Delete that file to train from the start.
"""

import argparse
import hashlib
import os
from datetime import timedelta

import torch
import torch.distributed as dist

CHECKPOINT_EVERY = 100

parser = argparse.ArgumentParser()
parser.add_argument("steps", type=int, nargs="?", default=200)
parser.add_argument("--checkpoint", default="checkpoint.pt")
args = parser.parse_args()

# The timeout limits the wait for a machine that no longer answers. The default is 30 minutes.
dist.init_process_group("gradfold", timeout=timedelta(minutes=1))
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.set_num_threads(1)
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(10, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
model = torch.nn.parallel.DistributedDataParallel(model)
opt = torch.optim.Adam(model.parameters(), lr=0.01)


def save_checkpoint(next_step: int) -> None:
    """Replaces the file atomically, so that a crash leaves the previous checkpoint."""
    with open(f"{args.checkpoint}.new", "wb") as file:
        torch.save({"step": next_step, "model": model.state_dict(), "opt": opt.state_dict()}, file)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, args.checkpoint)


def load_checkpoint() -> int:
    """Gives all ranks the checkpoint of rank 0, if there is one. Returns the next step."""
    states = [None]
    if rank == 0 and os.path.exists(args.checkpoint):
        states = [torch.load(args.checkpoint)]
    dist.broadcast_object_list(states, src=0)
    [state] = states
    if state is None:
        return 0
    model.load_state_dict(state["model"])
    opt.load_state_dict(state["opt"])
    print(f"rank {rank} resumes from step {state['step']}", flush=True)
    return state["step"]


for step in range(load_checkpoint(), args.steps):
    # The batch depends only on the step and the rank, so a resumed run gets the same data.
    x = torch.randn(64, 10, generator=torch.Generator().manual_seed(ranks * step + rank))
    loss = (model(x) - x.sum(dim=1, keepdim=True).sin()).square().mean()
    opt.zero_grad()
    loss.backward()
    opt.step()
    if rank == 0 and step % CHECKPOINT_EVERY == 0:
        save_checkpoint(step + 1)
        print(f"step {step}: loss {loss.item():.4f}", flush=True)
weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
print(f"weights {hashlib.sha256(weights).hexdigest()[:16]}", flush=True)
dist.destroy_process_group()
