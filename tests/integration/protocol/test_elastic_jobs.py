# Tests claim.c, saves.c, placements.c, presence.c, health_check.c, checkpoint.c, elastic_job.c.
"""The requests of elastic jobs. tests/unit/core/test_elastic.c tests scheduling and faults."""

import math
import os
import random
import shutil
import struct

import pytest
import test_disk
import test_tokens
import wire
from case import ServerCase, push_message, tensor
from server import Server, wait_until
from shared import SharedCase, lying
from wire import F32, F64, I32, OK, new
from xxhash import xxh3_64_intdigest

LONG_MS = int(wire.DEADLINE * 1000)
PIECE_BYTES = 16 * 1024  # the hash of a body up to this size is its XXH3-64


def training_spec(job, microbatches=4, settings="lr=1", **changes):
    training = new("ElasticSpec", microbatches=microbatches, settings=settings)
    fields = {"part": "checkpoint", "world_size": 1, "elastic": True, "internal": True}
    return new("JobSpec", name=job, elastic_spec=training, **fields | changes)


def means_spec(job, **changes):
    """Chunk 0 has a gradient of bf16. Chunk 1 has one of f32, and the loss."""
    nodes = [wire.node(wire.BF16, [1]), wire.node(F32, [1]), wire.node(F64, [], loss=True)]
    fields = {"world_size": 4, "reduction": wire.MEAN, "retain_rounds": 3, "chunks": [1, 2]}
    return new("JobSpec", name=job, **{"nodes": nodes, "elastic": True, **fields, **changes})


def blob_of(data):
    starts = enumerate(range(0, len(data), PIECE_BYTES))
    hashes = (xxh3_64_intdigest(data[at : at + PIECE_BYTES], seed) for seed, at in starts)
    return new("Blob", hash=sum(hashes) % 2**64, check=1, bytes=len(data))


def assignment(first, microbatches):
    return new("Assignment", first=first, microbatches=microbatches)


class ElasticCase(ServerCase):
    def setUp(self):
        super().setUp()
        self.job = self.name()
        self.create_parts()

    def create_parts(self):
        """Creates the job as a worker of run 7 does after a failover."""
        self.register(run=7)
        self.open_placement()

    def register(self, code=OK, conn=None, **fields):
        self.placement = new("Placement")
        reply = (conn or self.conn).call("create_job", spec=training_spec(self.job), **fields)
        self.expect(reply, code)

    def open_placement(self, step=0, **fields):
        result = self.claim(step, wire.WANT_RESUME, **fields)
        self.assertEqual(result.order, wire.START)
        self.placement = result.placement
        spec = means_spec(self.job, placement=self.placement)
        self.expect(self.conn.call("create_job", spec=spec), OK)

    def send_claim(self, step, want=wire.WANT_WORK, conn=None, **changes):
        fields = {
            "job": self.job,
            "wait_ms": LONG_MS,
            "presence_ms": LONG_MS,
            "checkpoint_every": 2,
            "cache_bytes": 64 << 20,
            "placement": self.placement.id,
            "lineage": self.placement.id if step > self.placement.first_step else 0,
        }
        return (conn or self.conn).send("claim", step=step, want=want, **fields | changes)

    def claim(self, step, want=wire.WANT_WORK, conn=None, code=OK, **fields):
        request = self.send_claim(step, want, conn, **fields)
        return self.expect((conn or self.conn).wait(request), code).result

    def order(self, step, want, conn=None, **fields):
        """Returns the order for a claim that does not wait."""
        return self.claim(step, want, conn, wait_ms=0, **fields).order

    def list_blobs(self, step, state, want=wire.WANT_RESULT):
        """Returns the indices of the blobs that the server lacks."""
        self.assertEqual(self.claim(step, want, state_hash=step + 1).order, wire.SAVE)
        blobs = [blob_of(data) for data in state]
        reply = self.conn.call("save", job=self.job, step=step, hash=step + 1, blobs=blobs)
        return list(self.expect(reply, OK).result.missing)

    def push_blob(self, data, code=OK, blob=None):
        tensors = [tensor(0, dtype=I32, data=data)]
        return self.push(self.job, tensors, code, part="checkpoint", blob=blob or blob_of(data))

    def save(self, step, state=(b"1234",), want=wire.WANT_RESULT, **fields):
        missing = self.list_blobs(step, state, want)
        for index in missing:
            self.push_blob(state[index])
        self.assertEqual(self.claim(step, want, state_hash=step + 1, **fields).order, wire.DONE)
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


