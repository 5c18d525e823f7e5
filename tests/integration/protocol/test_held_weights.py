# Tests weights.c, weights_fold.c, initial_weights.c, pulled_copy.c, rows.c and seeds.c.
"""Jobs that hold weights, compared with exact arithmetic, also after kills of the server."""

import os
import random
import re
import struct
import tempfile
from fractions import Fraction

import exact
import pytest
import wire
from case import ServerCase, push_message, tensor
from server import Server, binary, has_sanitizer, wait_until
from test_tokens import TokenCase, narrow
from wire import (
    ALREADY_EXISTS,
    DEADLINE_EXCEEDED,
    F16,
    F32,
    F64,
    I64,
    INVALID_ARGUMENT,
    MEAN,
    NOT_FOUND,
    OK,
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    SHAPE_MISMATCH,
    STALE_ROUND,
    SUM,
    UNAVAILABLE,
    new,
    node,
)

WAIT_MS = int(wire.DEADLINE * 1000)
FLOAT_MAX = struct.unpack("<f", b"\xff\xff\x7f\x7f")[0]


def rows(id, ids, values, width, dtype=F32):
    return [tensor(id, ids, I64), tensor(id, values, dtype, shape=[len(ids), width])]


def row_ids(index, ids):
    return new("RowIds", index=index, ids=exact.pack(I64, ids))


def rounded(dtype, value):
    return exact.unpack(dtype, exact.pack_patterns(dtype, [exact.round_bits(dtype, value)]))[0]


class WeightsCase(ServerCase):
    def begin(self, nodes, world_size=1, **fields):
        return self.create(nodes, world_size, holds_weights=True, **fields)

    def load(self, job, tensors=(), code=OK, **fields):
        return self.push(job, tensors, code, round=None, initial=True, **fields)

    def loaded(self, nodes, values, world_size=1, **fields):
        job = self.begin(nodes, world_size, **fields)
        tensors = [tensor(i, each, nodes[i].dtype) for i, each in enumerate(values)]
        self.load(job, tensors, final=True)
        self.newest(job)
        return job

    def newest(self, job, nodes=(), round=None, **fields):
        return self.pull(job, nodes, round=round, wait_ms=WAIT_MS, **fields)

    def add(self, job, tensors, code=OK, **fields):
        return self.push(job, tensors, code, round=None, any_round=True, final=True, **fields)

    def status(self, job):
        return self.expect(self.conn.call("describe_job", job=job), OK).result.job


class OlderClients(WeightsCase):
    def test_a_client_that_knows_no_optimizers_cannot_use_one(self):
        job = self.loaded([node(F32, [1])], [[1]], optimizer=new("Optimizer", kind=3, lr=0.5))
        for knows, code in (False, INVALID_ARGUMENT), (True, OK):
            other = self.connect()
            self.expect(other.call("hello", protocol=1, knows_optimizers=knows), OK)
            self.add(job, [tensor(0, [4])], code, conn=other)
            self.newest(job, code=code, conn=other)
        self.assertEqual(self.values(self.newest(job)), [[-1]])


