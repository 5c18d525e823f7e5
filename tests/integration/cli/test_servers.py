# Tests dashboard_command.c.
"""gradfold with several servers."""

import json
import subprocess
import urllib.error
import urllib.request

import pytest
from server import Server, wait_until
from tool import DONE, NOBODY, SECONDS, UNREACHABLE, USAGE, Case, binary, node


class Several(Case):
    """Three servers. `self.server` is the first one."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.others = [Server().start() for _ in range(2)]
        for other in cls.others:
            cls.addClassCleanup(other.stop)
        cls.all = [cls.server, *cls.others]

    def environment(self, **more):
        """A variable with the value None is not set."""
        servers = ",".join("%s:%d" % one.address for one in self.all)
        found = super().environment(**{"GRADFOLD_SERVER": servers, **more})
        return {name: value for name, value in found.items() if value is not None}

    def setUp(self):
        super().setUp()
        self.jobs = [self.create([node("a", "f32", [1])]) for _ in range(3)]
        self.wide = self.jobs[-1]  # has a part on each server
        for number, internal in ((1, True), (1, False), (2, False)):
            self.create_part(
                self.wide,
                f"{'internal' if internal else 'part'}-{number}",
                number,
                internal,
                to=self.server_of(self.wide, number),
            )

    def server_of(self, job, number=0):
        """The server of a part, as docs/reference/protocol.md says."""
        value = 0x811C9DC5
        for byte in job.encode():
            value = (value ^ byte) * 0x01000193 % (1 << 32)
        return self.all[(value + number) % len(self.all)]

    def test_jobs_of_all_servers(self):
        for listed in (self.output("jobs").split(), self.json("jobs")):
            self.assertEqual([listed.count(job) for job in self.jobs], [1] * 3)
        for one in self.all:
            self.assertIn(self.wide, self.json("jobs", "-s", "%s:%d" % one.address))

    def test_a_job_with_parts_on_all_servers_is_one_job(self):
        told = self.json("status", self.wide)["jobs"]
        self.assertEqual([(one["name"], one["part"]) for one in told], [(self.wide, "")])
        self.assertRegex(self.output("status", self.wide), r"0 +open +0/1")
        lines = self.output("status", "--parts", self.wide).splitlines()
        self.assertEqual(
            sorted(line.split()[0] for line in lines if line.startswith(self.wide)),
            [self.wide] + [f"{self.wide}/{part}" for part in ("internal-1", "part-1", "part-2")],
        )
        self.output("delete", self.wide)
        for one in self.all:
            self.assertNotIn(self.wide, one.http("/v1/jobs?parts=1"))
        self.assertIn("NOT_FOUND", self.error("status", self.wide))

    def test_a_job_is_found_without_its_server(self):
        for job in self.jobs:
            self.assertEqual(self.json("describe", job)["spec"]["name"], job)
            self.assertIn(job, self.output("status", job))
        self.output("delete", *self.jobs)
        self.assertIn("the same list of servers", self.error("describe", self.jobs[0]))
        self.assertIn("NOT_FOUND", self.error("status", self.jobs[0]))

    def test_status_is_that_of_one_system(self):
        told = self.json("status")
        self.assertLessEqual(set(self.jobs), {job["name"] for job in told["jobs"]})
        self.assertEqual(
            [one["address"] for one in told["servers"]], ["%s:%d" % one.address for one in self.all]
        )
        for command in ("status", "top"):
            text = self.output(command)
            self.assertEqual(
                (text.count(": ready, "), text.count("memory: "), text.count("JOB ")), (3, 1, 1)
            )
            for job in self.jobs:
                self.assertEqual(text.count(f"\n{job} "), 1)

    def test_ping_tells_about_each_server(self):
        told = [json.loads(line) for line in self.output("ping", "--json").splitlines()]
        self.assertEqual(
            [one["server"] for one in told], ["%s:%d" % one.address for one in self.all]
        )
        self.assertEqual(self.output("ping").count("gradfoldd "), 3)

    @pytest.mark.slow
    def test_a_server_that_does_not_answer_is_named_and_the_others_are_shown(self):
        some = "%s:%d," % self.server.address + NOBODY
        mine = set(self.json("jobs", "-s", "%s:%d" % self.server.address))
        for command, expected in (("jobs", mine), ("ping", ["gradfoldd"]), ("status", mine)):
            done = self.run_tool(
                command,
                status=UNREACHABLE,
                GRADFOLD_SERVER=some,
                GRADFOLD_TIMEOUT="2s",
            )
            for word in expected:
                self.assertIn(word, done.stdout)
            self.assertIn(NOBODY, done.stderr)
        text = self.output("top", GRADFOLD_SERVER=some)
        self.assertIn(f"NO ANSWER: cannot get '/metrics' from '{NOBODY}'", text)

    def test_dashboard_answers_like_one_server(self):
        dashboard = subprocess.Popen(
            [binary(), "dashboard", "--port", "0"],
            stdout=subprocess.PIPE,
            text=True,
            env=self.environment(),
        )
        self.addCleanup(dashboard.stdout.close)
        self.addCleanup(dashboard.kill)  # does nothing at the end of the test
        address = dashboard.stdout.readline().split()[0].rstrip("/")

        def get(path, **headers):
            request = urllib.request.Request(address + path, headers=headers)
            with urllib.request.urlopen(request, timeout=SECONDS) as answer:
                return json.load(answer)

        def push(number, part):
            for worker in range(2 if part else 1):
                self.push(self.wide, worker, to=self.server_of(self.wide, number), part=part)

        parts = {(0, ""), (1, "part-1"), (2, "part-2")}
        for number, part in parts:
            push(number, part)
        found = get("/v1/jobs")
        names = [job["name"] for job in found["jobs"]]
        self.assertEqual([names.count(job) for job in self.jobs], [1] * 3)
        self.assertEqual(found["errors"], [])
        for job in self.jobs:
            self.assertEqual([get(f"/v1/jobs/{job}")[key] for key in ("name", "part")], [job, ""])
        wait_until(lambda: len(get(f"/v1/jobs/{self.wide}/rounds")["rounds"]) == 3, "closed rounds")
        history = get(f"/v1/jobs/{self.wide}/rounds")
        self.assertEqual({(one["number"], one["part"]) for one in history["rounds"]}, parts)
        push(2, "part-2")
        [news] = wait_until(
            lambda: get(f"/v1/jobs/{self.wide}/rounds?after={history['last']}")["rounds"], "news"
        )
        self.assertEqual((news["part"], news["round"]), ("part-2", 1))
        for path, headers, status in (
            ("/v1/jobs/nothing", {}, 404),
            ("/other", {}, 404),
            ("/v1/jobs", {"Host": "evil.example"}, 421),
        ):
            with self.assertRaises(urllib.error.HTTPError) as caught:
                get(path, **headers)
            self.assertEqual(caught.exception.code, status)
        port = address.rpartition("/")[0]  # what other users of the machine can find out
        for secret in ("", "/" + "0" * 32):
            with self.assertRaises(urllib.error.HTTPError) as caught:
                urllib.request.urlopen(f"{port}{secret}/v1/jobs", timeout=SECONDS)
            self.assertEqual(caught.exception.code, 404)
        dashboard.terminate()
        self.assertEqual(dashboard.wait(SECONDS), DONE)

    def test_status_asks_exactly_the_addresses_of_the_list(self):
        servers = "127.77.0.{1..2}:5,127.77.0.1:6,[::1]:5,unix:/nowhere"
        logged = self.error("status", status=UNREACHABLE, GRADFOLD_SERVER=servers)
        for address in ("127.77.0.1:5", "127.77.0.2:5", "127.77.0.1:6", "[::1]:5", "unix:/nowhere"):
            self.assertIn(f"'{address}'", logged)

    def test_wrong_lists_are_refused(self):
        for arguments in (
            ("jobs", "-s", "a{1..0}"),
            ("ping", "-s", "a,a"),
            ("status", "-s", "a{0..99}"),
        ):
            self.assertIn("cannot use address", self.error(*arguments, status=USAGE))