class PackedComponents(ElasticCase):
    ELEMENTS = 2051  # two blocks, and an odd rest

    def setUp(self):
        ServerCase.setUp(self)
        self.job = self.name()
        self.register(run=7)
        self.placement = self.claim(0, wire.WANT_RESUME).placement
        nodes = [wire.node(F32, [self.ELEMENTS])]
        spec = means_spec(self.job, placement=self.placement, nodes=nodes, chunks=[1])
        self.expect(self.conn.call("create_job", spec=spec), OK)

    def packed(self, patches, all_elements=None):
        data = b"".join(struct.pack("<If", *patch) for patch in patches)
        if all_elements is not None:
            data = struct.pack("<f", all_elements)[2:] * (self.ELEMENTS + 1) + data
        return tensor(0, dtype=I32, data=data)

    def push_all(self, tensors, code=OK):
        partial = new("PartialSum", microbatches=4, weight=1)
        self.push(self.job, tensors, code, worker=0, partial_sum=partial)

    def test_patches_replace_elements(self):
        dense = self.packed([(0, 257), (1024, 513), (2050, -1025)], all_elements=2)
        self.push_all([dense, self.packed([(1023, 5), (1024, 7), (2048, 1)])])
        wanted = {0: 257, 1023: 7, 1024: 520, 2048: 3, 2050: -1025}
        self.assertEqual(
            self.pull_closed(self.job)[1], [[wanted.get(i, 2) for i in range(self.ELEMENTS)]]
        )

    def test_bad_components_harm_nothing(self):
        self.push_all([self.packed([(5, math.inf)])], wire.NON_FINITE)
        self.push_all([self.packed([], all_elements=math.nan)], wire.NON_FINITE)
        self.push_all([tensor(0, [1, 2, 3], I32)], wire.SHAPE_MISMATCH)
        self.push_all([self.packed([(2051, 1), (2**30, 1), (3000, 1)])])
        self.assertEqual(self.pull_closed(self.job)[1], [[0] * self.ELEMENTS])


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
        waiting = self.send_claim(0, assignments=held)
        self.push_chunk(0, 0, 1, 0, [2**-20, 1], weight=5)
        self.push_chunk(0, 1, 3, 0, [1, -(2**32), 3], high_components=1)
        early = self.pull(self.job, [0], wait_ms=LONG_MS)
        self.assertEqual((early.result.state, self.values(early)), (wire.OPEN, [[0.5]]))
        self.push_chunk(0, 0, 1, 1, [2**100, 1], weight=5)
        self.push_chunk(0, 1, 3, 1, [-(2**100)], loss_weight=2)
        done = self.expect(self.conn.wait(waiting), OK).result
        self.assertEqual((done.order, done.means), (wire.DONE, 1))
        self.assertEqual(self.pull_closed(self.job)[1], [[0.5], [0.125], [3]])

    def test_unneeded_means_are_retired_before_the_next_one_needs_memory(self):
        self.run_step(0)
        self.run_step(1)
        self.pull(self.job, round=0)
        self.push_chunk(2, 0, 1, 0, first_mean=1)
        self.assertIn("retired", self.pull(self.job, round=0, code=wire.NOT_FOUND).message)
        self.pull(self.job, round=1)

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

    def push_kept_step(self, step, code=OK, terms=(), microbatches=4):
        return self.push_chunk(
            step, 0, microbatches, 1, terms, code, keeps_mean=True, loss_weight=1
        )

    def test_a_step_whose_mean_is_kept_is_done_and_gives_no_zeros_to_a_pull(self):
        self.run_step(0)
        waiting = self.conn.send("pull", job=self.job, round=1, wait_ms=LONG_MS)
        self.push_kept_step(1, wire.INVALID_ARGUMENT, terms=[1])
        self.push_kept_step(1, wire.INVALID_ARGUMENT, microbatches=3)
        self.push_kept_step(1)
        self.expect(self.conn.wait(waiting), wire.NOT_FOUND, "has kept the mean")
        self.assertEqual(self.claim(1).order, wire.DONE)
        self.pull(self.job, round=1, code=wire.NOT_FOUND)
        self.push_chunk(1, 0, 4, 0, code=wire.STALE_ROUND)
        self.run_step(2)

    def test_the_mean_of_a_step_with_a_push_cannot_be_kept(self):
        self.push_chunk(0, 0, 4, 0)
        self.push_kept_step(0, wire.ALREADY_EXISTS)
        self.push_chunk(0, 0, 4, 1)
        self.assertEqual(self.pull_closed(self.job)[1][1], [0.25])

    def test_a_waiting_claim_ends_with_its_job(self):
        self.save(0)
        waiting = self.send_claim(0, assignments=[assignment(0, 4)])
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


