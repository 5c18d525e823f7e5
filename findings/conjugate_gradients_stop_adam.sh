#!/usr/bin/env bash
# torch 2.16.0 on a CPU: Adam raises an error for a complex weight that is used as `weight.mH`.
#
# Expected: a weight's `.grad` is an ordinary tensor, however the forward pass has used the weight.
# Seen: after `inputs @ weight.mH`, the gradient is only a view with the conjugate bit, and
# AdamW.step() raises "view_as_real doesn't work on unresolved conjugated tensors". The equal
# product `(inputs.conj() @ weight.T).conj()` trains.
# Remedy: set `weight.grad = weight.grad.resolve_conj()` before the step. gradfold resolves each
# gradient before it pushes it.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.6 <<'END'
import torch


def step(product):
    torch.manual_seed(0)
    weight = torch.nn.Parameter(torch.randn(3, 9, dtype=torch.complex64))
    product(torch.randn(4, 9, dtype=torch.complex64), weight).abs().sum().backward()
    try:
        torch.optim.AdamW([weight]).step()
    except RuntimeError as error:
        return weight.grad.is_conj(), str(error)[:60]
    return weight.grad.is_conj(), "the step works"


direct = step(lambda inputs, weight: inputs @ weight.mH)
rewritten = step(lambda inputs, weight: (inputs.conj() @ weight.T).conj())
print(f"the conjugate bit and the result with mH: {direct}, and rewritten: {rewritten}")
assert direct[0] and "unresolved conjugated" in direct[1]
assert rewritten == (False, "the step works")
END
