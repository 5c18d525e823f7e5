"""One worker of tests/benchmarks/rivals: the same training with gradfold, torchft or DDP.

usage: rivals_worker.py gradfold|torchft|ddp FOLDER MACHINE MICROBATCH_SECONDS

The worker trains until it is killed. It appends a line for each step to FOLDER/steps.MACHINE.
"""

import contextlib
import hashlib
import json
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch

WORKERS = 3
MICROBATCHES = 12
CHECKPOINT_EVERY = 4  # steps between the checkpoints of the script under torchrun
SLOW_MACHINE, SLOW_FACTOR = 1, 3
WIDTH = 512


class Training:
    """A perceptron with 1.05 million parameters learns a fixed function, with AdamW."""

    def __init__(self, folder, machine, seconds):
        self.folder, self.machine, self._seconds = folder, machine, seconds
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(WIDTH, 2 * WIDTH), torch.nn.GELU(), torch.nn.Linear(2 * WIDTH, WIDTH)
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self._computed = 0

    def state_dict(self):
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state):
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])

    def wait_for_the_others(self):
        """Without this, the first worker of an elastic system would begin alone."""
        (self.folder / f"ready.{self.machine}").touch()
        while len(list(self.folder.glob("ready.*"))) < WORKERS:
            time.sleep(0.05)

    def loss(self, model, step, index):
        """The forward pass of a micro-batch. A sleep stands for the time of a GPU."""
        is_slow = self.machine == SLOW_MACHINE and (self.folder / "slow").exists()
        time.sleep(self._seconds * (SLOW_FACTOR if is_slow else 1))
        generator = torch.Generator().manual_seed(step * MICROBATCHES + index)
        inputs = torch.randn(8, WIDTH, generator=generator)
        self._computed += 1
        return (model(inputs) - inputs.roll(1, 1).sin()).square().mean()

    def report(self, step, is_used=True):
        """is_used: the gradients that this worker has computed are part of the step"""
        weights = torch.nn.utils.parameters_to_vector(self.model.parameters()).detach()
        report = {
            "step": step,
            "ended_at": time.monotonic(),
            "computed": self._computed if is_used else 0,
            "weights_hash": hashlib.sha256(weights.numpy()).hexdigest(),
            "some_weights": weights[::4099].tolist(),
        }
        self._computed = 0
        with open(self.folder / f"steps.{self.machine}", "a", encoding="ascii") as file:
            print(json.dumps(report), file=file)


def train_with_gradfold(training):
    """As in docs/elastic.md."""
    import gradfold

    # All machines have the same file system, so a worker could find a server's Unix socket.
    client = gradfold.connect(connect_timeout=float("inf"), shared_memory=False)
    weights = list(training.model.parameters())
    state = {"model": training.model, "optimizer": training.optimizer}
    training.wait_for_the_others()
    loop = gradfold.ElasticLoop(client, "job", state, weights, MICROBATCHES)
    for step in loop.steps(10**6):
        for index in loop.microbatches():
            loss = training.loss(training.model, step, index)
            loop.push(index, torch.autograd.grad(loss, weights), loss)
        for weight, mean in zip(weights, loop.mean()):
            weight.grad = mean
        training.optimizer.step()
        training.report(step, is_used=not loop.is_replay)


def train_with_torchft(training):
    """With the settings of torchft's example for DDP. Each replica has a fixed part of the data.

    The manager's own all-reduce stands for torchft's wrapper, with which no replica would survive:
    in torchft 0.2, its hook raises an AssertionError after a failed all-reduce.
    """
    import torchft
    from torchft.checkpointing.pg_transport import PGTransport

    group = torchft.ProcessGroupGloo(timeout=timedelta(seconds=5))
    manager = torchft.Manager(
        group,
        training.load_state_dict,
        training.state_dict,
        min_replica_size=1,
        replica_id=f"replica{training.machine}",
        timeout=timedelta(seconds=30),
        checkpoint_transport=PGTransport(group, timeout=timedelta(seconds=10), device="cpu"),
    )
    weights = list(training.model.parameters())
    optimizer = torchft.Optimizer(manager, training.optimizer)
    share = range(training.machine, MICROBATCHES, WORKERS)
    training.wait_for_the_others()
    while True:
        step = manager.current_step()
        optimizer.zero_grad()
        for index in share:
            (training.loss(training.model, step, index) / len(share)).backward()
        bucket = torch.nn.utils.parameters_to_vector(weight.grad for weight in weights)
        manager.allreduce(bucket).wait()
        torch.nn.utils.vector_to_parameters(bucket, [weight.grad for weight in weights])
        optimizer.step()
        if manager.current_step() > step:  # otherwise the step has failed, and is made again
            training.report(manager.current_step() - 1, is_used=manager.is_participating())


def train_with_ddp(training):
    """As in torchrun's tutorial on fault tolerance, with a checkpoint on a disk that all share.

    The ranks of each attempt divide all micro-batches, so a step keeps its data.
    """
    torch.distributed.init_process_group("gloo")
    rank, ranks = torch.distributed.get_rank(), torch.distributed.get_world_size()
    path, step = training.folder / "checkpoint.pt", 0
    if path.exists():
        checkpoint = torch.load(path)
        training.load_state_dict(checkpoint)
        step = checkpoint["step"]
    ddp = torch.nn.parallel.DistributedDataParallel(training.model)
    share = range(rank, MICROBATCHES, ranks)
    while True:
        training.optimizer.zero_grad()
        for index in share:
            with contextlib.nullcontext() if index == share[-1] else ddp.no_sync():
                (training.loss(ddp, step, index) / len(share)).backward()
        training.optimizer.step()
        training.report(step)
        step += 1
        if rank == 0 and step % CHECKPOINT_EVERY == 0:
            torch.save(training.state_dict() | {"step": step}, path.with_suffix(".new"))
            os.replace(path.with_suffix(".new"), path)


if __name__ == "__main__":
    system, folder, machine, seconds = sys.argv[1:]
    train = {"gradfold": train_with_gradfold, "torchft": train_with_torchft, "ddp": train_with_ddp}
    train[system](Training(Path(folder), int(machine), float(seconds)))
