"""Each sum is the exact sum of one whole push for each key, and has each push that was reported as
accepted or as a duplicate.

1. stories.py draws jobs from a seed, with pushes on both sides of 1 MiB.
2. Workers in C and in Python push to a real server with a state directory. A proxy cuts their
   connections at random bytes, in both directions. Some workers use shared memory instead.
3. Workers are killed within a push. Their replacements push the same gradient under the same key,
   or another one, which may differ in one element only. Sometimes two are at work at once.
4. The server is killed with SIGKILL, and started again.
5. A worker pulls the sums, also through cuts. NumPy adds one push of each key, in all ways that the
   reports of the workers allow. One of these sums must be the server's.

GRADFOLD_TEST_SEED repeats the stories, but not their timing. GRADFOLD_TEST_JOBS sets their number.
"""

import collections
import concurrent.futures
import contextlib
import itertools
import os
import random
import socket
import threading
import time

import numpy as np
import pytest
from cutting_proxy import CuttingProxy
from harness import list_of
from server import SANITIZER_WORDS, SCALE, Server
from stories import WORKERS, JobStory
from worker_process import C_PROGRAM, WorkerPool

import gradfold

JOBS = int(os.environ.get("GRADFOLD_TEST_JOBS") or max(10, 60 / SCALE))
COUNTED = ("accepted", "duplicate")


def run_together(function, items):
    """Calls the function for each item in a thread of its own."""
    with concurrent.futures.ThreadPoolExecutor(len(items)) as threads:
        list(threads.map(function, items))


class Stage:
    """The server and the workers, which act out stories. `events` counts what has happened."""

    def __init__(self, server, workers, folder):
        self.events = collections.Counter()
        self._server, self._workers, self._folder = server, workers, folder
        self._server_lock, self._events_lock = threading.Lock(), threading.Lock()

    def connect(self):
        return gradfold.connect(list_of([self._server]), connect_timeout=60 * SCALE)

    def play_round(self, job, number):
        """Returns the sums, or None if the pull has failed."""
        round = job.rounds[number]

        def play_worker(worker):
            for key in round.keys:
                if key.worker == worker:
                    self._play_key(job, number, key)

        run_together(play_worker, range(WORKERS))
        path = self._folder / "sums"
        path.unlink(missing_ok=True)
        if all(is_settled(key) for key in round.keys):  # otherwise the round may never close
            with contextlib.ExitStack() as proxies:
                self._call(round.pull, [job.name, number, *job.elements, *[0] * 5, path], proxies)
        return np.fromfile(path, np.float32) if path.exists() else None

    def _play_key(self, job, number, key):
        def push(call):
            path = self._folder / f"gradient-{id(call)}"
            call.push.values.tofile(path)
            fields = key.any_round, key.worker, key.sequence, key.final, call.push.checksum
            self._call(call, [job.name, number, *job.elements, *map(int, fields), path], proxies)
            path.unlink()

        with contextlib.ExitStack() as proxies:  # connections linger until the key is settled
            for shift in key.shifts:
                run_together(push, shift)

    def _call(self, call, words, proxies):
        killing = threading.Lock()  # a cut can come late, when the worker has another command

        def kill(victim):
            if victim == "server":
                self._restart_server()
            with killing:
                if victim == "worker" and call.outcome is None:
                    worker.kill()

        def on_cut(cut):
            self._count(f"cuts {cut.direction}")
            kill(cut.victim)

        def on_begun():
            time.sleep(call.delay_seconds)
            kill(call.victim)

        with self._workers.borrow(call.language) as worker:
            proxy = CuttingProxy(self._dial, call.cuts, on_cut)
            proxies.callback(proxy.close)
            verb = "push" if call.push else "pull"
            outcome = worker.run([verb, proxy.address, int(call.shares), *words], on_begun)
            with killing:
                call.outcome = outcome
            proxy.await_ends()
        self._count(outcome.split()[0])

    def _dial(self):
        """Waits for a restart. Meanwhile, any other process may get the port of the old server."""
        with self._server_lock:
            return socket.create_connection(self._server.address)

    def _restart_server(self):
        with self._server_lock:
            self.check_server()
            self._server.kill()
            os.unlink(self._server.port_file)
            self._server.start()
        self._count("restarts")

    def server_log(self):
        return self._server.log()

    def check_server(self):
        log = self._server.log()
        assert self._server.process.poll() is None, log
        assert not any(word in log for word in SANITIZER_WORDS), log

    def _count(self, event):
        with self._events_lock:
            self.events[event] += 1