class Loading(WeightsCase):
    OPTIONS = ("--idle-timeout", "1s")

    def test_pieces_become_version_0_and_the_rest_is_zero(self):
        job = self.begin([node(F32, [2, 3], rows=1), node(F64, [2]), node(F32, [1])])
        self.load(job, [tensor(0, [1, 2])], first_element=1)
        self.assertFalse(self.status(job).has("version"))
        self.add(job, [tensor(2, [1])], UNAVAILABLE, conn=self.connect())
        self.pull(job, round=None, wait_ms=1, code=DEADLINE_EXCEEDED)
        self.load(job, [tensor(0, [3]), tensor(1, [4, 5], F64)], first_element=5, final=True)
        reply = self.newest(job)
        self.assertEqual(reply.result.round, 0)
        self.assertEqual(self.values(reply), [[0, 1, 2, 0, 0, 3], [4, 5], [0]])
        self.load(job, [tensor(2, [9])], STALE_ROUND)
        self.expect(self.push(job, [], INVALID_ARGUMENT, round=0), INVALID_ARGUMENT, "round 1")

    def test_a_piece_must_lie_within_its_node(self):
        job = self.begin([node(F32, [4])])
        self.load(job, [tensor(0, [1, 2])], SHAPE_MISMATCH, first_element=3)
        self.load(job, [tensor(0, [1])], SHAPE_MISMATCH, first_element=2**64 - 1)
        self.load(job, [tensor(0, [1], F16)], wire.DTYPE_MISMATCH)
        refusal = self.load(job, [tensor(0, [float("nan")])], wire.NON_FINITE, first_element=2)
        self.assertIn("element 2", refusal.message)

    def test_only_the_creator_loads_and_its_loss_deletes_the_job(self):
        job, other = self.begin([node(F32, [2])]), self.connect()
        self.load(job, [tensor(0, [1])])
        self.load(job, [tensor(0, [2, 2])], STALE_ROUND, conn=other, final=True)
        waiting = other.send("pull", job=job, wait_ms=WAIT_MS)
        self.until_metric("pulls_waiting", 1)
        self.conn.close()
        self.expect(other.wait(waiting), NOT_FOUND, "creator was lost")

    def test_a_silent_creator_gives_way(self):
        nodes, other = [node(F32, [2])], self.connect()
        spec = self.spec(nodes, name=self.begin(nodes), holds_weights=True)
        self.assertFalse(other.call("create_job", spec=spec).result.created)
        wait_until(lambda: other.call("create_job", spec=spec).result.created, "a new creator")
        self.load(spec.name, [tensor(0, [1, 1])], STALE_ROUND, final=True)

    def test_an_import_begins_at_its_version(self):
        job = self.loaded([node(F32, [1])], [[5]], initial_version=41)
        self.assertEqual(self.status(job).version, 41)
        self.assertEqual(self.add(job, [tensor(0, [1])]).result.round, 42)
        self.assertEqual(self.values(self.newest(job)), [[6]])

    def test_specs_that_would_lose_updates_are_refused(self):
        for nodes, fields, word in [
            ([node(wire.BF16, [2], name="w")], {}, "'w'.*round small updates away"),
            ([node(I64, [], name="count")], {}, "'count'.*integers"),
            ([node(F32, [2], requires_grad=False)], {}, "frozen"),
            ([node(F32, [], rows=1)], {}, "dimension"),
            ([node(F32, [2])], {"non_finite": wire.PROPAGATE}, "rejects NaN"),
            ([node(F32, [2], rows=1)], {"holds_weights": False}, "a job that holds weights"),
        ]:
            spec = self.spec(nodes, **{"holds_weights": True, **fields})
            self.expect(self.conn.call("create_job", spec=spec), INVALID_ARGUMENT, word)


