# Tests claims.c, shares.c, checkpoint.c, blob_pushes.c, training.c, placements.c.
"""The requests of elastic jobs. tests/unit/core/test_elastic.c tests scheduling and faults."""

import math
import os
import random

import test_disk
import test_tokens
import wire
from case import ServerCase, push_message, tensor
from server import wait_until
from shared import SharedCase, lying
from wire import F32, F64, I32, OK, new
from xxhash import xxh3_64_intdigest

LONG_MS = int(wire.DEADLINE * 1000)
PIECE_BYTES = 16 * 1024  # the hash of a body up to this size is its XXH3-64


def training_spec(job, microbatches=4, every=2, settings="lr=1", **changes):
    training = new(
        "ElasticSpec", microbatches=microbatches, checkpoint_every=every, settings=settings
    )
    fields = {"part": "checkpoint", "world_size": 1, "elastic": True, "internal": True}
    return new("JobSpec", name=job, elastic_spec=training, **fields | changes)


def means_spec(job, **changes):
    """Chunk 0 has a gradient of bf16. Chunk 1 has one of f32, and the loss."""
    nodes = [wire.node(wire.BF16, [1]), wire.node(F32, [1]), wire.node(F64, [], loss=True)]
    fields = {"world_size": 4, "reduction": wire.MEAN, "retain_rounds": 3, "chunks": [1, 2]}
    return new("JobSpec", name=job, **{"nodes": nodes, "elastic": True, **fields, **changes})


def blob_of(data):
    return new("Blob", hash=xxh3_64_intdigest(data), check=1, bytes=len(data))


def assignment(first, microbatches):
    return new("Assignment", first=first, microbatches=microbatches)


class ElasticCase(ServerCase):
    def setUp(self):
        super().setUp()
        self.job = self.name()
        self.create_parts()

    def create_parts(self):
        for spec in (training_spec(self.job), means_spec(self.job)):
            self.expect(self.conn.call("create_job", spec=spec), OK)

    def claim(self, step, want=wire.WANT_WORK, conn=None, **fields):
        fields.setdefault("wait_ms", LONG_MS)
        reply = (conn or self.conn).call("claim", job=self.job, step=step, want=want, **fields)
        return self.expect(reply, OK).result

    def list_blobs(self, step, state):
        """Returns the indices of the blobs that the server lacks."""
        self.assertEqual(self.claim(step, wire.WANT_CHECKPOINT).order, wire.SAVE)
        blobs = [blob_of(data) for data in state]
        reply = self.conn.call("save", job=self.job, step=step, hash=step + 1, blobs=blobs)
        return list(self.expect(reply, OK).result.missing)

    def push_blob(self, data, code=OK, blob=None):
        tensors = [tensor(0, dtype=I32, data=data)]
        return self.push(self.job, tensors, code, part="checkpoint", blob=blob or blob_of(data))

    def save(self, step, state=(b"1234",), **fields):
        missing = self.list_blobs(step, state)
        for index in missing:
            self.push_blob(state[index])
        self.assertEqual(self.claim(step, wire.WANT_CHECKPOINT, **fields).order, wire.DONE)
        return missing

    def load(self):
        """Returns the result of Load, and the bytes of each blob."""
        result = self.expect(self.conn.call("load", job=self.job), OK).result
        return result, [bytes(self.pull(self.job, blob=blob).body) for blob in result.blobs]

    def push_chunk(self, step, first, microbatches, chunk, terms=(1,), code=OK, **sums):
        """Each term is one f32 for the gradient of the chunk."""
        sums.setdefault("weight", microbatches)
        partial = new("PartialSum", microbatches=microbatches, chunk=chunk, **sums)
        tensors = [tensor(chunk, [term]) for term in terms]
        if sums.get("loss_weight"):
            tensors.append(tensor(2, [6], F64, shape=[]))
        return self.push(self.job, tensors, code, round=step, worker=first, partial_sum=partial)

    def run_step(self, step):
        for chunk in (0, 1):
            self.push_chunk(step, 0, 4, chunk)
        self.pull_closed(self.job, step)


