#!/usr/bin/env bash
# pytorch-optimizer 4.1.2, torch 2.16.0 on a CPU: with SOAP, the order of a sum changes the model.
#
# Expected: adding a step's micro-batches in reverse order changes the model only by rounding.
# Seen: after 14 steps, AdamW's models differ by less than 1e-5 of the update, but SOAP's by more
# than 1e-2. The likely cause: the first gradient of a matrix that is not square leaves some
# eigenvectors undetermined, so rounding selects them.
# Remedy: compare two runs with SOAP by their loss, unless their gradients have the same bits.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.6 pytorch-optimizer==4.1.2 <<'END'
import torch
from pytorch_optimizer import SOAP
from torch import nn


def update(kind, order):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 16, bias=False), nn.Tanh(), nn.Linear(16, 4, bias=False))
    first = nn.utils.parameters_to_vector(model.parameters()).detach()
    optimizer = kind(model.parameters(), 0.01)
    for _ in range(14):
        inputs, labels = torch.randn(4, 4, 8), torch.randint(4, (4, 4))
        model.zero_grad()
        for index in order:
            nn.functional.cross_entropy(model(inputs[index]), labels[index]).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach() - first


def distance(kind):
    forward, backward = update(kind, [0, 1, 2, 3]), update(kind, [3, 2, 1, 0])
    return float((forward - backward).norm() / forward.norm())


adam, soap = distance(torch.optim.AdamW), distance(SOAP)
print(f"the order changes the update by {adam:.1e} with AdamW, and by {soap:.1e} with SOAP")
assert adam < 1e-5 and soap > 1e-2
END
