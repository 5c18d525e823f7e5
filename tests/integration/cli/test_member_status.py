# Tests member_list.c, running_servers.c.
"""gradfoldctl on a machine whose `gradfold worker` runs one of the servers of a job."""

import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request

import pytest
from raw_member import LEAVING, WAITING, announce, member
from raw_training import RawTraining
from server import wait_until
from test_tls import SecureServer
from tool import SECONDS, UNREACHABLE, Case, binary


def address_of(server):
    return "%s:%d" % server.address


class MemberStatus(Case):
    def setUp(self):
        super().setUp()
        if self.is_open(7433):
            self.skipTest("a server has the default port")
        self.own = self.start_server()
        self.command = self.own.connect()
        self.addCleanup(self.command.close)
        self.link(self.own, "job")

    @staticmethod
    def is_open(port):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    def environment(self, **more):
        variables = super().environment()
        del variables["GRADFOLD_SERVER"]
        return {**variables, "XDG_STATE_HOME": self.folder, **more}

    def start_server(self, secret="s" * 32):
        server = SecureServer()
        self.run_tool("token", "init", server.identity, "--from-secret", stdin=secret)
        self.addCleanup(server.kill)
        return server.start()

    def link(self, server, job, host=None):
        running = self.path("gradfold/running")
        os.makedirs(running, exist_ok=True)
        shutil.copy(server.port_file, os.path.join(server.folder.name, "server.ports"))
        name = f"{host or socket.gethostname()}@{job}@{server.address[1]}"
        os.symlink(server.folder.name, os.path.join(running, name))

    def know(self, *members):
        announce(self.command, member(1, address_of(self.own)), members)

    def train(self, server, steps, job="job"):
        training = RawTraining(server, job)
        self.addCleanup(training.close)
        training.train(steps, loss=1.0)

    def test_status_shows_the_job_of_a_different_member_and_all_members(self):
        coordinator = self.start_server()
        self.train(coordinator, 5)
        self.know(
            *[member(10 + i, f"gone-{i}:1", None, False, 100 - i) for i in range(5)],
            member(2, address_of(coordinator)),
            member(3, "nat:1", is_reached=False),
            member(4, "127.0.0.1:1", LEAVING),
        )
        text = self.output("status")
        self.assertIn("step 5 of 1,000", text)
        self.assertRegex(text, rf"{address_of(self.own)} +working \(this machine\)\n")
        self.assertRegex(text, rf"{address_of(coordinator)} +working\n")
        self.assertRegex(text, r"nat:1 +working, only as a worker")
        self.assertRegex(text, r"127.0.0.1:1 +leaving, but its server has not answered")
        self.assertRegex(text, r"gone-4:1 +left or lost 1 min 36 s ago\n... and 2 more")
        self.assertNotIn("gone-1", text)
        status = self.json("status", "job", "--server", address_of(self.own))
        self.assertEqual((len(status["members"]), status["jobs"][0]["step"]), (9, 5))
        self.assertIn("step 5 of 1,000", self.output("top", "--interval=50ms"))

    def test_many_working_members_share_a_line_and_a_full_list_may_be_incomplete(self):
        healthy = address_of(self.start_server())
        others = [member(2 + i, healthy) for i in range(59)]
        self.know(*others[:31], member(99, "nat:1", is_reached=False))
        text = self.output("status")
        self.assertRegex(text, r"nat:1 +working, only as a worker.*\n... and 31 more that are work")
        self.assertNotIn("incomplete", text)
        self.know(*others, member(99, "nat:1", is_reached=False))
        self.assertIn(
            "may be incomplete, because a machine knows at most 61", self.output("status")
        )

    @pytest.mark.slow
    @pytest.mark.ci
    def test_members_that_hang_cost_one_timeout_together(self):
        holes = [self.enterContext(socket.create_server(("127.0.0.1", 0))) for _ in range(10)]
        self.know(*[member(2 + i, "%s:%d" % h.getsockname()) for i, h in enumerate(holes)])
        start = time.monotonic()
        self.assertEqual(self.output("status").count("has not answered"), 10)
        self.assertLess(time.monotonic() - start, 20)

    def test_a_server_with_a_different_key_gets_no_request(self):
        stranger = self.start_server("x" * 32)
        plain = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.know(member(2, address_of(stranger)), member(3, "http://%s:%d" % plain.getsockname()))
        members = self.json("status")["members"]
        self.assertIn("not the server that the token is for", members[1]["error"])
        plain.setblocking(False)
        self.assertRaises(BlockingIOError, plain.accept)

    def test_the_dashboard_follows_a_failover_and_outlives_its_own_server(self):
        dashboard = subprocess.Popen(
            [binary(), "dashboard", "--port", "0"],
            stdout=subprocess.PIPE,
            text=True,
            env=self.environment(),
        )
        self.enterContext(dashboard)
        self.addCleanup(dashboard.kill)
        address = dashboard.stdout.readline().split()[0]

        def get(path):
            with urllib.request.urlopen(address + path, timeout=SECONDS) as answer:
                return json.load(answer)

        def steps():
            return [job["step"] for job in get("v1/jobs")["jobs"]]

        first, second = self.start_server(), self.start_server()
        self.train(first, 3)
        self.know(member(2, address_of(first)))
        self.assertEqual(steps(), [3])
        last = get("v1/jobs/job/rounds?after=1")["last"]

        first.kill()
        self.train(second, 4)
        self.know(member(2, address_of(first), None, False), member(3, address_of(second)))
        self.assertEqual(steps(), [4])
        self.assertEqual(get("v1/jobs")["errors"], [])
        wait_until(lambda: len(get(f"v1/jobs/job/rounds?after={last}")["rounds"]) == 4, "history")

        command = second.connect()
        self.addCleanup(command.close)
        announce(command, member(3, address_of(second), WAITING))
        self.own.kill()
        self.assertEqual(steps(), [4])
        (survivor,) = get("v1/jobs")["members"]
        self.assertEqual((survivor["stage"], survivor["this_machine"]), ("waiting", False))

    def test_commands_find_the_server_and_the_token_of_a_job(self):
        other = self.start_server("x" * 32)
        self.link(other, "other")
        self.train(self.own, 1)
        self.train(other, 2, "other")
        self.assertEqual({job["name"] for job in self.json("status")["jobs"]}, {"job", "other"})
        self.assertEqual(self.json("jobs", "--server", address_of(other)), ["other"])
        self.run_tool("describe", "job")
        self.run_tool("delete", "other")
        self.assertEqual([job["name"] for job in self.json("status")["jobs"]], ["job"])

    def test_links_of_other_hosts_and_stale_links_are_ignored(self):
        self.link(self.start_server(), "job", host="elsewhere")
        self.own.kill()
        self.assertIn("127.0.0.1:7433", self.error("status", status=UNREACHABLE))