class LentSums(ElasticCase, SharedCase):
    OPTIONS = ("--memory=64MiB",)
    ELEMENTS = 50_000

    def create_parts(self):
        self.register(run=7)
        self.placement = self.claim(0, wire.WANT_RESUME).placement
        rules = {"non_finite": wire.PROPAGATE, "durability": wire.IN_MEMORY}
        nodes = [wire.node(F32, [self.ELEMENTS])]
        spec = means_spec(self.job, placement=self.placement, nodes=nodes, chunks=[1], **rules)
        self.expect(self.conn.call("create_job", spec=spec), OK)

    def lend_half_a_step(self, first):
        """Returns the worker's connection and its memory, in which each element is 6."""
        conn = self.connect_local()
        memory = self.buffer(4 * self.ELEMENTS, conn=conn)
        memory.write(0, [6] * self.ELEMENTS)
        partial = new("PartialSum", microbatches=2, weight=2, is_lent=True)
        tensors = [lying(0, 1, 0, [self.ELEMENTS])]
        self.push_shared(self.job, tensors, conn=conn, worker=first, partial_sum=partial)
        return conn, memory

    def test_a_lent_sum_outlives_its_worker(self):
        conn, memory = self.lend_half_a_step(0)
        memory.map.close()
        conn.close()
        self.until_metric("connections", 2)
        self.lend_half_a_step(2)
        self.assertEqual(self.pull_closed(self.job)[1], [[3] * self.ELEMENTS])

    def test_a_lent_sum_that_changes_gives_no_mean_and_the_step_begins_again(self):
        waiting = self.conn.send("pull", job=self.job, round=0, wait_ms=LONG_MS)
        self.lend_half_a_step(0)[1].write(4 * (self.ELEMENTS - 1), [7])
        self.lend_half_a_step(2)
        self.expect(self.conn.wait(waiting), wire.NOT_FOUND, "has changed after it was accepted")
        again = self.claim(0, wire.WANT_RESUME)
        self.assertEqual((again.order, again.means), (wire.START, 0))
        self.assertNotEqual(again.placement.id, self.placement.id)
        wait_until(lambda: "has changed after it was accepted" in self.server.log(), "the warning")

    def test_a_dropped_buffer_counts_until_its_lent_sum_is_folded(self):
        self.buffer(40 << 20)
        partial = new("PartialSum", microbatches=2, weight=2, is_lent=True)
        self.push_shared(self.job, [lying(0, 1, 0, [self.ELEMENTS])], worker=0, partial_sum=partial)
        self.expect(self.local.call("drop_buffer", buffer=1), OK)
        self.add(40 << 20, code=wire.RESOURCE_EXHAUSTED)
        self.lend_half_a_step(2)
        self.pull_closed(self.job)
        self.buffer(40 << 20)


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
            (training_spec(self.job, microbatches=5), wire.ALREADY_EXISTS, "4 micro-batches"),
            (training_spec(self.job, settings="lr=2"), wire.ALREADY_EXISTS, "'lr=1',not 'lr=2'"),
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
            ({"microbatches": 0}, wire.INVALID_ARGUMENT, "a step has 1 to"),
            ({"microbatches": 2**16 + 1}, wire.INVALID_ARGUMENT, "a step has 1 to"),
            ({"settings": "x" * (2**20 + 1)}, wire.RESOURCE_EXHAUSTED, "the settings"),
        ):
            reply = self.conn.call("create_job", spec=training_spec(job, **changes))
            self.expect(reply, code, words)
        self.assertNotIn(job, self.conn.call("list_jobs").result.jobs)

    def test_wrong_means_leave_room_for_the_right_ones(self):
        self.job = self.name()
        self.register(run=7)
        self.placement = self.claim(0, wire.WANT_RESUME).placement

        def create(placement=self.placement, **changes):
            spec = means_spec(self.job, placement=placement, **changes)
            return self.conn.call("create_job", spec=spec)

        for changes, words in (
            ({"elastic": False}, "exact sum"),
            ({"internal": True}, "exact sum"),
            ({"quorum": 3}, "exact sum"),
            ({"accumulation": wire.IN_ORDER}, "exact sum"),
            ({"nodes": [wire.node(requires_grad=False)] * 3}, "node 0: a node in a chunk"),
            ({"nodes": [wire.node(expected=1)] * 3}, "node 0: a node in a chunk"),
            ({"nodes": [wire.node(wire.I8_BLOCK, [256])] * 3}, "node 0: a node in a chunk"),
            ({"world_size": 5}, "a worker for each micro-batch"),
            ({"placement": new("Placement", servers=[1])}, "a placement has an id"),
            ({"placement": new("Placement", id=1, servers=[1] * 64)}, "fewer than 64"),
        ):
            self.expect(create(**changes), wire.INVALID_ARGUMENT, words)
        self.expect(create(chunks=[3] + [0] * 1024), wire.RESOURCE_EXHAUSTED, "1025 chunks")
        self.expect(
            create(None, elastic=False, chunks=[]), wire.ALREADY_EXISTS, "an elastic job has"
        )
        for stale in ({"run": 8}, {"first_step": 1}, {"id": 2}):
            reply = create(new("Placement", **{"id": self.placement.id, "run": 7} | stale))
            self.expect(reply, wire.NOT_FOUND, "has been replaced")
        self.claim(0, code=wire.NOT_FOUND)
        self.expect(create(quorum=4), OK)

    def test_claims_and_lists(self):
        computing = {"assignments": [assignment(0, 1)], "computing": 0}
        for fields, code, words in (
            ({"want": None}, wire.INVALID_ARGUMENT, "`want`"),
            ({"step": 1}, wire.NOT_FOUND, "not on the placement"),
            ({"lineage": 2}, wire.NOT_FOUND, "not on the placement"),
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
            ({"placement": 2}, wire.NOT_FOUND, "has been replaced"),
            ({"step": 2**62}, wire.INVALID_ARGUMENT, "a step below"),
            ({"job": self.vector_job()}, wire.NOT_FOUND, "no checkpoint of an elastic loop"),
        ):
            request = self.send_claim(**{"step": 0, "want": wire.WANT_NOTHING} | fields)
            self.expect(self.conn.wait(request), code, words)
        self.expect(self.conn.call("save", job=self.job), wire.STALE_ROUND, "not told to save")
        self.claim(0, wire.WANT_RESULT, state_hash=1)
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
            ([right], {"any_round": True, "round": None, "final": True}),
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

    def health_check(self, job, conn=None, **fields):
        return self.expect((conn or self.conn).call("health_check", job=job, **fields), OK).result

    def parts(self, job):
        return sorted(self.conn.call("list_jobs", job=job).result.jobs)

    def replica(self):
        job = self.name()
        self.expect(self.conn.call("create_job", spec=training_spec(job), run=7), OK)
        return job


