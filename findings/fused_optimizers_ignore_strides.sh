#!/usr/bin/env bash
# torch 2.16.0 on a CPU: fused optimizers apply a gradient to the wrong elements of a weight.
#
# Expected: fused=True gives the weights of the ordinary optimizer, or an error.
# Seen: if a weight is in the format channels_last and the program sets a contiguous `.grad`, SGD,
# Adam, AdamW and Adagrad pair the elements in the order of the memory. Half of the elements below
# move the wrong way, without an error. Programs that average gradients themselves set `.grad`.
# Remedy: `weight.grad = torch.empty_like(weight).copy_(gradient)`.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 <<'END'
import torch

GRADIENT = torch.tensor([1.0] * 4 + [-1.0] * 4).view(1, 2, 2, 2)


def signs(kind, fused, remedy=False):
    weight = torch.nn.Parameter(torch.zeros(1, 2, 2, 2).to(memory_format=torch.channels_last))
    weight.grad = torch.empty_like(weight).copy_(GRADIENT) if remedy else GRADIENT.clone()
    kind([weight], lr=1.0, fused=fused).step()
    return "".join("+" if value > 0 else "-" for value in weight.flatten())


for kind in (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW, torch.optim.Adagrad):
    ordinary, fused = signs(kind, False), signs(kind, True)
    print(f"{kind.__name__}: the weights move {ordinary}, and with fused=True {fused}")
    assert (ordinary, fused) == ("----++++", "--++--++")
    assert signs(kind, True, remedy=True) == ordinary
END
