# Tests elastic/servers/addresses.c, server_list.c, failover.c, elastic/servers/placement.c,
# health_checks.c, joining.c.
"""An elastic job on a list of servers. tests/simulation/elastic has random histories."""

import concurrent.futures
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import threading

import numpy as np
import pytest
import tensor_file
from harness import BUILD, checked_server, die_with_the_tests, restart
from ports import reserve_port
from server import SCALE, Server, wait_until
from small_disk import SmallDisk

import gradfold

N = 3
SIZE = 100_000  # enough for a chunk on each server


def gradient(weights, step, index):
    """Small integers, so that NumPy's mean is exact."""
    return (np.round(weights) + step + index) * np.float32(N)


def first_weights():
    return np.arange(SIZE, dtype=np.float32) % 1001


def expected(steps):
    weights = first_weights()
    for step in range(steps):
        weights -= sum(gradient(weights, step, i) for i in range(N)) / np.float32(N) / 16
    return weights.tobytes()


class Worker:
    def __init__(self, address, **options):
        self.state, self.computed = {"w": first_weights()}, []
        like = {"w": np.zeros(SIZE, np.float32)}
        self.loop = gradfold.ElasticLoop(
            gradfold.connect(address),
            "job",
            self.state,
            like,
            N,
            checkpoint_every=4,
            check_determinism=False,
            **options,
        )

    def each_step(self, steps, after_push=lambda step, index: None):
        for step in self.loop.steps(steps):
            for index in self.loop.microbatches():
                self.computed.append((step, index))
                self.loop.push(index, {"w": gradient(self.state["w"], step, index)}, loss=1.0)
                after_push(step, index)
            self.state["w"] -= self.loop.mean()["w"] / 16
            yield step

    def paused(self, steps, after):
        """Runs so many steps, and returns the rest."""
        rest = self.each_step(steps)
        list(itertools.islice(rest, after))
        return rest

    def run(self, steps):
        list(self.each_step(steps))
        return self.state["w"].tobytes()


class Machine:
    def __init__(self, server, folder):
        self.server, self.where, self.is_up = server, server.address, True
        self._state, self._backup = folder / "state", folder / "backup"

    def parts(self):
        with gradfold.connect(self.where) as client, contextlib.suppress(gradfold.NotFound):
            return sorted(name.partition("-")[0] for name in client.parts("job"))
        return []

    def stop(self):
        self.server.kill()
        self.is_up = False

    def start(self):
        self.server.start()
        self.is_up = True

    def back_up(self):
        restart(self.server, meanwhile=lambda: shutil.copytree(self._state, self._backup))

    def lose_disk(self):
        """The new disk has the backup, if there is one."""
        self.stop()
        shutil.rmtree(self._state)
        if self._backup.exists():
            shutil.copytree(self._backup, self._state)
        self.start()


class Cluster:
    def __init__(self, machines):
        self.machines = machines
        self.address = ",".join(machine.where for machine in machines)

    def with_role(self, role):
        part = {"coordinator": "", "shard_server": "means"}[role]
        return next(one for one in self.machines if one.is_up and part in one.parts())

    def parts(self):
        return sorted(machine.parts() for machine in self.machines if machine.is_up)

    def control(self, *arguments):
        command = [os.path.join(BUILD, "bin", "gradfoldctl"), *arguments]
        return subprocess.run(command, capture_output=True, text=True, timeout=120)

    def status(self):
        servers = ",".join(one.server.address for one in self.machines)
        return json.loads(self.control("status", "--json", "--server", servers).stdout)["jobs"]


SPREAD = [["", "checkpoint"], ["checkpoint", "means"], ["checkpoint", "means"]]


@pytest.fixture
def cluster(tmp_path):
    with contextlib.ExitStack() as stack:
        machines = []
        for name in "abc":
            (tmp_path / name).mkdir()
            server = stack.enter_context(checked_server(state_dir=tmp_path / name / "state"))
            machines.append(Machine(server, tmp_path / name))
        yield Cluster(machines)
        for machine in machines:
            if not machine.is_up:
                machine.start()


def test_the_chunks_are_spread_and_each_server_ends_with_the_result(cluster):
    worker = Worker(cluster.address)
    rest = worker.paused(10, 5)
    assert cluster.parts() == SPREAD
    list(rest)
    assert cluster.parts() == [["", "checkpoint"], ["checkpoint"], ["checkpoint"]]
    assert len(worker.computed) == 10 * N
    for machine in cluster.machines:
        late = Worker(machine.where)
        assert (late.run(10), late.computed) == (expected(10), [])


