# Tests cli/main.c, command_line.c.
"""Options before the command of gradfoldctl."""

from tool import NOBODY, USAGE, Case, node


class OptionsFirst(Case):
    def test_options_mean_the_same_before_the_command(self):
        job = self.create([node("w", "f32", [1])])
        address = "%s:%d" % self.server.address
        for options in (
            ["--server", address],
            [f"--server={address}", "--json"],
            ["--json", "--timeout", "30s", "--server", address],
        ):
            for command in (["jobs"], ["describe", job]):
                self.assertIn(job, self.output(*options, *command, GRADFOLD_SERVER=NOBODY))
        self.assertEqual(self.output("--json", "jobs"), self.output("jobs", "--json"))

    def test_a_value_may_be_the_name_of_a_command(self):
        self.run_tool("token", "init", "secrets")
        self.assertIn(
            "job=delete,", self.output("--job", "delete", "token", "new", "--identity=secrets")
        )

    def test_mistakes_are_named(self):
        for words, reason in (
            (["--server", NOBODY], "the command is missing"),
            (["--server", NOBODY, "jbos", "delete"], "unknown command 'jbos'"),
            (["--sever", NOBODY, "jobs"], "the value of --sever, check"),
            (["--server", NOBODY, "token", "show"], "unknown option '--server'"),
        ):
            self.assertIn(reason, self.error(*words, status=USAGE))

    def test_help_may_follow_options(self):
        for word in ("help", "--help"):
            self.assertEqual(self.output("--server", NOBODY, word), self.output("help"))
        self.assertEqual(self.output("--json", "help", "jobs"), self.output("jobs", "--help"))
