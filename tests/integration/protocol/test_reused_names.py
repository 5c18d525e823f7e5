# Tests seats.c, reused_names.c.
"""What a new run with an old job name gets, frame by frame."""

import ctypes
import itertools
import socket
import struct

import pytest
import wire
from case import ServerCase, push_message, tensor
from wire import ALREADY_EXISTS, CONFLICT, DEADLINE_EXCEEDED, F32, OK, new

LONG = int(wire.DEADLINE * 1000)
SO_ATTACH_FILTER, BPF_RETURN = 26, 6
ids = itertools.count(1)


def unplug(conn):
    """The kernel drops each packet for this socket, as if its machine had vanished."""
    program = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, 0))
    description = struct.pack("HP", 1, ctypes.addressof(program))
    try:
        conn.sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, description)
    except PermissionError:
        pytest.skip("needs the right to filter a TCP socket, which this kernel gives only to root")


class ReusedNames(ServerCase):
    def client(self, id=None):
        conn = self.connect()
        conn.id, conn.skips_heartbeats = id or next(ids), True
        self.expect(conn.call("hello", protocol=1, client_id=conn.id, heartbeats=True), OK)
        return conn

    def give(self, conn, job, worker, value, code=OK, **fields):
        fields = {"sequence": 0, "final": True, "promises_goodbye": True} | fields
        return self.push(job, [tensor(0, [value])], code, conn, worker=worker, **fields)

    def sum(self, conn, job, **fields):
        return self.values(self.pull(job, conn=conn, wait_ms=LONG, **fields))[0][0]

    def vanish_while_waiting(self, job, value):
        conn = self.client()
        self.give(conn, job, 0, value)
        conn.send("pull", job=job, round=0, wait_ms=LONG)
        self.until_metric("pulls_waiting", 1)
        conn.close()
        self.until_metric("pulls_waiting", 0)
        return conn.id

    def finished_job(self):
        job, conn = self.vector_job(1, world_size=2), self.client()
        self.give(conn, job, 0, 1)
        self.give(conn, job, 1, 2)
        self.assertEqual(self.sum(conn, job), 3)
        self.expect(conn.call("goodbye"), OK)
        return job

    def test_a_conflict_with_a_client_that_answers_names_the_job(self):
        job, first, second = self.vector_job(1, world_size=2), self.client(), self.client()
        self.give(first, job, 0, 1)
        reply = self.give(second, job, 0, 2, ALREADY_EXISTS)
        self.expect(reply, ALREADY_EXISTS, "is in use", "gradfoldctl delete")
        self.give(first, job, 0, 2, CONFLICT)
        first.close()
        self.until_metric("connections", 2)
        self.give(second, job, 0, 2, CONFLICT)

    @pytest.mark.slow
    @pytest.mark.ci
    def test_a_conflict_with_a_silent_machine_is_a_restart(self):
        job, lost = self.vector_job(1, world_size=2), self.client()
        self.give(lost, job, 0, 1)
        unplug(lost)
        self.give(self.client(), job, 0, 2, CONFLICT)
        lost.reset()

    def test_a_waiting_conflict_survives_the_end_of_its_job_or_its_client(self):
        job, lost, waiting = self.vector_job(1, world_size=2), self.client(), self.client()
        self.give(lost, job, 0, 1)
        unplug(lost)
        message, body = push_message(job, [], sequence=0, final=True)
        request, leaving = waiting.send("push", message, body), self.client()
        leaving.send("push", message, body)
        leaving.reset()
        self.expect(self.conn.call("delete_job", job=job), OK)
        lost.reset()
        self.expect(waiting.wait(request), wire.NOT_FOUND)

    def test_a_round_waits_until_a_vanished_worker_returns(self):
        own = {"round": 0, "worker": 0}

        def repeat(job, _):
            self.give(self.client(), job, 0, 10)

        def pull_after_conflict(job, _):
            conn = self.client()
            self.give(conn, job, 0, 11, CONFLICT)
            self.pull(job, conn=conn, code=DEADLINE_EXCEEDED, own_push=new("OwnPush", **own))
            self.sum(conn, job, own_push=new("OwnPush", **own, has_conflict=True))

        def conflict_of_0_18(job, _):
            self.give(self.client(), job, 0, 11, CONFLICT, promises_goodbye=None)

        def reconnect(job, id):
            self.sum(self.client(id), job, own_push=new("OwnPush", **own))

        def close(job, _):
            self.close_round(job)

        for returns in repeat, pull_after_conflict, conflict_of_0_18, reconnect, close:
            job, other = self.vector_job(1, world_size=2), self.client()
            vanished = self.vanish_while_waiting(job, 10)
            self.give(other, job, 1, 1)
            reply = self.pull(job, conn=other, code=DEADLINE_EXCEEDED, wait_ms=1)
            self.expect(reply, DEADLINE_EXCEEDED, "worker 0", "is in use", "gradfoldctl delete")
            returns(job, vanished)
            self.assertEqual(self.sum(other, job), 11, returns.__name__)

    def test_early_sums_wait_for_a_vanished_worker_too(self):
        job = self.create([wire.node(F32, [1], expected=2)], world_size=2)
        self.vanish_while_waiting(job, 10)
        self.give(self.conn, job, 1, 1, final=False)
        self.pull(job, code=DEADLINE_EXCEEDED, wait_ms=50)
        self.give(self.client(), job, 0, 10)
        self.assertEqual(self.sum(self.conn, job), 11)

    def test_no_round_waits_after_a_goodbye_or_with_a_quorum(self):
        job, conn = self.vector_job(1, world_size=2), self.client()
        self.give(conn, job, 0, 10)
        conn.send("pull", job=job, round=0, wait_ms=LONG)
        self.expect(conn.call("goodbye"), OK)
        conn.reset()
        self.until_metric("pulls_waiting", 0)
        with_quorum = self.vector_job(1, world_size=3, quorum=2)
        self.vanish_while_waiting(with_quorum, 10)
        for each in job, with_quorum:
            self.give(self.conn, each, 1, 1)
            self.assertEqual(self.sum(self.conn, each), 11)

    def test_a_second_run_gets_the_sum_once_all_have_repeated(self):
        job, first, second = self.finished_job(), self.client(), self.client()
        for _ in range(2):  # a retry counts once
            self.give(first, job, 0, 1)
        self.expect(self.pull(job, conn=first, code=DEADLINE_EXCEEDED), DEADLINE_EXCEEDED, "in use")
        self.assertEqual(self.sum(self.conn, job), 3)  # a reader has repeated nothing
        waiting = first.send("pull", job=job, round=0, wait_ms=LONG)
        self.give(second, job, 1, 2)
        self.assertEqual(self.values(self.expect(first.wait(waiting), OK)), [[3]])

    def test_a_second_run_with_other_data_is_refused_and_deletes_nothing(self):
        job, first, second = self.finished_job(), self.client(), self.client()
        self.give(first, job, 0, 1)
        waiting = first.send("pull", job=job, round=0, wait_ms=LONG)
        self.until_metric("pulls_waiting", 1)
        self.give(second, job, 1, 20, ALREADY_EXISTS)
        self.expect(first.wait(waiting), ALREADY_EXISTS, "in use")
        self.pull(job, conn=second, code=ALREADY_EXISTS)
        self.assertEqual(self.sum(self.conn, job), 3)

    def test_the_repeat_of_a_client_that_has_gone_does_not_count(self):
        job, gone, conn = self.finished_job(), self.client(), self.client()
        self.give(gone, job, 0, 1)
        self.expect(gone.call("goodbye"), OK)
        self.give(conn, job, 1, 2)
        self.pull(job, conn=conn, code=DEADLINE_EXCEEDED)

    def test_a_repetition_ends_when_its_round_is_retired(self):
        job, conn = self.finished_job(), self.client()
        self.give(conn, job, 0, 1)
        waiting = conn.send("pull", job=job, round=0, wait_ms=LONG)
        self.until_metric("pulls_waiting", 1)
        for round in 1, 2:
            self.close_round(job, round)
        self.expect(conn.wait(waiting), wire.NOT_FOUND)

    def test_a_pull_without_a_round_follows_the_own_push(self):
        job, first, second = self.vector_job(1), self.client(), self.client()
        own = new("OwnPush", round=0, worker=0)
        self.give(first, job, 0, 1)
        self.assertEqual(self.sum(first, job, round=None, own_push=own), 1)
        self.give(second, job, 0, 2, round=1)
        self.assertEqual(self.sum(second, job, round=1), 2)
        self.assertEqual(self.sum(first, job, round=None, own_push=own), 2)  # it only reads now

    def test_the_next_round_can_begin_before_a_late_final_push(self):
        job = self.create([wire.node(F32, [1], expected=2)], world_size=2)
        self.give(self.conn, job, 0, 1, final=False)
        self.give(self.conn, job, 0, 5, wire.FUTURE_ROUND, round=1)
        self.give(self.conn, job, 1, 2, final=False)
        self.give(self.conn, job, 0, 5, round=1)
        self.assertEqual(self.accept(job, worker=1, final=True).round, 0)
        self.give(self.conn, job, 1, 6, wire.STALE_ROUND, sequence=1)
        self.give(self.conn, job, 1, 6, round=1)
        self.assertEqual([self.sum(self.conn, job, round=n) for n in (0, 1)], [3, 11])

    def test_no_number_is_changed_silently(self):
        for dtype, large in (wire.F16, 60000), (wire.BF16, 2.0**127), (F32, 2.0**127):
            job = self.create([wire.node(dtype, [1])])
            self.accept(job, [tensor(0, [large], dtype)] * 2, final=True)
            self.pull(job, code=wire.OUT_OF_RANGE, wait_ms=LONG)
        job = self.vector_job(1, reduction=wire.MEAN)
        self.accept(job, final=True)
        reply = self.pull(job, code=wire.OUT_OF_RANGE, wait_ms=LONG)
        self.expect(reply, wire.OUT_OF_RANGE, "no mean")