FIRST_STEPS = """
import numpy as np, gradfold
like = {"w": np.ones(100_000, np.float32)}
client = gradfold.connect()
for job in range(100):
    with gradfold.ElasticLoop(client, f"job-{job}", {}, like, 8, check_determinism=False) as loop:
        for step in loop.steps(1):
            for index in loop.microbatches():
                print(job, index)
                loop.push(index, like)
            loop.mean()
"""


@pytest.mark.slow
def test_a_chunk_that_is_answered_at_once_repeats_no_microbatch(cluster, monkeypatch):
    """With random delays, the answer sometimes comes before the claim for further work leaves."""
    monkeypatch.setenv("GRADFOLD_SERVER", cluster.address)
    monkeypatch.setenv("LD_PRELOAD", f"{BUILD}/bin/tests/libdelays.so", prepend=":")
    computed = subprocess.check_output([sys.executable, "-c", FIRST_STEPS], text=True).splitlines()
    assert len(computed) == len(set(computed)) == 100 * 8


def test_lists_in_other_orders_make_one_training(cluster, caplog):
    orders = [
        ",".join(m.where for m in order) for order in itertools.permutations(cluster.machines)
    ]
    lockstep = threading.Barrier(3, timeout=20 * SCALE)  # so that no worker is outrun

    def run(worker):
        for _ in worker.each_step(12):
            lockstep.wait()
        return worker.state["w"].tobytes()

    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        workers = list(pool.map(Worker, orders[::2]))
        assert cluster.parts() == SPREAD
        assert set(pool.map(run, workers)) == {expected(12)}
    assert "WARNING" not in caplog.text


@pytest.mark.slow
@pytest.mark.ci
def test_a_worker_with_a_shorter_list_takes_part(cluster):
    first = Worker(cluster.address)
    rest = first.paused(12, 6)
    second = Worker(cluster.with_role("coordinator").where)
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        result = pool.submit(second.run, 12)
        list(rest)
        assert result.result() == first.state["w"].tobytes() == expected(12)


@pytest.mark.parametrize("role", ["coordinator", "shard_server"])
def test_a_restart_costs_at_most_the_open_step(cluster, role):
    worker = Worker(cluster.address)
    rest = worker.paused(10, 6)
    restart(cluster.with_role(role).server)
    list(rest)
    assert worker.state["w"].tobytes() == expected(10) and len(worker.computed) <= 11 * N


def test_a_server_that_is_named_twice_counts_once(cluster, caplog):
    again = cluster.machines[0].where.replace("127.0.0.1", "localhost")
    assert Worker(f"{again},{cluster.address}").run(6) == expected(6)
    assert "uses 3 of 3 servers" in caplog.text and "WARNING" not in caplog.text


def test_a_new_worker_that_finds_two_runs_is_refused(cluster):
    first, second, _ = (machine.where for machine in cluster.machines)
    Worker(first).run(3)
    Worker(second).run(5)
    with pytest.raises(gradfold.Conflict, match=f"two trainings.* on {first} and .* on {second}"):
        Worker(cluster.address)
    assert Worker(first).run(3) == expected(3)


def test_no_run_begins_while_a_server_is_unresponsive(cluster, caplog):
    absent = cluster.machines[1]
    absent.stop()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        late = pool.submit(Worker, cluster.address)
        try:
            wait_until(lambda: f"waiting for {absent.where}" in caplog.text, "the warning")
            assert cluster.parts() == [[], []]
        finally:
            absent.start()
        assert late.result().run(2) == expected(2)


def test_an_export_does_not_silently_go_back_to_a_former_coordinator(cluster):
    rest = Worker(cluster.address).paused(10**6, 2)
    former = cluster.with_role("coordinator")
    former.stop()
    list(itertools.islice(rest, 8))
    former.start()
    wait_until(
        lambda: next(rest) and "means" in former.parts(), "the use of the former coordinator"
    )
    cluster.with_role("coordinator").stop()
    for address in cluster.address, former.where:
        with gradfold.connect(address) as client:
            with pytest.raises(gradfold.Unavailable, match="has saved step.* is of step 1"):
                gradfold.read_checkpoint(client, "job")
            assert gradfold.read_checkpoint(client, "job", allow_older=True).step == 1


TRAIN_UNTIL_TOLD = """
import os, sys, time
from test_elastic_servers import Worker, expected
worker = Worker(sys.argv[1])
for step in worker.each_step(10**6):
    time.sleep(0.05)
    if os.path.exists(sys.argv[2]):
        worker.loop.finish()
assert worker.state["w"].tobytes() == expected(step + 1)
"""


