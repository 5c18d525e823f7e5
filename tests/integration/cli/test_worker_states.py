# Tests worker_states.c, pushers.c, held_json.c, worker_status.c.
"""`status`, the JSON and the metrics tell what each worker does, and what held weights need."""

import json
import re
import subprocess
import sys

import numpy as np
import pytest
from server import Server, wait_until
from small_disk import SmallDisk
from tool import Case, numbers

import gradfold
from gradfold import Node, Rows

LIKE = {"w": np.zeros(2, np.float32)}
ONES = {"w": np.ones(2, np.float32)}
ENDS_WITHOUT_CLOSE = """
import sys, gradfold
client = gradfold.connect(sys.argv[1])
client.push(sys.argv[2], None, 1, None, final=True)"""


def address_of(server):
    return "{}:{}".format(*server.address)


class Base(Case):
    def setUp(self):
        super().setUp()
        self.job = f"job-{next(numbers)}"

    def client(self):
        return self.enterContext(gradfold.connect(address_of(self.server)))

    def summary(self):
        return json.loads(self.server.http(f"/v1/jobs/{self.job}?nodes=0"))

    def workers(self, key="state"):
        return {worker["worker"]: worker.get(key) for worker in self.summary()["worker_states"]}

    def metric(self, name):
        pattern = rf'(?m)^gradfoldd_job_{name}{{job="{self.job}"}} (\S+)$'
        return float(re.search(pattern, self.server.http("/metrics"))[1])

    def push(self, client, worker, tensors=ONES, **more):
        return client.push(self.job, None, worker, None, tensors, final=True, **more)


class Workers(Base):
    def test_workers_that_end_normally_have_left(self):
        client = self.client()
        client.create_job(self.job, LIKE, 3, quorum=1, initial=LIKE)
        with gradfold.connect(address_of(self.server)) as closed:
            self.push(closed, 0)
        script = [sys.executable, "-c", ENDS_WITHOUT_CLOSE, address_of(self.server), self.job]
        subprocess.run(script, check=True)
        self.push(client, 2)
        assert self.workers() == {0: "left", 1: "left", 2: "active"}
        assert "workers" not in self.summary()  # gradfoldctl 0.19 takes these for elastic workers
        said = self.output("status", self.job)
        assert f"{self.job}: workers: 1 active, 2 left\n" in said and "MICRO-BATCHES" not in said
        assert re.findall(r"(?m)^ +(\d) +(left|active) ", said) == [
            ("0", "left"),
            ("1", "left"),
            ("2", "active"),
        ]
        assert [self.metric(f"workers_{word}") for word in ("active", "left", "lost")] == [1, 2, 0]
        assert "worker=" not in self.server.http("/metrics")

    def test_a_restarted_server_has_not_seen_the_earlier_workers(self):
        with Server("--state-dir", self.path("state")) as self.server:
            client = self.client()
            client.create_job(self.job, LIKE, 1000, quorum=1, initial=LIKE)
            client.create_job("synchronous", LIKE, 1)
            client.push_pull("synchronous", 0, 0, 0, ONES)
            for worker in (700, 3, 3, 3, 3, 5):  # the round of 700 is retired
                self.push(client, worker)
            self.server.restart()
            assert self.workers() == {3: "not seen", 5: "not seen", 700: "not seen"}
            assert [job["state"] for job in self.json("status")["jobs"]] == ["no workers"] * 2
            assert self.output("status").count("no workers yet\n") == 2
            self.push(client, 5)
            assert self.workers() == {3: "not seen", 5: "active", 700: "not seen"}
            assert self.summary()["state"] == "running"
            client.close()

    def test_only_the_workers_that_were_seen_are_listed(self):
        client = self.client()
        client.create_job(self.job, LIKE, 1000, quorum=1, initial=LIKE)
        for worker in (700, 3):
            self.push(client, worker)
        assert list(self.workers().items()) == [(3, "active"), (700, "active")]
        for worker in range(1000):
            self.push(client, worker, {})
        assert len(self.workers()) == 256
        said = self.output("status", self.job)
        assert "workers: 256 active, of the 256 that the server watches\n" in said
        assert "... and 256 more workers" in said

    def test_a_worker_that_has_left_gives_its_place_to_a_new_one(self):
        with gradfold.connect(address_of(self.server)) as first:
            first.create_job(self.job, LIKE, 1000, quorum=1, initial=LIKE)
            for worker in range(256):
                self.push(first, worker, {})
        self.push(self.client(), 700)
        assert self.workers()[700] == "active"

    def test_a_worker_is_as_many_versions_behind_as_were_made_since_its_pull(self):
        slow, fast = self.client(), self.client()
        for client in (slow, fast):
            client.create_job(self.job, LIKE, 2, quorum=1, initial=LIKE)
            client.pull(self.job)
        for _ in range(3):
            fast.push_pull(self.job, None, 1, None, ONES)
        slow.push(self.job, None, 0, 77, ONES, final=True)
        assert self.workers("versions_behind") == {0: 3, 1: 0}
        slow.pull(self.job)  # so the repetition reports a different version
        assert slow.push(self.job, None, 0, 77, ONES, final=True).duplicate
        assert self.workers("versions_behind") == {0: 3, 1: 0}


