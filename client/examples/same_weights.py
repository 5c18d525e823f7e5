#!/usr/bin/env python3
"""Trains bitwise identical weights with any number of workers, on the parameter server.

    gradfoldd &
    client/examples/same_weights.py --job alone
    for worker in 0 1 2; do client/examples/same_weights.py --worker $worker --workers 3 & done

Each step has the same micro-batches, and the workers divide them. Each gradient is pushed by
itself. The server adds exactly and rounds once, so the mean does not depend on who pushes or when.
The workers must compute equal gradients: they need the same kind of CPU and the same NumPy.
"""

import digits

import gradfold

parser = digits.argument_parser(__doc__, job="same-weights")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--micro-batches", type=int, default=8, help="in each step, of all workers")
options = parser.parse_args()

training, test = digits.load()
weights = digits.initial_weights()
with gradfold.connect(options.server) as client:
    job = client.create_job(options.job, weights, options.workers, reduction="mean")
    first = digits.first_round(job, options.steps)
    for step, number in enumerate(range(first, first + options.steps)):
        for index in range(options.worker, options.micro_batches, options.workers):
            batch = digits.batch(*training, index, options.micro_batches, step)
            client.push(job, number, options.worker, index, digits.gradients(weights, *batch))
        client.push(job, number, options.worker, sequence=options.micro_batches, final=True)
        mean = client.pull(job, number)
        for name in weights:
            weights[name] -= 0.5 * mean[name]
    client.end_job(options.job)
print(f"worker {options.worker} of {options.workers}: {digits.summary(weights, *test)}")