@pytest.mark.slow
def test_a_worker_follows_a_dns_name_whose_servers_are_all_replaced(tmp_path):
    port, records, log = reserve_port(), tmp_path / "records", tmp_path / "log"
    environment = os.environ | {
        "LD_PRELOAD": f"{BUILD}/bin/tests/libname_server.so {os.environ.get('LD_PRELOAD', '')}",
        "ASAN_OPTIONS": os.environ.get("ASAN_OPTIONS", "") + ":verify_asan_link_order=0",
        "GRADFOLD_TEST_ADDRESSES": str(records),
        "PYTHONPATH": os.pathsep.join(sys.path),
    }
    with contextlib.ExitStack() as stack:
        hosts = [f"127.0.0.{number}" for number in range(2, 6)]
        servers = [stack.enter_context(Server(listen=[f"{host}:{port}"])) for host in hosts]
        records.write_text(" ".join(hosts[:2]))
        command = [sys.executable, "-c", TRAIN_UNTIL_TOLD, f"servers.test:{port}", tmp_path / "end"]
        worker = subprocess.Popen(
            command, env=environment, stderr=stack.enter_context(log.open("w"))
        )
        stack.callback(worker.kill)
        wait_until(lambda: "uses 2 of 2 servers" in log.read_text(), "both addresses")
        for old in range(2):
            servers[old].stop()
            records.write_text(" ".join(hosts[old + 1 : old + 3]))
            wait_until(lambda new=hosts[old + 2]: new in log.read_text(), "the new server")
        (tmp_path / "end").touch()
        assert worker.wait(60 * SCALE) == 0, log.read_text()


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("has_backup", [False, True], ids=["empty", "backup"])
@pytest.mark.parametrize("role", ["coordinator", "shard_server"])
def test_a_server_that_has_lost_its_disk_is_used_again(cluster, role, has_backup):
    def uses_all_servers():
        next(rest)
        means = [[part for part in parts if part != "checkpoint"] for parts in cluster.parts()]
        return sorted(means) == [[""], ["means"], ["means"]]

    worker = Worker(cluster.address)
    rest = worker.paused(10**6, 2)
    victim = cluster.with_role(role)
    if has_backup:
        victim.back_up()
    list(itertools.islice(rest, 4))
    victim.lose_disk()
    list(itertools.islice(rest, 15))
    wait_until(uses_all_servers, "a placement with all servers")
    steps = next(rest) + 1
    worker.loop.finish()
    list(rest)
    assert worker.state["w"].tobytes() == expected(steps)
    assert len(worker.computed) <= (steps + 1 + has_backup) * N  # the backup is a restart, too


def test_a_shard_server_that_forgets_accepted_pushes_is_noticed(cluster):
    worker, lost = Worker(cluster.address), []

    def on_push(step, index):
        if (step, index) == (5, 0) and not lost:
            lost.append(cluster.with_role("shard_server"))
            lost[0].back_up()
        if (step, index) == (5, 2) and len(lost) == 1:
            lost.append(lost[0].lose_disk())

    list(worker.each_step(8, on_push))
    assert worker.state["w"].tobytes() == expected(8)


@pytest.mark.slow
@pytest.mark.ci
@pytest.mark.parametrize("role", ["coordinator", "shard_server"])
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "frozen"])
def test_any_server_may_be_lost_permanently(cluster, caplog, role, how):
    worker = Worker(cluster.address)
    rest = worker.paused(12, 6)
    victim = cluster.with_role(role)
    os.kill(victim.server.pid, how)
    # The steps that are left can be over before all threads of the server have stopped.
    os.waitid(os.P_PID, victim.server.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    try:
        list(rest)
    finally:
        victim.stop()
    assert worker.state["w"].tobytes() == expected(12)
    assert [step for step, _ in worker.computed].count(5) == N
    assert caplog.text.count("a server is excluded") == 1
    assert victim.where in caplog.text


@pytest.mark.slow
def test_a_server_with_a_full_disk_stops_neither_the_steps_nor_the_end(cluster, caplog):
    coordinator = cluster.machines[0].where
    Worker(coordinator).run(2)
    with contextlib.closing(SmallDisk("tmpfs", "32M")) as disk:
        options = "--state-dir", disk.state_dir, "--idle-timeout", "1s"
        with disk.enter(Server(*options, preexec=die_with_the_tests)) as full:
            disk.fill()
            assert Worker("{},{}:{}".format(coordinator, *full.address)).run(10) == expected(10)
    assert "gets no copy" in caplog.text and "is full" in caplog.text


def test_a_job_that_fits_on_no_server_alone_survives_the_loss_of_a_disk(monkeypatch):
    monkeypatch.setattr(sys.modules[__name__], "SIZE", 600_000)
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(checked_server(memory="16M")) for _ in range(2)]
        with pytest.raises(gradfold.ResourceExhausted):
            Worker(servers[0].address)
        worker = Worker(",".join(one.address for one in servers))
        rest = worker.paused(12, 6)
        shard_server = next(
            one for one in servers if "" not in gradfold.connect(one.address).parts("job")
        )
        restart(shard_server)
        list(rest)
    assert worker.state["w"].tobytes() == expected(12)