class HeldWeights(Base):
    def create(self, client, capacity, **more):
        nodes = [
            Node("w", (2,)),
            Node("users", (None, 2), rows=1000, capacity=capacity),
            Node("items", (10, 2), rows=4),
        ]
        initial = {**LIKE, "items": np.zeros((10, 2), np.float32)}
        optimizer = gradfold.optim.Adam(lr=0.5)
        client.create_job(
            self.job, nodes, 2, quorum=1, initial=initial, optimizer=optimizer, **more
        )

    def push_rows(self, client, ids, **more):
        rows = Rows(np.array(ids), np.ones((len(ids), 2), np.float32))
        self.push(client, 0, {**ONES, "users": rows}, **more)
        client.pull(self.job, rows={"users": [0], "items": [0]})

    def test_status_has_the_rate_the_tables_and_the_export_of_the_whole_job(self):
        with Server() as second, Server() as third:
            pool = ",".join(map(address_of, (self.server, second, third)))
            for servers in (address_of(self.server), pool):
                self.job += "-again"
                with gradfold.connect(servers) as client:
                    self.create(client, 1000, spread=servers == pool)
                    self.push_rows(client, range(600), lr=0.25)
                    said = self.output("status", self.job, "--server", servers)
                    assert "the learning rate is 0.25\n" in said
                    assert "the table 'users' has 600 of 1,000 rows\n" in said
                    assert "the table 'items' has 10 rows\n" in said
                    assert "no export" in said and "% full" not in said
                    [job] = self.json("status", self.job, "--server", servers)["jobs"]
                    assert job["pushed_bytes"] == 8 + 600 * (8 + 8)
                    self.push_rows(client, range(900), lr={"w": 0.125})
                self.output("export", self.job, f"{self.job}.safetensors", "--server", servers)
                said = self.output("status", self.job, "--server", servers)
                assert "the learning rate is 0.125 to 0.5\n" in said
                assert said.count("WARNING: the table 'users' is at least 90% full") == 1
                assert re.search("the last export was .* ago", said)

    def test_an_export_of_a_pool_counts_although_a_share_has_no_weights(self):
        with Server() as other:
            pool = f"{address_of(self.server)},{address_of(other)}"
            with gradfold.connect(pool) as client:
                adam = gradfold.optim.Adam()
                client.create_job(self.job, LIKE, 1, initial=LIKE, optimizer=adam, spread=True)
            self.output("export", self.job, "all.safetensors", "--server", pool)
            status = ("status", self.job, "--server", pool)
            wait_until(lambda: "the last export was" in self.output(*status), "the export's age")

    def test_an_export_without_the_optimizers_state_is_no_backup(self):
        self.create(self.client(), 10)
        for name in ("first", "second"):  # the second begins only after the first has ended
            self.output("export", self.job, f"{name}.safetensors", "--weights-only")
        assert "export_age_ms" not in self.summary()
        self.output("export", self.job, "all.safetensors")
        assert self.metric("export_age_seconds") < 60

    def test_a_workers_norm_includes_its_rows(self):
        client = self.client()
        self.create(client, 10)
        self.push_rows(client, range(7))
        rounds = json.loads(self.server.http(f"/v1/jobs/{self.job}/rounds"))["rounds"]
        assert rounds[-1]["workers"][0]["norm"] == pytest.approx((2 + 7 * 2) ** 0.5)

    def test_a_nearly_full_disk_is_a_warning(self):
        disk = SmallDisk("tmpfs", "64M")
        self.addCleanup(disk.close)
        with disk.enter(Server("--state-dir", disk.state_dir)) as self.server:
            with gradfold.connect(address_of(self.server)) as client:
                client.create_job(self.job, LIKE, 1, initial=LIKE)
            said = self.output("status", self.job)
            assert "of 64.0 MiB in use" in said and "WARNING" not in said
            disk.fill()
            assert f"{self.job}: WARNING: the disk has 64.0 MiB of" in self.output("status")
            disk.free()
