"""Trains a small model in random histories: processes start, are killed and are slow.

usage: elastic_histories.py GRADFOLDD-ADDRESS FOLDER SEED HISTORIES

Prints a line for each history: its seed, its events, and the hash of the weights of each process
that finished. The first line is the hash of one process that trains without a server.
"""

import os
import random
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [os.path.join(HERE, "../../client/python")]

import torch  # noqa: E402
from processes import fork, kill, sha_of  # noqa: E402

import gradfold.torch  # noqa: E402

STEPS = 24
MICRO_BATCHES = 6
HISTORY_SECONDS = 60 * float(os.environ.get("GRADFOLD_TEST_SCALE", "1"))


def make():
    """Returns a model with features that are easily wrong: momentum, a schedule, dropout and
    clipping."""
    torch.set_num_threads(1)
    torch.manual_seed(1)
    model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Dropout(0.2),
                                torch.nn.Linear(16, 4))
    opt = torch.optim.Adam(model.parameters(), lr=0.01)
    return model, opt, torch.optim.lr_scheduler.OneCycleLR(opt, 0.05, total_steps=STEPS + 1)


def loss_of(model, step, j):
    data = torch.Generator().manual_seed(1000 * step + j)
    return (model(torch.randn(16, 8, generator=data)) - 1).square().mean()


def finish_step(model, opt, schedule):
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    opt.step()
    schedule.step()


def train(address, job, result, delay):
    model, inner, schedule = make()
    with gradfold.torch.ElasticOptimizer(inner, model, address, job=job, stateful=[schedule],
                                         micro_batches=MICRO_BATCHES, patience=0.3,
                                         state_every=4) as opt:
        for step in opt.steps(STEPS):
            for j in opt.mine():
                time.sleep(delay)
                loss_of(model, step, j).backward()
            finish_step(model, opt, schedule)
    with open(result, "w", encoding="ascii") as file:
        file.write(sha_of(model))


def train_alone(result):
    """Trains in one process, which computes the exact mean itself."""
    model, opt, schedule = make()
    first = gradfold.torch._generators.fingerprint([])
    for step in range(STEPS):
        totals = [torch.zeros_like(p, dtype=torch.float64) for p in model.parameters()]
        for j in range(MICRO_BATCHES):
            opt.zero_grad(set_to_none=True)
            torch.manual_seed((first + step * (MICRO_BATCHES + 1) + j) % 2**32)
            loss_of(model, step, j).backward()
            for total, p in zip(totals, model.parameters()):
                total += p.grad
        for total, p in zip(totals, model.parameters()):
            p.grad = (total / MICRO_BATCHES).float()
        finish_step(model, opt, schedule)
    with open(result, "w", encoding="ascii") as file:
        file.write(sha_of(model))


class History:
    """The processes of one training: 1 to 7 at first. Later some are killed and others are
    started."""

    def __init__(self, address, folder, seed, body):
        """body(address, job, result, delay) trains in a process of its own."""
        self.address, self.seed, self.rng, self.body = address, seed, random.Random(seed), body
        self.files = os.path.join(folder, str(seed))
        self.running, self.started, self.killed = {}, 0, 0

    def start(self):
        number, self.started = self.started, self.started + 1
        delay = self.rng.choice([0, 0.001, 0.001, 0.005])
        child = fork(lambda: self.body(self.address, f"history-{self.seed}",
                                       f"{self.files}.{number}", delay), f"{self.files}.log")
        self.running[child] = number

    def kill(self):
        child = self.rng.choice(list(self.running))
        del self.running[child]
        kill(child)
        self.killed += 1

    def reap(self):
        """Removes processes that have ended. A failed process ends the history."""
        for child in list(self.running):
            done, status = os.waitpid(child, os.WNOHANG)
            if done:
                number = self.running.pop(child)
                if status:
                    raise RuntimeError(f"process {number} failed")

    def play(self):
        """Returns the hashes of all processes that have finished."""
        end = time.monotonic() + HISTORY_SECONDS
        for _ in range(self.rng.randint(1, 7)):
            self.start()
        for _ in range(self.rng.randint(1, 6)):
            time.sleep(self.rng.uniform(0, 0.3))
            self.reap()
            if self.running and self.rng.random() < 0.5:
                self.kill()
            else:
                self.start()
        if not self.running:
            self.start()
        while self.running:
            self.reap()
            if time.monotonic() > end:
                raise RuntimeError(f"{len(self.running)} processes do not end")
            time.sleep(0.005)
        return self.hashes()

    def hashes(self):
        found = []
        for number in range(self.started):
            if os.path.exists(f"{self.files}.{number}"):
                with open(f"{self.files}.{number}", encoding="ascii") as file:
                    found.append(file.read())
        return found


def main():
    address, folder, seed, histories = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
    alone = os.path.join(folder, "alone")
    os.waitpid(fork(lambda: train_alone(alone), f"{alone}.log"), 0)
    with open(alone, encoding="ascii") as file:
        print(file.read(), flush=True)
    for number in range(seed, seed + histories):
        history = History(address, folder, number, train)
        try:
            hashes = history.play()
        except RuntimeError as error:
            for child in history.running:
                kill(child)
            with open(f"{history.files}.log", encoding="utf-8") as file:
                sys.exit(f"seed {number}: {error}\n{file.read()[-4000:]}")
        print(f"seed {number}: {history.started} started, {history.killed} killed:", *hashes,
              flush=True)


if __name__ == "__main__":
    main()