class Rules(WeightsCase):
    def test_a_bad_row_refuses_the_whole_push_or_pull(self):
        job = self.loaded([node(F32, [3, 1], rows=2), node(F32, [1])], [[1, 2, 3], [4]])
        for bad in (3, -1):
            refusal = self.add(
                job, [tensor(1, [1]), *rows(0, [0, bad], [1, 1], 1)], INVALID_ARGUMENT
            )
            self.assertIn(f"no row {bad}", refusal.message)
            self.newest(job, [0], rows=[row_ids(0, [bad])], code=INVALID_ARGUMENT)
        self.add(job, [tensor(0, [1, 1, 1], shape=[3, 1])], SHAPE_MISMATCH)
        self.add(job, rows(0, [0], [1, 1], 2), SHAPE_MISMATCH)
        self.newest(job, [1], rows=[row_ids(0, [0])], code=INVALID_ARGUMENT)
        self.assertEqual(self.values(self.newest(job)), [[1, 2, 3], [4]])

    def test_a_pull_takes_its_limit_of_ids_and_no_more(self):
        job = self.loaded([node(F32, [2, 1], rows=1)], [[1, 2]])
        ids = [0, 1] * 250_000
        self.assertEqual(
            self.values(self.newest(job, [0], rows=[row_ids(0, ids)])), [[1, 2] * 250_000]
        )
        self.newest(job, [0], rows=[row_ids(0, [*ids, 0])], code=RESOURCE_EXHAUSTED)

    def test_a_pull_waits_for_the_round_of_its_own_push(self):
        job = self.loaded([node(F32, [1])], [[0]], 3, quorum=2)
        other = self.connect()
        self.add(job, [tensor(0, [1])], worker=0)
        waiting = self.conn.send("pull", job=job, wait_ms=WAIT_MS)
        self.assertEqual(self.newest(job, conn=other).result.round, 0)
        self.add(job, [tensor(0, [2])], worker=1, conn=other)
        self.assertEqual(self.values(self.expect(self.conn.wait(waiting), OK)), [[3]])

    def test_an_empty_mean_changes_nothing(self):
        job = self.loaded([node(F32, [1])], [[7]], reduction=MEAN)
        self.close_round(job, 1)
        reply = self.newest(job, round=1)
        self.assertEqual((reply.result.round, self.values(reply)), (1, [[7]]))

    def test_after_the_end_the_name_is_not_taken_for_a_new_training(self):
        nodes = [node(F32, [1])]
        spec = self.spec(nodes, name=self.loaded(nodes, [[7]]), holds_weights=True)
        self.expect(self.conn.call("create_job", spec=spec), OK)
        self.expect(self.conn.call("delete_job", job=spec.name, when_needed=True), OK)
        for _ in range(2):
            self.assertEqual(self.values(self.newest(spec.name)), [[7]])
            self.expect(self.conn.call("create_job", spec=spec), ALREADY_EXISTS, "has ended")

    def test_only_creators_and_pushers_keep_an_ended_job_open(self):
        nodes = [node(F32, [1])]
        spec = self.spec(nodes, name=self.loaded(nodes, [[7]]), holds_weights=True)
        reader, stranger, worker = self.connect(), self.connect(), self.connect()
        self.expect(reader.call("pull", job=spec.name, wait_ms=WAIT_MS), OK)
        self.expect(stranger.call("create_job", spec=spec.copy(world_size=9)), ALREADY_EXISTS)
        self.expect(worker.call("create_job", spec=spec), OK)
        self.expect(self.conn.call("delete_job", job=spec.name, when_needed=True), OK)
        self.expect(self.conn.call("create_job", spec=spec), OK)  # `worker` is still there
        for connection in (worker, self.conn):
            self.expect(connection.call("delete_job", job=spec.name, when_needed=True), OK)
        self.expect(self.conn.call("create_job", spec=spec), ALREADY_EXISTS, "has ended")

    def test_no_round_waits_for_a_worker_that_was_killed_after_its_push(self):
        job, killed = self.loaded([node(F32, [1])], [[7]], world_size=2), self.connect()
        fields = {"round": 1, "final": True, "promises_goodbye": True}
        self.push(job, [tensor(0, [1])], conn=killed, sequence=123, **fields)
        killed.send("pull", job=job, round=1, wait_ms=WAIT_MS)
        self.until_metric("pulls_waiting", 1)
        killed.close()
        self.until_metric("pulls_waiting", 0)
        again = self.push(job, [tensor(0, [1])], INVALID_ARGUMENT, sequence=456, **fields)
        self.expect(again, INVALID_ARGUMENT, r"pull\(job,1\)")
        self.push(job, [tensor(0, [2])], worker=1, **fields)
        self.assertEqual(self.values(self.newest(job, round=1)), [[10]])

    def test_a_slow_reader_gets_one_whole_version(self):
        n = 1 << 23  # more than the sockets hold
        job, reader = self.begin([node(F32, [n, 1], rows=1)]), self.connect()
        self.load(job, final=True)
        self.newest(job, [0], rows=[row_ids(0, [0])])
        slow = reader.send("pull", job=job, wait_ms=WAIT_MS)
        wait_until(lambda: not reader.quiet(0.01), "the first bytes")
        self.add(job, rows(0, [0, n - 1], [1, 2], 1))
        newer = self.newest(job, [0], rows=[row_ids(0, [n - 1, 1, 0])])
        self.assertEqual((newer.result.round, self.values(newer)), (1, [[2, 0, 1]]))
        reply = reader.wait(slow)
        self.assertEqual((reply.result.round, bytes(reply.body)), (0, bytes(4 * n)))


