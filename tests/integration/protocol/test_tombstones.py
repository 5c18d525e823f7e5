# Tests tombstones.c, runs.c.
"""Deleted and superseded runs of elastic jobs."""

import test_disk
import test_tokens
import wire
from case import push_message, tensor
from test_elastic_jobs import LONG_MS, PlacementCase, assignment, blob_of, training_spec
from wire import OK, new


class Runs(test_disk.Disk, PlacementCase):
    def restart_durably(self):
        """A health check waits for no disk, but a new job does. The second start reads a copy."""
        self.vector_job()
        self.restart()
        self.restart()

    def supersede(self):
        run = self.health_check(self.job).job_id
        result = self.health_check(self.job, superseded=[run])
        self.assertEqual((result.superseded, result.tombstones), ([run], []))
        self.assertEqual(self.parts(self.job), [])
        return run

    def state_of(self, job):
        self.job = job
        return self.load()[1]

    def test_a_name_keeps_its_last_eight_of_both_kinds(self):
        self.health_check("other", tombstones=[1])
        for run in range(1, 2100, 2):
            self.health_check("a", superseded=[run], tombstones=[run + 1])
        self.restart_durably()
        result = self.health_check("a")
        self.assertEqual(result.tombstones, [2100, 2098, 2096, 2094])
        self.assertEqual(result.superseded, [2099, 2097, 2095, 2093])
        self.assertEqual(self.health_check("other").tombstones, [1])

    def test_old_tombstones_do_not_evict_newer_ones(self):
        newest = list(range(20, 12, -1))
        self.health_check("a", tombstones=newest)
        self.assertEqual(self.health_check("a", tombstones=[14, 13, 12]).tombstones, newest)
        self.assertEqual(self.health_check("a", run=13, tombstones=[12, 11]).tombstones, newest)

    def test_invalid_tombstones_are_refused(self):
        for job, n in (("a", 8), ("", 1), ("a" * 256, 1), ("a b", 1)):
            reply = self.conn.call("health_check", job=job, tombstones=[1] * n, superseded=[2])
            self.expect(reply, wire.INVALID_ARGUMENT)

    def test_a_superseded_run_keeps_its_checkpoint_under_a_new_name(self):
        name = self.job
        self.save(0, [b"old."])
        worker = self.connect()
        waiting = self.send_claim(0, conn=worker, assignments=[assignment(0, 4)])
        worker.call("list_jobs")
        run = self.supersede()
        aside = f"{name}.{run:016x}"
        self.expect(worker.wait(waiting), wire.NOT_FOUND, "superseded")
        self.register()
        self.save(0, [b"new."], wire.WANT_BEGIN)
        self.restart_durably()
        reply = self.conn.call("create_job", spec=training_spec(name), run=run)
        self.expect(reply, wire.NOT_FOUND, "superseded")
        self.assertEqual((self.parts(aside), self.state_of(aside)), (["checkpoint"], [b"old."]))
        self.expect(self.conn.call("delete_job", job=aside), OK)
        self.restart_durably()
        self.assertEqual((self.parts(aside), self.state_of(name)), ([], [b"new."]))

    def test_a_superseded_run_without_a_checkpoint_is_deleted(self):
        self.assertEqual(self.parts(f"{self.job}.{self.supersede():016x}"), [])

    def test_the_new_name_fits_and_overwrites_no_job(self):
        self.job = "x" * 255
        self.create_parts()
        self.save(0, [b"old."])
        suffix = f".{self.health_check(self.job).job_id:016x}"
        taken = new("JobSpec", name="x" * 238 + suffix, world_size=1)
        self.expect(self.conn.call("create_job", spec=taken), OK)
        self.supersede()
        self.restart_durably()
        self.assertEqual(self.parts(taken.name), [""])
        self.assertEqual(self.state_of("x" * 236 + suffix + ".2"), [b"old."])


class Tokens(test_tokens.TokenCase):
    def client(self, *rules):
        return self.greet(test_tokens.narrow(self.root, "role=worker", *rules))[0]

    def check(self, conn, job, **fields):
        reply = conn.call("health_check", job=job, **fields)
        self.assertEqual(reply.code, OK, reply)
        return reply.result

    def test_a_token_evicts_only_names_that_it_covers(self):
        victim, runs = self.client("job=fit"), list(range(8, 0, -1))
        self.check(victim, "fit", tombstones=[77])
        for prefix in "ab":
            conn = self.client(f"job={prefix}*")
            for i in range(300):
                self.assertEqual(self.check(conn, f"{prefix}{i}", tombstones=runs).tombstones, runs)
            self.assertEqual(self.check(conn, f"{prefix}0").tombstones, [])
        self.assertEqual(self.check(self.client("job=fi"), "fi", tombstones=runs).tombstones, [])
        self.assertEqual(self.check(victim, "fit").tombstones, [77])
        self.assertEqual(self.check(victim, "fit", tombstones=runs).tombstones, [8])

    def test_a_superseded_run_stays_in_the_quota_of_its_token(self):
        conn, data = self.client("job=q", f"memory={2**20}"), bytes(16384)
        claim = {"job": "q", "want": wire.WANT_BEGIN, "state_hash": 1, "wait_ms": LONG_MS}
        tensors = [tensor(0, dtype=wire.I32, data=data)]
        for _ in range(2**20 // len(data)):
            reply = conn.call("create_job", spec=training_spec("q"))
            if reply.code == OK:
                conn.call("claim", **claim)
                reply = conn.call("save", job="q", hash=1, blobs=[blob_of(data)])
            if reply.code != OK:
                break
            conn.call("push", *push_message("q", tensors, part="checkpoint", blob=blob_of(data)))
            conn.call("claim", **claim)
            self.check(conn, "q", superseded=[self.check(conn, "q").job_id])
        self.assertIn("of the token's", reply.message)
        self.assertGreater(len(self.check(conn, "q").superseded), 0)
