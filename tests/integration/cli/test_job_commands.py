# Tests job_commands.c, cli/main.c.
"""Commands for jobs and the server, and options of all commands."""

import os
import shutil
import subprocess
import unittest

from server import Server
from tool import DONE, FAILED, FILE, NOBODY, UNREACHABLE, USAGE, Case, binary, node
from wire import MEAN

# Valid arguments of each command.
COMPLETE = (
    ("describe", "j"),
    ("close", "j"),
    ("delete", "j"),
    ("jobs",),
    ("ping",),
)


class Jobs(Case):
    def test_list(self):
        names = {self.create([node("a", "f32", [1])]) for _ in range(3)}
        self.assertLessEqual(names, set(self.output("jobs").splitlines()))
        self.assertLessEqual(names, set(self.json("jobs")))

    def test_delete(self):
        one, two = (self.create([node("a", "f32", [1])]) for _ in range(2))
        self.assertEqual(self.output("delete", one), f"job {one} is deleted\n")
        logged = self.run_tool("delete", "nowhere", two, status=FAILED)
        self.assertIn("cannot delete job 'nowhere': NOT_FOUND", logged.stderr)
        self.assertEqual(logged.stdout, f"job {two} is deleted\n")
        self.assertFalse({one, two} & set(self.json("jobs")))

    def test_describe(self):
        nodes = [
            node("w", "f32", [2, 3]),
            {"dtype": "i64", "shape": []},
            node("e", "f16", [7], expected=3),
            node("f", "f64", [1], requires_grad=False),
        ]
        job = self.create(nodes, world_size=3, quorum=3, reduction=MEAN)
        text = self.output("describe", job)
        for line in (
            rf"job {job}: 3 workers, mean, exact, ",
            r"0  w +f32 +at the end of a round +\[2,3\]",
            r"1 +i64 +at the end of a round +\[\]",
            r"2  e +f16 +after 3 contributions +\[7\]",
            r"3  f +f64 +never \(frozen\) +\[1\]",
            r"0 +open +0/3 +0 +0 B",
        ):
            self.assertRegex(text, line)
        self.push(job, worker=2)
        told = self.json("describe", job)
        self.assertEqual(told["spec"]["nodes"], [nodes[0], nodes[1], nodes[2], nodes[3]])
        rules = ("quorum", "reduction", "accumulation", "non_finite", "durability")
        self.assertEqual(
            [told["spec"][rule] for rule in rules], [3, "mean", "exact", "reject", "server"]
        )
        self.assertEqual(told["rounds"][0]["final_workers"], [2])
        self.assertIn("NOT_FOUND", self.error("describe", "nowhere"))

    def test_describe_a_quorum(self):
        job = self.create([node("w", "f32", [1])], world_size=4, quorum=3, grace_ms=2500)
        self.assertIn(
            "a round closes 2.5 s after 3 workers are final", self.output("describe", job)
        )
        job = self.create([node("w", "f32", [1])], world_size=4, quorum=1)
        self.assertIn("a round closes 0 ms after 1 worker is final", self.output("describe", job))

    def test_describe_aligns_its_columns(self):
        job = self.create([node("w", "i8_block", [1]), node("b", "f32", [1])])
        head, *lines = self.output("describe", job).split("\n\n")[1].splitlines()
        for line in lines:
            self.assertEqual(line.index("at the end"), head.index("SUM IS READY"))
            self.assertEqual(line.index("["), head.index("SHAPE"))

    def test_close(self):
        job = self.create([node("a", "f32", [1])], world_size=2)
        self.assertIn("no worker has pushed to it", self.error("close", job))
        self.push(job)
        self.assertRegex(self.output("close", job), rf"^round 0 of job {job} is (closing|closed)$")
        self.assertEqual(self.json("describe", job)["rounds"][-1]["round"], 1)
        self.output("close", "--round=0", job)
        self.assertEqual(self.json("describe", job)["rounds"][-1]["round"], 1)
        logged = self.error("close", "-r", "5", job)
        self.assertIn("FUTURE_ROUND", logged)
        self.assertIn("NOT_FOUND", self.error("close", "nowhere"))

    def test_ping(self):
        told = self.json("ping", "--count", "5")
        self.assertEqual((told["count"], told["protocol"]), (5, 1))
        self.assertTrue(0 < told["min_us"] <= told["mean_us"] <= told["max_us"])
        self.assertIn("5 requests", self.output("ping", "-c5"))

    @unittest.skipUnless(os.geteuid() == 0, "needs root to run the command as another user")
    def test_ping_names_the_group_that_may_share_memory(self):
        with Server("--local=open", unix=True) as server:
            os.chmod(server.folder.name, 0o755)
            program = shutil.copy(binary(), server.folder.name)  # the build may be in /root
            advice = (
                f"only the group 'root' may use '{server.unix}': run 'sudo usermod --append "
                "--groups root nobody', and log in again"
            )
            for address, status in (
                ("%s:%d" % server.address, DONE),
                (f"unix:{server.unix}", UNREACHABLE),
            ):
                done = subprocess.run(
                    [program, "ping", "--server", address],
                    user="nobody",
                    group="nogroup",
                    extra_groups=[],
                    capture_output=True,
                    text=True,
                    check=False,
                    env=self.environment(),
                    cwd="/",
                )
                self.assertEqual(done.returncode, status, done.stderr)
                self.assertIn(advice, done.stderr)

    def test_quiet_says_nothing(self):
        job = self.create([node("a", "f32", [1])], world_size=2)
        self.push(job)
        for arguments in (("close", job), ("delete", job)):
            self.assertEqual(self.output(*arguments, "-q"), "")


