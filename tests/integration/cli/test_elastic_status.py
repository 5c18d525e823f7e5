# Tests elastic_status.c, elastic_json.c, activity.c, outlook.c, statistics.c, remedies.c.
"""What gradfoldctl, the JSON and the metrics say about an elastic job."""

import json
import math
import re

import pytest
import wire
from case import push_message, tensor
from raw_training import RawTraining, succeed
from server import Server, wait_until
from small_disk import SmallDisk
from tool import Case, node, numbers


class ElasticStatus(Case):
    def start(self, **fields):
        self.job = f"elastic-{next(numbers)}"
        training = RawTraining(self.server, self.job, **fields)
        self.addCleanup(training.close)
        return training

    def use_server(self, server):
        self.server = server.start()
        self.addCleanup(server.stop)

    def until_status(self, pattern):
        """Returns the status of the job as soon as the status matches."""
        wait_until(lambda: re.search(pattern, self.output("status", self.job)), pattern)
        return self.output("status", self.job)

    def metrics(self):
        pattern = rf'(?m)^gradfoldd_job_(\w+){{job="{self.job}"}} (\S+)$'
        samples = re.findall(pattern, self.server.http("/metrics"))
        return {name: float(value) for name, value in samples}

    def expect_metrics(self, **expected):
        metrics = self.metrics()
        self.assertEqual({name: metrics.get(name) for name in expected}, expected)

    def test_progress_and_live_workers(self):
        training = self.start()
        training.train(8, loss=3.5)
        training.compute(2, name="alpha:1", microbatch_us=250_000)
        sender = training.connect()
        succeed(training.push(sender, 0, 2))
        training.claim(
            sender, name="beta:2", sending_ms=5, microbatch_us=40, file_step=6, file_age_s=7200
        )

        text = self.until_status(r"step 8 of 1,000 +3\.5 +0 +2 .* running\n")
        self.assertIn("step 8 lacks 2 of 4 micro-batches: 2-3\n", text)
        self.assertRegex(text, r" 250 ms  computing micro-batch 2 +alpha:1, 6250 times slower\n")
        self.assertRegex(text, r" 40 us  sending +beta:2\n")
        self.assertIn("checkpoint folder has step 6, and is 2 h", text)
        self.assertNotIn("MISSING WORKERS", text)
        self.expect_metrics(
            step=8, planned_steps=1000, checkpoint_step=0, loss=3.5, live_workers=2, finished=0
        )
        self.expect_metrics(workers=None, final_workers=0, folder_step=6)

    def test_a_worker_that_lags_behind_is_a_problem(self):
        training = self.start()
        training.claim(training.connect(), name="distant:1")
        training.train(1)
        self.assertNotIn("behind", self.output("status"))
        training.train(8)
        self.assertIn(f"{self.job}: 1 worker lags up to 9 steps behind", self.output("status"))

    def test_a_worker_is_shown_with_the_micro_batches_that_it_was_assigned(self):
        training = self.start(microbatches=1)
        training.claim(training.connect(), wire.WANT_WORK, name="alpha:1", wait_ms=10_000)
        self.until_status(r"\n +1 +0 +- +computing micro-batch 0 +alpha:1\n")

    def test_plain_and_elastic_jobs_have_a_table_each(self):
        plain = self.create([node("a", "f32", [1])])
        self.start().train(2)
        for command, rate in (["status"], ""), (["top", "--interval=50ms"], "STEPS/S +"):
            tables = rf"(?s)MISSING WORKERS\n.*{plain} .*MEMORY +{rate}STATE\n.*{self.job} +step 2 "
            self.assertRegex(self.output(*command), tables)

    def test_the_micro_batch_in_which_workers_die_is_named_until_its_step_is_done(self):
        training = self.start(microbatches=32)
        training.train(2)
        for microbatch in (29, 3, 29, 29):
            training.compute(microbatch).close()
            self.until_status("no workers for ")
        self.until_status("3 workers were lost in micro-batch 29 of step 2\n")
        self.until_status("no workers for ")
        self.expect_metrics(microbatch_deaths=3, live_workers=0, finished=0)
        training.train(1)
        self.assertNotIn("lost in micro-batch", self.output("status", self.job))
        self.expect_metrics(microbatch_deaths=0)

    def test_workers_that_end_together_count_as_one_loss_in_a_micro_batch(self):
        training = self.start()
        workers = [training.compute(1, name=name) for name in ("ann", "bob")]
        self.until_status("worker joined: bob, at step 0")
        with self.server.paused():  # so that the server sees both ends at the same moment
            for worker in workers:
                worker.close()
        self.assertIn("worker lost: ann, at step 0", self.until_status("no workers for "))
        self.expect_metrics(microbatch_deaths=1)

    def test_the_work_of_a_lost_worker_is_counted_when_it_is_assigned_again(self):
        training = self.start(microbatches=1)
        for count in range(2):
            training.claim(training.connect(), wire.WANT_WORK, wait_ms=10_000)
            self.expect_metrics(reassigned_microbatches_total=count)
            training.close()

    def test_each_limit_is_named(self):
        # Two workers need 1 s for a micro-batch. The seconds are in the order of Claim.phase_us.
        for microbatches, seconds, limit, words in (
            (12, [6, 0, 0, 0, 1], "computing", "1 more worker like .* by about 29%"),
            (4, [2, 0, 0, 0, 1], "computing", "2 more workers like"),
            (1, [1, 0, 0, 0, 0], "microbatches", "too few micro-batches, 1 for 2 workers"),
            (12, [6, 4, 0, 0, 0], "network", "40% of a step sending"),
            (4, [2, 0, 18, 0, 0], "waiting", "90% of a step waiting"),
            (4, [2, 0, 0, 18, 0], "checkpoint", "checkpoints are the limit"),
            (4, [2, 0, 0, 0, 18], "update", "the update is the limit"),
        ):
            training = self.start(microbatches=microbatches)
            training.train(2)
            self.until_status("no workers for ")
            times = {"microbatch_us": 10**6, "phase_us": [s * 10**6 for s in seconds]}
            for _ in range(2):
                training.claim(training.connect(), name='a"b', **times)
            self.assertRegex(self.output("status", self.job), words)
            self.expect_metrics(remaining_seconds=998 * sum(seconds))
            metrics = self.server.http("/metrics")
            self.assertIn(f'{{job="{self.job}",limit="{limit}"}} 1\n', metrics)
            self.assertIn(
                f'{self.job}",worker="a_b",number="3",phase="update"}} {seconds[4]}.', metrics
            )

    @pytest.mark.slow
    @pytest.mark.ci
    def test_settings_that_would_help_are_named_with_their_gain(self):
        # Two workers share 16 micro-batches of 0.25 s, so a step computes for 2 s.
        for adding_s, sending_s, local_steps, planned, done, expected in (
            (0, 0.1, 0, 1000, 2, {}),
            (0, 1, 0, 1000, 2, {"--rounding fine": 25}),
            (0, 8, 0, 1000, 2, {"--rounding fine": 60, "--local-steps 16": 62, "alone": 60}),
            (0, 8, 0, 479, 2, {"--rounding fine": 60, "alone": 60}),  # alone beats H = 8
            (0, 3, 0, 479, 2, {"--rounding fine": 45, "--local-steps 8": 29, "alone": 20}),
            (0, 3, 0, 239, 2, {"--rounding fine": 45, "alone": 20}),
            (0, 8, 0, 0, 2, {"--rounding fine": 60, "alone": 60}),
            (0, 2, 8, 1000, 2, {"--rounding fine": 37}),
            (0, 2, 8, 1000, 120, {"--rounding fine": 37, "--local-steps 32": 38}),
            (0, 2, 32, 1000, 120, {"--rounding fine": 37}),
            (1, 0, 0, 1000, 2, {"--microbatches 4": 60, "--local-steps 8": 66, "alone": 60}),
        ):
            training = self.start(microbatches=16, planned_steps=planned)
            training.train(done)
            self.until_status("no workers for ")
            seconds = [2 + 8 * adding_s, sending_s, 0, 0, 0]
            times = {"microbatch_us": 250_000, "program_us": 250_000, "adding_us": adding_s * 10**6}
            times |= {"phase_us": [int(s * 10**6) for s in seconds], "local_steps": local_steps}
            for _ in range(2):
                training.claim(training.connect(), mean_bytes=10**6, **times)
            status = " ".join(self.output("status", self.job).split())
            gains = re.findall(r"(--\S+ \w+|alone) would save about (\d+)%", status)
            self.assertEqual({setting: int(gain) for setting, gain in gains}, expected)

    def test_no_advice_has_more_than_four_replicas(self):
        # A step has 24 micro-batches of 1 s.
        for workers, sending_s, local_steps, expected in (
            (3, 16, 0, "--local-steps 8 --microbatches 3 would save about 38% of the time, if it"),
            (8, 12, 0, "--local-steps 8 would save about 25% of the time, if it needs 1.5 times"),
            (8, 6, 0, None),  # four workers would be idle
            (24, 0, 8, "24 replicas, and more than 4 can make it learn much less"),
        ):
            training = self.start(microbatches=24, planned_steps=1000)
            training.train(2)
            self.until_status("no workers for ")
            times = {"microbatch_us": 10**6, "program_us": 10**6, "local_steps": local_steps}
            times["phase_us"] = [24 // workers * 10**6, sending_s * 10**6, 0, 0, 0]
            for _ in range(workers):
                training.claim(training.connect(), **times)
            status = " ".join(self.output("status", self.job).split())
            if expected is None:
                self.assertNotIn("--local-steps", status)
            else:
                self.assertIn(expected, status)

    def test_one_short_step_does_not_make_one_machine_look_faster(self):
        """With local steps, the last outer step of an epoch is short."""
        training = self.start(microbatches=4)
        training.train(2)
        self.until_status("no workers for ")
        workers = [training.connect() for _ in range(2)]
        for worker in workers:  # each join restarts the averages
            training.claim(worker)
        for microbatch_us in (8_000_000, 8_000_000, 8_000_000, 1_000_000):
            times = {"microbatch_us": microbatch_us, "program_us": microbatch_us}
            for worker in workers:
                training.claim(worker, phase_us=[2 * microbatch_us, 0, 0, 0, 0], **times)
        status = " ".join(self.output("status", self.job).split())
        self.assertIn("Computing is the limit: 2 more workers", status)
        self.assertNotIn("alone", status)

    def test_steps_without_a_measured_micro_batch_do_not_lower_its_time(self):
        training = self.start(microbatches=4)
        training.train(2)
        self.until_status("no workers for ")
        workers = [training.connect() for _ in range(2)]
        for microbatch_us in (0, 0, 1_000_000, 0):
            times = {"microbatch_us": microbatch_us, "program_us": microbatch_us}
            for worker in workers:
                training.claim(worker, phase_us=[2_000_000, 8_000_000, 0, 0, 0], **times)
        status = " ".join(self.output("status", self.job).split())
        self.assertIn("One machine alone would save about 60%", status)

    def test_skipped_micro_batches_are_counted(self):
        self.start().train(2, skipped=3, loss=1.5)
        self.until_status("6 micro-batches were skipped")
        self.expect_metrics(skipped_microbatches_total=6)
        steps = json.loads(self.server.http(f"/v1/jobs/{self.job}/rounds"))["rounds"]
        self.assertEqual([(s["loss"], s["skipped_microbatches"]) for s in steps], [(1.5, 3)] * 2)

    def test_the_last_refusal_is_shown_with_its_age(self):
        training = self.start()
        training.push(training.connect(), 1, 1, gradient=math.nan)
        self.until_status(
            r"last refusal, \d.* ago: cannot accept the partial sum from micro-batch 1"
        )
        self.assertIn("refusal_age_seconds", self.metrics())

    def test_a_full_disk_is_named(self):
        disk = SmallDisk("tmpfs", "24M")
        self.addCleanup(disk.close)
        self.use_server(disk.enter(Server("--state-dir", disk.state_dir)))
        training = self.start()
        worker = training.compute(0)
        plain = self.create([node("a", "f32", [1])])
        disk.fill()
        self.addCleanup(disk.free)
        pushes = (push_message(plain, [tensor(0, [1])], sequence=i) for i in range(60_000))
        refusals = (worker.call("push", *push).code != wire.OK for push in pushes)
        self.assertTrue(any(refusals))
        self.until_status(r"no progress for .*\n.*: the state directory of the server is full")
        self.assertIn("\ngradfoldd_state_full 1\n", self.server.http("/metrics"))

    def test_finished_means_planned_steps_or_finish_also_after_a_restart(self):
        options = ("--state-dir", self.path("state"))
        states = {}
        with Server(*options) as self.server:
            for planned_steps, finish, is_saved, state in (
                (3, False, True, "finished"),
                (3, False, False, "no workers"),
                (1000, True, True, "finished"),
                (1000, False, True, "no workers"),
            ):
                training = self.start(planned_steps=planned_steps)
                training.train(3)
                if is_saved:
                    training.save(training.connect(), finish=finish)
                training.close()
                states[self.job] = state, 3 if is_saved else 0
                self.until_status(rf"step 3 of .*  {state}")
        self.use_server(Server(*options))
        for self.job, (state, step) in states.items():
            self.assertRegex(self.output("status", self.job), rf"step {step} of .*  {state}")
            self.expect_metrics(finished=state == "finished")

    @pytest.mark.exhaustive
    def test_only_unfinished_jobs_become_unresponsive(self):
        training = self.start(planned_steps=1)
        training.train(1)
        training.save(training.connect())
        finished = self.job
        self.start().train(1)
        abandoned = self.job
        training = self.start()
        training.train(1)
        training.compute(0, name="frozen:1", presence_ms=1000)
        self.until_status(r"(?s)no progress for .*frozen:1, unresponsive for ")
        self.assertGreater(self.metrics()["stalled_seconds"], 0)
        self.job = abandoned
        self.assertGreater(self.metrics()["stalled_seconds"], 0)
        self.job = finished
        self.expect_metrics(stalled_seconds=0, open_round_age_seconds=0)

    def test_a_job_without_its_checkpoint_cannot_resume(self):
        training = self.start()
        training.train(1)
        succeed(training.connect().call("delete_job", job=self.job, part="checkpoint"))
        self.until_status("cannot resume\n.*: the checkpoint was deleted")

    def test_describe_and_close_do_not_call_micro_batches_workers(self):
        training = self.start()
        succeed(training.push(training.connect(), 0, 3))
        text = self.output("describe", self.job)
        self.assertIn("elastic, 4 micro-batches in a step", text)
        self.assertRegex(text, r"STEP +STATE +MICRO-BATCHES .*\n +0 +open +3/4 ")
        self.assertIn("`gradfoldctl status` shows", self.error("close", self.job))
