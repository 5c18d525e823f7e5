"""Whatever happens to the workers and the server, all workers end with the oracle's bits.

Real processes train over TLS, each through a proxy, or with shared memory. Workers are killed, also
between two chunks of a share. They are frozen, added, left alone for some steps, and preempted with
a short grace. Connections are cut at random
bytes, and the server is killed, alone or with all workers. No worker may be sent back to an earlier
step, or see a slice that is spliced from two pushes. The program ends the job at a mean of zeros,
and the refusal of that is the only way in which a worker may fail.

One series also loses the server's disk, or gets an old backup.
Another one does that to a list of servers, which also stop, freeze, and are cut off from a worker.
Their disks also hang, and one such fault lasts until a worker has the result.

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
from unittest import mock

import elastic_training
import numpy as np
import pytest
import wire
from elastic_training import Plan
from forkserver import ForkServer
from harness import BUILD, checked_server, restart
from proxy import Proxy
from server import SCALE, parse_address

FAULTS = int(os.environ.get("GRADFOLD_TEST_FAULTS") or 60)
WORKERS_MAX = 6
FAULTS_IN_JOB = 25
KINDS = ["kill"] * 3 + ["join"] * 4 + ["freeze"] * 2 + ["cut"] * 3 + ["server", "all"]
KINDS += ["kill in a push"] * 3 + ["join"] * 3 + ["preempt"] * 2 + ["alone"] * 2
DISK_KINDS = ["empty disk", "old backup", "backup"] * 2
LIST_KINDS = ["stop server", "freeze server", "cut link", "hang disk", "all disks"] + ["heal"] * 3
SERIES = {
    "exact": KINDS,
    "drifting and large": KINDS,
    "lost disks": KINDS + DISK_KINDS,
    "a list of servers": KINDS + DISK_KINDS * 2 + LIST_KINDS * 2,
}
ROUTINE = re.compile(
    "waiting for|has lost job|had lost job|cannot catch up|a server is excluded"
    "|It resumes from step|gets no copy|without a checkpoint|was to report step"
    "|GRADFOLD_HOST_MEMORY allows|determinism check skips"  # a tiny limit makes the memory tight
)
# After lost disks, these lines tell that only a user can help.
NEEDS_USER = re.compile("waiting for the state|has a different training|two trainings have")
STUCK_SECONDS = 12
CHUNK_BYTES_MIN = 32 << 10  # as in client/elastic/job/layout.c
FORKS = ForkServer(["numpy", "gradfold"], {"OPENBLAS_NUM_THREADS": "1"})


class Training:
    """One job, with its workers."""

    def __init__(self, plan, draw, servers, folder):
        self._plan, self._draw, self._servers, self._folder = plan, draw, servers, folder
        self._finished = multiprocessing.get_context("forkserver").RawValue("q", 0)
        self._workers = []
        self._proxies = {}  # by worker, one for each server
        self._thaw_at = {}
        self._outages = {}  # functions that end them, by server or proxy
        self.restarts = 0  # with empty disks, because no worker could get a result
        self.incomplete_shares = 0  # that a server had at a kill in a push

    def join(self):
        seconds = self._draw.choice([0, 0.002, 0.002, 0.03])
        proxies = [Proxy(parse_address(server.address)) for server in self._servers]
        address = ",".join(proxy.address for proxy in self._draw.sample(proxies, len(proxies)))
        is_local, io_threads = self._draw.random() < 0.3, self._draw.choice([0, 0, 3])
        arguments = self._plan, address, self._servers[0].job_token, seconds, is_local, io_threads
        is_tight = self._draw.random() < 0.4
        worker = FORKS.fork(
            elastic_training.work, *arguments, is_tight, self._finished, self._folder
        )
        self._workers.append(worker)
        self._proxies[worker] = proxies

    def _kill(self, worker):
        worker.kill()
        worker.join()
        self._workers.remove(worker)
        for proxy in self._proxies.pop(worker):
            proxy.close()
        self._thaw_at.pop(worker, None)
        is_refused = worker.exitcode == 1 and "two trainings have" in self._last_line(worker)
        may_fail = (is_refused and self._plan.loses_disks) or self._has_lost_step(worker)
        is_ended = worker.exitcode in (0, -signal.SIGKILL, -signal.SIGTERM)
        assert is_ended or may_fail, self._log_of(worker)
        self._check_warnings(worker)

    def _has_lost_step(self, worker):
        return worker.exitcode == 1 and "has missed its last mean" in self._last_line(worker)

    def _preempt(self, workers):
        for worker in workers:
            self._signal(worker, signal.SIGTERM)
        time.sleep(self._draw.uniform(0, 0.3))
        for worker in workers:
            self._kill(worker)

    def _leave_alone(self, survivor):
        """The only worker keeps its means, so the next one to join finds none to replay."""
        for worker in [worker for worker in self._workers if worker is not survivor]:
            self._kill(worker)
        updates, end = self._finished.value + 3, time.monotonic() + 1
        while self._finished.value < updates and time.monotonic() < end:
            time.sleep(0.005)
        self.join()

    def _check_warnings(self, worker):
        log = self._folder / f"{worker.pid}.log"
        lines = log.read_text().splitlines() if log.exists() and not self._plan.drifts else []
        assert not [line for line in lines if "warning" in line and not ROUTINE.search(line)]

    def _change_disk(self, server, kind):
        backup = self._folder / f"backup of {server.state.name}"
        source, target = (server.state, backup) if kind == "backup" else (backup, server.state)
        shutil.rmtree(target, ignore_errors=True)
        if kind != "empty disk" and source.exists():
            shutil.copytree(source, target)

    def _kill_in_push(self, server):
        """Kills the first worker that sends more than a chunk. The rest of its push is lost."""
        n_bytes = CHUNK_BYTES_MIN + self._draw.randrange(8 * self._plan.elements)
        proxies = {
            worker: all[self._servers.index(server)] for worker, all in self._proxies.items()
        }
        for proxy in proxies.values():
            proxy.stall_after(n_bytes)
        victim, end = None, time.monotonic() + 1
        while victim is None and time.monotonic() < end:
            time.sleep(0.002)
            victim = next((worker for worker, proxy in proxies.items() if proxy.is_stalled()), None)
        for worker, proxy in proxies.items():
            if worker is not victim:
                proxy.release()
        if victim is not None:
            self.incomplete_shares += self._has_incomplete_share(server)
            self._kill(victim)

    def _has_incomplete_share(self, server):
        """True if the open step has some chunks of a share, but not all. The share may also be
        one that a healthy worker is sending."""
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
        with contextlib.closing(wire.Connection(parse_address(server.address))) as connection:
            connection.sock = tls.wrap_socket(connection.sock)
            connection.call("hello", protocol=1, token=server.job_token)
            reply = connection.call("describe_job", job=self._plan.job)
        if reply.code == wire.NOT_FOUND:  # the first checkpoint comes before the first step
            return False
        job = reply.result.job
        if not job.spec.chunks:  # the job has no placement
            return False
        return job.rounds[-1].pushes % len(job.spec.chunks) != 0

    def _log_of(self, worker):
        return (self._folder / f"{worker.pid}.log").read_text()

    def _last_line(self, worker):
        with contextlib.suppress(FileNotFoundError):
            return self._log_of(worker).strip().rpartition("\n")[2]
        return ""

    def _signal(self, worker, number):
        if worker.is_alive():
            with contextlib.suppress(ProcessLookupError):
                os.kill(worker.pid, number)

    def _thaw(self, now):
        for worker in [worker for worker, at in self._thaw_at.items() if at <= now]:
            del self._thaw_at[worker]
            self._signal(worker, signal.SIGCONT)

    def _begin_outage(self, kind, server, victim):
        if kind == "stop server":
            server.kill()
            self._outages[server] = server.start
        elif kind == "freeze server":
            os.kill(server.pid, signal.SIGSTOP)
            self._outages[server] = lambda: os.kill(server.pid, signal.SIGCONT)
        elif kind == "hang disk":
            server.hangs.touch()
            self._outages[server] = server.hangs.unlink
        else:  # in one direction: the server still hears the worker
            proxy = self._proxies[victim][self._servers.index(server)]
            proxy.is_deaf = True
            self._outages[proxy] = lambda: (setattr(proxy, "is_deaf", False), proxy.cut_all())

    def heal(self, only=None):
        for where in [where for where in self._outages if only in (None, where)]:
            self._outages.pop(where)()

    def _restart(self, server, kind):
        self.heal(server)
        restart(server, lambda: kind in DISK_KINDS and self._change_disk(server, kind))

    def disturb(self, kind):
        for worker in list(filter(self._has_lost_step, self._workers)):
            self._kill(worker)
            self.join()
        victim, server = self._draw.choice(self._workers), self._draw.choice(self._servers)
        self._thaw(time.monotonic())
        if kind in ("kill in a push", "stop server", "freeze server", "hang disk"):
            self.heal(server)
        if kind == "freeze":
            self._signal(victim, signal.SIGSTOP)
            self._thaw_at[victim] = time.monotonic() + self._draw.uniform(0, 2)
        elif kind == "cut":
            proxy = self._draw.choice(self._proxies[victim])
            proxy.cut_after(self._draw.randrange(8 * self._plan.elements))
        elif kind == "kill in a push":
            self._kill_in_push(server)
        elif kind == "kill" or (kind == "join" and len(self._workers) == WORKERS_MAX):
            self._kill(victim)
        elif kind == "preempt":
            self._preempt(self._draw.choice([[victim], list(self._workers)]))
        elif kind == "alone":
            self._leave_alone(victim)
        elif kind == "all":
            self.kill_all()
        elif kind == "heal":
            self.heal()
        elif kind == "all disks":
            for each in self._servers:
                self._restart(each, "empty disk")
        elif kind in LIST_KINDS:
            self._begin_outage(kind, server, victim)
        if kind in ("server", "all", *DISK_KINDS):
            self._restart(server, kind)
        if kind == "join" or not self._workers:
            self.join()

    def let_run(self):
        """Often waits for a step. Otherwise, on a busy machine, all faults would hit the start, or
        the seconds in which the workers wait for a silent server."""
        seconds = self._draw.choice([0, 0, 7 if self._outages else 1])
        finished, end = self._finished.value, time.monotonic() + seconds
        while self._finished.value == finished and time.monotonic() < end:
            time.sleep(0.005)
        time.sleep(self._draw.uniform(0, 0.1))

    def has_ended(self):
        workers = [worker for worker in self._workers if worker.exitcode is not None]
        return not all(map(self._has_lost_step, workers))

    def _wait_until(self, condition, excuse):
        """Also returns if no step is made for a while, and all workers have logged the excuse."""
        updates, since = None, None
        while not condition():
            if self._finished.value != updates:
                updates, since = self._finished.value, time.monotonic()
            waited = time.monotonic() - since
            logs = [self._log_of(w) for w in self._workers if w.is_alive() and self._last_line(w)]
            if waited > STUCK_SECONDS and self._plan.loses_disks and all(map(excuse.search, logs)):
                return
            assert waited < 60 * SCALE, "\n\n".join(logs)
            time.sleep(0.05)

    def results(self):
        """Waits for all workers, also for one that comes after the end."""
        self._thaw(float("inf"))
        for where in list(self._outages)[1:]:
            self.heal(where)
        if self._outages:
            self._wait_until(
                lambda: self.has_ended() or not any(w.is_alive() for w in self._workers),
                re.compile("waiting for"),
            )
        self.heal()
        self.join()
        self._wait_until(lambda: not any(worker.is_alive() for worker in self._workers), NEEDS_USER)
        self.kill_all()
        if files := list(self._folder.glob("*.state")):
            return [pickle.loads(path.read_bytes()) for path in files]
        self.restarts += 1
        assert self.restarts == 1
        for server in self._servers:
            self._restart(server, "empty disk")
        return self.results()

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
    checkpoint_every = draw.choice([None, None, 1, 4])
    job = f"elastic-{number}"
    return Plan(
        job,
        steps,
        microbatches,
        checkpoint_every,
        elements,
        drifts,
        loses_disks,
        draw.choice([0, 64]),
        "off" if drifts else draw.choice(["off", "off", "coarse", "fine"]),
    )


@pytest.fixture
def servers(tmp_path, series):
    variables = {**os.environ, "GRADFOLDD_IDENTITY": str(tmp_path / "identity")}
    command = [f"{BUILD}/bin/gradfoldctl", "token", "new", "--quiet", "--job=elastic*"]
    with contextlib.ExitStack() as stack:
        started = []
        for number in range(4 if series == "a list of servers" else 1):
            state = tmp_path / f"state{number}"
            hangs = tmp_path / f"hangs{number}"
            disk = {
                "LD_PRELOAD": f"{BUILD}/bin/tests/libhanging_disk.so",
                "ASAN_OPTIONS": os.environ.get("ASAN_OPTIONS", "") + ":verify_asan_link_order=0",
                "GRADFOLD_TEST_DISK_HANGS": str(hangs),
            }
            with mock.patch.dict(os.environ, disk):
                server = stack.enter_context(
                    checked_server(local="token", identity=tmp_path / "identity", state_dir=state)
                )
            started.append(server)
            server.job_token = subprocess.check_output(command, env=variables, text=True).strip()
            server.state, server.hangs = state, hangs
        yield started


@pytest.mark.slow
@pytest.mark.parametrize("series", SERIES)
def test_random_faults_change_no_bit(servers, tmp_path, series):
    drifts, loses_disks = series == "drifting and large", "empty disk" in SERIES[series]
    seed = int(os.environ.get("GRADFOLD_TEST_SEED") or random.randrange(2**32))
    print(f"GRADFOLD_TEST_SEED={seed}")
    draw, faults, jobs = random.Random(seed), collections.Counter(), 0
    incomplete_shares = restarts = 0
    while faults.total() < FAULTS:
        jobs += 1
        plan = draw_plan(draw, jobs, drifts, loses_disks)
        folder = tmp_path / plan.job
        folder.mkdir()
        training = Training(plan, draw, servers, folder)
        its_faults, limit = collections.Counter(), min(FAULTS_IN_JOB, FAULTS - faults.total())
        try:
            for _ in range(3):
                training.join()
            while not training.has_ended() and its_faults.total() < limit:
                training.let_run()
                kind = draw.choice(SERIES[series])
                training.disturb(kind)
                its_faults[kind] += 1
            results = training.results()
        finally:
            training.heal()
            training.kill_all()
        incomplete_shares += training.incomplete_shares
        restarts += training.restarts
        if not training.restarts:  # otherwise the result has not met these faults
            faults += its_faults
        origins = {result["origin"] for result in results}
        assert loses_disks or len(origins) == 1, plan
        loose = {"loose": results[0]["loose"]}
        right = {origin: bits(elastic_training.oracle(plan, origin) | loose) for origin in origins}
        assert all(bits(result) == right[result["origin"]] for result in results), plan
        assert np.allclose(loose["loose"], 1 + plan.steps, rtol=2e-3 if drifts else 0), plan
    print(f"{restarts} jobs had to begin again")
    print(f"{jobs} jobs: {dict(faults)}; {incomplete_shares} kills left a share incomplete")
