# Tests own_pushes.c, goodbye.c, seats.c, reused_names.c.
"""Random histories of real worker processes: each pull gives the exact sum or an error.

A sound run has refused pushes, killed workers, workers that close and return, and killed servers.
None of its calls may be refused. Other runs use its job name meanwhile, after a kill or after its
end, and must never get a sum of two runs. Each gradient is a random integer, and the oracle adds
those that the run has meant.
"""

import contextlib
import multiprocessing
import os
import random
import re
import urllib.request

import numpy as np
import pytest
from harness import checked_server, restart
from server import SCALE, wait_until

import gradfold

LAYERS = "abc"
HISTORIES = max(60 // int(SCALE), 20)
SHORT = 0.05  # the timeout of a pull that must not get a sum


def serve(address, pipe):
    """Makes the calls that come through the pipe, and sends back each result or error."""
    client, kept = gradfold.connect(address, call_timeout=20 * SCALE), []
    while True:
        method, arguments, options = pipe.recv()
        try:
            result = getattr(client, method)(*arguments, **options)
        except gradfold.Error as error:
            pipe.send(type(error).__name__)
            continue
        kept.append(result)  # so the program never sees the error of an asynchronous push
        pipe.send([result[name].item() for name in LAYERS] if method == "pull" else "done")


class Process:
    def __init__(self, address):
        self.pipe, other = multiprocessing.Pipe()
        context = multiprocessing.get_context("fork")
        self.process = context.Process(target=serve, args=(address, other), daemon=True)
        self.process.start()
        other.close()

    def begin(self, method, *arguments, **options):
        self.pipe.send((method, arguments, options))

    def call(self, *arguments, **options):
        self.begin(*arguments, **options)
        return self.pipe.recv()

    def kill(self):
        self.process.kill()
        self.process.join()
        self.pipe.close()


class History:
    def __init__(self, server, seed, stack):
        self.server, self.stack, self.rng = server, stack, random.Random(seed)
        self.job, self.size = f"job-{seed}", self.rng.randint(2, 3)
        self.workers = [self.start() for _ in range(self.size)]
        like = {name: np.zeros((), np.int64) for name in LAYERS}
        for worker in self.workers:
            assert worker.call("create_job", self.job, like, self.size) == "done"

    def start(self):
        process = Process(self.server.address)
        self.stack.callback(process.kill)
        return process

    def chance(self, probability):
        return self.rng.random() < probability

    def draw(self):
        return [self.rng.randrange(2**40) for _ in LAYERS]

    def waiting_pulls(self):
        with urllib.request.urlopen(f"http://{self.server.admin_address}/metrics") as page:
            return int(re.search(r"(?m)^gradfoldd_pulls_waiting (\d+)", page.read().decode())[1])

    def push(self, process, round, worker, layer, value, method="push"):
        tensors, final = {LAYERS[layer]: np.array(value, np.int64)}, layer == len(LAYERS) - 1
        return process.call(method, self.job, round, worker, layer, tensors, final=final)

    def push_all(self, process, round, worker, gradient):
        """Returns the first error, or "done"."""
        for layer, value in enumerate(gradient):
            if (result := self.push(process, round, worker, layer, value)) != "done":
                return result
        return "done"

    def push_with_a_refusal(self, round, worker, gradient):
        """The first layer has a wrong shape. The final push must fail, whenever that is found."""
        process = self.workers[worker]
        assert self.push(process, round, worker, 0, [1, 2], "push_async") == "done"
        assert self.push(process, round, worker, 1, gradient[1], "push_async") == "done"
        assert self.push(process, round, worker, 2, gradient[2]) == "ShapeMismatch"
        assert isinstance(process.call("pull", self.job, round, timeout=SHORT), str)
        process.kill()
        self.workers[worker] = self.start()

    def push_gradient(self, round, worker, gradient):
        if self.chance(0.2):
            self.push_with_a_refusal(round, worker, gradient)
        for layer, value in enumerate(gradient):
            is_early = layer < len(LAYERS) - 1 and self.chance(0.5)
            method = "push_async" if is_early else "push"
            assert self.push(self.workers[worker], round, worker, layer, value, method) == "done"

    def kill_while_waiting(self, round, worker):
        self.workers[worker].begin("pull", self.job, round)
        wait_until(lambda: self.waiting_pulls() == 1, "the pull")
        self.workers[worker].kill()
        wait_until(lambda: self.waiting_pulls() == 0, "the end of the pull")
        self.workers[worker] = self.start()

    def restart_worker(self, round, worker, gradient):
        """As the guide says: push to the saved round again, and pull whatever the answer is."""
        process, is_equal = self.workers[worker], self.chance(0.5)
        again = gradient if is_equal else gradient[:-1] + self.draw()[:1]
        assert self.push_all(process, round, worker, again) == ("done" if is_equal else "Conflict")

    def meet_live_run(self, round, worker):
        other = self.start()
        assert self.push_all(other, round, worker, self.draw()) == "AlreadyExists"
        other.kill()

    def play_round(self, round):
        gradients = [self.draw() for _ in self.workers]
        order, killed, closed = self.rng.sample(range(self.size), self.size), [], []
        for worker in order:
            self.push_gradient(round, worker, gradients[worker])
            if self.chance(0.05):
                self.meet_live_run(round, worker)
            if worker != order[-1] and self.chance(0.3):
                self.kill_while_waiting(round, worker)
                killed.append(worker)
            elif self.chance(0.1):
                assert self.workers[worker].call("close") == "done"
                self.workers[worker] = self.start()
                closed.append(worker)
        if killed:  # the last worker could be of a new run, so it must not get the sum yet
            last = self.workers[order[-1]]
            assert last.call("pull", self.job, round, timeout=SHORT) == "DeadlineExceeded"
        if self.chance(0.15):
            restart(self.server)
        for worker in killed:
            self.restart_worker(round, worker, gradients[worker])
        for worker, process in enumerate(self.workers):
            needs_round = worker in closed or self.chance(0.5)  # a new client has pushed nothing
            process.begin("pull", self.job, round if needs_round else None)
        sums = [sum(column) for column in zip(*gradients)]
        assert [process.pipe.recv() for process in self.workers] == [sums] * self.size
        return gradients, sums

    def run_again(self, gradients, sums):
        """The finished run has made only round 0."""
        for worker, process in enumerate(self.workers):  # a restarted server learns who is who
            assert self.push_all(process, 0, worker, gradients[worker]) == "done"
            assert process.call("pull", self.job, 0) == sums
        for process in self.workers:
            assert process.call("close") == "done"
        changed = self.rng.choice([None, *range(self.size)])
        second = [self.start() for _ in self.workers]
        for worker in self.rng.sample(range(self.size), self.size):
            gradient, is_changed = list(gradients[worker]), worker == changed
            gradient[self.rng.randrange(len(LAYERS))] += is_changed
            result = self.push_all(second[worker], 0, worker, gradient)
            assert result == ("AlreadyExists" if is_changed else "done")
        for process in second:
            if changed is None:
                assert process.call("pull", self.job, 0) == sums
            else:
                result = process.call("pull", self.job, 0, timeout=SHORT)
                assert result in ("AlreadyExists", "DeadlineExceeded")
        assert self.start().call("pull", self.job, 0) == sums

    def play(self):
        outcomes = [self.play_round(round) for round in range(self.rng.randint(1, 3))]
        if len(outcomes) == 1:
            self.run_again(*outcomes[0])


@pytest.mark.parametrize("unix", ["off", "auto"])
@pytest.mark.slow
@pytest.mark.ci
def test_each_pull_gives_the_exact_sum_or_an_error(tmp_path, unix):
    chosen = os.environ.get("GRADFOLD_TEST_SEED")
    seeds = [int(chosen)] if chosen else range(unix == "off", HISTORIES, 2)
    options = {"unix": unix if unix == "off" else tmp_path / "socket"}
    with checked_server(state_dir=tmp_path / "state", **options) as server:
        for seed in seeds:
            try:
                with contextlib.ExitStack() as stack:
                    History(server, seed, stack).play()
            except AssertionError as failure:
                raise AssertionError(f"GRADFOLD_TEST_SEED={seed}") from failure