class Votes(ElasticCase):
    """Three workers have done the first step, after which a checkpoint is due."""

    def setUp(self):
        super().setUp()
        self.save(0)
        self.open_placement(is_placement_invalid=True)
        self.workers = [self.conn, self.connect(), self.connect()]
        for worker in self.workers:
            self.claim(0, wire.WANT_NOTHING, worker)
        self.run_step(0)

    def vote(self, worker, state_hash, **fields):
        return self.order(1, wire.WANT_STEP, self.workers[worker], state_hash=state_hash, **fields)

    def test_the_hash_of_two_wins_and_the_third_loads(self):
        self.assertEqual(self.vote(1, None), wire.HASH)
        self.assertEqual([self.vote(1, 9), self.vote(2, 2)], [wire.CONTINUE] * 2)
        self.list_blobs(1, [b"good"], wire.WANT_STEP)
        self.assertEqual([self.vote(1, 9), self.vote(2, 2)], [wire.CONTINUE, wire.START])
        self.push_blob(b"good")
        self.assertEqual([self.vote(1, 9), self.vote(0, 2)], [wire.LOAD, wire.START])
        self.assertEqual(self.load()[1], [b"good"])

    def test_fewer_nans_beat_a_majority(self):
        orders = [self.vote(1, 9, non_finite=1), self.vote(2, 9, non_finite=1), self.vote(0, 2)]
        self.assertEqual(orders, [wire.CONTINUE, wire.CONTINUE, wire.SAVE])

    def test_a_worker_beside_the_coordinator_saves_even_if_it_votes_last(self):
        local = {"paths": [wire.new("ServerPath", server=0, is_local=True)], "push_ms": 9000}
        self.claim(0, wire.WANT_NOTHING, self.workers[0], **local)
        far = self.send_claim(1, wire.WANT_STEP, self.workers[1], state_hash=2, push_ms=8000)
        self.assertEqual(self.vote(2, 2, push_ms=8000), wire.CONTINUE)
        self.assertEqual(self.vote(0, 2, **local), wire.SAVE)
        self.assertEqual(self.workers[1].wait(far).result.order, wire.START)

    def test_the_wait_for_a_worker_beside_the_coordinator_ends_without_a_further_claim(self):
        paths = [wire.new("ServerPath", server=0, is_local=True)]
        self.claim(0, wire.WANT_NOTHING, self.workers[0], paths=paths)
        self.vote(1, 2)
        reply = self.claim(1, wire.WANT_STEP, self.workers[2], state_hash=2, push_ms=50)
        self.assertEqual(reply.order, wire.SAVE)

    def test_the_order_lapses_if_its_saver_is_unresponsive(self):
        self.vote(0, 2)
        self.assertEqual(self.vote(1, 2, presence_ms=1), wire.SAVE)
        self.assertEqual(self.vote(0, 2), wire.START)
        self.run_step(1)
        wait_until(lambda: self.order(1, wire.WANT_WORK) == wire.DONE, "the end of the step")
        late = self.workers[1].call("save", job=self.job, step=1, blobs=[blob_of(b"late")])
        self.expect(late, wire.STALE_ROUND)


