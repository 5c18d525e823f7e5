"""The command gradfold: what it passes on to gradfoldctl, and the runs of this machine."""

import fcntl
import json
import os
import re
import sys
import time

from tool import NOBODY, UNREACHABLE, USAGE, Case, binary, node


class PassingOn(Case):
    program = "gradfold"

    def test_commands_for_servers_keep_their_output_and_status(self):
        job = self.create([node("a", "f32", [1])])
        self.assertIn(job, self.json("jobs"))
        said = self.error("ping", "-s", NOBODY, "-t", "50ms", status=UNREACHABLE)
        self.assertTrue(said.startswith("gradfold ping: cannot connect"), said)
        self.assertRegex(self.output("--version"), r"^gradfold \d+\.\d+\.\d+\n$")

    def test_commands_for_servers_load_neither_numpy_nor_the_library(self):
        os.mkdir(self.path("broken"))
        self.write("broken/numpy.py", "raise SystemExit('NumPy is imported')")
        path = f"{self.path('broken')}:{os.environ['PYTHONPATH']}"
        for command in ("jobs", "status", "help"):
            self.run_tool(command, PYTHONPATH=path, GRADFOLD_LIBRARY="/nowhere")

    def test_gradfoldctl_is_found_beside_a_link_to_the_script(self):
        os.symlink(binary("gradfold"), self.path("link"))
        self.program = self.path("link")
        self.run_tool("ping", PATH=os.path.dirname(sys.executable))

    def test_files_in_the_current_directory_replace_no_module(self):
        for module in ("argparse", "numpy", "gradfold"):
            self.write(f"{module}.py", "raise SystemExit('replaced')")
        self.assertIn("--nproc-per-node", self.output("help", "run"))

    def test_the_help_of_run_begins_with_a_few_common_options(self):
        first_group = self.output("help", "run").partition("options:\n")[2].partition("\n\n")[0]
        self.assertEqual(
            [line.split()[0] for line in first_group.splitlines() if line.startswith("  --")],
            ["--nproc-per-node", "--hosts", "--resume", "--fresh", "--detach"],
        )

    def test_a_mistyped_command_gets_a_suggestion(self):
        for typed, meant in (("rnu", "run"), ("checkpoint", "checkpoints"), ("delte", "delete")):
            self.assertIn(f"did you mean '{meant}'?", self.error(typed, status=USAGE))
        self.assertIn("`gradfold help` lists", self.error("train.py", status=USAGE))


class RunsOfThisMachine(Case):
    """No variable names a server, and no server has the default address."""

    program = "gradfold"

    def environment(self, **more):
        variables = super().environment(XDG_STATE_HOME=self.folder)
        del variables["GRADFOLD_SERVER"], variables["GRADFOLD_ADMIN"]
        return {**variables, **more}

    def report(self, name, state, age=0, is_locked=False, host="a", **more):
        os.makedirs(self.path("gradfold-status"), exist_ok=True)
        run = {"name": name, "state": state, "detail": "at step 7", "host": host, "lines": ["x"]}
        text = json.dumps({**run, "time": time.time() - age, **more})
        path = self.path(self.write(f"gradfold-status/{name}.{host}.{age}.json", text))
        if is_locked:
            file = open(path, "rb")
            self.addCleanup(file.close)
            fcntl.flock(file, fcntl.LOCK_EX)

    def test_runs_with_a_launcher_come_first_and_then_the_newest(self):
        self.report("old", "finished", age=7230)
        self.report("killed", "running")
        self.report("alive", "running", age=1, is_locked=True)
        self.write("gradfold-status/damaged.json", "{")
        self.assertEqual(
            self.output("status").splitlines()[:5],
            [
                "alive  running at step 7",
                "  x",
                "",
                "killed  unknown (its launcher here was killed)",
                "old  finished at step 7 (2.0 h ago)",
            ],
        )
        told = self.json("status", "old")
        self.assertEqual([run["name"] for run in told["runs"]], ["old"])
        self.assertEqual(sorted(told), ["jobs", "runs", "server"])

    def test_machines_with_one_home_directory_show_one_run(self):
        self.report("job", "failed", age=100)
        self.report("job", "running", is_locked=True, host="b")
        self.report("job", "running", is_locked=True, host="c")
        self.assertEqual(len(self.json("status", "job")["runs"]), 1)

    def test_only_ten_runs_are_shown(self):
        for age in range(12):
            self.report(f"job-{age}", "finished", age)
        self.assertIn("\n... and 2 older runs\n", self.output("status"))

    def test_a_report_cannot_control_the_terminal(self):
        self.report("job", "failed", detail="\x1b[2J\x9b\ud800", lines=["a\nb\x07", 7], time="x")
        text = self.output("status", "job")
        self.assertTrue(text.startswith("job  failed ?[2J??\n  a?b?\n"), text)
        self.assertIsNone(re.search(r"[^\n -~]", text))

    def test_mistakes_are_errors_also_if_there_are_runs(self):
        self.report("job", "finished")
        self.assertIn("cannot find 'other' on this machine", self.error("status", "other"))
        self.assertIn("unknown option", self.error("status", "--nonsense", status=USAGE))
        self.assertIn("with its unit", self.error("status", "--timeout", "1", status=USAGE))

    def test_a_named_server_hides_the_runs(self):
        self.report("mine", "finished")
        admin = "%s:%d" % self.server.admin
        self.assertNotIn("mine", self.output("status", "--admin", admin))
        self.assertNotIn("mine", self.output("status", GRADFOLD_ADMIN=admin))
