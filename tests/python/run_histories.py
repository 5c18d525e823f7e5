"""Trains with DistributedOptimizer in random histories: workers and the server are killed.

usage: run_histories.py FOLDER SEED HISTORIES

Prints a line for each history: its seed, its events, and the hash of the weights of each worker.
The first line is the hash of a training without events.
"""

import contextlib
import os
import random
import signal
import sys
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path[:0] = [os.path.join(HERE, "../../client/python"), os.path.join(HERE, "../integration")]

from conftest import die_with_the_tests  # noqa: E402
from server import SCALE, Server  # noqa: E402
from workers import Workers  # noqa: E402

WORKERS = 3
STEPS = 40


class History:
    """A training of three workers. Killed workers are started again."""

    def __init__(self, workers, job, rng):
        self.workers, self.job, self.rng = workers, job, rng
        self.server = Server(preexec=die_with_the_tests).start()
        self.address = "{}:{}".format(*self.server.address)
        self.running = [self.start(rank) for rank in range(WORKERS)]

    def start(self, rank):
        return self.workers.start(self.address, self.job, rank, WORKERS, steps=STEPS,
                                  delay=self.rng.choice([0, 0.01, 0.03]))

    def send(self, rank, number):
        """Sends a signal to a worker that has not ended."""
        if self.running[rank].status() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.running[rank].pid, number)

    def accident(self):
        """Kills the server or a worker. Returns what was killed."""
        kills_server, rank = self.rng.random() < 0.25, self.rng.randrange(WORKERS)
        self.send(rank, signal.SIGSTOP)  # no worker can end between this check and the accident
        if any(f"step {STEPS - 2}\n" in worker.log() for worker in self.running):
            self.send(rank, signal.SIGCONT)
            return "none"  # some workers could end, and nobody would have a state for the others
        if kills_server:
            self.server.kill()
            self.send(rank, signal.SIGCONT)
            self.server.folder.cleanup()
            time.sleep(self.rng.uniform(0, 0.2))
            self.server = Server(listen=(self.address,), preexec=die_with_the_tests).start()
            return "server"
        self.running[rank].kill()
        time.sleep(self.rng.choice([0, 0, self.rng.uniform(0, 2)]))
        self.running[rank] = self.start(rank)
        return str(rank)

    def play(self, accidents):
        said = []
        for _ in range(accidents):
            time.sleep(self.rng.choice([0, self.rng.uniform(0, 1), self.rng.uniform(0, 3)]))
            said.append(self.accident())
        return said, [worker.weights() for worker in self.running]

    def end(self):
        for worker in self.running:
            if worker.status() is None:
                worker.kill()
        self.server.kill()
        self.server.folder.cleanup()


def main():
    folder, seed, histories = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    with Workers(folder) as workers:
        for number in range(seed - 1, seed + histories):
            history = History(workers, f"history-{number}", random.Random(number))
            try:
                accidents, hashes = history.play(0 if number < seed else 4)
            except AssertionError as error:
                logs = "\n".join(f"-- {worker.log()[-1500:]}" for worker in history.running)
                sys.exit(f"seed {number}: {error}\n{logs}")
            finally:
                history.end()
            print(hashes[0] if number < seed else
                  f"seed {number}: {' '.join(accidents)} killed: {' '.join(hashes)}", flush=True)


if __name__ == "__main__":
    main()
