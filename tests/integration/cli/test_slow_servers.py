# Tests probe.c.
"""`status` and `gradfoldctl dashboard` name a slow or missing server only with evidence."""

import contextlib
import json
import subprocess
import sys
import threading
import time
import urllib.request

import numpy as np
import pytest
from network import Network, Paths
from server import SCALE, Server, wait_until
from tool import binary

import gradfold

pytestmark = pytest.mark.slow

# Trains two jobs on a pool until it is killed.
WORKER = """
import itertools, sys, threading, time
import numpy as np
import gradfold

def train(name, **options):
    like = {"w": np.ones(3 * 2048, np.float32)}
    with gradfold.connect(sys.argv[1]) as client:
        if options:
            options["initial"] = like
        job = client.create_job(name, like, 1, spread=True, **options)
        for number in itertools.count():
            place = (None, 0, None) if options else (number, 0, 0)
            client.push_pull(job, *place, like)
            time.sleep(0.02)

threading.Thread(target=train, args=("sums",)).start()
train("held", quorum=1)"""


class Pool:
    """Three servers. `enter`: the words that run a program on the machine of the workers."""

    def __init__(self, stack, servers, enter=()):
        self.stack, self.enter = stack, list(enter)
        self.servers = [stack.enter_context(server) for server in servers]
        self.addresses = ["{}:{}".format(*server.address) for server in self.servers]
        self.list = ",".join(self.addresses)

    def start(self, *command):
        process = subprocess.Popen([*self.enter, *command], stdout=subprocess.PIPE, text=True)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def train(self):
        self.start(sys.executable, "-c", WORKER, self.list)

    def status(self, *options):
        command = [*self.enter, binary(), "status", "--server", self.list, *options]
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout

    def verdicts(self):
        """The slow server of each job, or None. Has no job before all servers have evidence."""
        spreads = {job["name"]: job["spread"] for job in json.loads(self.status("--json"))["jobs"]}
        return {
            name: spread["slowest"]["server"] if spread["slowest"]["is_slow"] else None
            for name, spread in spreads.items()
            if len(spread["waits_ms"]) == 3
        }

    def expect_slow(self, index):
        slow = self.addresses[index]
        expected = {"held": slow, "sums": slow}
        wait_until(lambda: self.verdicts() == expected, "the slow server", 60 * SCALE, 0.2)
        assert f"held: the slowest server is {slow}: workers wait" in self.status("held")

    def dashboard(self, *options):
        """Returns a function that reads a path of the dashboard."""
        process = self.start(binary(), "dashboard", "--port=0", f"--server={self.list}", *options)
        url = process.stdout.readline().split()[0]

        def get(path):
            with urllib.request.urlopen(url + path, timeout=30 * SCALE) as answer:
                return json.load(answer)

        return get


@pytest.fixture
def pool():
    with contextlib.ExitStack() as stack:
        yield Pool(stack, [Server("--state-dir", "off") for _ in range(3)])


def test_a_delay_in_front_of_a_server_names_that_server(tmp_path, monkeypatch):
    identity = tmp_path / "identity"
    subprocess.run([binary(), "token", "init", identity], check=True)
    monkeypatch.setenv("GRADFOLD_TOKEN_FILE", str(identity / "root.token"))
    paths = Paths(round_trip_ms=800)  # so each packet that a machine sends takes 400 ms
    with Network(tmp_path, 4, start_server=False, paths=paths) as network:
        network.connect_machines()
        for number in (0, 2, 3):
            network.server.shell(f"ip rule del iif cable{number}")
        *hosts, workers = network.machines
        servers = [
            Server("--identity", identity, "--state-dir", "off", listen=[f"{host.address}:0"])
            for host in hosts
        ]
        for server, host in zip(servers, hosts):
            server.command[:0] = host.enter
        with contextlib.ExitStack() as stack:
            pool = Pool(stack, servers, workers.enter)
            pool.train()
            pool.expect_slow(1)


def test_a_server_that_is_paused_most_of_the_time_is_named(pool):
    is_over = threading.Event()

    def stutter():
        while not is_over.wait(0.1):
            with pool.servers[2].paused():
                is_over.wait(0.9)

    pool.train()
    thread = threading.Thread(target=stutter)
    thread.start()
    try:
        pool.expect_slow(2)
    finally:
        is_over.set()
        thread.join()


def test_of_equal_servers_none_is_named_also_after_one_stall(pool):
    pool.train()
    nobody = {"held": None, "sums": None}
    wait_until(lambda: len(pool.verdicts()) == 2, "evidence of all servers", 60 * SCALE, 0.2)
    with pool.servers[0].paused():
        time.sleep(0.5)
    for _ in range(8):
        assert pool.verdicts() == nobody
        time.sleep(0.2)
    assert "slowest" not in pool.status()


def test_the_dashboard_sees_a_paused_server_again_as_soon_as_it_answers(pool):
    get = pool.dashboard("--timeout=3s")
    with pool.servers[1].paused():
        [error] = get("v1/jobs")["errors"]
        assert pool.addresses[1] in error
        assert get("v1/jobs")["errors"] == [error]
    wait_until(lambda: not get("v1/jobs")["errors"], "the server's return", pause=0.1)


def test_a_server_that_has_lost_its_share_is_named_and_the_workers_are_not(pool):
    like = {"w": np.ones(3 * 2048, np.float32)}
    with gradfold.connect(pool.list) as client:
        client.create_job("job", like, 2, spread=True)
        client.push("job", 0, 0, 0, like, final=True)
        pool.servers[1].restart()
    get = pool.dashboard()
    wait_until(lambda: get("v1/jobs/job")["state"] == "waiting", "the wait", pause=0.1)
    for job in get("v1/jobs")["jobs"][0], get("v1/jobs/job"):
        absent = job["spread"]["servers_without_share"]
        assert absent == [{"address": pool.addresses[1], "answers": True}]
        assert "worker_states" not in job
    said = pool.status("job")
    assert f"{pool.addresses[1]} HAS NO SHARE" in said and "waits for worker" not in said
