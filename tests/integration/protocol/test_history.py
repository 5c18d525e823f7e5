"""What the admin interface tells about earlier rounds: times, norms, scalars and events."""

import json
import math
import tempfile
import unittest
import urllib.error

import pytest
import wire
from case import ServerCase, tensor
from server import Server
from wire import F32, new, node


def scalar(name, value):
    return new("Scalar", name=name, value=value)


def refusal(server, path):
    """Returns the status of an answer that is an error."""
    try:
        server.http(path)
    except urllib.error.HTTPError as error:
        error.close()
        return error.code
    raise AssertionError(f"{path}: no error")


class History(ServerCase):
    def history(self, job, after=0):
        return json.loads(self.server.http(f"/v1/jobs/{job}/rounds?after={after}"))

    def all_rounds(self, job):
        """Returns the rounds of all answers."""
        rounds, after, more = [], 0, True
        while more:
            answer = self.history(job, after)
            rounds += answer["rounds"]
            after, more = answer["last"], answer["more"]
        return rounds

    def test_a_round_has_arrivals_norms_and_scalars(self):
        job = self.create([node(F32, [2], name="w"), node(F32, [3])], 2)
        self.accept(
            job,
            [tensor(0, [3, 4])],
            worker=1,
            final=True,
            scalars=[scalar("loss", 0.5), scalar("tokens", 7)],
        )
        self.accept(job, [tensor(0, [0, -4])], worker=0)
        self.accept(
            job, [tensor(1, [1, 2, 2])], worker=0, final=True, scalars=[scalar("loss", math.nan)]
        )
        self.pull_closed(job)
        (entry,) = self.history(job)["rounds"]
        self.assertEqual(
            (entry["job"], entry["round"], entry["pushes"], entry["bytes"]), (job, 0, 3, 28)
        )
        self.assertEqual(entry["norms"], [3, 3])
        workers = {worker["worker"]: worker for worker in entry["workers"]}
        self.assertEqual(workers[1]["norm"], 5)
        self.assertEqual(workers[0]["norm"], 5)
        self.assertEqual(workers[1]["scalars"], {"loss": 0.5, "tokens": 7})
        self.assertEqual(workers[0]["scalars"], {"loss": None})
        self.assertLessEqual(workers[1]["arrival"], workers[0]["arrival"])
        self.assertLessEqual(workers[0]["arrival"], entry["seconds"])

    def test_a_repeated_push_is_told(self):
        job = self.create([node(F32, [1])], 1)
        self.accept(job, [tensor(0, [1])], sequence=7)
        self.duplicate(job, [tensor(0, [1])], sequence=7)
        self.accept(job, [tensor(0, [1])], sequence=8, final=True)
        self.pull_closed(job)
        self.duplicate(job, [tensor(0, [1])], sequence=8, final=True)
        self.duplicate(job, [tensor(0, [1])], sequence=7)
        self.accept(job, round=1, final=True)
        self.pull_closed(job, round=1)
        self.assertEqual(
            [entry["workers"][0]["repeats"] for entry in self.history(job)["rounds"]], [1, 2]
        )

    def test_a_missing_worker_has_no_arrival(self):
        job = self.vector_job(world_size=3)
        self.accept(job, [tensor(0, [1] * 4)], worker=2)
        self.close_and_pull(job)
        (entry,) = self.history(job)["rounds"]
        self.assertEqual([(w["worker"], w["arrival"]) for w in entry["workers"]], [(2, None)])

    def test_a_repeated_push_may_have_other_scalars(self):
        job = self.vector_job()
        self.accept(job, [tensor(0, [1] * 4)], sequence=1, scalars=[scalar("speed", 5)])
        self.duplicate(job, [tensor(0, [1] * 4)], sequence=1, scalars=[scalar("speed", 6)])

    def test_refused_scalars(self):
        job = self.vector_job()
        for scalars in (
            [scalar("a", 1)] * 9,
            [scalar("", 1)],
            [scalar("a\nb", 1)],
            [scalar("n" * 64, 1)],
        ):
            self.push(job, code=wire.INVALID_ARGUMENT, scalars=scalars)
        self.accept(job, scalars=[scalar("n" * 63, 1)] * 8)

    def test_refused_gradients_are_events_with_names(self):
        job = self.create([node(F32, [2], name="layer.weight")], 2)
        self.push(job, [tensor(0, [1, math.nan])], wire.NON_FINITE, worker=1)
        (event,) = self.history(job)["events"]
        self.assertEqual((event["event"], event["round"]), ("push refused", 0))
        self.assertRegex(event["detail"], "worker 1.*'layer.weight'")

    def test_readers_continue_where_they_stopped(self):
        job = self.vector_job()
        for round in range(3):
            self.accept(job, [tensor(0, [round] * 4)], round=round, final=True)
            self.pull_closed(job, round)
        entries = self.history(job)["rounds"]
        self.assertEqual([entry["round"] for entry in entries], [0, 1, 2])
        answer = self.history(job, entries[1]["id"])
        self.assertEqual([entry["round"] for entry in answer["rounds"]], [2])
        self.assertEqual(self.history(job, answer["last"])["rounds"], [])
        self.expect(self.conn.call("delete_job", job=job), wire.OK)
        self.assertEqual(len(self.history(job)["rounds"]), 3)

    def test_a_job_has_the_history_of_its_main_part(self):
        job = self.name()
        for part, number, internal in (
            ("meeting", 0, True),
            ("b", 2, False),
            ("a", 1, False),
            ("later", 1, False),
        ):
            self.create([node(F32, [1])], name=job, part=part, number=number, internal=internal)
            self.accept(job, [tensor(0, [1])], part=part, final=True)
            self.pull(job, part=part, wait_ms=10000)
            self.push(job, [tensor(0, [1, 2])], wire.SHAPE_MISMATCH, part=part, round=1)
        history = self.history(job)
        self.assertEqual(
            [(entry["job"], entry["part"], entry["number"]) for entry in history["rounds"]],
            [(job, "b", 2), (job, "a", 1), (job, "later", 1)],
        )
        self.assertEqual([entry["part"] for entry in history["events"]], ["b", "a", "later"])

    def test_wrong_requests(self):
        job = self.vector_job()
        self.assertEqual(self.history(job)["rounds"], [])
        self.assertEqual(refusal(self.server, "/v1/jobs/none/rounds"), 404)
        for after in ("x", "-1", "1x", ""):
            self.assertEqual(refusal(self.server, f"/v1/jobs/{job}/rounds?after={after}"), 400)

    def test_a_round_has_all_its_norms_or_none(self):
        job = self.create([node(F32, [1])])
        for round in range(50):
            self.accept(job, [tensor(0, [3])], round=round, final=True)
            self.pull_closed(job, round)
        norms = [(entry["norms"], entry["workers"][0]["norm"]) for entry in self.all_rounds(job)]
        self.assertEqual(norms[0], ([3], 3))
        for found in norms:
            self.assertIn(found, [([3], 3), ([], None)])

    @pytest.mark.slow
    def test_a_long_history_comes_in_parts_and_is_bounded(self):
        job = self.create([node(F32, [1])], world_size=3)
        scalars = [new("Scalar", name=str(i) * 31, value=1 / 3) for i in range(8)]
        rounds = 1500
        for round in range(rounds):
            for worker in range(3):
                self.accept(job, [], round=round, worker=worker, final=True, scalars=scalars)
            if round % 100 == 99:  # the server refuses pushes while 256 rounds are closing
                self.pull_closed(job, round)
        self.assertTrue(self.history(job)["more"])
        entries = self.all_rounds(job)
        ids = [entry["id"] for entry in entries]
        self.assertEqual(ids, sorted(set(ids)))
        self.assertGreaterEqual(len(entries), 1000)
        self.assertLess(len(entries), rounds)