class Runs(PlacementCase):
    def test_the_plan_is_the_largest_of_the_workers(self):
        self.claim(0, wire.WANT_NOTHING, planned_steps=9)
        self.run_step(0)
        self.save(1, planned_steps=9)
        for conn, is_result in ((self.connect(), False), (self.conn, True)):
            result = self.claim(1, wire.WANT_RESULT, conn, planned_steps=1, state_hash=2)
            self.assertEqual(result.checkpoint.is_result, is_result)

    def test_a_worker_without_a_state_changes_nothing(self):
        self.run_step(0)
        self.save(1)
        fields = {"planned_steps": 1, "finish": True, "is_placement_invalid": True}
        for step in (0, 50):
            result = self.claim(step, wire.WANT_STATE, self.connect(), **fields)
            self.assertEqual((result.order, result.checkpoint.is_result), (wire.LOAD, False))
        self.assertEqual(self.claim(1).order, wire.COMPUTE)

    def test_a_run_is_never_overwritten(self):
        self.register(wire.CONFLICT, run=8)
        self.claim(0, wire.WANT_BEGIN, code=wire.NOT_FOUND, state_hash=5)
        self.job = self.name()
        self.register()
        self.save(0, [b"mine"], wire.WANT_BEGIN)
        self.register(wire.CONFLICT, run=8)
        self.register()
        self.assertEqual(self.order(9, wire.WANT_BEGIN, state_hash=5), wire.DONE)
        self.assertEqual(self.load()[1], [b"mine"])

    def test_only_the_last_worker_abandons_a_job(self):
        other = self.connect()
        self.claim(0, wire.WANT_NOTHING, other)
        self.expect(self.conn.call("delete_job", job=self.job, abandon=True), wire.CONFLICT)
        self.expect(other.call("delete_job", job=self.job, abandon=True), OK)

    def test_a_job_with_progress_or_a_result_is_not_abandoned(self):
        replica = self.replica()
        self.health_check(replica, run=7, saved_step=4)
        self.save(0, finish=True)
        for job in (replica, self.job):
            self.expect(self.conn.call("delete_job", job=job, abandon=True), wire.CONFLICT)

    def test_a_job_with_a_copied_checkpoint_is_not_abandoned(self):
        self.save(50, want=wire.WANT_COPY)
        self.expect(self.conn.call("delete_job", job=self.job, abandon=True), wire.CONFLICT)