# -- The oracle ------------------------------------------------------------------------------------


def is_settled(key):
    """A job is "taken" only while two clients are connected. The proxy's machine answers the
    server's probes, so a connection that lingers counts."""
    lingers = any(cut.lingers for call in key.calls for cut in call.cuts)
    overlaps = lingers or any(len(shift) > 1 for shift in key.shifts)
    outcomes = [*COUNTED, "conflict", "killed"] + ["taken"] * overlaps
    return all(call.outcome in outcomes for call in key.calls)


def pushes_that_may_count(key):
    """Returns the pushes of a key that agree with all reports of its workers."""

    def agrees(push, call):
        if call.outcome == "killed":
            return True
        return (call.push is push) == (call.outcome in COUNTED)

    pushes = dict.fromkeys(call.push for call in key.calls)
    return [push for push in pushes if all(agrees(push, call) for call in key.calls)]


def fault_of(round, sums):
    """Returns what is wrong with a round, or None."""
    for key in round.keys:
        if not is_settled(key):
            return f"a push of key {key.sequence} has failed"
        if sum(call.outcome == "accepted" for call in key.calls) > 1:
            return f"key {key.sequence} was accepted twice"
        if not pushes_that_may_count(key):
            return f"no push of key {key.sequence} agrees with all reports"
    if round.pull.outcome != f"pulled {len(round.keys)} {len(round.keys)}":
        return f"the pull has not got {len(round.keys)} contributions for each node"
    fewest_wrong = len(sums)
    for pushes in itertools.product(*map(pushes_that_may_count, round.keys)):
        exact = sum(push.values.astype(np.float64) for push in pushes)
        fewest_wrong = min(fewest_wrong, np.count_nonzero(exact.astype(np.float32) != sums))
    if fewest_wrong > 0:
        return f"the sums differ from each allowed sum, in at least {fewest_wrong} elements"
    return None


def describe_call(call):
    what = f"push {call.push.name}, checksum {call.push.checksum}" if call.push else "pull"
    how = f"shared memory, victim {call.victim}" if call.shares else call.cuts
    return f"{what}, in {call.language}: {call.outcome}; {how}"


def describe_round(round):
    lines = []
    for key in round.keys:
        lines.append(
            f"key {key.sequence} of worker {key.worker}, final {key.final}, "
            f"any round {key.any_round}"
        )
        for number, shift in enumerate(key.shifts):
            lines += [f"  shift {number}: {describe_call(call)}" for call in shift]
    return "\n".join([*lines, describe_call(round.pull)])


# -- The test --------------------------------------------------------------------------------------


@pytest.fixture
def stage(tmp_path):
    if not os.path.exists(C_PROGRAM):
        pytest.skip("the worker in C needs a build with the tests, such as build/release")
    # Not die_with_the_tests(): the server would die with the thread that has restarted it.
    server = Server("--state-dir", str(tmp_path / "state"), unix=True)
    with server, contextlib.closing(WorkerPool()) as workers:
        yield Stage(server, workers, tmp_path)


@pytest.mark.slow
def test_each_sum_has_one_whole_push_of_each_key_and_all_that_were_accepted(stage):
    seed = int(os.environ.get("GRADFOLD_TEST_SEED") or random.SystemRandom().randrange(10**6))
    print(f"GRADFOLD_TEST_SEED={seed}")
    for job_number in range(JOBS):
        job = JobStory(seed, job_number)
        with stage.connect() as client:
            nodes = {f"node-{i}": np.zeros(n, np.float32) for i, n in enumerate(job.elements)}
            client.create_job(job.name, nodes, WORKERS)
        for number, round in enumerate(job.rounds):
            if fault := fault_of(round, stage.play_round(job, number)):
                pytest.fail(
                    f"seed {seed}, {job.name} with {4 * job.size} bytes, round {number}: {fault}\n"
                    f"{describe_round(round)}\n{stage.server_log()[-3000:]}",
                    pytrace=False,
                )
        stage.check_server()
        with stage.connect() as client:
            client.delete_job(job.name)
    print(f"result: {dict(sorted(stage.events.items()))}")
    for event in *COUNTED, "conflict", "killed", "cuts up", "cuts down":
        assert stage.events[event] > 0, f"seed {seed}: the stories had no '{event}'"
