"""Runs a script in several workers that begin their steps together, each in a forked process."""

import functools
import os
import signal
import sys
import traceback
from pathlib import Path

import forkserver
import torch
import transformers
from server import SCALE, wait_until

import gradfold.transformers


class Me:
    """What a script knows of its process. All workers of a run have one working directory.

    Attributes:
        number: Of this worker, from 0.
        job: None for the plain script.
    """

    def __init__(self, number, workers, job):
        self.number, self.workers, self.job = number, workers, job

    def count(self, kind):
        """Notes one piece of work, and returns how many this worker has done."""
        with open(f"{kind}.{self.number}", "ab") as file:
            file.write(b".")
            return file.tell()

    def await_file(self, name):
        wait_until(Path(name).exists, f"the file '{name}'", 60 * SCALE)

    def meet(self, place):
        """Waits until all workers have come to that place."""
        Path(f"{place}.{self.number}").touch()
        for number in range(self.workers):
            self.await_file(f"{place}.{number}")

    def train(self, trainer):
        """Returns the weights, and the log without its times."""
        trainer.add_callback(_BeginTogether(self))
        if self.job:
            gradfold.transformers.make_elastic(trainer, self.job)
        trainer.train()
        is_time = ("runtime", "second", "time")
        log = [
            {key: value for key, value in line.items() if not key.endswith(is_time)}
            for line in trainer.state.log_history
        ]
        weights = [weight.detach().flatten() for weight in trainer.model.parameters()]
        return {"weights": torch.cat(weights).tolist(), "log": log}


class _BeginTogether(transformers.TrainerCallback):
    """Every worker then knows from its first step on that it is not alone."""

    def __init__(self, me):
        self.on_epoch_begin = lambda *_, **__: me.meet("joined")


def _work(script, folder, address, me, options):
    os.chdir(folder)
    os.environ["GRADFOLD_SERVER"] = address
    torch.set_num_threads(1)
    torch.multiprocessing.set_start_method("fork", force=True)  # for the loader, as in a script
    with open(f"log.{me.number}", "w", encoding="utf-8") as log:
        os.dup2(log.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    try:
        torch.save(script(me, **options), f"result.{me.number}")
    except Exception:
        traceback.print_exc()
        sys.exit(1)


class Team:
    """Runs script(me, **options) in that many workers, or with 0 as a plain script."""

    def __init__(self, folder, address, job, script, workers, **options):
        self.folder = folder / f"{job}-{workers}"
        self.folder.mkdir()
        self.job = f"{job}-{workers}" if workers else None
        count = max(workers, 1)
        self.processes = [
            forkserver.fork(
                _work, script, self.folder, address, Me(number, count, self.job), options
            )
            for number in range(count)
        ]

    def count(self, kind, number):
        path = self.folder / f"{kind}.{number}"
        return path.stat().st_size if path.exists() else 0

    def log(self, number):
        return (self.folder / f"log.{number}").read_text(errors="replace")

    def result(self, killed=()):
        """Returns what all workers have returned."""
        expected = [-signal.SIGKILL * (number in killed) for number in range(len(self.processes))]

        def has_ended():
            statuses = [process.exitcode for process in self.processes]
            for number, status in enumerate(statuses):
                assert status in (None, expected[number]), self.log(number)
            return statuses == expected

        try:
            wait_until(has_ended, "the end of the workers", 120 * SCALE)
        finally:
            for process in self.processes:
                process.kill()
        files = [self.folder / f"result.{number}" for number, own in enumerate(expected) if not own]
        results = [torch.load(file, weights_only=False) for file in files]
        assert all(result == results[0] for result in results)
        return results[0]


def teams_of(folder, address, job):
    """Returns a function that takes the further arguments of Team."""
    return functools.partial(Team, folder, address, job)


def assert_near(result, plain, rounding=1e-4):
    """Compares a result of `Me.train()` with that of the plain script."""
    torch.testing.assert_close(result, plain, rtol=rounding, atol=rounding)
