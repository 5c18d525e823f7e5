"""The training of test_elastic_faults.py: a worker, and an oracle that needs no gradfold.

The state has an exact half, on which all workers agree. In the other half, a drifting worker rounds
in its own way, and its gradients have its signature.
"""

import dataclasses
import math
import os
import pickle
import signal
import sys
import time

import numpy as np
import rounding_oracle

# As in client/elastic/job/layout.c
BLOCK_ELEMENTS = 1024
SLICE_ELEMENTS_MIN = 4 * BLOCK_ELEMENTS


@dataclasses.dataclass(frozen=True)
class Plan:
    job: str
    steps: int
    microbatches: int
    checkpoint_every: int | None
    elements: int
    drifts: bool
    loses_disks: bool  # the state can then be lost, and a second run can begin
    cache_mib: int  # of means
    rounding: str


def new_state(plan, origin):
    """Each worker has other initial weights. `origin` tells with whose the run has begun."""
    exact = np.linspace(-1, origin % 997 / 997, plan.elements, dtype="f4")
    return {"exact": exact, "loose": np.ones(9, "f4"), "origin": origin}


def begin_step(state):
    """A weight decay before the micro-batches, which a checkpoint within a step would repeat."""
    state["exact"] *= np.float32(0.999)


def microbatch(plan, state, step, index):
    """Returns a gradient, a loss and a weight. Multiples of 2**-20 have an exact sum in float64."""
    wave = np.roll(state["exact"], 1 + step * plan.microbatches + index) * np.float32(37 + index)
    scale = np.float32(2**20)  # with an int of this size, NumPy 1 would return float64
    gradient = np.round((wave % 2 - 1) * scale) / scale
    return gradient, float(gradient[0]), (step + index) % 4


def update(state, step, mean, loss):
    moment = state.setdefault("moment", np.zeros_like(mean))
    moment[:] = np.float32(0.9) * moment + mean
    state["exact"] -= np.float32(0.01) * moment
    state["losses"] = state.get("losses", 0.0) + (loss or 0.0)
    if step % 16 == 5 and step < 64:  # the checkpoint grows
        state[f"copy {step}"] = state["exact"][: len(mean) // 4 + 1000].copy()


def oracle(plan, origin):
    state = new_state(plan, origin)
    for step in range(plan.steps):
        begin_step(state)
        pushes = [microbatch(plan, state, step, index) for index in range(plan.microbatches)]
        total = sum(weight for _, _, weight in pushes)
        mean = sum(gradient.astype("f8") * weight for gradient, _, weight in pushes) / total
        if plan.rounding != "off":
            rounded = sum(
                rounding_oracle.round_gradient(plan.rounding, gradient, weight, step, index, 0)
                for index, (gradient, _, weight) in enumerate(pushes)
            )
            mean = rounding_oracle.round_mean(plan.rounding, (rounded / total).astype("f4"))
        loss = sum(loss * weight for _, loss, weight in pushes) / total
        update(state, step, mean.astype("f4"), loss)
    return state


def is_spliced(signature):
    """True if the mean of the signatures changes within a slice.

    Several workers may have pushed the chunks of a partial sum, so it may change between slices.
    """
    begins = np.flatnonzero(np.diff(signature)) + 1
    lengths = np.diff(begins, prepend=0)
    return bool(np.any(lengths % BLOCK_ELEMENTS) or np.any(lengths < SLICE_ELEMENTS_MIN))


def work(plan, address, token, seconds, is_local, io_threads, is_tight, finished, folder):
    """Trains, and writes the final state to the folder.

    Args:
        seconds: The time for a micro-batch.
        is_local: The worker shares memory with the servers, and so passes by its proxies.
        is_tight: The worker has too little memory, and so keeps one sum.
        finished: Shared by all workers: grows with each update.
    """
    import gradfold

    with open(folder / f"{os.getpid()}.log", "w", encoding="utf-8") as log:
        os.dup2(log.fileno(), sys.stderr.fileno())
    os.environ["GRADFOLD_MEAN_CACHE_MIB"] = str(plan.cache_mib)
    os.environ["GRADFOLD_IO_THREADS"] = str(io_threads)
    os.environ["GRADFOLD_HOST_MEMORY"] = "1KiB" if is_tight else ""
    client = gradfold.connect(
        address, token=token, connect_timeout=math.inf, shared_memory=is_local
    )
    state = new_state(plan, os.getpid())
    like = {"exact": state["exact"][None], "signature": np.zeros(plan.elements, "f4")}
    signature = like["signature"] + (os.getpid() % 1000 if plan.drifts else 0)
    loop = gradfold.ElasticLoop(
        client,
        plan.job,
        state,
        like,
        plan.microbatches,
        checkpoint_every=plan.checkpoint_every,
        rounding=plan.rounding,
    )
    if plan.drifts:  # on equal hardware, the signature would be refused as a fault
        loop._adapter.kernel_options = os.getpid()
    signal.signal(signal.SIGTERM, lambda *_: loop.leave())
    last_steps = {}
    for step in loop.steps(plan.steps):
        assert step >= last_steps.get(state["origin"], 0), f"sent back to step {step}"
        last_steps[state["origin"]] = step
        begin_step(state)
        for index in loop.microbatches():
            time.sleep(seconds)
            gradient, loss, weight = microbatch(plan, state, step, index)
            loop.push(index, {"exact": gradient[None], "signature": signature}, loss, weight)
        mean = loop.mean()
        assert not is_spliced(mean["signature"]), f"step {step} has a spliced push"
        update(state, step, mean["exact"][0], loop.loss())
        state["loose"] += 1 + signature[0] * np.float32(1e-6)
        finished.value += 1
        if not mean["exact"].any():  # only the zeros of a lost step look like that
            loop.finish()
    if loop.has_left:
        os.kill(os.getpid(), signal.SIGKILL)
    (folder / f"{os.getpid()}.new").write_bytes(pickle.dumps(state))
    os.rename(folder / f"{os.getpid()}.new", folder / f"{os.getpid()}.state")
