# Tests members.c, authorize.c.
"""Who may announce a member, and what a server repeats of it."""

import unittest

import wire
from raw_member import JOINED, LEAVING, LEFT, WAITING, announce, member
from raw_training import RawTraining, succeed
from server import Server, wait_until
from test_tls import SecureConnection, SecureServer
from test_tokens import narrow


def members_of(connection):
    answer = connection.call("health_check", job="job").result
    stage = answer.own.stage if answer.has("own") else None
    return stage, [entry.address for entry in [*answer.announced, *answer.known]]


class Announcements(unittest.TestCase):
    def setUp(self):
        self.server = self.enterContext(SecureServer())

    def connect(self, *rules):
        connection = SecureConnection(self.server, greets=False)
        self.addCleanup(connection.close)
        succeed(connection.call("hello", protocol=1, token=narrow(self.server.token(), *rules)))
        return connection

    def test_no_token_can_lead_workers_to_an_address(self):
        announce(self.connect(), member(1, "own:1"))
        for rule in "role=worker", "role=admin", "job=job", "note=root":
            connection = self.connect(rule)
            for is_own_server in False, True:
                answer = connection.call(
                    "health_check",
                    job="job",
                    member=member(2, "stranger:1"),
                    is_own_server=is_own_server,
                    known=[member(3, "stranger:2")],
                )
                self.assertEqual(answer.code, wire.PERMISSION_DENIED, rule)
            connection.call("health_check", job="job", known=[member(3, "stranger:2")])
            self.assertEqual(members_of(connection), (JOINED, []))

    def test_an_announcement_ends_with_its_connection(self):
        own, other, worker = self.connect(), self.connect(), self.connect("role=worker")
        other.call("health_check", job="job", member=member(2, "other:1"))
        self.assertEqual(members_of(worker), (None, []))  # no member runs this server yet
        announce(own, member(1, "own:1"))
        self.assertEqual(members_of(worker), (JOINED, ["other:1"]))
        own.close()
        other.close()
        wait_until(lambda: members_of(worker) == (LEFT, []), "the end of both announcements")

    def test_a_waiting_member_that_is_killed_stays_waiting(self):
        own, worker = self.connect(), self.connect("role=worker")
        announce(own, member(1, "own:1", WAITING))
        own.close()
        wait_until(lambda: self.server.metric("gradfoldd_connections") == 1, "the disconnection")
        self.assertEqual(members_of(worker), (WAITING, []))

    def test_invalid_members_are_refused(self):
        connection = self.connect()
        many = [member(2 + i, "a:1") for i in range(65)]
        for own, known in (member(0, "a:1"), []), (member(1, "a" * 128), []), (many[0], many):
            answer = connection.call("health_check", job="job", member=own, known=known)
            self.assertEqual(answer.code, wire.INVALID_ARGUMENT)


class Handover(unittest.TestCase):
    def test_a_leaving_coordinator_completes_a_step_that_a_worker_has_started(self):
        server = self.enterContext(Server())
        training, own = RawTraining(server, "job"), server.connect()
        self.addCleanup(training.close)
        self.addCleanup(own.close)
        early, late = training.connect(), training.connect()
        paths = [wire.new("ServerPath", server=7, stage=JOINED)]

        def ask_for_step(worker):
            options = {"servers": [7], "paths": paths, "chunks": 1, "state_hash": 1}
            return training.claim(worker, wire.WANT_STEP, **options).result.order

        announce(own, member(1, "own:1"))
        self.assertEqual(ask_for_step(early), wire.START)
        announce(own, member(1, "own:1", LEAVING))
        self.assertEqual(ask_for_step(late), wire.START)
        training.train(1)
        self.assertEqual([ask_for_step(early), ask_for_step(late)], [wire.MOVE] * 2)