@pytest.mark.slow
def test_a_worker_that_finds_no_state_begins_no_second_run(cluster, caplog):
    Worker(cluster.address).paused(12, 6)
    coordinator = cluster.with_role("coordinator")
    coordinator.stop()
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        late = pool.submit(Worker, cluster.address)
        try:
            wait_until(lambda: "waiting for the state" in caplog.text, "the warning")
            assert "`gradfoldctl delete job` frees the name" in caplog.text
            assert cluster.parts() == SPREAD[1:]
        finally:
            coordinator.start()
        assert late.result().run(12) == expected(12)
    assert late.result().computed[0] == (4, 0)


def test_a_deletion_that_the_coordinator_has_missed_ends_its_run(cluster, tmp_path):
    old = Worker(cluster.address)
    rest = old.paused(20, 6)
    coordinator = cluster.with_role("coordinator")
    coordinator.stop()
    deleted = cluster.control("delete", "job", "--server", cluster.address, "--timeout", "2s")
    assert deleted.returncode != 0 and coordinator.where in deleted.stderr
    assert "deleted on the servers that answer" in deleted.stderr
    coordinator.start()
    assert cluster.status() == []
    exported = cluster.control("export", "job", tmp_path / "saved", "--server", cluster.address)
    assert exported.returncode != 0 and not (tmp_path / "saved").exists()
    new = Worker(cluster.address)
    with pytest.raises(gradfold.NotFound, match="it was deleted"):
        list(rest)
    assert new.run(3) == expected(3) and new.computed[0] == (0, 0)


@pytest.mark.slow
def test_status_export_and_delete_see_one_job(cluster, tmp_path):
    worker = Worker(cluster.address)
    rest = worker.paused(20, 2)
    former = cluster.with_role("coordinator")
    former.stop()
    list(itertools.islice(rest, 8))
    former.start()
    (job,) = cluster.status()
    assert (job["step"], job["checkpoint_step"], job["state"]) == (10, 8, "running")
    export = "export", "job", tmp_path / "saved", "--server", cluster.address
    assert "has done 10 steps" in cluster.control(*export).stderr  # the paused worker cannot save
    assert "after 8 steps" in cluster.control(*export, "--allow-older").stdout
    assert tensor_file.tensor_bytes(tmp_path / "saved", "w") == expected(8)
    taken = cluster.control("import", "job", tmp_path / "saved", "--server", cluster.address)
    assert "job 'job' exists" in taken.stderr
    assert cluster.control("delete", "job", "--server", cluster.address).returncode == 0
    assert cluster.parts() == [[], [], []]
    with pytest.raises(gradfold.NotFound, match="it was deleted"):
        list(rest)
    assert cluster.parts() == [[], [], []]


def test_servers_report_the_coordinator_an_exclusion_and_the_times_of_a_worker():
    def status(server):
        return json.loads(server.http("/v1/jobs/job"))

    with Server() as a, Server() as b, Server() as lost:
        address = {server: "{}:{}".format(*server.listeners[0]) for server in (a, b, lost)}
        worker = Worker(",".join(address.values()))
        steps = worker.paused(10**6, after=2)
        lost.stop()

        def is_reported():
            next(steps)
            jobs = {address[server]: status(server) for server in (a, b)}
            timed = [where for where, job in jobs.items() if "step_us" in job]
            return all(
                [job.get("coordinator")] == timed
                and address[lost] in "".join(job["excluded_servers"])
                for job in jobs.values()
            ) and all(jobs[timed[0]]["phase_us"].values())

        wait_until(is_reported, "the reports of the worker")
        coordinator = a if status(a)["live_workers"] else b
        worker.loop.leave()
        list(steps)
        wait_until(lambda: not status(coordinator)["live_workers"], "the worker's departure")
        assert status(coordinator)["events"][-1]["event"] == "worker left"
