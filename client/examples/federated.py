#!/usr/bin/env python3
"""Federated averaging with clients that come and go.

    gradfoldd &
    for w in 0 1 2 3; do client/examples/federated.py --worker $w --workers 4 --quorum 2 & done

Each client has its own images, and mostly those of a few digits. In a visit it connects, pulls the
model, trains it for one epoch, pushes the change, and disconnects. The first --quorum changes make
the next version. Their mean is weighted by the clients' numbers of images.
"""

import argparse
import contextlib
import time

import digits
import numpy as np

import gradfold

LEARNING_RATE, BATCH_SIZE = 0.2, 16
(IMAGES, LABELS), TEST = digits.load()


def samples_of(worker: int, workers: int) -> np.ndarray:
    """Half of the images are dealt out by their digit, and the others at random."""
    random = np.random.default_rng(0)
    by_digit = random.random(len(LABELS)) < 0.5
    owners = np.where(by_digit, LABELS % workers, random.integers(workers, size=len(LABELS)))
    return np.flatnonzero(owners == worker)


def local_change(weights: digits.Weights, samples: np.ndarray, version: int) -> digits.Weights:
    local = {name: array.copy() for name, array in weights.items()}
    order = np.random.default_rng(version).permutation(samples)
    for start in range(0, len(order), BATCH_SIZE):
        batch = order[start : start + BATCH_SIZE]
        for name, gradient in digits.gradients(local, IMAGES[batch], LABELS[batch]).items():
            local[name] -= LEARNING_RATE * gradient
    return {name: local[name] - weights[name] for name in weights}


def create_job(options: argparse.Namespace) -> None:
    first, rules = digits.initial_weights(), {"reduction": "mean", "quorum": options.quorum}
    with gradfold.connect(options.server) as client:
        try:
            client.create_job(options.job, first, options.workers, initial=first, **rules)
        except gradfold.AlreadyExists:
            digits.exit_if_finished(client.describe(options.job), options.rounds)
            raise


def visit(client: gradfold.Client, options: argparse.Namespace) -> gradfold.PullResult:
    model = client.pull(options.job)
    if model.round >= options.rounds:
        client.end_job(options.job)  # the weights stay until `gradfoldctl delete`
        return model
    samples = samples_of(options.worker, options.workers)
    change = local_change(model.arrays, samples, model.round)
    # A change that comes too late is dropped. One that an earlier visit has pushed counts once.
    with contextlib.suppress(gradfold.StaleRound):
        client.push(
            options.job, model.round + 1, options.worker, 0, change, final=True, weight=len(samples)
        )
    return model


def train_in_one_process(rounds: int, workers: int, quorum: int) -> digits.Weights:
    weights, random = digits.initial_weights(), np.random.default_rng(0)
    for version in range(rounds):
        chosen = [samples_of(i, workers) for i in random.choice(workers, quorum, replace=False)]
        changes = [local_change(weights, samples, version) for samples in chosen]
        sizes = [len(samples) for samples in chosen]
        for name in weights:
            weights[name] += np.average([change[name] for change in changes], 0, sizes)
    return weights


def main() -> None:
    parser = digits.argument_parser(__doc__, job="federated")
    parser.add_argument("--quorum", type=int, default=1, help="clients that a round needs")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--away-seconds", type=float, default=0.05, help="mean time between visits")
    options = parser.parse_args()
    create_job(options)
    while True:
        with gradfold.connect(options.server) as client:
            model = visit(client, options)
        if model.round >= options.rounds:
            break
        time.sleep(np.random.default_rng().exponential(options.away_seconds))
    accuracy = digits.accuracy(model.arrays, *TEST)
    weights = train_in_one_process(model.round, options.workers, options.quorum)
    alone = digits.accuracy(weights, *TEST)
    print(f"version {model.round}: test accuracy {accuracy:.1%}, in one process {alone:.1%}")


if __name__ == "__main__":
    main()
