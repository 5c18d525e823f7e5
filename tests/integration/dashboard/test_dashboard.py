# Tests dashboard.c.
"""The dashboard of gradfoldd in a real browser, with a real server and real workers.

`digits` is a training with four workers. It runs during all tests."""

import json
import os
import subprocess
import tempfile
import time
import unittest

import numpy as np
import pytest
import wire
from browser import Browser
from harness import BUILD
from raw_member import announce, member
from raw_training import RawTraining
from server import SCALE, Server, binary, wait_until
from workers import WORLD_SIZE, Workers

import gradfold

pytestmark = pytest.mark.slow

SCREENSHOTS = os.path.join(BUILD, "screenshots")
DASHBOARD_BYTES = 300_000
MARKUP = "<mark>name</mark>"

# Changes what the dashboard receives: CHANGE gets the text of each answer and its path.
REPLACE_ANSWERS = """
const real = window.fetch;
window.fetch = async (path, options) => {
  const answer = await real(path, options);
  const text = (CHANGE)(await answer.text(), path);
  return new Response(text, {status: answer.status});
};"""

# Each answer repeats the newest round, as if there were new ones: a thousand until the page has
# MOST, and then one.
MANY_ROUNDS = """(text, path) => {
  const answer = JSON.parse(text);
  if (!path.includes("/rounds"))
    return text;
  let newest = view.rounds.at(-1);
  answer.rounds = Array.from({length: view.rounds.length < MOST ? 1000 : 1}, () => {
    newest = {...newest, id: newest.id + 1000, round: newest.round + 1, time: newest.time + 0.1};
    return newest;
  });
  answer.events = answer.rounds.slice(0, 100).map((round) => (
    {...round, event: "push refused", detail: `round ${round.round}`}));
  return JSON.stringify(answer);
}"""

# Scrolls for two seconds. Returns the times of all frames in milliseconds.
SCROLL = """
return new Promise((resolve) => {
  const times = [];
  const next = (time) => {
    times.push(time);
    scrollTo(0, (time / 2) % (document.documentElement.scrollHeight - innerHeight));
    if (time < times[0] + 2000)
      requestAnimationFrame(next);
    else
      resolve(times.slice(1).map((time, i) => time - times[i]));
  };
  requestAnimationFrame(next);
});"""


def start_training(workers, address, job, step_seconds=0.1):
    return [workers.start(address, job, rank, step_seconds) for rank in range(WORLD_SIZE)]


def push_rounds(client, name, world_size, rounds):
    """Closes rounds as fast as possible."""
    job = client.create_job(name, {"layer.weight": np.zeros(4, np.float32)}, world_size)
    for round in range(rounds):
        pushes = [
            client.push_async(
                job,
                round,
                worker,
                0,
                final=True,
                tensors={"layer.weight": np.full(4, 1 + worker, np.float32)},
                scalars={"loss": (1 + worker / world_size) / (1 + round)},
            )
            for worker in range(world_size)
        ]
        for push in pushes:
            push.wait()
    return job