class Placements(PlacementCase):
    def test_a_shard_stays_while_a_worker_names_it(self):
        job, other = self.replica(), self.connect()
        self.place(job, 1)
        self.place(job, 2)
        self.health_check(job, run=7)
        self.health_check(job, run=8, placement=3, discarded=2)
        self.health_check(job, other, run=7, placement=2, presence_ms=LONG_MS)
        self.health_check(job, run=7, placement=3)
        self.assertEqual(self.parts(job), ["checkpoint", "m2"])
        self.health_check(job, other, run=7, placement=3, presence_ms=LONG_MS)
        self.assertEqual(self.parts(job), ["checkpoint"])

    def test_the_means_of_a_coordinator_stay_while_it_has_workers(self):
        self.health_check(self.job, run=7, placement=2, is_coordinator=True)
        self.assertEqual(self.parts(self.job), ["", "checkpoint"])
        self.health_check(self.job, run=7, placement=2)
        self.assertEqual(self.parts(self.job), ["checkpoint"])

    def test_a_deleted_run_loses_its_means_and_does_not_return(self):
        job = self.replica()
        self.place(job, 1)
        self.health_check(job, tombstones=[8])
        self.assertEqual(self.parts(job), ["checkpoint", "m1"])
        self.health_check(job, tombstones=[7])
        self.assertEqual(self.parts(job), [])
        self.expect(self.conn.call("create_job", spec=training_spec(job), run=7), wire.NOT_FOUND)

    def test_a_new_placement_has_the_most_recent_position_and_the_common_servers(self):
        self.save(0)
        self.run_step(0)
        self.claim(1, wire.WANT_NOTHING, servers=[11, 12])
        fault = {"is_placement_invalid": True, "servers": [12, 13], "chunks": 3}
        self.assertEqual(self.order(0, wire.WANT_RESUME, self.connect(), **fault), wire.CONTINUE)
        self.claim(1, code=wire.NOT_FOUND)
        placement = self.claim(1, wire.WANT_RESUME, servers=[11, 12]).placement
        self.assertEqual((placement.first_step, placement.servers), (1, [12]))

    def test_wrong_placements_are_refused(self):
        job = self.replica()
        for changes in (
            {"run": 0},
            {"internal": False},
            {"first_step": 2**63},
            {"part": "checkpoint"},
        ):
            self.place(job, 1, wire.INVALID_ARGUMENT, **changes)
        self.place(job, 0, wire.INVALID_ARGUMENT)
        self.place(self.vector_job(), 1, wire.NOT_FOUND)
        self.place(job, 1, wire.NOT_FOUND, run=8)
        self.place(job, 1)
        self.expect(
            self.conn.call("health_check", job=job, tombstones=[7] * 9), wire.INVALID_ARGUMENT
        )
        plain = new("JobSpec", name=job, world_size=1)
        self.expect(self.conn.call("create_job", spec=plain), wire.ALREADY_EXISTS)
        many = self.conn.call("claim", job=self.job, want=wire.WANT_NOTHING, servers=[1] * 64)
        self.expect(many, wire.INVALID_ARGUMENT)


