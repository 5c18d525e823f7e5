"""Whatever happens to the workers and the server, all workers end with the oracle's bits.

Real processes train over TLS, each through a proxy. Workers are killed, also between two chunks of
a share. They are frozen and added, connections are cut at random bytes, and the server is killed,
alone or with all workers. No worker may fail, find a finished step open again, or see a slice that
is spliced from two pushes. One series also loses the server's disk, or gets an old backup.

GRADFOLD_TEST_SEED repeats the plans, but not their timing. GRADFOLD_TEST_FAULTS sets their number.
"""

import collections
import contextlib
import multiprocessing
import os
import pickle
import random
import re
import shutil
import signal
import ssl
import subprocess
import time

import elastic_training
import numpy as np
import pytest
import wire
from elastic_training import Plan
from forkserver import ForkServer
from harness import BUILD, Restartable
from proxy import Proxy
from server import SCALE

FAULTS = int(os.environ.get("GRADFOLD_TEST_FAULTS") or 60)
WORKERS_MAX = 6
KINDS = ["kill"] * 3 + ["join"] * 4 + ["freeze"] * 2 + ["cut"] * 3 + ["server", "all"]
KINDS += ["kill in a push"] * 3 + ["join"] * 2
DISK_KINDS = ["empty disk", "old backup", "backup"] * 2
ROUTINE = re.compile("waiting for the server|has lost job|has another training|cannot catch up")
CHUNK_BYTES_MIN = 32 << 10  # as in client/loop/layout.c
FORKS = ForkServer(["numpy", "gradfold"], {"OPENBLAS_NUM_THREADS": "1"})


