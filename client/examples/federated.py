#!/usr/bin/env python3
"""Federated learning with FedAdam, and clients that come and go.

    gradfoldd &
    client/examples/federated.py --create --workers 4 --quorum 2
    for w in 0 1 2 3; do client/examples/federated.py --worker $w & done

A researcher creates the job, and the clients need only its name. Each client has its own images,
and mostly those of a few digits. In a visit it connects, pulls the model, trains it for one epoch,
pushes the difference, and disconnects. A round closes --grace seconds after it has --quorum pushes.
The server takes their mean, weighted by the numbers of images, as the gradient for Adam.
"""

import argparse
import contextlib
import time

import digits
import numpy as np

import gradfold
from gradfold import optim

LEARNING_RATE, BATCH_SIZE = 0.2, 16  # of the clients
ADAM = optim.Adam(lr=0.2, betas=(0.9, 0.99), eps=0.03)  # of the server
(IMAGES, LABELS), TEST = digits.load()


def samples_of(worker: int, workers: int) -> np.ndarray:
    """Half of the images are dealt out by their digit, and the others at random."""
    random = np.random.default_rng(0)
    by_digit = random.random(len(LABELS)) < 0.5
    owners = np.where(by_digit, LABELS % workers, random.integers(workers, size=len(LABELS)))
    return np.flatnonzero(owners == worker)


def pseudo_gradient(weights: digits.Weights, samples: np.ndarray, version: int) -> digits.Weights:
    """Returns the weights minus those after a local epoch, so it points where a gradient does."""
    local = {name: array.copy() for name, array in weights.items()}
    order = np.random.default_rng(version).permutation(samples)
    for start in range(0, len(order), BATCH_SIZE):
        batch = order[start : start + BATCH_SIZE]
        for name, gradient in digits.gradients(local, IMAGES[batch], LABELS[batch]).items():
            local[name] -= LEARNING_RATE * gradient
    return {name: weights[name] - local[name] for name in weights}


def create_job(options: argparse.Namespace) -> None:
    first, rules = digits.initial_weights(), {"quorum": options.quorum, "grace": options.grace}
    with gradfold.connect(options.server) as client:
        try:
            client.create_job(
                options.job, first, options.workers, initial=first, optimizer=ADAM, **rules
            )
        except gradfold.AlreadyExists:
            digits.exit_if_finished(client.describe(options.job), options.rounds)
            raise


def visit(client: gradfold.Client, job: gradfold.Job, options) -> gradfold.PullResult:
    model = client.pull(job)
    if model.round >= options.rounds:
        client.end_job(job.name)  # the weights stay until `gradfoldctl delete`
        return model
    samples = samples_of(options.worker, job.world_size)
    gradient = pseudo_gradient(model.arrays, samples, model.round)
    # A push that comes too late is dropped. One that an earlier visit has made counts once.
    with contextlib.suppress(gradfold.StaleRound):
        client.push(
            job, model.round + 1, options.worker, 0, gradient, final=True, weight=len(samples)
        )
    return model


def train_on_all_images(epochs: int) -> digits.Weights:
    weights = digits.initial_weights()
    for epoch in range(epochs):
        for name, gradient in pseudo_gradient(weights, np.arange(len(LABELS)), epoch).items():
            weights[name] -= gradient
    return weights


def main() -> None:
    parser = digits.argument_parser(__doc__, job="federated")
    parser.add_argument("--create", action="store_true", help="only create the job")
    parser.add_argument("--quorum", type=int, default=1, help="clients that a round needs")
    parser.add_argument("--grace", type=float, default=0.05, help="seconds to wait for the others")
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--away-seconds", type=float, default=0.05, help="mean time between visits")
    options = parser.parse_args()
    if options.create:
        create_job(options)
        return
    while True:
        with gradfold.connect(options.server) as client:
            if options.job not in client.jobs():
                parser.error(f"there is no job '{options.job}'. Create it with --create")
            model = visit(client, client.describe(options.job), options)
        if model.round >= options.rounds:
            break
        time.sleep(np.random.default_rng().exponential(options.away_seconds))
    accuracy = digits.accuracy(model.arrays, *TEST)
    alone = digits.accuracy(train_on_all_images(model.round), *TEST)
    print(f"version {model.round}: test accuracy {accuracy:.1%}, in one process {alone:.1%}")


if __name__ == "__main__":
    main()
