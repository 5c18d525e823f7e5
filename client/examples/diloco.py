"""DiLoCo (Douillard et al., arXiv 2311.08105) on the backend "gradfold".

    GRADFOLD_COMPRESSION=int8 torchrun --nproc-per-node 2 diloco.py

In an outer step, each rank trains alone for some steps. The change of its weights is its
pseudo-gradient. An outer optimizer applies the mean of all pseudo-gradients to the shared weights,
from which all ranks continue. The ranks have one model only at the end of an outer step, so save or
evaluate it there.
"""

import hashlib

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

OUTER_STEPS, LOCAL_STEPS = 30, 10


class SharedWeights(nn.Module):
    """A vector whose gradient is the input of forward().

    So DDP averages that input. Unlike all_reduce(), DDP also applies GRADFOLD_COMPRESSION.
    """

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.vector = nn.Parameter(parameters_to_vector(model.parameters()).detach())

    def forward(self, pseudo_gradient: torch.Tensor) -> torch.Tensor:
        return self.vector @ pseudo_gradient

    def copy_to(self, model: nn.Module) -> None:
        # Without clone(), the local steps would change the shared weights, too.
        vector_to_parameters(self.vector.detach().clone(), model.parameters())


dist.init_process_group("gradfold")
torch.manual_seed(dist.get_rank())  # each rank has its own data
model = nn.Sequential(nn.Linear(64, 256), nn.GELU(), nn.Linear(256, 64))
shared = SharedWeights(model)
average = nn.parallel.DistributedDataParallel(shared)  # broadcasts the weights of rank 0
shared.copy_to(model)
inner = torch.optim.AdamW(model.parameters(), lr=1e-3)
outer = torch.optim.SGD(shared.parameters(), lr=0.7, momentum=0.9, nesterov=True)

for _ in range(OUTER_STEPS):
    for x in torch.randn(LOCAL_STEPS, 32, 64):
        loss = (model(x) - x.sin()).square().mean()
        inner.zero_grad()
        loss.backward()
        inner.step()
    pseudo_gradient = (shared.vector - parameters_to_vector(model.parameters())).detach()
    outer.zero_grad()
    average(pseudo_gradient).backward()
    outer.step()
    shared.copy_to(model)

weights = parameters_to_vector(model.parameters()).detach().numpy()
print(f"loss {loss.item():.4f}, weights {hashlib.sha256(weights).hexdigest()[:16]}", flush=True)
dist.destroy_process_group()
