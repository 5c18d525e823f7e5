#!/usr/bin/env python3
"""Copies the numbers that workers log, such as the loss, to TensorBoard or Weights & Biases.

Run it on the machine of the server. It runs until Ctrl+C:

    pip install tensorboard
    python3 curves.py digits-1 --tensorboard runs/digits-1

    pip install wandb
    python3 curves.py digits-1 --wandb my-project

In a notebook, all rounds so far are a table:

    import curves, pandas
    pandas.DataFrame(curves.rounds("digits-1"))
"""

import argparse
import json
import os
import time
import urllib.request


def means(workers):
    """Returns the mean of each number. Workers with a larger `weight` count more."""
    weights = [worker["scalars"].get("weight") for worker in workers]
    known = [weight for weight in weights if weight is not None]
    usual = sum(known) / len(known) if known else 1
    sums = {}
    for worker, weight in zip(workers, weights):
        weight = usual if weight is None else weight
        for name, value in worker["scalars"].items():
            if value is not None and name != "weight":  # None is NaN or infinity
                total, count = sums.get(name, (0, 0))
                sums[name] = total + value * weight, count + weight
    return {name: total / count for name, (total, count) in sums.items() if count > 0}


def rounds(job, server=None, follow=False):
    """Yields the time of each round, and the mean of each number that workers have logged.

    server: HOST:PORT; None takes the first of $GRADFOLD_SERVER, or else 127.0.0.1:7434
    follow: waits for further rounds, without end
    """
    server = server or os.environ.get("GRADFOLD_SERVER", "").split(",")[0] or "127.0.0.1:7434"
    last, more = 0, True
    while more or follow:
        if not more:
            time.sleep(1)
        url = f"http://{server}/v1/jobs/{job}/rounds?after={last}"
        with urllib.request.urlopen(url) as answer:
            history = json.load(answer)
        last, more = history["last"], history["more"]
        for entry in history["rounds"]:
            values = means(entry["workers"])
            if values:
                yield {"time": entry["time"], **values}


def to_tensorboard(found, folder):
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(folder, flush_secs=5) as writer:
        for step, numbers in enumerate(found):
            walltime = numbers.pop("time")
            for name, value in numbers.items():
                writer.add_scalar(name, value, step, walltime)


def to_wandb(found, project, job):
    import wandb

    with wandb.init(project=project, name=job) as run:
        for step, numbers in enumerate(found):
            run.log(numbers, step)


def main():
    options = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    options.add_argument("job")
    options.add_argument(
        "--server",
        metavar="HOST:PORT",
        help="default: $GRADFOLD_SERVER, or 127.0.0.1:7434. For a server that asks for tokens, "
        "give its --admin address",
    )
    options.add_argument("--once", action="store_true", help="end after the newest round")
    target = options.add_mutually_exclusive_group(required=True)
    target.add_argument("--tensorboard", metavar="DIR")
    target.add_argument("--wandb", metavar="PROJECT")
    chosen = options.parse_args()
    found = rounds(chosen.job, chosen.server, follow=not chosen.once)
    try:
        if chosen.tensorboard:
            to_tensorboard(found, chosen.tensorboard)
        else:
            to_wandb(found, chosen.wandb, chosen.job)
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