class Common(Case):
    def test_a_server_that_is_away(self):
        for arguments in COMPLETE:
            logged = self.error(
                *arguments, "--server", NOBODY, "--timeout=100ms", status=UNREACHABLE
            )
            self.assertIn(f"gradfoldctl {arguments[0]}: cannot connect to '{NOBODY}': ", logged)
            self.assertIn("CLIENT_UNREACHABLE", logged)
            self.assertIn("--server or GRADFOLD_SERVER", logged)

    def test_help_of_every_command(self):
        for command in "describe close delete jobs ping status top dashboard".split():
            long = self.output(command, "--help", "--nonsense")
            self.assertEqual(long, self.output("help", command))
            self.assertEqual(long, self.output(command, "-h"))
            self.assertTrue(long.startswith(f"Usage: gradfoldctl {command} "))
            self.assertIn(f"  {command} ", self.output("help"))
        self.assertEqual(self.output("help"), self.output("--help"))

    def test_version(self):
        self.assertRegex(self.output("--version"), r"^gradfoldctl \d+\.\d+\.\d+\n$")

    def test_without_arguments_it_shows_examples(self):
        text = self.output()
        for command in ("status", "dashboard", "token", "close", "delete"):
            self.assertRegex(text, rf"\n  gradfoldctl {command} ")

    def test_wrong_command_lines_are_refused_in_one_sentence(self):
        for arguments, expected in (
            (("nonsense",), "unknown command 'nonsense'; `gradfoldctl help`"),
            (("delte",), "unknown command 'delte'; did you mean 'delete'?"),
            (("help", "nonsense"), "unknown command 'nonsense'"),
            (("jobs", "x"), "unexpected argument 'x'"),
            (("describe",), "JOB is missing"),
            (("describe", "a", "b"), "unexpected argument 'b'"),
            (("jobs", "--nonsense"), "unknown option '--nonsense'"),
            (("jobs", "-x"), "unknown option '-x'"),
            (("jobs", "--jso"), "did you mean --json?"),
            (("ping", "--cuont=3"), "did you mean --count?"),
            (("jobs", "--json=2"), "expected on or off"),
            (("ping", "--count"), "--count needs a value: --count N"),
            (("ping", "-c", "0"), "from 1 to 1000000"),
            (("ping", "-c", "1k"), "whole number"),
            (("ping", "-c", ""), "whole number"),
            (("ping", "-c", "-1"), "whole number"),
            (("ping", "-c", "18446744073709551617"), "whole number"),
            (("ping", "--timeout", "10"), "with its unit"),
            (("ping", "--timeout", "0s"), "from 1ms to 1d"),
            (("ping", "--timeout", "25h"), "from 1ms to 1d"),
            (("ping", "--server", "nonsense:"), "cannot use address 'nonsense:': "),
            (("ping", "-s", "unix:sock"), "must begin with /"),
            (("ping", "-s", ""), "ADDRESS"),
            (("top", "--interval", "1ms"), "from 50ms"),
        ):
            with self.subTest(arguments=arguments):
                logged = self.error(*arguments, status=USAGE)
                self.assertIn(expected, logged)
                self.assertEqual(logged.count("\n"), 1)

    def test_options_anywhere_and_the_last_one_counts(self):
        self.assertEqual(self.json("ping", "--count=9", "-c", "3")["count"], 3)
        job = self.create([node("a", "f32", [1])])
        self.assertEqual(self.json("describe", "-t", "9s", job)["spec"]["name"], job)
        self.assertEqual(self.json("describe", job, "-t9s")["spec"]["name"], job)
        self.assertIn("NOT_FOUND", self.error("describe", "--", "--json"))

    def test_the_environment_stands_in(self):
        self.error("ping", GRADFOLD_SERVER=NOBODY, GRADFOLD_TIMEOUT="50ms", status=UNREACHABLE)
        logged = self.error("ping", GRADFOLD_TIMEOUT="soon", status=USAGE)
        self.assertIn("cannot use GRADFOLD_TIMEOUT 'soon': expected a time", logged)
        address = "%s:%d" % self.server.address
        self.run_tool("ping", "--server", address, GRADFOLD_SERVER=NOBODY, status=DONE)

    def test_output_that_cannot_be_written(self):
        with open("/dev/full", "w", encoding="ascii") as full:
            done = subprocess.run(
                [binary(), "help"],
                stdout=full,
                stderr=subprocess.PIPE,
                text=True,
                check=False,
                env=self.environment(),
            )
        self.assertEqual((done.returncode, "standard output" in done.stderr), (FILE, True))
