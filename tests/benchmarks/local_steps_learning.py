"""The trainings whose loss time_to_loss compares. Each returns pairs of a step and its test loss.

`times` multiplies the batch and divides the steps, so the data stays the same.
"""

import contextlib
import functools
import os
import runpy
import sys
import tempfile
from pathlib import Path

import server
import torch

REPLICAS, SCRATCH_ROWS, TEST_EVERY = 4, 16, 32

torch.set_num_threads(1)
torch.set_flush_denormal(True)


def train_lora(folder, steps, rate, seed, local_steps, times, has_curve):
    """One worker is enough, because the result does not depend on the workers."""
    import lora_script

    import gradfold.transformers

    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.redirect_stdout(sys.stderr))
        output = stack.enter_context(tempfile.TemporaryDirectory())
        test_every = (TEST_EVERY if has_curve else steps) // times
        trainer = lora_script.new_trainer(
            folder, output, rate, steps // times, seed, times, test_every
        )
        if local_steps > 1:
            running = stack.enter_context(server.Server("--state-dir", "off"))
            os.environ["GRADFOLD_SERVER"] = "{}:{}".format(*running.address)
            os.environ["GRADFOLD_ROUNDING"] = "fine"
            gradfold.transformers.make_elastic(trainer, "loss", local_steps=local_steps)
        trainer.train()
    tests = [line for line in trainer.state.log_history if "eval_loss" in line]
    return [(line["step"] * times, line["eval_loss"]) for line in tests]


@functools.cache
def small_transformer():
    """Returns the names of the benchmark rounding_loss, and its rows of text."""
    names = runpy.run_path(str(Path(__file__).with_name("rounding_loss")))
    return names, names["read_rows"]()


def mean_of(trees):
    if isinstance(trees[0], dict):
        return {key: mean_of([tree[key] for tree in trees]) for key in trees[0]}
    if isinstance(trees[0], list):
        return [mean_of(branches) for branches in zip(*trees)]
    return sum(trees) / len(trees)


def train_from_scratch(steps, rate, seed, local_steps, times, has_curve):
    """Uses no server and no rounding."""
    from gradfold.local_steps import LocalSteps

    names, rows = small_transformer()
    loss_of, test_rows = names["loss_of"], names["TEST_ROWS"]
    torch.manual_seed(seed)
    weights, updates = names["new_weights"](), steps // times
    order = torch.cat([test_rows + torch.randperm(len(rows) - test_rows) for _ in range(8)])
    batches = rows[order[: steps * SCRATCH_ROWS]].unflatten(0, (updates, -1))
    optimizer = torch.optim.Adam(weights, rate, betas=(0.9, 0.99))
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(10 * (step + 1) / updates, 1.05 - (step + 1) / updates)
    )
    local = LocalSteps(optimizer, scheduler)

    def compute_gradients(batch):
        loss_of(weights, batch).backward()
        torch.nn.utils.clip_grad_norm_(weights, 1)

    def run_replica(index, round_batches):
        with local.replica() as replica:
            for batch in round_batches:
                compute_gradients(batch.chunk(REPLICAS)[index])
                replica.step()
        return replica.result

    curve = []
    for number, round_batches in enumerate(batches.split(local_steps), 1):
        if local_steps > 1:
            results = [run_replica(index, round_batches) for index in range(REPLICAS)]
            local.update(mean_of(results), local_steps)
        else:
            compute_gradients(round_batches[0])
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        step = number * local_steps * times
        if step % (TEST_EVERY if has_curve else steps) == 0:
            with torch.no_grad():
                curve.append((step, loss_of(weights, rows[:test_rows]).item()))
    return curve
