"""Runs a Trainer's script with sleeps that stand for a GPU and for a larger model.

    python sleeping_gpu.py GATE BATCH_SECONDS PUSH_SECONDS MEAN_SECONDS SCRIPT [ARGUMENT...]

A batch ends at a deadline, so its real computation and the local optimizer steps are within its
time. The sleeps after each push and each mean are added to gradfold's real work. The training waits
for the file GATE, so that the imports are not measured: one GPU needs them, too.

Prints "step NUMBER TIME" at the end of each step of the script, and "state NUMBER" if the loop
reads the state, as for a checkpoint.
"""

import os
import runpy
import sys
import time

import torch
import transformers

import gradfold


class SleepingGpu(transformers.TrainerCallback):
    def __init__(self, gate, batch_seconds, push_seconds, mean_seconds):
        self._gate, self._batch_seconds = gate, batch_seconds
        self._push_seconds, self._mean_seconds = push_seconds, mean_seconds
        self._deadline = None  # of the last batch; None: the GPU has been idle since then
        self._step = 0

    def train(self, original, trainer):
        trainer.add_callback(self)
        print("ready", flush=True)
        while not os.path.exists(self._gate):
            time.sleep(0.02)
        return original(trainer)

    def training_step(self, original, *args, **kwargs):
        self._deadline = (self._deadline or time.monotonic()) + self._batch_seconds
        loss = original(*args, **kwargs)
        time.sleep(max(0, self._deadline - time.monotonic()))
        return loss

    def microbatches(self, original, loop):
        for index in original(loop):
            self._deadline = None
            yield index

    def push(self, original, *args, **kwargs):
        time.sleep(self._push_seconds)
        original(*args, **kwargs)

    def mean(self, original, loop):
        mean = original(loop)
        time.sleep(self._mean_seconds)
        return mean

    def state_dict(self, original, optimizer):
        print(f"state {self._step}", flush=True)
        return original(optimizer)

    def on_step_end(self, args, state, control, **kwargs):
        self._step = state.global_step
        print(f"step {self._step} {time.monotonic():.3f}", flush=True)


def wrap(owner, wrapper):
    """Replaces the method that has the wrapper's name."""
    original = getattr(owner, wrapper.__name__)
    setattr(owner, wrapper.__name__, lambda *args, **kwargs: wrapper(original, *args, **kwargs))


def main():
    gpu = SleepingGpu(sys.argv[1], *map(float, sys.argv[2:5]))
    for method in gpu.train, gpu.training_step:
        wrap(transformers.Trainer, method)
    for method in gpu.microbatches, gpu.push, gpu.mean:
        wrap(gradfold.ElasticLoop, method)
    wrap(torch.optim.Optimizer, gpu.state_dict)
    del sys.argv[:5]
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    main()