class Steps(ElasticCase):
    def test_a_step_is_assigned_pushed_and_done(self):
        self.save(0)
        other = self.connect()
        first, second = self.claim(0), self.claim(0, conn=other)
        self.assertEqual((first.order, first.assignment.first), (wire.COMPUTE, 0))
        self.assertEqual((second.assignment.first, second.assignment.microbatches), (1, 1))
        other.close()
        self.until_metric("connections", 1)
        self.assertEqual(self.claim(0, assignments=[assignment(0, 1)]).assignment.first, 1)

        held = [assignment(0, 1), assignment(1, 3)]
        waiting = self.conn.send(
            "claim", job=self.job, want=wire.WANT_WORK, wait_ms=LONG_MS, assignments=held
        )
        self.push_chunk(0, 0, 1, 0, [2**-20, 1], weight=5)
        self.push_chunk(0, 1, 3, 0, [1, -(2**32), 3], high_components=1)
        early = self.pull(self.job, [0], wait_ms=LONG_MS)
        self.assertEqual((early.result.state, self.values(early)), (wire.OPEN, [[0.5]]))
        self.push_chunk(0, 0, 1, 1, [2**100, 1], weight=5)
        self.push_chunk(0, 1, 3, 1, [-(2**100)], loss_weight=2)
        done = self.expect(self.conn.wait(waiting), OK).result
        self.assertEqual((done.order, done.means), (wire.DONE, 1))
        self.assertEqual(self.pull_closed(self.job)[1], [[0.5], [0.125], [3]])

    def test_each_microbatch_counts_once(self):
        self.save(0)
        self.push_chunk(0, 1, 2, 0)
        self.assertEqual(self.push_chunk(0, 1, 2, 0).result.verdict, wire.DUPLICATE)
        self.push_chunk(0, 1, 2, 0, [2], wire.CONFLICT)
        for first, microbatches in ((0, 2), (1, 1), (2, 2), (0, 4)):
            reply = self.push_chunk(0, first, microbatches, 1, code=wire.ALREADY_EXISTS)
            self.assertIn("overlap the assignment 1 to 2", reply.message)
        dropped = self.claim(0, wire.WANT_NOTHING, assignments=[assignment(2, 2)], computing=3)
        self.assertEqual(dropped.order, wire.DROP)
        again = self.claim(0).assignment
        self.assertEqual((again.first, again.microbatches), (1, 2))

    def test_no_step_retires_a_mean_that_the_checkpoint_needs(self):
        self.push_chunk(0, 0, 4, 0, code=wire.NOT_FOUND)
        self.save(0)
        for step in range(3):
            self.run_step(step)
        self.push_chunk(3, 0, 4, 0, code=wire.FUTURE_ROUND)
        self.save(2)
        self.run_step(3)

    def test_a_waiting_claim_ends_with_its_job(self):
        self.save(0)
        waiting = self.conn.send(
            "claim",
            job=self.job,
            want=wire.WANT_WORK,
            wait_ms=LONG_MS,
            assignments=[assignment(0, 4)],
        )
        self.expect(self.conn.call("delete_job", job=self.job), OK)
        self.expect(self.conn.wait(waiting), wire.NOT_FOUND, "cannot claim work")


class Pieces(ElasticCase):
    def test_only_new_blobs_travel(self):
        self.assertFalse(self.load()[0].has("checkpoint"))
        self.assertEqual(self.save(0, [b"base", b"old.", b"base"]), [0, 1])
        self.run_step(0)
        self.assertEqual(self.save(1, [b"base", b"base", b"new state..."]), [2])
        result, state = self.load()
        self.assertEqual((result.checkpoint.step, result.checkpoint.hash, result.means), (1, 2, 1))
        self.assertEqual(state, [b"base", b"base", b"new state..."])
        self.pull(self.job, code=wire.STALE_ROUND, blob=blob_of(b"old."))

    def test_a_blob_must_be_listed_and_have_its_hash(self):
        self.list_blobs(0, [b"good", b"late"])
        self.push_blob(b"evil", wire.STALE_ROUND)
        self.push_blob(b"evil", wire.CHECKSUM_MISMATCH, blob_of(b"good"))
        self.push_blob(b"too long", wire.INVALID_ARGUMENT, blob_of(b"good"))
        self.assertEqual(self.push_blob(b"good").result.verdict, wire.ACCEPTED)
        self.assertEqual(self.push_blob(b"good").result.verdict, wire.DUPLICATE)
        self.assertFalse(self.load()[0].has("checkpoint"))