class Rights(TokenCase):
    def test_any_worker_loads_and_only_an_admin_deletes(self):
        worker = self.greet(narrow(self.root, "role=worker", "worker=2"))[0]
        spec = new("JobSpec", name="w", part="p", nodes=[node(F32, [1])], world_size=3)
        spec = spec.copy(holds_weights=True)
        for is_final in (False, True):
            self.assertTrue(worker.call("create_job", spec=spec).result.created)
            push = push_message("w", [tensor(0, [1])], part="p", initial=True, final=is_final)
            self.assertEqual(worker.call("push", *push).code, OK)
            reply = worker.call("delete_job", job="w", part="p", abandon=True)
            self.assertEqual(reply.code, PERMISSION_DENIED if is_final else OK)
        self.assertEqual(worker.call("delete_job", job="w", part="p").code, PERMISSION_DENIED)
        self.assertEqual(self.greet(self.root)[0].call("delete_job", job="w", part="p").code, OK)

    def test_any_worker_abandons_a_share_until_its_first_push(self):
        token = narrow(self.root, "role=worker", "worker=0")
        loader = self.greet(token, knows_optimizers=True)[0]
        other = self.greet(narrow(self.root, "role=worker", "worker=1"))[0]
        reader = self.greet(narrow(self.root, "role=reader"))[0]
        nodes = [node(F32, [1]), node(F32, [1])]  # a slice, and the whole node
        spec = new("JobSpec", name="s", nodes=nodes, world_size=2, holds_weights=True)
        spec = spec.copy(quorum=1, spread=new("Spread", servers=2, model_nodes=1))

        def push(**fields):
            message, body = push_message("s", [tensor(0, [1])], **fields)
            request = new("Request", id=loader.take_id(), push=message, spread=True)
            loader.send_raw(wire.frame(request.encode(), body))
            reply = loader.wait(request.id)
            self.assertEqual(reply.code, OK, reply)

        def has_version():
            return loader.call("describe_job", job="s").result.job.has("version")

        self.assertEqual(other.call("delete_job", job="s", abandon=True).code, NOT_FOUND)
        for pushes, code in (0, OK), (1, OK), (2, PERMISSION_DENIED):
            created = loader.call("create_job", spec=spec)
            self.assertEqual(created.code, OK, created)
            if pushes > 0:
                push(initial=True, final=True)
                wait_until(has_version, "the stored weights")
            if pushes > 1:
                push(round=1, worker=0)
            for client, wanted in (reader, PERMISSION_DENIED), (other, code):
                self.assertEqual(client.call("delete_job", job="s", abandon=True).code, wanted)


