"""A program with an elastic loop of its own, whose micro-batches only sleep, and its oracle.

    sleeping_loop.py STEPS ELEMENTS SECONDS HURRY_FILE [MICROBATCHES GATE_FILE]

Each micro-batch sleeps for SECONDS, unless HURRY_FILE exists. The program prints `step N TIME`
after each step that is no replay, and `result HASH TIME` at the end. TIME is time.monotonic().

With GATE_FILE, it prints `ready TIME` after its imports, and waits for that file. Its state then
also has two moments, as with Adam, and it has no oracle.
"""

import hashlib
import os
import sys
import time

import numpy as np

JOB = "fit"
MICROBATCHES = 16
_OFFSETS = 9973


def _noise(elements):
    """Normally distributed multiples of 2^-30, so that a sum in float64 is exact."""
    values = np.random.default_rng(0).standard_normal(elements + _OFFSETS)
    return (np.round(values * 2**30) / 2**30).astype(np.float32)


def _gradient(noise, weights, step, index):
    """Depends on the weights, so a worker with a wrong state spoils the result of all."""
    offset = (int(weights.view(np.uint32)[0]) + step * MICROBATCHES + index) % _OFFSETS
    return noise[offset : offset + len(weights)]


def _hash(weights):
    return hashlib.sha256(weights).hexdigest()[:16]


def oracle(steps, elements):
    """Returns the hash of the result, without gradfold."""
    noise, weights = _noise(elements), np.zeros(elements, np.float32)
    for step in range(steps):
        gradients = [_gradient(noise, weights, step, index) for index in range(MICROBATCHES)]
        weights += np.sum(gradients, axis=0, dtype=np.float64).astype(np.float32)
    return _hash(weights)


def _report(text):
    """One write, because the command prints to the same terminal."""
    os.write(sys.stdout.fileno(), f"{text} {time.monotonic():.3f}\n".encode())


def _train(steps, elements, seconds, hurry_file, microbatches=MICROBATCHES, gate_file=None):
    import gradfold  # the tests import this file before they have chosen the C library

    noise, weights = _noise(elements), np.zeros(elements, np.float32)
    state = {"weights": weights}
    if gate_file:
        state["moments"] = np.zeros((2, elements), np.float32)
        _report("ready")
        while not os.path.exists(gate_file):
            time.sleep(0.05)
    job = os.environ.get("GRADFOLD_JOB", JOB)
    loop = gradfold.ElasticLoop(None, job, state, weights, int(microbatches), reduction="sum")
    for step in loop.steps(steps):
        for index in loop.microbatches():
            if not os.path.exists(hurry_file):
                time.sleep(seconds)
            loop.push(index, _gradient(noise, weights, step, index))
        weights += loop.mean()
        if gate_file:
            state["moments"] += [weights, weights * weights]
        if not loop.is_replay:
            _report(f"step {step}")
    _report(f"result {_hash(weights)}")


if __name__ == "__main__":
    _train(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), *sys.argv[4:])
