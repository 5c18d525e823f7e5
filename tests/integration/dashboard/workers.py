"""Worker processes that fit a linear model through the NumPy client, until they are killed."""

import itertools
import multiprocessing
import time

import numpy as np

import gradfold

WORLD_SIZE = 4


def train(address: str, name: str, rank: int, step_seconds: float) -> None:
    generator = np.random.default_rng(rank)
    weights = {"weight": np.ones(6), "bias": np.ones(1)}
    with gradfold.connect(address) as client:
        job = client.create_job(name, weights, WORLD_SIZE, reduction="mean")
        first_round = job.open_round
        if rank in client.describe(job).rounds[-1].final_workers:  # pushed before it was killed
            client.pull(job, first_round)
            first_round += 1
        for round_number in itertools.count(first_round):
            time.sleep(step_seconds)
            inputs = generator.normal(size=(16, 6))
            errors = inputs @ weights["weight"] + weights["bias"] + generator.normal(size=16)
            gradients = {"weight": errors @ inputs / 16, "bias": errors.mean(keepdims=True)}
            scalars = {"loss": np.square(errors).mean()}
            _, means = client.push_pull(job, round_number, rank, 0, gradients, scalars=scalars)
            for key, values in weights.items():
                values -= 0.01 * means[key]


class Workers:
    """Starts workers. The end of the `with` block kills them."""

    def __init__(self) -> None:
        self._processes: list[multiprocessing.Process] = []

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.kill()
            process.join()

    def start(
        self, address: str, job: str, rank: int, step_seconds: float = 0.1
    ) -> multiprocessing.Process:
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=train, args=(address, job, rank, step_seconds))
        process.start()
        self._processes.append(process)
        return process