class Stored(WeightsCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(cls.folder.cleanup)
        cls.server = cls.make_server()

    @classmethod
    def make_server(cls):
        return Server("--state-dir", os.path.join(cls.folder.name, "state"), "--no-sync").start()

    def restart(self):
        self.server.kill()
        self.server.folder.cleanup()
        type(self).server = self.make_server()
        self.conn = self.connect()

    def stored_format(self):
        with open(os.path.join(self.folder.name, "state", "log"), "rb") as log:
            return struct.unpack("<8sI", log.read(12))[1]

    def test_0_the_first_weights_raise_the_format(self):
        self.vector_job()
        self.assertEqual(self.stored_format(), 10)
        old_log = os.open(os.path.join(self.folder.name, "state", "log"), os.O_RDONLY)
        self.addCleanup(os.close, old_log)
        old_head = os.pread(old_log, 512, 0)
        self.begin([node(F32, [1])])
        self.assertEqual(self.stored_format(), 12)
        self.assertEqual(os.pread(old_log, 512, 0), old_head)  # a torn head would lose all jobs

    def test_a_job_that_was_half_loaded_is_gone(self):
        job = self.begin([node(F32, [2])])
        self.load(job, [tensor(0, [1])])
        self.restart()
        self.expect(self.conn.call("describe_job", job=job), NOT_FOUND)

    def test_a_refused_piece_of_ids_leaves_a_job_that_can_be_restored(self):
        job, ids = self.begin([node(F32, [0], rows=1, capacity=9, stored_rows=3)]), 4 << 24
        self.load(job, [tensor(ids, [5, 6, 5], I64)], INVALID_ARGUMENT)
        self.load(job, [tensor(ids, [7], I64)], first_element=2, final=True)
        self.newest(job, [0])
        self.restart()
        self.assertEqual(exact.unpack(I64, bytes(self.newest(job, [ids]).body)), [5, 6, 7])

    def test_an_overflow_ends_the_pushes_and_keeps_the_weights(self):
        small = [node(F32, [1], name="a"), node(F32, [2], name="b")]
        large = [node(F32, [1], name="a"), node(F32, [100_000, 2], name="b", rows=1)]
        for nodes, change in [
            (small, [tensor(1, [-3e38, 1])]),
            (large, rows(1, [0], [-3e38, 1], 2)),
        ]:
            job = self.loaded(nodes, [[1], [-3e38, 1]])
            self.add(job, [tensor(0, [1]), *change], sequence=7)
            for _ in range(2):
                values = self.values(self.newest(job))
                self.assertEqual((values[0], values[1][:2]), ([2], [-FLOAT_MAX, 2]))
                self.assertEqual(self.status(job).overflowed, 1)
                self.expect(self.add(job, [], OUT_OF_RANGE), OUT_OF_RANGE, "node 1.*'b'")
                repeated = self.add(job, [tensor(0, [1]), *change], sequence=7)
                self.assertEqual(repeated.result.verdict, wire.DUPLICATE)
                self.restart()

    def test_a_restart_does_not_keep_the_rounds_that_it_replays(self):
        def peak_after_restart():
            self.restart()
            with open(f"/proc/{self.server.process.pid}/status", encoding="ascii") as file:
                return int(re.search(r"VmHWM:\s*(\d+)", file.read())[1]) << 10

        if has_sanitizer(binary()):
            self.skipTest("a sanitizer keeps freed memory")
        job = self.loaded([node(F32, [8_000_000, 1], rows=1)], [], world_size=1000, quorum=1)
        before = peak_after_restart()
        for sequence in range(1500):  # too few for a snapshot
            self.add(job, rows(0, [5], [1], 1), sequence=sequence)
        self.assertLess(peak_after_restart() - before, 8 << 20)
        self.assertEqual(self.values(self.newest(job, [0], rows=[row_ids(0, [5])])), [[1500]])
        self.expect(self.conn.call("delete_job", job=job), OK)

    @pytest.mark.slow
    @pytest.mark.ci
    def test_random_trainings_with_kills_have_the_exact_weights(self):
        for seed in range(int(os.environ.get("WEIGHTS_SEEDS", "12"))):
            with self.subTest(seed=seed):
                Training(self, random.Random(seed)).play()


class Training:
    """A random job, and its weights as an independent model computes them."""

    def __init__(self, case, rng):
        self.case, self.rng = case, rng
        self.width = rng.choice([1, 5, 32, 70])
        height = rng.choice([9, 9, 3000, 40_000])  # a snapshot in each round, rarely, or never
        dtype = rng.choice([F32, F32, F64])
        self.nodes = [node(dtype, [3]), node(dtype, [2]), node(F32, [1500])]
        if rng.random() < 0.75:
            self.nodes.append(node(dtype, [height, self.width], rows=4))
        self.used_rows = [0, height - 1, *rng.sample(range(height), 5)]
        self.workers, self.is_mean = rng.randint(1, 4), rng.random() < 0.5
        self.quorum = rng.randint(1, self.workers)
        first = [self.draw(each.dtype, min(wire.elements(each.shape), 1500)) for each in self.nodes]
        self.weights = [dict(enumerate(values)) for values in first]
        self.job = case.loaded(
            self.nodes,
            first,
            self.workers,
            quorum=self.quorum,
            reduction=MEAN if self.is_mean else SUM,
            retain_rounds=rng.choice([1, 2, 5]),
        )

    def draw(self, dtype, n):
        spread = 3 if dtype == F16 else self.rng.choice([2, 40])
        values = [self.rng.gauss(0, 1) * 2.0 ** self.rng.randint(-spread, spread) for _ in range(n)]
        values = [self.rng.choice([-0.0, 0.0]) if self.rng.random() < 0.2 else x for x in values]
        return exact.unpack(dtype, exact.pack(dtype, values))

    def contribution(self, id):
        """Returns its tensors, and (element, value) for each of its numbers."""
        spec = self.nodes[id]
        dtype = self.rng.choice([spec.dtype, spec.dtype, F16])
        if not spec.rows:
            values = self.draw(dtype, spec.shape[0])
            return [tensor(id, values, dtype)], list(enumerate(values))
        ids = self.rng.choices(self.used_rows, k=self.rng.choice([0, 1, 3, 50]))
        values = self.draw(dtype, len(ids) * self.width)
        places = [row * self.width + column for row in ids for column in range(self.width)]
        return rows(id, ids, values, self.width, dtype), list(zip(places, values))

    def play_round(self, number):
        rng, case = self.rng, self.case
        changes, divisors = [{} for _ in self.nodes], [0] * len(self.nodes)
        workers = rng.sample(range(self.workers), self.workers)
        if self.quorum < self.workers:  # it is never final, so its push is discarded
            case.accept(self.job, self.contribution(0)[0], round=number, worker=workers[-1])
        for worker in workers[: self.quorum]:
            tensors, weight = [], rng.choice([1, 1, 3, 1 << 24])
            for id in rng.choices(range(len(self.nodes)), k=rng.randint(0, 4)):
                more, numbers = self.contribution(id)
                tensors += more
                divisors[id] += weight
                for place, value in numbers:
                    changes[id][place] = changes[id].get(place, 0) + Fraction(value) * weight
            fields = {"worker": worker, "weight": weight, "sequence": rng.getrandbits(63)}
            case.assertEqual(case.add(self.job, tensors, **fields).result.round, number)
            if rng.random() < 0.08:
                case.restart()
                case.assertEqual(
                    case.add(self.job, tensors, **fields).result.verdict, wire.DUPLICATE
                )
        for spec, weights, change, divisor in zip(self.nodes, self.weights, changes, divisors):
            for place, total in change.items():
                exactly = Fraction(weights.get(place, 0)) + total / (divisor if self.is_mean else 1)
                weights[place] = rounded(spec.dtype, exactly)

    def check(self, number):
        expected, asked = b"", []
        for id, (spec, weights) in enumerate(zip(self.nodes, self.weights)):
            places = range(spec.shape[0])
            if spec.rows:
                asked = [row_ids(id, self.used_rows)]
                places = [row * self.width + i for row in self.used_rows for i in range(self.width)]
            expected += exact.pack(spec.dtype, [weights.get(place, 0) for place in places])
        reply = self.case.newest(self.job, range(len(self.nodes)), rows=asked)
        self.case.assertEqual((reply.result.round, bytes(reply.body)), (number, expected))

    def play(self):
        for number in range(1, 16):
            self.play_round(number)
            self.check(number)
        self.case.restart()
        self.check(15)
        self.case.expect(self.case.conn.call("delete_job", job=self.job), OK)
