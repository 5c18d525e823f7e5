#!/usr/bin/env python3
"""Trains softmax regression with NumPy and gradfold, without a machine learning framework.

    gradfoldd &
    for worker in 0 1 2; do client/examples/numpy_worker.py --worker $worker --workers 3 & done

All workers start with the same weights and get the same mean gradients. So their weights stay
equal, to the last bit.
"""

import digits
import numpy as np

import gradfold


def parse_options(arguments):
    parser = digits.argument_parser(__doc__, job="numpy-digits")
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--weights", help="save the trained weights in this file (.npz)")
    return parser.parse_args(arguments)


def main(arguments=None):
    options = parse_options(arguments)
    weights = digits.initial_weights()
    training, test = digits.load()
    with gradfold.connect(options.server) as client:
        job = client.create_job(options.job, weights, options.workers, reduction="mean")
        first = digits.first_round(job, options.steps)
        for step in range(options.steps):
            images, labels = digits.batch(*training, options.worker, options.workers, step)
            # Each step is a round of the job. This worker makes one push a round: sequence 0.
            _, mean = client.push_pull(
                job, first + step, options.worker, 0, digits.gradients(weights, images, labels)
            )
            for name in weights:
                weights[name] -= 0.5 * mean[name]
            if options.worker == 0 and (step + 1) % 50 == 0:
                accuracy = digits.accuracy(weights, *test)
                print(f"step {step + 1}: test accuracy {100 * accuracy:.1f} %", flush=True)
        client.end_job(options.job)  # other jobs can have its memory
    if options.weights:
        np.savez(options.weights, **weights)


if __name__ == "__main__":
    main()
