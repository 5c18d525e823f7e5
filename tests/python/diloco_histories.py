"""Trains a small model with DiLoCo in random histories of processes: they start, die and are slow.

usage: diloco_histories.py GRADFOLDD-ADDRESS FOLDER SEED HISTORIES

Each process writes down the common weights of every round that it sees. All processes must have the
same bits after the same round. Prints a line for each history.
"""

import hashlib
import os
import random
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [os.path.join(HERE, "../../client/python")]

import torch  # noqa: E402
from elastic_histories import History  # noqa: E402
from processes import kill, sha_of  # noqa: E402

import gradfold.torch  # noqa: E402

ROUNDS = 12


def common_weights(outer):
    """The round, and a hash of the common weights."""
    weights = b"".join(weight.numpy().tobytes() for weight in outer.weights.values())
    return f"{outer.round} {hashlib.sha256(weights).hexdigest()[:16]}"


def train(address, job, result, delay):
    torch.set_num_threads(1)
    torch.manual_seed(os.getpid())  # the weights of the first process count
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 4))
    inner = torch.optim.Adam(model.parameters(), lr=0.01)
    wire = random.Random(job).choice(("f32", "bf16", "int8", "int4"))
    with open(result, "w", encoding="ascii", buffering=1) as file, \
            gradfold.torch.DiLoCo(inner, model, address, job=job, rounds=ROUNDS, sync_every=8,
                                  grace=0.2, wire=wire, state_every=3) as outer:
        print(common_weights(outer), file=file)
        while not outer.done:
            time.sleep(0.001 + delay)
            (model(torch.randn(16, 8)) - 1).square().mean().backward()
            inner.step()
            inner.zero_grad()
            print(common_weights(outer), file=file)
        print("end", sha_of(model), file=file)


def main():
    address, folder, seed, histories = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    for number in range(seed, seed + histories):
        history = History(address, folder, number, train)
        try:
            files = history.play()
        except RuntimeError as error:
            for child in history.running:
                kill(child)
            with open(f"{history.files}.log", encoding="utf-8") as file:
                sys.exit(f"seed {number}: {error}\n{file.read()[-4000:]}")
        seen = {tuple(line.split()) for text in files for line in text.splitlines()
                if line.count(" ") == 1}
        rounds = {number for number, _ in seen}
        if len(seen) != len(rounds):
            sys.exit(f"seed {number}: the weights differ after one round: {sorted(seen)}")
        print(f"seed {number}: {history.started} started, {history.killed} killed: {len(rounds)} "
              "states, each the same everywhere", flush=True)


if __name__ == "__main__":
    main()
