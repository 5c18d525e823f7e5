#!/usr/bin/env bash
# bitsandbytes 0.51.0: a layer in 4 bits cannot load its own state_dict().
#
# Expected: layer.load_state_dict(layer.state_dict()) changes nothing, as for each layer of PyTorch.
# Seen: it raises "Unexpected key(s)" for the scales of the blocks. With strict=False, it loads the
# codes of another layer and keeps its own scales. So the weights are those of neither layer.
# Remedy: copy into the tensors of state_dict(), which share their memory with the layer.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.6 bitsandbytes==0.51.0 <<'END'
import bitsandbytes
import torch


def layer(scale):
    made = bitsandbytes.nn.Linear4bit(64, 64, bias=False, compress_statistics=False)
    made.weight.data *= scale
    return made.to("cpu")


saved, other, x = layer(1), layer(10), torch.eye(64)
try:
    saved.load_state_dict(saved.state_dict())
    refusal = ""
except RuntimeError as error:
    refusal = " ".join(str(error).split())
print(f"its own state: {refusal}")
other.load_state_dict(saved.state_dict(), strict=False)
ratio = float(other(x).norm() / saved(x).norm())
print(f"after strict=False, the outputs are {ratio:.1f} times as large as those of the saved layer")
for key, tensor in other.state_dict().items():
    tensor.copy_(saved.state_dict()[key])
print(f"after a copy, they are equal: {torch.equal(other(x), saved(x))}")
assert "Unexpected key" in refusal and 9 < ratio < 11 and torch.equal(other(x), saved(x))
END