class RestoredHistory(unittest.TestCase):
    def test_the_history_survives_a_restart(self):
        with tempfile.TemporaryDirectory(prefix="gradfold-") as folder:
            job = "digits"
            with Server("--state-dir", folder) as server:
                conn = server.connect()
                spec = new("JobSpec", name=job, nodes=[node(F32, [1])], world_size=1)
                conn.call("create_job", spec=spec)
                contribution, data = tensor(0, [2])
                for round in range(2):
                    conn.call(
                        "push",
                        new(
                            "Push",
                            job=job,
                            round=round,
                            sequence=round,
                            final=True,
                            contributions=[contribution],
                        ),
                        data,
                    )
                conn.call("pull", job=job, round=1, nodes=[0], wait_ms=10000)
                conn.call("push", new("Push", job=job, round=2, sequence=0), b"")
                conn.close()
                before = json.loads(server.http(f"/v1/jobs/{job}/rounds"))["rounds"]
            with Server("--state-dir", folder) as server:
                after = json.loads(server.http(f"/v1/jobs/{job}/rounds"))
                state = json.loads(server.http(f"/v1/jobs/{job}"))
        self.assertEqual(len(before), 2)
        self.assertEqual(state["state"], "no workers")
        self.assertLess(state["state_ms"], 20000)
        self.assertEqual(after["rounds"], before)
        self.assertEqual([event["event"] for event in after["events"]], ["server restarted"])


if __name__ == "__main__":
    unittest.main()