class Training:
    """One job, with its workers."""

    def __init__(self, plan, draw, server, folder):
        self._plan, self._draw, self._server, self._folder = plan, draw, server, folder
        self._finished = multiprocessing.get_context("forkserver").RawValue("q", 0)
        self._workers = []
        self._proxies = {}  # by worker
        self._thaw_at = {}
        self.incomplete_shares = 0  # that the server had at a kill in a push

    def join(self):
        seconds = self._draw.choice([0, 0.002, 0.002, 0.03])
        proxy = Proxy(self._server.address)
        arguments = self._plan, proxy.address, self._server.token, seconds, self._finished
        worker = FORKS.fork(elastic_training.work, *arguments, self._folder)
        self._workers.append(worker)
        self._proxies[worker] = proxy

    def _kill(self, worker):
        worker.kill()
        worker.join()
        self._workers.remove(worker)
        self._proxies.pop(worker).close()
        self._thaw_at.pop(worker, None)
        assert worker.exitcode in (0, -signal.SIGKILL), self._log_of(worker)
        self._check_warnings(worker)

    def _check_warnings(self, worker):
        log = self._folder / f"{worker.pid}.log"
        lines = log.read_text().splitlines() if log.exists() and not self._plan.drifts else []
        assert not [line for line in lines if "warning" in line and not ROUTINE.search(line)]

    def _change_disk(self, kind):
        state, backup = self._server.state, self._folder / "backup"
        source, target = (state, backup) if kind == "backup" else (backup, state)
        shutil.rmtree(target, ignore_errors=True)
        if kind != "empty disk" and source.exists():
            shutil.copytree(source, target)

    def _kill_in_push(self):
        """Kills the first worker that sends more than a chunk. The rest of its push is lost."""
        n_bytes = CHUNK_BYTES_MIN + self._draw.randrange(8 * self._plan.elements)
        for proxy in self._proxies.values():
            proxy.stall_after(n_bytes)
        victim, end = None, time.monotonic() + 1
        while victim is None and time.monotonic() < end:
            time.sleep(0.002)
            stalled = (worker for worker, proxy in self._proxies.items() if proxy.is_stalled())
            victim = next(stalled, None)
        for worker, proxy in self._proxies.items():
            if worker is not victim:
                proxy.release()
        if victim is not None:
            self.incomplete_shares += self._has_incomplete_share()
            self._kill(victim)

    def _has_incomplete_share(self):
        """True if the open step has some chunks of a share, but not all. The share may also be
        one that a healthy worker is sending."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        with contextlib.closing(self._server.connect()) as connection:
            connection.sock = tls.wrap_socket(connection.sock)
            connection.call("hello", protocol=1, token=self._server.token)
            reply = connection.call("describe_job", job=self._plan.job)
        if reply.code == wire.NOT_FOUND:  # the first checkpoint comes before the first step
            return False
        job = reply.result.job
        if not job.spec.chunks:  # the job is being put back
            return False
        return job.rounds[-1].pushes % len(job.spec.chunks) != 0

    def _log_of(self, worker):
        return (self._folder / f"{worker.pid}.log").read_text()

    def _signal(self, worker, number):
        if worker.is_alive():
            with contextlib.suppress(ProcessLookupError):
                os.kill(worker.pid, number)

    def _thaw(self, now):
        for worker in [worker for worker, at in self._thaw_at.items() if at <= now]:
            del self._thaw_at[worker]
            self._signal(worker, signal.SIGCONT)

    def disturb(self, kind):
        victim = self._draw.choice(self._workers)
        self._thaw(time.monotonic())
        if kind == "freeze":
            self._signal(victim, signal.SIGSTOP)
            self._thaw_at[victim] = time.monotonic() + self._draw.uniform(0, 2)
        elif kind == "cut":
            self._proxies[victim].cut_after(self._draw.randrange(8 * self._plan.elements))
        elif kind == "kill in a push":
            self._kill_in_push()
        elif kind == "kill" or (kind == "join" and len(self._workers) == WORKERS_MAX):
            self._kill(victim)
        elif kind == "all":
            self.kill_all()
        if kind in ("server", "all"):
            self._server.restart()
        elif kind in DISK_KINDS:
            self._server.restart(meanwhile=lambda: self._change_disk(kind))
        if kind == "join" or not self._workers:
            self.join()

    def let_run(self):
        """Often waits for a step. Otherwise, on a busy machine, all faults would hit the start."""
        finished, end = self._finished.value, time.monotonic() + self._draw.choice([0, 0, 1])
        while self._finished.value == finished and time.monotonic() < end:
            time.sleep(0.005)
        time.sleep(self._draw.uniform(0, 0.1))

    def has_ended(self):
        return any(worker.exitcode is not None for worker in self._workers)

    def results(self):
        """Waits for all workers, also for one that comes after the end."""
        self._thaw(float("inf"))
        self.join()
        for worker in self._workers:
            worker.join(120 * SCALE)
            assert worker.exitcode == 0, self._log_of(worker)
        return [pickle.loads(path.read_bytes()) for path in self._folder.glob("*.state")]

    def kill_all(self):
        for worker in list(self._workers):
            self._kill(worker)


def bits(state):
    return {key: np.asarray(value).tobytes() for key, value in state.items()}


def draw_plan(draw, number, drifts, loses_disks):
    if drifts:
        steps, elements = draw.randrange(20, 40), draw.randrange(140_000, 180_000)
        microbatches = draw.choice([2, 3, 5])
    elif number % 3 == 0:  # mostly one chunk
        steps, elements = draw.randrange(60, 160), draw.randrange(10, 5000)
        microbatches = draw.choice([2, 3, 5, 12])
    else:  # 3 to 8 chunks, and shares of several micro-batches
        steps, elements = draw.randrange(40, 100), draw.randrange(10_000, 30_000)
        microbatches = draw.choice([5, 12, 24, 24])
    checkpoint_every = draw.choice([1, 2, 4, 7])
    job = f"elastic-{number}"
    return Plan(job, steps, microbatches, checkpoint_every, elements, drifts, loses_disks)


@pytest.fixture
def server(tmp_path):
    variables = {**os.environ, "GRADFOLDD_IDENTITY": str(tmp_path / "identity")}
    with Restartable("--local=token", state=tmp_path / "state", environment=variables) as started:
        command = [f"{BUILD}/bin/gradfoldctl", "token", "new", "--quiet", "--job=elastic*"]
        started.token = subprocess.check_output(command, env=variables, text=True).strip()
        started.state = tmp_path / "state"
        yield started


@pytest.mark.parametrize("series", ["exact", "drifting and large", "lost disks"])
def test_random_faults_change_no_bit(server, tmp_path, series):
    drifts, loses_disks = series == "drifting and large", series == "lost disks"
    seed = int(os.environ.get("GRADFOLD_TEST_SEED") or random.randrange(2**32))
    print(f"GRADFOLD_TEST_SEED={seed}")
    draw, faults, jobs = random.Random(seed), collections.Counter(), 0
    incomplete_shares = 0
    while faults.total() < FAULTS:
        jobs += 1
        plan = draw_plan(draw, jobs, drifts, loses_disks)
        folder = tmp_path / plan.job
        folder.mkdir()
        training = Training(plan, draw, server, folder)
        try:
            for _ in range(3):
                training.join()
            while not training.has_ended() and faults.total() < FAULTS:
                training.let_run()
                kind = draw.choice(KINDS + DISK_KINDS if loses_disks else KINDS)
                training.disturb(kind)
                faults[kind] += 1
            results = training.results()
        finally:
            training.kill_all()
        incomplete_shares += training.incomplete_shares
        right = elastic_training.oracle(plan) | {"loose": results[0]["loose"]}
        assert all(bits(result) == bits(right) for result in results), plan
        assert np.allclose(right["loose"], 1 + plan.steps, rtol=2e-3 if drifts else 0), plan
    print(f"{jobs} jobs: {dict(faults)}; {incomplete_shares} kills left a share incomplete")
