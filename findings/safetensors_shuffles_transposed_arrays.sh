#!/usr/bin/env bash
# safetensors 0.8.0: safetensors.numpy saves a transposed array with its values in a wrong order.
#
# Expected: the loaded array equals the saved one, or save() refuses it.
# Seen: [[0, 3], [1, 4], [2, 5]] comes back as [[0, 1], [2, 3], [4, 5]], without an error. The file
# has the array's shape, but the values in the order of its memory.
# Remedy: numpy.ascontiguousarray().
set -euo pipefail
"$(dirname "$0")/with" safetensors==0.8.0 numpy==2.4.0 <<'END'
import numpy as np
from safetensors.numpy import load, save

saved = np.arange(6).reshape(2, 3).T
loaded = load(save({"plain": saved, "remedy": np.ascontiguousarray(saved)}))
print("saved", saved.tolist(), "and loaded", loaded["plain"].tolist())
assert loaded["remedy"].tolist() == saved.tolist()
assert loaded["plain"].tolist() == [[0, 1], [2, 3], [4, 5]]
END
