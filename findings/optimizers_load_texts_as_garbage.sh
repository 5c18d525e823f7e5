#!/usr/bin/env bash
# torch 2.16.0: Optimizer.load_state_dict() replaces each text in the state of a parameter.
#
# Expected: a state that state_dict() has returned is loaded as it was.
# Seen: the text "left" becomes "<generator object …>", and a deque loses its maxlen. There is no
# warning. PyTorch rebuilds each iterable as type(value)(generator).
# Remedy: keep texts in the parameter groups, or set such values again after loading.
set -euo pipefail
"$(dirname "$0")/with" torch==2.16.0 numpy==2.4.0 <<'END'
import collections

import torch

weight = torch.nn.Parameter(torch.ones(1))
optimizer = torch.optim.SGD([weight], lr=0.1)
optimizer.state[weight].update(side="left", window=collections.deque([1.0], maxlen=3))
optimizer.load_state_dict(optimizer.state_dict())
state = optimizer.state[weight]
print(state)
assert state["side"].startswith("<generator object") and state["window"].maxlen is None
END
