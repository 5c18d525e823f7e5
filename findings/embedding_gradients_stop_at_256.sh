#!/usr/bin/env bash
# mlx 0.32.5, jax 0.10.2, on the CPU: the gradient of a bfloat16 embedding stops at 256.
#
# Expected: a row that is looked up 1,000 times, each time with the gradient 1, gets the gradient
# 1,000. A bias in the same place does, and so does the lookup as a product with one-hot vectors.
# Seen: the row gets 256. The gradient of a lookup is a scatter-add, which rounds to bfloat16 after
# each addition, and 256 + 1 rounds to 256. So frequent tokens get too small gradients, and the mean
# gradient of a batch changes with the size of its micro-batches.
# Remedy: keep the table in float32, and cast the rows after the lookup.
set -euo pipefail
"$(dirname "$0")/with" 'mlx[cpu]==0.32.5' jax==0.10.2 jaxlib==0.10.2 numpy==2.4.6 <<'END'
import jax
import jax.numpy as jnp
import mlx.core as mx

USES = 1000
for name, xp, grad in ("mlx", mx, mx.grad), ("jax", jnp, jax.grad):
    tokens, ones = xp.zeros(USES, xp.int32), xp.ones((USES, 1), xp.bfloat16)
    ways = {
        "lookup": lambda table: table[tokens],
        "bias": lambda table: ones + table,
        "one-hot": lambda table: ones @ table,
        "float32 table": lambda table: table.astype(xp.float32)[tokens].astype(xp.bfloat16),
    }
    found = {
        way: grad(lambda table: rows(table).sum())(xp.ones((1, 1), xp.bfloat16)).item()
        for way, rows in ways.items()
    }
    print(name, found)
    assert found == {"lookup": 256, "bias": USES, "one-hot": USES, "float32 table": USES}
END