class Growth(ElasticCase):
    """Two workers have computed step 3, and a second server can be added before step 4."""

    OFFER = {"servers": [11], "chunks": 2, "checkpoint_every": 1000}

    def setUp(self):
        super().setUp()
        self.late = self.connect()
        for step in range(4):
            if step == 3:
                self.assertEqual(self.claim(3, conn=self.late, **self.OFFER).order, wire.COMPUTE)
            self.run_step(step)
        self.save(4)
        self.assertEqual(self.claim(3, conn=self.late, **self.OFFER).order, wire.DONE)

    def ask_for_step(self, step, conn=None, **changes):
        fields = self.OFFER | {"wait_ms": 0, "state_hash": 5} | changes
        return self.claim(step, wire.WANT_STEP, conn, **fields)

    def test_no_worker_begins_the_step_before_which_a_server_is_added(self):
        self.assertEqual(self.ask_for_step(4).order, wire.CONTINUE)
        for conn in self.late, self.conn:
            result = self.ask_for_step(4, conn)
            self.assertEqual((result.order, result.placement.servers), (wire.START, [11]))

    def test_an_unresponsive_worker_does_not_hold_the_step(self):
        self.claim(3, wire.WANT_NOTHING, self.late, presence_ms=1, **self.OFFER)
        wait_until(lambda: self.ask_for_step(4).order == wire.START, "the start")

    def test_no_server_is_added_in_a_step_that_has_begun(self):
        self.assertEqual(self.ask_for_step(4, servers=[]).order, wire.START)
        self.assertEqual(self.claim(4, **self.OFFER).order, wire.COMPUTE)
        result = self.ask_for_step(4, self.late)
        self.assertEqual((result.order, result.placement.id), (wire.START, self.placement.id))


class Restarts(test_disk.Disk, PlacementCase):
    def test_a_restart_drops_all_means_and_keeps_the_runs(self):
        other = self.replica()
        self.health_check(other, run=7, saved_step=6)
        self.save(0, [b"old."])
        self.place(other, 3, first_step=6)
        self.run_restarts()
        self.assertEqual(
            (self.parts(self.job), self.parts(other)), (["checkpoint"], ["checkpoint"])
        )
        result = self.health_check(other)
        self.assertEqual((result.job_id, result.saved_step, result.is_origin), (7, 6, False))

    def test_the_finish_survives_and_ends_each_claim(self):
        self.save(0)
        self.run_step(0)
        self.save(1, finish=True)
        self.run_restarts()
        for step in (0, 1, 9):
            result = self.claim(step, wire.WANT_STEP)
            self.assertEqual((result.order, result.checkpoint.finish), (wire.LOAD, True))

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
        self.assertEqual(result.checkpoint.lineage, self.placement.id)
        self.open_placement(1)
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

    def test_a_run_that_has_not_begun_is_dropped(self):
        self.job = self.name()
        self.register()
        self.list_blobs(0, [b"here", b"lost"], wire.WANT_BEGIN)
        self.run_restarts()
        self.assertEqual(self.parts(self.job), [])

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


