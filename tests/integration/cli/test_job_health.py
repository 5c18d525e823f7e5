# Tests warnings.c, history_files.c, history_store.c, traces.c.
"""`status`, `top`, the JSON and the metrics agree on what is wrong with a job."""

import json
import math
import re
import time
import urllib.request
from pathlib import Path

import numpy as np
import pytest
import wire
from raw_training import RawTraining
from server import SCALE, Server, wait_until
from tool import Case, numbers

import gradfold

LIKE = {"w": np.zeros(2, np.float32)}
ONES = {"w": np.ones(2, np.float32)}


class Health(Case):
    def setUp(self):
        super().setUp()
        self.job = f"job-{next(numbers)}"

    def client(self, servers=None):
        return self.enterContext(gradfold.connect(servers or self.address()))

    def summary(self):
        return json.loads(self.server.http(f"/v1/jobs/{self.job}?nodes=0"))

    def history(self):
        found, after = {"rounds": [], "events": [], "more": True}, 0
        while found["more"]:
            answer = json.loads(self.server.http(f"/v1/jobs/{self.job}/rounds?after={after}"))
            found["rounds"] += answer["rounds"]
            found["events"] += answer["events"]
            found["more"], after = answer["more"], answer["last"]
        return found

    def metric(self, name):
        pattern = rf'(?m)^gradfoldd_job_{name}{{job="{self.job}"}} (\S+)$'
        return float(re.search(pattern, self.server.http("/metrics"))[1])

    def expect_everywhere(self, text):
        self.assertIn(f"{self.job}: {text}", self.output("status"))
        self.assertIn(f"{self.job}: {text}", self.output("top", "--interval", "50ms"))

    def push_raw(self, connection, worker, round_number):
        """Closing such a connection is like the death of a worker: it says no goodbye."""
        reply = connection.call(
            "push", job=self.job, round=round_number, worker=worker, sequence=0, final=True
        )
        self.assertEqual(reply.code, 0, reply)

    def connections(self, n):
        found = [self.server.connect() for _ in range(n)]
        for connection in found:
            self.addCleanup(connection.close)
        return found

    @pytest.mark.slow
    @pytest.mark.ci
    def test_an_old_stall_does_not_hide_a_new_one(self):
        self.client().create_job(self.job, LIKE, 2)
        first, second = self.connections(2)
        time.sleep(2)
        for round_number in range(2):
            self.push_raw(first, 0, round_number)
            self.push_raw(second, 1, round_number)
        self.push_raw(second, 1, 2)
        wait_until(lambda: self.summary()["state"] == "waiting", "the wait")
        self.expect_everywhere("waits for worker 0, for")
        self.assertGreaterEqual(self.metric("stalled_seconds"), 2)
        wait_until(lambda: self.history()["events"], "the event")
        self.assertEqual([event["detail"] for event in self.history()["events"]], ["worker 0"])

    @pytest.mark.slow
    def test_a_pause_of_all_workers_may_recur_but_a_stall_may_not(self):
        """The backend has many short rounds between two forward passes."""
        paused, stalled = self.job, f"{self.job}-stalled"
        workers = self.connections(2)
        for name in (paused, stalled):
            self.client().create_job(name, LIKE, 2)
        self.job = stalled
        self.push_raw(workers[0], 0, 0)
        time.sleep(4)
        self.push_raw(workers[1], 1, 0)
        for self.job, first in ((paused, 0), (stalled, 1)):
            for round_number in range(first, 12):
                for worker, connection in enumerate(workers):
                    self.push_raw(connection, worker, round_number)
        wait_until(lambda: self.summary()["state"] == "no workers", "the silence", 30 * SCALE)
        self.job = paused
        self.assertEqual(self.summary()["state"], "running")

    @pytest.mark.slow
    @pytest.mark.ci
    def test_a_job_with_a_quorum_runs_on_and_names_its_lost_workers(self):
        self.client().create_job(self.job, LIKE, 3, quorum=1)
        workers = self.connections(3)
        for round_number, worker in enumerate([2, 1, 0]):
            self.push_raw(workers[worker], worker, round_number)
        self.assertNotIn("lost_workers", self.summary())
        workers[1].close()
        wait_until(lambda: "lost_workers" in self.summary(), "the loss")
        self.push_raw(workers[0], 0, 3)
        self.assertEqual(self.summary()["lost_workers"], [1])
        self.assertEqual((self.summary()["state"], self.metric("workers_lost")), ("running", 1))
        self.expect_everywhere("WARNING: worker 1 is lost")
        workers[0].close()
        workers[2].close()
        wait_until(lambda: self.summary().get("lost_workers") == [0, 1, 2], "all losses")
        self.assertEqual(self.summary()["state"], "no workers")

    def test_held_weights_without_a_push_are_idle(self):
        client = self.client()
        client.create_job(self.job, LIKE, 1, initial=ONES)
        self.assertEqual(self.summary()["state"], "idle")
        client.push_pull(self.job, 1, 0, 0, ONES)
        self.assertEqual(self.summary()["state"], "running")

    def test_a_worker_that_says_goodbye_is_not_lost(self):
        self.client().create_job(self.job, LIKE, 2, quorum=1)
        with gradfold.connect("{}:{}".format(*self.server.address)) as client:
            client.push_pull(self.job, 0, 0, 0, ONES)
        [killed] = self.connections(1)
        self.push_raw(killed, 1, 1)
        killed.close()
        wait_until(lambda: "lost_workers" in self.summary(), "the loss")
        self.assertEqual(self.summary()["lost_workers"], [1])

    def test_a_nan_of_one_worker_is_a_warning_that_stays(self):
        client = self.client()
        client.create_job(self.job, LIKE, 2)
        for round_number, losses in enumerate([(1, 1), (1, math.nan), (1, 1)]):
            for worker, loss in enumerate(losses):
                client.push(
                    self.job, round_number, worker, 0, ONES, final=True, scalars={"loss": loss}
                )
        self.expect_everywhere("WARNING: 'loss' of worker 1 was NaN or infinite in round 1")
        self.assertEqual(self.metric("non_finite_total"), 1)

    def train(self, losses, servers=None, **options):
        """Returns the loop, which has made a step with two micro-batches for each loss."""
        loop = gradfold.ElasticLoop(
            self.client(servers),
            self.job,
            {},
            LIKE,
            2,
            metrics=True,
            check_determinism=False,
            **options,
        )
        with loop:
            for step in loop.steps(len(losses)):
                for index in loop.microbatches():
                    loop.push(index, ONES, losses[step], metrics={"größe": step + index})
                loop.mean()

    def test_a_nan_that_reaches_the_mean_of_a_step(self):
        self.train([1, 2, math.nan], non_finite="propagate")
        self.expect_everywhere("WARNING: 'loss' was NaN or infinite in step 2")
        self.assertRegex(self.output("status", self.job), r"step 3 of 3 +NaN")
        self.assertTrue(math.isnan(self.metric("loss")))

    def test_a_nan_that_the_worker_refuses(self):
        with pytest.raises(gradfold.NonFinite):
            self.train([1, math.nan])
        self.assertRegex(self.output("status", self.job), "step 1: the loss is NaN or infinite")

    def test_the_metrics_of_each_step_are_in_the_history(self):
        self.train([3, 2, 1])
        reports = [entry.get("metrics") for entry in [*self.history()["rounds"], self.summary()]]
        by_step = {report["step"]: report["scalars"] for report in reports if report}
        self.assertEqual(by_step, {step: {"größe": step + 0.5} for step in range(3)})

    def test_a_slow_elastic_worker_is_marked(self):
        training = RawTraining(self.server, self.job)
        self.addCleanup(training.close)
        training.compute(0, name="fast", microbatch_us=10_000)
        training.compute(1, name="slow", microbatch_us=300_000)
        self.assertRegex(self.output("status", self.job), r"fast\n.* slow, 30 times slower\n")

    def test_a_stopped_job_says_why(self):
        training = RawTraining(self.server, self.job)
        self.addCleanup(training.close)
        training.connect().call("claim", job=self.job, want=wire.WANT_STATE, is_dispute=True)
        self.assertEqual(self.summary()["state"], "stopped")
        self.expect_everywhere("WARNING: the job has stopped")

    def run_rounds(self, client, n, loss=1.0):
        client.create_job(self.job, LIKE, 1)
        for round_number in range(n):
            client.push_pull(self.job, round_number, 0, 0, ONES, scalars={"loss": loss})

    def test_a_new_job_has_nothing_of_an_old_one_also_after_a_restart(self):
        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server, gradfold.connect(self.address()) as client:
            self.run_rounds(client, 3)
            old = self.summary()["created"]
            client.delete_job(self.job)
            self.run_rounds(client, 1, loss=7)
            new, rounds = self.summary()["created"], self.history()["rounds"]
        self.assertNotEqual(old, new)
        self.assertEqual([entry["workers"][0]["scalars"] for entry in rounds], [{"loss": 7}])
        with Server(*options) as self.server:
            self.assertEqual((self.summary()["created"], self.history()["rounds"]), (new, rounds))

    def address(self):
        return "{}:{}".format(*self.server.address)

    def test_a_finished_job_keeps_its_time_and_loss_and_gets_one_event(self):
        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server:
            self.train([3, 2, 1.25])
            time.sleep(1)
            before = self.summary()
        with Server(*options) as self.server:
            after = self.summary()
            events = [event["event"] for event in self.history()["events"] + after["events"]]
        self.assertEqual((after["state"], after["loss"]), ("finished", 1.25))
        self.assertGreaterEqual(after["state_ms"], before["state_ms"] - 10)
        self.assertEqual(events, ["server restarted"])

    def test_a_receipt_does_not_hide_a_finished_job_after_a_restart(self):
        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server, gradfold.connect(self.address()) as client:
            self.train([3, 2, 1.25])
            client.create_job(gradfold.Part(self.job, "receipt"), LIKE, 1, internal=True)
        with Server(*options) as self.server:
            self.assertRegex(self.output("status"), r"step 3 of 3 +1.25 .* finished")
            self.assertEqual(self.metric("finished"), 1)

    def test_a_history_without_facts_goes_on_when_its_job_does(self):
        """0.18.0 has written only rounds and events."""
        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server:
            self.train([5, 4, 3])
        file = Path(self.path("state"), "history")
        file.write_bytes(re.sub(rb"(?m)^job .*\n", b"", file.read_bytes()))
        with Server(*options) as self.server:
            self.train([5, 4, 3, 2, 1])
            self.assertEqual([entry["loss"] for entry in self.history()["rounds"]], [5, 4, 3, 2, 1])

    def test_a_finished_job_on_two_restarted_servers_keeps_its_loss(self):
        def pool(*servers):
            return ",".join("{}:{}".format(*server.address) for server in servers)

        a, b = ("--state-dir", self.path("a")), ("--state-dir", self.path("b"))
        with Server(*a) as first, Server(*b) as second:
            self.train([3, 2, 1.25], pool(first, second))
        with Server(*a) as first, Server(*b) as second:
            for servers in (pool(first, second), pool(second, first)):
                said = self.output("status", GRADFOLD_SERVER=servers)
                self.assertRegex(said, r"step 3 of 3 +1.25 .* finished")

    def test_an_old_loss_is_not_the_final_one_after_a_crash(self):
        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server:
            self.train([5, 4, 3])
        file = Path(self.path("state"), "history")
        before_the_last_second = file.read_bytes()
        with Server(*options) as self.server:
            self.train([5, 4, 3, 2, 1])
        file.write_bytes(before_the_last_second)
        with Server(*options) as self.server:
            self.assertEqual((self.summary()["step"], self.summary()["loss"]), (5, None))

    def test_a_finished_job_that_goes_on_gets_a_new_time_and_loss(self):
        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server:
            self.train([5, 4, 3])
        time.sleep(1)  # twice the tolerance below
        with Server(*options) as self.server:  # the job ends again before its first review
            began = time.monotonic()
            self.train([5, 4, 3, 2, 1])
        with Server(*options) as self.server:
            job = self.summary()
            self.assertLessEqual(job["state_ms"], 1000 * (time.monotonic() - began + 0.5))
        self.assertEqual((job["state"], job["loss"]), ("finished", 1))

    @pytest.mark.slow
    @pytest.mark.ci
    def test_a_finished_job_keeps_its_time_without_its_gradient_part(self):
        def stored_ends():
            file = Path(self.path("state"), "history")
            lines = file.read_text().splitlines() if file.exists() else []
            return [line.split()[4] for line in lines if line.startswith("job ")]

        with Server("--state-dir", self.path("state")) as self.server:
            self.train([5, 4, 3])
            wait_until(lambda: any(map(int, stored_ends())), "the review of the end")
            before = stored_ends()
            with gradfold.connect(self.address()) as client:
                client.delete_job(gradfold.Part(self.job, ""))
        self.assertEqual(stored_ends(), before)

    def test_a_plain_job_that_goes_on_gets_a_new_time_of_its_end(self):
        def create_and_end():
            with gradfold.connect(self.address()) as client:
                client.create_job(self.job, LIKE, 1)
                client.end_job(self.job)

        def expect_age_since(began):
            job = self.summary()
            self.assertEqual(job["state"], "finished")
            self.assertLessEqual(job["state_ms"], 1000 * (time.monotonic() - began + 0.5))

        options = ("--state-dir", self.path("state"))
        with Server(*options) as self.server:
            create_and_end()
        time.sleep(1)  # twice the tolerance
        with Server(*options) as self.server:
            self.assertGreater(self.summary()["state_ms"], 900)
            began = time.monotonic()
            create_and_end()
            expect_age_since(began)
        with Server(*options) as self.server:
            expect_age_since(began)

    def test_fast_rounds_keep_their_norms_and_their_last_round(self):
        client = self.client()
        client.create_job(self.job, LIKE, 1, durability="memory")
        n, late = 0, []
        while len(late) < 2:
            for n in range(n, n + 500):  # noqa: B020
                client.push_pull(self.job, n, 0, 0, ONES)
            n += 1
            rounds = self.history()["rounds"]
            self.assertLess(n, 1_000_000)
            late = [entry for entry in rounds[1000:] if entry["norms"]]
        wait_until(lambda: self.history()["rounds"][-1]["round"] == n - 1, "the last round")

    def test_jobs_whose_names_are_dots(self):
        client = self.client()
        for name in (".", ".."):
            client.create_job(name, LIKE, 1)
            self.assertEqual(self.json("status", name)["jobs"][0]["name"], name)
            client.delete_job(name)

    def test_a_browser_gets_a_refusal_as_text(self):
        url = "http://{}:{}/v1/jobs/none".format(*self.server.admin)
        with pytest.raises(urllib.request.HTTPError) as refusal:
            urllib.request.urlopen(urllib.request.Request(url, headers={"Accept": "text/html"}))
        with refusal.value as answer:
            self.assertEqual(answer.headers.get_content_type(), "text/plain")
            self.assertIn("no such job", answer.read().decode())
