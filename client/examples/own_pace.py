#!/usr/bin/env python3
"""Local SGD on the parameter server: each machine trains at its own pace.

    gradfoldd &
    client/examples/own_pace.py --worker 0 --workers 2 &
    client/examples/own_pace.py --worker 1 --workers 2 --step-seconds 0.04

A worker trains alone for a fixed time, and pushes the change of its weights. A worker with more
steps has more weight in the mean. A round closes without a straggler, whose push is added to a
later round. So workers may start late or die. All that finish have the same weights.

A late worker replays all rounds, so the server retains them. A large model needs checkpoints.
"""

import time

import digits

import gradfold

SYNC_SECONDS = 0.1

parser = digits.argument_parser(__doc__, job="own-pace")
parser.add_argument("--rounds", type=int, default=20)
parser.add_argument("--step-seconds", type=float, default=0.005, help="emulates a slow machine")
options = parser.parse_args()
training, test = digits.load()


def train_alone(weights: digits.Weights, first_step: int) -> tuple[digits.Weights, int]:
    """Returns the change of the weights after SYNC_SECONDS, and the number of steps."""
    local = {name: array.copy() for name, array in weights.items()}
    deadline = time.monotonic() + SYNC_SECONDS
    steps = 0
    while steps == 0 or time.monotonic() < deadline:
        batch = digits.batch(*training, options.worker, options.workers, first_step + steps)
        for name, gradient in digits.gradients(local, *batch).items():
            local[name] -= 0.5 * gradient
        time.sleep(options.step_seconds)
        steps += 1
    return {name: local[name] - weights[name] for name in weights}, steps


weights = digits.initial_weights()
total_steps = 0
with gradfold.connect(options.server) as client:
    job = client.create_job(
        options.job,
        weights,
        options.workers,
        reduction="mean",
        quorum=1,  # the first push of a round starts the grace period
        grace=SYNC_SECONDS,
        retain_rounds=options.rounds + options.workers,  # each worker may push once after the end
    )
    if job.open_round >= options.rounds:
        digits.exit_as_finished(options.job)
    newest_round = job.open_round - 1
    for round_number in range(options.rounds):
        if round_number > newest_round:  # otherwise this worker must catch up first
            change, steps = train_alone(weights, total_steps)
            total_steps += steps
            # The round None is whichever round is open. The sequence None is a new number.
            push = client.push(job, None, options.worker, None, change, final=True, weight=steps)
            newest_round = push.round
        mean = client.pull(job, round_number)
        for name in weights:
            weights[name] += mean[name]
    client.end_job(options.job)
print(f"worker {options.worker}: {total_steps} steps, {digits.summary(weights, *test)}")