class SharedMemory(ElasticCase, SharedCase):
    def test_blobs_and_terms_can_lie_in_a_buffer(self):
        data = random.Random(0).randbytes(PIECE_BYTES)
        memory = self.buffer(PIECE_BYTES)
        memory.map[:] = data
        self.list_blobs(0, [data])
        words = lying(0, 1, 0, [PIECE_BYTES // 4], I32)
        self.push_shared(self.job, [words], part="checkpoint", blob=blob_of(data))
        memory.write(0, [3, 1])
        self.assertEqual(self.load()[1], [data])
        self.pull(self.job, conn=self.local, blob=blob_of(data), view=True, as_list=True)
        for chunk in (0, 1):
            terms = [lying(chunk, 1, 0, [1]), lying(chunk, 1, 4, [1])]
            partial = new("PartialSum", microbatches=4, chunk=chunk, weight=8)
            self.push_shared(self.job, terms, partial_sum=partial)
        self.assertEqual(self.pull_closed(self.job)[1], [[0.5], [0.5], [0]])


class BadInput(ElasticCase):
    def test_specs(self):
        new_job = self.name()
        for spec, code, words in (
            (
                means_spec(new_job, chunks=[]),
                wire.INVALID_ARGUMENT,
                "needs `elastic_spec` or `chunks`",
            ),
            (means_spec(new_job), wire.NOT_FOUND, "no part 'checkpoint'"),
            (means_spec(new_job, chunks=[1, 1]), wire.INVALID_ARGUMENT, "chunks have 2 nodes"),
            (training_spec(new_job, every=0), wire.INVALID_ARGUMENT, "checkpoint_every"),
            (training_spec(self.job, microbatches=5), wire.ALREADY_EXISTS, "4 micro-batches"),
            (training_spec(self.job, settings="lr=2"), wire.ALREADY_EXISTS, "'lr=1',not 'lr=2'"),
            (training_spec(self.job, every=3), wire.ALREADY_EXISTS, "checkpoint"),
            (training_spec(self.vector_job()), wire.CONFLICT, "not an elastic job"),
        ):
            self.expect(self.conn.call("create_job", spec=spec), code, words)

    def test_a_wrong_training_creates_no_job(self):
        job = self.name()
        for changes, code, words in (
            ({"elastic": False}, wire.INVALID_ARGUMENT, "with `elastic_spec`"),
            ({"internal": False}, wire.INVALID_ARGUMENT, "with `elastic_spec`"),
            ({"nodes": [wire.node()]}, wire.INVALID_ARGUMENT, "with `elastic_spec`"),
            ({"chunks": [0]}, wire.INVALID_ARGUMENT, "with `elastic_spec`"),
            ({"part": "state"}, wire.INVALID_ARGUMENT, "with `elastic_spec`"),
            ({"microbatches": 0, "every": 0}, wire.INVALID_ARGUMENT, "a step has 1 to"),
            ({"microbatches": 2**16 + 1}, wire.INVALID_ARGUMENT, "a step has 1 to"),
            ({"settings": "x" * (2**20 + 1)}, wire.RESOURCE_EXHAUSTED, "the settings"),
        ):
            reply = self.conn.call("create_job", spec=training_spec(job, **changes))
            self.expect(reply, code, words)
        self.assertNotIn(job, self.conn.call("list_jobs").result.jobs)

    def test_wrong_means_leave_room_for_the_right_ones(self):
        job = self.name()
        self.expect(self.conn.call("create_job", spec=training_spec(job)), OK)

        def create(**changes):
            return self.conn.call("create_job", spec=means_spec(job, **changes))

        for changes, words in (
            ({"elastic": False}, "exact sum"),
            ({"internal": True}, "exact sum"),
            ({"quorum": 3}, "exact sum"),
            ({"accumulation": wire.IN_ORDER}, "exact sum"),
            ({"nodes": [wire.node(requires_grad=False)] * 3}, "node 0: a node in a chunk"),
            ({"nodes": [wire.node(expected=1)] * 3}, "node 0: a node in a chunk"),
            ({"nodes": [wire.node(wire.I8_BLOCK, [256])] * 3}, "node 0: a node in a chunk"),
            ({"world_size": 5}, "a worker for each micro-batch"),
            ({"retain_rounds": 2}, "more retained rounds"),
            ({"placement": new("Placement", servers=[1])}, "a placement has an id"),
            ({"placement": new("Placement", id=1, servers=[1] * 64)}, "fewer than 64"),
        ):
            self.expect(create(**changes), wire.INVALID_ARGUMENT, words)
        self.expect(create(chunks=[3] + [0] * 1024), wire.RESOURCE_EXHAUSTED, "1025 chunks")
        self.expect(create(elastic=False, chunks=[]), wire.ALREADY_EXISTS, "an elastic job has")
        run = self.conn.call("load", job=job, health_check=new("HealthCheck")).result.job_id
        for stale in ({"run": run ^ 1}, {"run": run, "first_step": 1}):
            reply = create(placement=new("Placement", id=1, **stale))
            self.expect(reply, wire.NOT_FOUND, "has been replaced")
        reply = self.conn.call("claim", job=job, want=wire.WANT_WORK)
        self.expect(reply, wire.NOT_FOUND, "no part for its gradients")
        self.expect(create(quorum=4), OK)

    def test_claims_and_lists(self):
        recovery = {"run": 7, "state_hash": 1, "want": wire.WANT_CHECKPOINT}
        computing = {"assignments": [assignment(0, 1)], "computing": 0}
        for fields, code, words in (
            ({"want": None}, wire.INVALID_ARGUMENT, "`want`"),
            ({"step": 1}, wire.FUTURE_ROUND, "step 1 has not begun"),
            ({"assignments": [assignment(3, 2**32 - 1)]}, wire.INVALID_ARGUMENT, "ends behind"),
            (
                {"assignments": [assignment(0, 1)] * 3},
                wire.INVALID_ARGUMENT,
                "at most 2 assignments",
            ),
            ({"assignments": [assignment(0, 0)]}, wire.INVALID_ARGUMENT, "is empty"),
            ({"assignments": [assignment(4, 1)]}, wire.INVALID_ARGUMENT, "ends behind"),
            (computing | {"computing": 1}, wire.INVALID_ARGUMENT, "`computing`"),
            (computing | {"computing": 4}, wire.INVALID_ARGUMENT, "`computing`"),
            (computing | {"assignments": []}, wire.INVALID_ARGUMENT, "`computing`"),
            (computing | {"want": wire.WANT_WORK}, wire.INVALID_ARGUMENT, "`computing`"),
            ({"replaces": 5}, wire.INVALID_ARGUMENT, "only with `run`"),
            (recovery | {"want": wire.WANT_NOTHING}, wire.INVALID_ARGUMENT, "a claim with `run`"),
            (recovery | {"state_hash": None}, wire.INVALID_ARGUMENT, "a claim with `run`"),
            (
                recovery | {"assignments": [assignment(0, 1)]},
                wire.INVALID_ARGUMENT,
                "a claim with `run`",
            ),
            (recovery | {"computing": 0}, wire.INVALID_ARGUMENT, "a claim with `run`"),
            (recovery | {"step": 2**62}, wire.INVALID_ARGUMENT, "a claim with `run`"),
            ({"job": self.vector_job()}, wire.NOT_FOUND, "no checkpoint of an elastic loop"),
        ):
            fields = {"job": self.job, "want": wire.WANT_NOTHING, **fields}
            self.expect(self.conn.call("claim", **fields), code, words)
        self.expect(self.conn.call("save", job=self.job), wire.STALE_ROUND, "not told to save")
        self.claim(0, wire.WANT_CHECKPOINT)
        for blobs, code in (
            ([], wire.INVALID_ARGUMENT),
            ([blob_of(b"")], wire.INVALID_ARGUMENT),
            ([blob_of(b"odd")], wire.INVALID_ARGUMENT),
            ([new("Blob", hash=i, bytes=2**31) for i in range(9999)], wire.RESOURCE_EXHAUSTED),
        ):
            self.expect(self.conn.call("save", job=self.job, blobs=blobs), code, "cannot save")

    def test_pushes(self):
        self.save(0)
        self.push(self.job, [tensor(1, [1])], wire.INVALID_ARGUMENT)
        self.push_chunk(0, 3, 2, 0, code=wire.INVALID_ARGUMENT)
        self.push_chunk(0, 0, 0, 0, code=wire.INVALID_ARGUMENT)
        self.push_chunk(0, 0, 1, 2, code=wire.INVALID_ARGUMENT)
        self.push_chunk(0, 0, 1, 0, code=wire.INVALID_ARGUMENT, weight=0)
        self.push_chunk(0, 0, 1, 0, code=wire.UNKNOWN_NODE, loss_weight=1)
        self.push_chunk(0, 0, 1, 0, [1] * 49, wire.INVALID_ARGUMENT)
        self.push_chunk(0, 0, 1, 0, [math.nan], wire.NON_FINITE)
        self.push_chunk(0, 0, 1, 0, weight=2**32 - 1)
        self.push_chunk(0, 1, 1, 0, code=wire.INVALID_ARGUMENT)
        self.push_chunk(0, 0, 1, 1, loss_weight=2**32 - 1)
        self.push_chunk(0, 1, 1, 1, code=wire.INVALID_ARGUMENT, loss_weight=1)

    def test_a_refused_partial_sum_leaves_its_assignment_open(self):
        self.save(0)
        for sums, fields, code, words in (
            ({"skipped": 5}, {}, wire.INVALID_ARGUMENT, "cannot skip more"),
            ({}, {"final": True}, wire.INVALID_ARGUMENT, "`final`"),
            ({}, {"any_round": True, "round": None}, wire.INVALID_ARGUMENT, "`any_round`"),
            ({"high_components": 1}, {"weight": 2}, wire.INVALID_ARGUMENT, "high components"),
            ({"chunk": 1}, {}, wire.UNKNOWN_NODE, "not in chunk 1"),
        ):
            partial = new("PartialSum", microbatches=4, weight=4, **sums)
            push = push_message(self.job, [tensor(0, [9])], partial_sum=partial, **fields)
            self.expect(self.conn.call("push", *push), code, words)
        self.run_step(0)

    def test_a_refused_blob_is_still_missing(self):
        data = b"1234"
        self.list_blobs(0, [data])
        right = tensor(0, dtype=I32, data=data)
        for tensors, changes in (
            ([right, right], {}),
            ([tensor(0, dtype=F32, data=data)], {}),
            ([tensor(0, dtype=I32, data=2 * data)], {}),
            ([right], {"final": True}),
            ([right], {"any_round": True, "round": None}),
            ([right], {"scalars": [new("Scalar", name="loss", value=1.0)]}),
        ):
            fields = {"part": "checkpoint", "blob": blob_of(data), **changes}
            reply = self.conn.call("push", *push_message(self.job, tensors, **fields))
            self.expect(reply, wire.INVALID_ARGUMENT, "a blob is one tensor of i32")
        self.push(self.job, [right], wire.INVALID_ARGUMENT, part="checkpoint")  # names no blob
        self.assertEqual(self.save(0, [data]), [0])
        self.assertEqual(self.load()[1], [data])


class PlacementCase(ElasticCase):
    def place(self, job, number, code=OK, run=7, first_step=0, **changes):
        """Creates the part that a server has of a job whose coordinator is another one."""
        placement = new("Placement", id=number, run=run, first_step=first_step)
        fields = {"part": f"m{number}", "internal": True, "number": 1, "placement": placement}
        self.expect(self.conn.call("create_job", spec=means_spec(job, **fields | changes)), code)

    def health_check(self, job, **fields):
        return self.expect(
            self.conn.call("load", job=job, health_check=new("HealthCheck", **fields)), OK
        ).result

    def parts(self, job):
        return sorted(self.conn.call("list_jobs", job=job).result.jobs)

    def spread(self, servers):
        """Gives the job means with a placement, whose id is 5."""
        self.expect(self.conn.call("delete_job", job=self.job, part=""), OK)
        run = self.health_check(self.job).job_id
        placement = new("Placement", id=5, run=run, servers=servers)
        self.expect(
            self.conn.call("create_job", spec=means_spec(self.job, placement=placement)), OK
        )
        return run


class Placements(PlacementCase):
    def test_a_health_check_deletes_only_means_that_are_replaced_or_behind(self):
        job = self.name()
        for number, first_step in ((1, 3), (2, 3), (3, 8), (4, 8), (5, 9)):
            self.place(job, number, first_step=first_step)
        self.assertEqual(self.health_check(job, placement=2, replaced=5, behind=8).placed_step, 3)
        self.assertEqual(self.parts(job), ["m2", "m3", "m4"])

    def test_the_means_of_a_coordinator_stay_while_it_has_workers(self):
        self.spread([])
        self.save(0)
        self.health_check(self.job, behind=9, is_coordinator=True)
        self.assertEqual(self.parts(self.job), ["", "checkpoint"])
        self.health_check(self.job, behind=9)
        self.assertEqual(self.parts(self.job), ["checkpoint"])

    def test_a_deleted_run_loses_its_means_and_deletes_no_others(self):
        job = self.name()
        self.place(job, 1, run=7)
        self.place(job, 2, run=8)
        self.assertEqual(self.health_check(job, run=7, tombstones=[7], behind=9).tombstones, [7])
        self.assertEqual(self.parts(job), ["m2"])
        self.place(job, 3, wire.NOT_FOUND, run=7)
        self.expect(self.conn.call("delete_job", job=job), OK)
        self.assertEqual(self.health_check(job).tombstones, [8, 7])

    def test_a_server_is_excluded_for_checkpoint_every_steps(self):
        self.spread([11, 12])
        self.assertEqual(self.claim(0, wire.WANT_NOTHING, servers=[11, 12]).excluded, [])
        self.assertEqual(self.claim(0, wire.WANT_NOTHING, servers=[12, 13]).excluded, [11, 13])
        self.save(0)
        self.run_step(0)
        self.run_step(1)
        self.assertEqual(self.claim(2, wire.WANT_NOTHING, servers=[11, 12]).excluded, [13])

    def test_the_furthest_worker_replaces_a_placement(self):
        run, behind = self.spread([11]), self.connect()
        self.save(0)
        self.run_step(0)
        self.claim(1, wire.WANT_NOTHING)
        move = {"run": run, "replaces": 5, "state_hash": 1, "wait_ms": 0}
        self.assertEqual(self.claim(0, wire.WANT_CHECKPOINT, behind, **move).order, wire.CONTINUE)
        self.assertEqual(self.claim(1, wire.WANT_CHECKPOINT, **move).order, wire.SAVE)

    def test_wrong_placements_are_refused(self):
        job = self.name()
        for changes in (
            {"run": 0},
            {"internal": False},
            {"first_step": 2**63},
            {"part": "checkpoint"},
        ):
            self.place(job, 1, wire.INVALID_ARGUMENT, **changes)
        self.place(job, 0, wire.INVALID_ARGUMENT)
        self.place(self.vector_job(), 1, wire.CONFLICT)
        self.place(job, 1)
        health_check = new("HealthCheck", tombstones=[7] * 9)
        self.expect(
            self.conn.call("load", job=job, health_check=health_check), wire.INVALID_ARGUMENT
        )
        plain = new("JobSpec", name=job, world_size=1)
        self.expect(self.conn.call("create_job", spec=plain), wire.ALREADY_EXISTS)
        many = self.conn.call("claim", job=self.job, want=wire.WANT_NOTHING, servers=[1] * 64)
        self.expect(many, wire.INVALID_ARGUMENT)


class Restarts(test_disk.Disk, PlacementCase):
    def test_a_restart_drops_all_means_and_placements(self):
        other = self.name()
        self.spread([11, 12])
        self.save(0, [b"old."])
        self.place(other, 3, first_step=6)
        self.run_restarts()
        self.assertEqual((self.parts(self.job), self.parts(other)), (["checkpoint"], []))

    def test_the_finish_survives_and_ends_each_claim(self):
        self.save(0)
        self.run_step(0)
        self.save(1, finish=True)
        self.run_restarts()
        self.create_parts()
        for step in (0, 1, 9):
            result = self.claim(step)
            self.assertEqual((result.order, result.checkpoint.finish), (wire.DONE, True))

    def test_the_checkpoint_survives_and_its_step_begins_again(self):
        large = random.Random(0).randbytes(PIECE_BYTES)
        self.save(0, [large, b"old."], planned_steps=9)
        self.run_step(0)
        self.save(1, [large, b"new."])
        self.push_chunk(1, 1, 3, 0, [1, -(2**32), 4], high_components=1, weight=7)
        self.run_restarts()
        result, state = self.load()
        self.assertEqual((result.checkpoint.step, result.checkpoint.finish), (1, False))
        self.assertEqual(state, [large, b"new."])
        self.create_parts()
        self.run_step(1)
        self.assertEqual(self.pull_closed(self.job, 1)[1], [[0.25], [0.25], [0]])

    def test_blobs_of_an_unfinished_checkpoint_are_not_sent_again(self):
        self.save(0, [b"old."])
        self.run_step(0)
        self.list_blobs(1, [b"here", b"lost"])
        self.push_blob(b"here")
        self.run_restarts()
        self.create_parts()
        self.run_step(0)
        self.assertEqual(self.save(1, [b"here", b"lost"]), [1])

    def test_a_job_without_a_checkpoint_is_dropped(self):
        self.list_blobs(0, [b"here", b"lost"])
        self.run_restarts()
        self.assertFalse(self.health_check(self.job).job_id)

    def test_the_space_of_old_blobs_is_used_again(self):
        generator, steps, blobs = random.Random(0), 16, 8
        for step in range(steps):
            state = [generator.randbytes(PIECE_BYTES) for _ in range(blobs)]
            self.save(step, state)
            self.run_step(step)
        path = os.path.join(self.folder.name, "state", "tensors")
        wait_until(lambda: os.path.getsize(path) < 6 * blobs * PIECE_BYTES, "a small file")
        self.run_restarts()
        self.assertEqual(self.load()[1], state)

    def run_restarts(self):
        """The second server reads the log that the first one has renewed."""
        self.restart()
        self.restart()


class Rights(test_tokens.TokenCase):
    def is_allowed(self, rules, op, message=None, body=b"", **fields):
        conn, _ = self.greet(test_tokens.narrow(self.root, *rules))
        return conn.call(op, message, body, **fields).code != wire.PERMISSION_DENIED

    def test_readers_load_and_workers_also_claim_and_save(self):
        for rules, allowed in (
            (["role=metrics"], []),
            (["role=reader"], ["load"]),
            (["role=worker", "job=a"], ["claim", "save", "load"]),
            (["role=worker", "job=b"], []),
        ):
            ops = [op for op in ("claim", "save", "load") if self.is_allowed(rules, op, job="a")]
            self.assertEqual(ops, allowed, rules)

    def test_a_reader_cannot_delete_by_a_health_check(self):
        for fields in (
            {},
            {"behind": 1},
            {"replaced": 1},
            {"tombstones": [1]},
            {"superseded": [1]},
        ):
            health_check = new("HealthCheck", **fields)
            self.assertEqual(
                self.is_allowed(["role=reader"], "load", job="a", health_check=health_check),
                not fields,
            )
            self.assertTrue(
                self.is_allowed(["role=worker"], "load", job="a", health_check=health_check)
            )

    def test_a_token_for_some_workers_must_cover_the_whole_share(self):
        for first, microbatches, allowed in ((2, 2, True), (1, 2, False), (3, 2, False)):
            partial = new("PartialSum", microbatches=microbatches)
            message, body = push_message("a", worker=first, partial_sum=partial)
            self.assertEqual(self.is_allowed(["worker=2-3"], "push", message, body), allowed)