class Dashboard(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = cls.enterClassContext(tempfile.TemporaryDirectory(prefix="gradfold-"))
        cls.server = cls.enterClassContext(Server("--state-dir", f"{folder}/state"))
        cls.address = "{}:{}".format(*cls.server.address)
        cls.workers = cls.enterClassContext(Workers())
        cls.training = start_training(cls.workers, cls.address, "digits")
        cls.client = cls.enterClassContext(gradfold.connect(cls.address))
        push_rounds(cls.client, "silent", 4, 3)
        cls.browser = cls.enterClassContext(Browser())

    def setUp(self):
        self.browser.look(1000)

    def tearDown(self):
        self.expect_clean_log()

    def open(self, job="", text="live"):
        """Opens the dashboard and waits for a text."""
        self.browser.open("http://{}:{}/#{}".format(*self.server.admin, job))
        self.until_text(text)

    def until_text(self, text, selector="body"):
        try:
            wait_until(lambda: text in self.browser.text(selector), text, 30 * SCALE, 0.1)
        except AssertionError:
            self.fail(f"{text!r} is not in {self.browser.text(selector)!r}")

    def expect_clean_log(self):
        """The console has no errors. Violations of the Content-Security-Policy are errors, too."""
        self.assertEqual([entry["message"] for entry in self.browser.log("browser")], [])

    def leave(self):
        """Closes a page whose requests fail, and forgets their errors. It would go on asking."""
        self.browser.open("about:blank")
        self.browser.log("browser")

    def test_a_share_is_not_shown_as_the_whole_job(self):
        with Server() as other:
            pool = "{},{}:{}".format(self.address, *other.address)
            with gradfold.connect(pool) as client:
                client.create_job("wide", {"weight": np.zeros(4, np.float32)}, 2, spread=True)
                [share] = json.loads(self.server.http("/v1/jobs/wide"))["spread"]["shares"]
                self.open("", f"only share {share} of 2")
                self.open("wide", f"only share {share} of 2; the charts show share {share}")
                self.leave()
                client.delete_job("wide")

    def print_result(self, name, value):
        print(f"result: dashboard, {name}: {value}", flush=True)

    # -- What people see --------------------------------------------------------------------------

    def test_the_server_of_a_member_shows_all_members(self):
        with Server() as server:
            command = server.connect()
            self.addCleanup(command.close)
            announce(command, member(1, "a:7433"), [member(2, MARKUP, None, False, 30)])
            self.browser.open("http://{}:{}/".format(*server.admin))
            self.until_text("working (this machine)", "#members")
            self.assertRegex(self.browser.text("#members"), rf"{MARKUP}\s+left or lost 30 s ago")
            self.leave()

    def test_an_elastic_job_has_progress_live_workers_and_problems_but_no_lanes(self):
        training = RawTraining(self.server, "elastic")
        self.addCleanup(self.client.delete_job, "elastic")
        self.addCleanup(training.close)
        training.train(3, loss=3.5)
        training.compute(2).close()
        self.open(text="step 3 of 1,000, loss 3.5")
        self.until_text("elastic\nno workers for")
        training.compute(1, name=MARKUP, microbatch_us=250_000, phase_us=[10**6, 0, 0, 0, 250_000])
        self.open("elastic", "mean 3.5")
        self.assertRegex(self.browser.text(".figures"), r"^step\s+3 of 1,000\s+loss\s+3.5\s")
        self.until_text("1 worker was lost in micro-batch 2 of step 3")
        training.claim(training.connect(), wire.WANT_STATE, file_step=2, file_age_s=7200)
        self.until_text("checkpoint folder: step 2, 2 h old")
        self.until_text("21 min", "[data-is=remaining]")
        self.until_text("computing 80%", "[data-is=phases]")
        self.until_text(f"1 more worker like {MARKUP}", "[data-is=advice]")
        self.until_text(f"worker joined: {MARKUP}", ".events")
        self.assertRegex(
            self.browser.text("[data-is=live]"), rf"{MARKUP}\s.*\s+computing micro-batch 1"
        )
        self.assertNotIn("on time", self.browser.text("body"))
        self.leave()

    def test_a_chart_stays_in_its_cell_when_it_gets_a_neighbour(self):
        training = RawTraining(self.server, "charted")
        self.addCleanup(self.client.delete_job, "charted")
        self.addCleanup(training.close)
        training.train(3, loss=3.5)
        self.open("charted", "Time a step")
        excess_pixels = """
            return [...document.querySelectorAll(".chart")].map((cell) =>
              cell.querySelector("canvas").offsetWidth - cell.offsetWidth)"""
        wait_until(lambda: self.browser.run(excess_pixels) == [0, 0], "charts that fit")
        self.leave()

    def test_the_loss_is_drawn_over_steps_and_never_backwards(self):
        training = RawTraining(self.server, "stepped")
        self.addCleanup(self.client.delete_job, "stepped")
        self.addCleanup(training.close)
        training.train(4, loss=3.5)
        self.open("stepped", "mean 3.5")
        labels = """
            const labels = document.querySelectorAll(".chart:first-child .dygraph-axis-label-x");
            return [...labels].map((label) => label.innerText).filter(Boolean)"""
        self.assertEqual(self.browser.run(labels)[:3], ["0", "1", "2"])
        resumed = [[step, loss] for loss, step in enumerate((0, 1, 2, 3, 1, 2))]
        rows = self.browser.run("return stepRows(arguments[0])", resumed)
        self.assertEqual(rows, [[0, 0], [1, 4], [2, 5]])
        self.leave()

    def test_all_jobs_are_listed_with_their_states(self):
        self.client.create_job("idle", {"weight": np.zeros(4)}, 2)
        self.open()
        for text in ("silent\n", "digits\nrunning", "idle\nno push yet"):
            self.until_text(text, ".jobs")

    def test_a_notice_is_shown_as_text(self):
        part = gradfold.Part("noticed", "keys")
        self.client.create_job(part, [], 1, durability="memory", internal=True)
        self.client._put(part, "notice", "rank 2 on <b>beta</b> is missing".ljust(1024, "."))
        self.open("noticed", text="rank 2 on <b>beta</b> is missing")
        self.assertEqual(len(self.browser.text("[data-is=notice]")), 1024)
        self.client.delete_job("noticed")
        self.leave()

    @pytest.mark.exhaustive
    def test_silent_job_has_no_workers_and_does_not_look_stuck(self):
        self.open("silent", text="no workers")
        self.assertNotIn("missing", self.browser.text("tbody"))
        self.assertNotIn("waits", self.browser.text())
        said = subprocess.run(
            [
                os.path.join(os.path.dirname(binary()), "gradfoldctl"),
                "status",
                "--server",
                "{}:{}".format(*self.server.address),
            ],
            capture_output=True,
            text=True,
            check=True,
        ).stdout
        # "yet": another test has restarted the server.
        self.assertRegex(said, r"(?m)^silent .* no workers (for .*|yet)$")

    def test_new_job_waits_for_its_workers_and_then_for_a_push(self):
        conn = self.server.connect()
        for part, text in (("meeting", "waits for workers to join"), ("training", "no push yet")):
            conn.call(
                "create_job",
                spec=wire.new(
                    "JobSpec",
                    name="new",
                    nodes=[wire.node()],
                    world_size=72,
                    part=part,
                    internal=part == "meeting",
                ),
            )
            self.open("new", text)
            self.open("", text=f"new\n{text}")
        conn.close()

    def test_killed_worker_is_missing_until_it_returns(self):
        self.open("digits", text="running")
        self.training[3].kill()
        self.until_text("waits for worker 3", ".state")
        self.browser.run("location.hash = ''")
        self.until_text("waits for worker 3", ".jobs")
        self.open("digits", text="missing")
        self.until_text("missing", "tbody tr:nth-child(4)")
        self.assertNotIn("missing", self.browser.text("tbody tr:nth-child(1)"))
        self.training[3] = self.workers.start(self.address, "digits", 3)
        self.until_text("running", ".state")
        self.until_text("workers missing: worker 3", ".events")
        self.until_text("s for worker 3", ".events")

    def test_rounds_in_a_new_part_are_an_interruption(self):
        for part in ("first", "second"):
            push_rounds(self.client, gradfold.Part("interrupted", part), 2, 2)
        self.open("interrupted", text="after an interruption")

    def test_refused_nan_names_worker_and_parameter(self):
        job = self.client.create_job("broken", {"encoder.weight": np.zeros(4, np.float32)}, 2)
        with self.assertRaises(gradfold.NonFinite):
            self.client.push(job, 0, 1, 0, {"encoder.weight": np.full(4, np.nan, np.float32)})
        self.open("broken", text="push refused")
        self.assertRegex(self.browser.text(".events"), "worker 1.*encoder.weight")

    def expect_drawn(self, selector):
        """The canvas is not empty."""
        self.assertGreater(
            self.browser.run(
                """
            const canvas = document.querySelector(arguments[0]);
            const pixels = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
            return pixels.data.filter((value) => value > 0).length""",
                selector,
            ),
            1000,
        )

    def test_scalars_are_curves(self):
        self.open("digits", text="loss")
        self.until_text("mean", "[data-is=scalars]")
        self.expect_drawn("[data-is=scalars] canvas")

    def test_weights_count_in_the_mean(self):
        job = self.client.create_job("weighted", {"w": np.zeros(4, np.float32)}, 2)
        for worker, scalars in enumerate(({"loss": 1, "weight": 3}, {"loss": 5, "weight": 1})):
            self.client.push(job, 0, worker, 0, final=True, scalars=scalars)
        self.open("weighted", text="loss")
        self.until_text("mean 2", "[data-is=scalars]")

    def test_repeated_push_is_an_event(self):
        job = self.client.create_job("repeated", {"w": np.zeros(4, np.float32)}, 2)
        for worker in (0, 1, 1):
            self.client.push(job, 0, worker, 0, final=True)
        for worker in (0, 1):
            self.client.push(job, 1, worker, 0, final=True)
        self.open("repeated", text="worker 1 repeated a push, which counts once")

    def test_rounds_of_a_silent_job_are_drawn_at_once(self):
        self.open("silent", text="loss")
        self.expect_drawn("tbody canvas")

    @pytest.mark.exhaustive
    def test_dashboard_goes_on_after_a_restart_of_the_server(self):
        self.open("digits", text="running")
        first = self.rounds("digits")[0]
        events = self.browser.text(".events")
        self.browser.run("window.isSame = true")
        time.sleep(1)  # the server writes the history once a second
        self.server.kill()
        self.until_text("no answer", "header")
        os.unlink(self.server.port_file)
        places = iter(["{}:{}".format(*a) for a in (self.server.admin, self.server.address)])
        self.server.command = [
            next(places) if word == "127.0.0.1:0" else word for word in self.server.command
        ]
        self.server.start()
        self.until_text("live", "header")
        wait_until(lambda: self.browser.text(".events") != events, "an event")
        self.until_text("server restarted", ".events")
        self.assertEqual(self.rounds("digits")[0], first)
        before = self.browser.text("[data-is=rounds]")
        wait_until(lambda: self.browser.text("[data-is=rounds]") != before, "new rounds")
        self.assertTrue(self.browser.run("return window.isSame"))
        self.browser.log("browser")  # has the failed requests

    @pytest.mark.exhaustive
    def test_one_dashboard_shows_all_servers(self):
        tool = os.path.join(os.path.dirname(binary()), "gradfoldctl")
        with Server() as other:
            addresses = ",".join("{}:{}".format(*one.address) for one in (self.server, other))
            with gradfold.connect("{}:{}".format(*other.address)) as client:
                push_rounds(client, "elsewhere", 2, 3)
            dashboard = subprocess.Popen(
                [tool, "dashboard", "--port", "0", "--server", addresses],
                stdout=subprocess.PIPE,
                text=True,
            )
            try:
                self.browser.open(dashboard.stdout.readline().split()[0])
                for name in ("digits", "elsewhere"):
                    self.until_text(name, ".jobs")
                self.browser.run("location.hash = '#elsewhere'")
                self.until_text("mean", "[data-is=scalars]")
                self.expect_clean_log()
                other.stop()
                stopped = "{}:{}".format(*other.address)
                self.until_text(f"cannot get '/v1/jobs' from '{stopped}'", "header")
                self.browser.run("location.hash = '#digits'")
                self.until_text("running", ".state")
            finally:
                self.leave()
                dashboard.terminate()
                self.assertEqual(dashboard.wait(), 0)
                dashboard.stdout.close()

    def rounds(self, job):
        return json.loads(self.server.http(f"/v1/jobs/{job}/rounds"))["rounds"]

    # -- Names from elsewhere ---------------------------------------------------------------------

    def test_names_are_text_and_never_markup(self):
        self.open("digits", text="loss")
        change = "(text) => text.replace(/loss|0[.]weight|push refused/g, %r)" % MARKUP
        self.browser.run(REPLACE_ANSWERS.replace("CHANGE", change))
        self.browser.run("location.hash = '#silent'")
        self.until_text(MARKUP, "[data-is=scalars]")
        self.browser.run("location.hash = arguments[0]", MARKUP)
        self.until_text(MARKUP, "h1")
        self.assertIsNone(self.browser.run("return document.querySelector('mark')"))
        self.leave()  # there is no such job

    def test_no_other_host_is_asked(self):
        self.browser.log("performance")
        self.open("digits", text="loss")
        events = [
            json.loads(entry["message"])["message"] for entry in self.browser.log("performance")
        ]
        urls = [
            event["params"]["request"]["url"]
            for event in events
            if event["method"] == "Network.requestWillBeSent"
        ]
        self.assertGreater(len(urls), 5)
        own = "http://{}:{}/".format(*self.server.admin)
        self.assertEqual([url for url in urls if not url.startswith((own, "about:"))], [])

    # -- For everybody ----------------------------------------------------------------------------

    def focused(self):
        """Presses Tab. Returns the text of the element that has the focus now. A frame shows it."""
        self.browser.press("Tab")
        text, width = self.browser.run("""
            const style = getComputedStyle(document.activeElement);
            return [document.activeElement.innerText,
                    style.outlineStyle === "none" ? 0 : parseFloat(style.outlineWidth)]""")
        self.assertGreaterEqual(width, 2, text)
        return text

    def test_keyboard_reaches_everything(self):
        self.open(text="digits")
        links = self.browser.run("return [...document.links].map((link) => link.innerText)")
        links.insert(1, "")  # the filter
        self.assertEqual(
            [self.focused().split()[:1] for _ in links], [link.split()[:1] for link in links]
        )
        self.open(text="digits")
        while not self.focused().startswith("digits"):
            pass
        self.browser.press("Enter")
        self.until_text("digits", "h1")
        while self.focused() != "gradfold":
            pass
        self.browser.press("Enter")
        self.until_text("Jobs", "h1")

    def test_screen_reader_finds_its_way(self):
        self.open("digits", text="loss")
        tree = self.browser.devtools("Accessibility.getFullAXTree")["nodes"]
        found = [
            (node["role"]["value"], node.get("name", {}).get("value", ""))
            for node in tree
            if not node["ignored"]
        ]
        roles = {role for role, _ in found}
        self.assertLessEqual({"banner", "main", "heading", "status", "table", "rowheader"}, roles)
        self.assertIn(("heading", "digits"), found)
        pictures = [name for role, name in found if role in ("image", "img", "Canvas")]
        self.assertGreater(len(pictures), 4 + 2)  # the lanes of the workers, and charts
        self.assertNotIn("", pictures)
        self.assertEqual(self.browser.run("return document.documentElement.lang"), "en")
        self.assertIn("digits", self.browser.run("return document.title"))

    # -- Size and speed ---------------------------------------------------------------------------

    @pytest.mark.exhaustive
    def test_dashboard_is_small(self):
        self.open("digits", text="loss")
        # The text is in the document before the browser has painted it.
        paints = "return performance.getEntriesByName('first-contentful-paint')"
        wait_until(lambda: self.browser.run(paints), "the first paint", 30 * SCALE, 0.1)
        paint = self.browser.run(paints)[0]["startTime"]
        size = self.browser.run("""
            return performance.getEntries().filter((entry) => entry.initiatorType !== "fetch")
              .reduce((sum, file) => sum + (file.transferSize ?? 0), 0)""")
        self.print_result("first paint", f"{paint:.0f} ms")
        self.print_result("size", f"{size / 1000:.0f} kB")
        self.assertGreater(size, 10_000)
        self.assertLess(size, DASHBOARD_BYTES)

    def make_rounds(self, most):
        """The dashboard gets a thousand new rounds, and more later if it has fewer than `most`."""
        change = MANY_ROUNDS.replace("MOST", str(most))
        self.browser.run(REPLACE_ANSWERS.replace("CHANGE", change))
        self.browser.run("return turn = turn.then(update)")

    def memory(self):
        """Returns the numbers of DOM nodes and listeners, and the bytes of the JavaScript heap,
        after four updates. Each is the least of three, because the browser frees things late."""
        sizes = []
        for _ in range(4):
            self.browser.run("return turn = turn.then(update)")
            self.assertLessEqual(self.browser.run("return view.rounds.length"), 2000)
        for _ in range(3):
            # Thinning leaves between 800 and 2,000 rounds, which are most of the heap.
            self.browser.run("view.rounds = view.rounds.slice(-500); view.drawCharts()")
            self.browser.devtools("HeapProfiler.collectGarbage")
            metrics = self.browser.devtools("Performance.getMetrics")["metrics"]
            values = {metric["name"]: metric["value"] for metric in metrics}
            sizes.append([values[name] for name in ("Nodes", "JSEventListeners", "JSHeapUsedSize")])
        return [min(column) for column in zip(*sizes)]

    @pytest.mark.exhaustive
    def test_dashboard_can_stay_open(self):
        self.open("digits", text="loss")
        self.browser.devtools("Performance.enable")
        # Stop the page's polling, which would add rounds during a sample.
        self.browser.run("return new Promise((resolve) => { window.poll = resolve; })")
        self.make_rounds(most=1 << 30)
        early = self.memory()
        late = self.memory()
        self.print_result(
            "heap after 5,000 and 9,000 rounds",
            f"{early[2] / 1e6:.1f} MB and {late[2] / 1e6:.1f} MB",
        )
        for before, after in zip(early, late):
            self.assertLess(after, 1.2 * before)

    @pytest.mark.exhaustive
    def test_many_workers_and_rounds(self):
        push_rounds(self.client, "many", 64, 3)
        self.open("many", text="loss")
        self.make_rounds(most=1000)
        frames = sorted(self.browser.run(SCROLL))
        self.print_result(
            "frame with 64 workers and 1,000 rounds",
            f"median {frames[len(frames) // 2]:.0f} ms, longest {frames[-1]:.0f} ms",
        )
        self.assertGreaterEqual(self.browser.run("return view.rounds.length"), 1000)
        rows = self.browser.run("return document.querySelectorAll('tbody tr').length")
        self.assertEqual(rows, 64)

    # -- For human eyes ---------------------------------------------------------------------------

    @pytest.mark.exhaustive
    def test_nothing_is_cut_at_any_width(self):
        os.makedirs(SCREENSHOTS, exist_ok=True)
        for width in (400, 1000, 1800):
            for dark in (False, True):
                self.browser.look(width, dark=dark)
                for name, job, text in (("jobs", "", "digits"), ("job", "digits", "loss")):
                    self.open(job, text)
                    theme = "dark" if dark else "light"
                    self.browser.picture(os.path.join(SCREENSHOTS, f"{name}-{width}-{theme}.png"))
                    self.assertLessEqual(
                        self.browser.run("return document.documentElement.scrollWidth"), width
                    )
