#!/usr/bin/env python3
"""Trains a network with dropout and BatchNorm, with Flax and Optax, on workers that come and go.

    pip install -r client/examples/flax-requirements.txt
    gradfoldd --state-dir state &
    for worker in 1 2 3; do client/examples/flax_worker.py & done

Kill any worker, or start more. The weights at the end have the same bits, if all workers have the
same kind of processor and as many cores. docs/elastic.md explains it.
"""

import argparse
import hashlib
import math

import digits
import jax
import numpy as np
import optax
from flax import nnx

import gradfold

STEPS = 60
MICROBATCHES = 6


class Network(nnx.Module):
    def __init__(self, rngs):
        self.hidden = nnx.Linear(64, 64, rngs=rngs)
        self.norm = nnx.BatchNorm(64, momentum=0.9, rngs=rngs)
        self.dropout = nnx.Dropout(0.1, rngs=rngs)
        self.scores = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, images):
        return self.scores(self.dropout(nnx.relu(self.norm(self.hidden(images)))))


def loss_of(model, images, labels):
    return optax.softmax_cross_entropy_with_integer_labels(model(images), labels).mean()


@jax.jit  # not nnx.jit: so the function changes only a copy of the model
def compute(model, seed, images, labels):
    nnx.reseed(model, default=jax.random.key(seed))  # "default" is the stream of nnx.Rngs(0)
    loss, gradients = nnx.value_and_grad(loss_of)(model, images, labels)
    return loss, (gradients, nnx.state(model, nnx.BatchStat))


def train(client, job, model, data):
    optimizer = nnx.Optimizer(model, optax.adam(0.01), wrt=nnx.Param)
    state = {"model": model, "optimizer": optimizer}
    like = nnx.state(model, nnx.Param, nnx.BatchStat)  # the statistics travel as gradients do
    loop = gradfold.ElasticLoop(client, job, state, like, MICROBATCHES)
    for step in loop.steps(STEPS):
        for index in loop.microbatches():
            batch = digits.batch(*data, index, MICROBATCHES, step)
            loss, arrays = compute(model, step * MICROBATCHES + index, *batch)
            loop.push(index, arrays, loss)
        gradients, statistics = loop.mean()
        optimizer.update(model, gradients)
        nnx.update(model, statistics)
        if step % 10 == 0 and not loop.is_replay and loop.loss() is not None:
            print(f"step {step}: loss {loop.loss():.4f}", flush=True)


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--server", help="default: $GRADFOLD_SERVER, or 127.0.0.1:7433")
    parser.add_argument("--job", default="flax-digits")
    options = parser.parse_args()

    training, (images, labels) = digits.load()
    model = Network(nnx.Rngs(0))
    with gradfold.connect(options.server, connect_timeout=math.inf) as client:
        train(client, options.job, model, training)

    model.eval()
    accuracy = (model(images).argmax(axis=1) == labels).mean()
    arrays = jax.tree.leaves(nnx.state(model, nnx.Param, nnx.BatchStat))
    digest = hashlib.sha256(b"".join(np.asarray(array).tobytes() for array in arrays)).hexdigest()
    print(f"test accuracy {100 * accuracy:.1f} %, weights {digest[:16]}")


if __name__ == "__main__":
    main()