class BlobsOnDisk(test_disk.Disk, ElasticCase):
    BLOB_BYTES = 256 << 10

    @classmethod
    def make_server(cls):
        path = os.path.join(cls.folder.name, "state")
        return Server("--state-dir", path, "--memory", "64M").start()

    def setUp(self):
        """Each test begins with an empty file."""
        self.server.stop()
        shutil.rmtree(os.path.join(self.folder.name, "state"))
        type(self).server = self.make_server()
        self.tensors = os.path.join(self.folder.name, "state", "tensors")
        super().setUp()

    def new_state(self, blobs):
        return [os.urandom(self.BLOB_BYTES) for _ in range(blobs)]

    def send_pulls(self, conn, state):
        return [conn.send("pull", job=self.job, blob=blob_of(data)) for data in state]

    @pytest.mark.slow
    def test_a_checkpoint_can_be_larger_than_the_memory(self):
        state = self.new_state(300)
        self.save(0, state)
        self.expect_growth_below(self.server.memory_bytes(), 32 << 20)
        self.restart()
        frozen = self.connect()
        self.send_pulls(frozen, state)
        for request, data in zip(self.send_pulls(self.conn, state), state):
            self.assertTrue(self.expect(self.conn.wait(request), OK).body == data)
        self.expect_growth_below(self.server.memory_bytes(), 32 << 20)

    def test_the_memory_limits_the_disk(self):
        self.claim(0, wire.WANT_RESULT, state_hash=1)
        blobs = [new("Blob", hash=i, bytes=1 << 20) for i in range(64 * 64)]
        self.expect(self.conn.call("save", job=self.job, blobs=blobs), wire.RESOURCE_EXHAUSTED)

    def test_abandoned_uploads_do_not_fill_the_disk(self):
        for _ in range(20):
            state = self.new_state(2)
            self.list_blobs(0, state)
            self.push_blob(state[0])
        self.assertLessEqual(os.path.getsize(self.tensors), 2 * self.BLOB_BYTES)

    def test_a_damaged_blob_is_refused_and_uploaded_again(self):
        state = self.new_state(2)
        self.save(0, state)
        with open(self.tensors, "r+b") as file:
            file.seek(file.read().index(state[1]) + 999)
            file.write(bytes([state[1][999] ^ 1]))
        reply = self.pull(self.job, code=wire.CHECKSUM_MISMATCH, blob=blob_of(state[1]))
        self.assertIn("damaged on the server's disk", reply.message)
        self.run_step(0)
        self.assertEqual(self.save(1, state), [1])
        self.assertTrue(self.load()[1] == state)
        self.restart()
        self.assertTrue(self.load()[1] == state)

    def test_readers_keep_at_most_two_replaced_checkpoints(self):
        states = [self.new_state(1) for _ in range(4)]
        for step, state in enumerate(states):
            self.save(step, state)
            self.expect(self.connect().call("load", job=self.job), OK)
            self.run_step(step)
        self.pull(self.job, code=wire.STALE_ROUND, blob=blob_of(states[0][0]))
        for (data,) in states[1:]:
            self.assertTrue(self.pull(self.job, blob=blob_of(data)).body == data)

    def test_waiting_pulls_end_with_their_connection_or_job(self):
        state = self.new_state(1)
        self.save(0, state)
        for _ in range(20):
            lost = self.connect()
            lost.wait(self.send_pulls(lost, 20 * state)[0])
            lost.close()
        slow = self.connect()
        requests = self.send_pulls(slow, 500 * state)
        wait_until(lambda: self.metric("pulls_waiting") > 200, "pulls that wait")
        self.expect(self.conn.call("delete_job", job=self.job), OK)
        replies = [slow.wait(request) for request in requests]
        self.assertIn(wire.STALE_ROUND, {reply.code for reply in replies})
        self.assertTrue(all(reply.body == state[0] for reply in replies if reply.code == OK))
        self.until_metric("pulls_waiting", 0)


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
            {"run": 1, "placement": 1},
            {"run": 1, "discarded": 1},
            {"tombstones": [1]},
            {"superseded": [1]},
        ):
            self.assertEqual(
                self.is_allowed(["role=reader"], "health_check", job="a", **fields),
                not fields,
            )
            self.assertTrue(self.is_allowed(["role=worker"], "health_check", job="a", **fields))

    def test_only_a_worker_of_the_job_replaces_or_abandons(self):
        for rules, allowed in (
            (["role=reader"], False),
            (["role=worker", "job=b"], False),
            (["role=worker", "job=a"], True),
        ):
            for op, fields in (
                ("create_job", {"spec": training_spec("a"), "run": 7}),
                ("claim", {"job": "a", "want": wire.WANT_COPY}),
                ("health_check", {"job": "a", "run": 7, "has_ended": True}),
                ("delete_job", {"job": "a", "abandon": True}),
            ):
                self.assertEqual(self.is_allowed(rules, op, **fields), allowed, (rules, op))

    def test_a_token_for_some_workers_abandons_no_elastic_job(self):
        everyone = self.greet(test_tokens.narrow(self.root, "role=worker"))[0]
        one = self.greet(test_tokens.narrow(self.root, "role=worker", "worker=0"))[0]
        self.assertEqual(everyone.call("create_job", spec=training_spec("young")).code, OK)
        for client, code in (one, wire.PERMISSION_DENIED), (everyone, OK):
            self.assertEqual(client.call("delete_job", job="young", abandon=True).code, code)

    def test_a_token_for_some_workers_must_cover_the_whole_share(self):
        for first, microbatches, allowed in ((2, 2, True), (1, 2, False), (3, 2, False)):
            partial = new("PartialSum", microbatches=microbatches)
            message, body = push_message("a", worker=first, partial_sum=partial)
            self.assertEqual(self.is_allowed(["worker=2-3"], "push", message, body), allowed)
