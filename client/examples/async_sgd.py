#!/usr/bin/env python3
"""Asynchronous SGD: the server holds the weights and runs SGD, and no worker waits for another.

    gradfoldd &
    for w in 0 1 2; do client/examples/async_sgd.py --worker $w --workers 3 & done

With a quorum of 1, each gradient makes a new version of the weights. The workers keep no state, so
any of them, and the server, can be killed and started again. docs/weights.md explains the calls.
"""

import argparse
import time

import digits
import numpy as np

import gradfold
from gradfold import optim

LEARNING_RATE = 0.3
TRAINING, TEST = digits.load()


def random_gradients(weights: digits.Weights, random: np.random.Generator) -> digits.Weights:
    images, labels = TRAINING
    batch = random.integers(len(labels), size=32)
    return digits.gradients(weights, images[batch], labels[batch])


def train(client: gradfold.Client, options: argparse.Namespace) -> gradfold.PullResult:
    first, sgd = digits.initial_weights(), optim.SGD(LEARNING_RATE)
    try:
        job = client.create_job(
            options.job, first, options.workers, quorum=1, initial=first, optimizer=sgd
        )
    except gradfold.AlreadyExists:
        digits.exit_if_finished(client.describe(options.job), options.steps)
        raise
    weights = client.pull(job)
    random = np.random.default_rng([options.worker, weights.round])
    while weights.round < options.steps:
        gradients = random_gradients(weights.arrays, random)
        time.sleep(options.step_seconds)
        _, weights = client.push_pull(
            job, round=None, worker=options.worker, sequence=None, tensors=gradients
        )
    client.end_job(options.job)  # the weights stay until `gradfoldctl delete`
    return weights


def train_in_one_process(steps: int) -> digits.Weights:
    weights, random = digits.initial_weights(), np.random.default_rng(0)
    for _ in range(steps):
        for name, gradient in random_gradients(weights, random).items():
            weights[name] -= LEARNING_RATE * gradient
    return weights


def main() -> None:
    parser = digits.argument_parser(__doc__, job="async-sgd")
    parser.add_argument("--steps", type=int, default=600, help="updates of all workers together")
    parser.add_argument("--step-seconds", type=float, default=0.005, help="emulates a slow machine")
    options = parser.parse_args()
    with gradfold.connect(options.server) as client:
        weights = train(client, options)
    accuracy = digits.accuracy(weights.arrays, *TEST)
    alone = digits.accuracy(train_in_one_process(weights.round), *TEST)
    print(f"version {weights.round}: test accuracy {accuracy:.1%}, in one process {alone:.1%}")


if __name__ == "__main__":
    main()
