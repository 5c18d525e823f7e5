"""Prometheus watches a training with the files of deploy/. Every query of the dashboard must return
data, and every alert must be valid."""

import itertools
import json
import math
import os
import re
import resource
import shutil
import subprocess
import tempfile
import threading
import time
import types
import unittest
import urllib.error
import urllib.parse
import urllib.request

import pytest
import server
from case import push_message, tensor
from ports import reserve_port
from raw_training import RawTraining
from server import wait_until
from test_files import HERE, metric_names, run, text_of
from test_tls import SecureConnection, SecureServer, any_server, make_certificate
from wire import F32, MAGIC, OK, PREFIX, SCALE, new, node, request_header

pytestmark = pytest.mark.exhaustive

WORKERS = 4
FEW = 80  # descriptors


def impatient(rules):
    """Alerts that fire after seconds instead of minutes."""
    for pattern, short in (
        (r"for: \w+", "for: 0s"),
        (r"\[5m\]", "[20s]"),
        (r"> (120|300)\b", "> 1"),
    ):
        rules = re.sub(pattern, short, rules)
    return rules


class Prometheus:
    """Prometheus with deploy/monitoring/prometheus.yml, other addresses, and shorter intervals."""

    def __init__(self, folder, servers):
        """folder: has the files of /tokens."""
        with open(os.path.join(folder, "prometheus.yml"), "w", encoding="utf-8") as file:
            targets = ", ".join("%s:%d" % server.admin for server in servers)
            text = text_of("monitoring/prometheus.yml").replace("gradfoldd:7434", targets)
            text = text.replace("/tokens/", f"{folder}/")
            file.write(text.replace("_interval: 5s", "_interval: 1s"))
        with open(os.path.join(folder, "alerts.yml"), "w", encoding="utf-8") as file:
            file.write(impatient(text_of("monitoring/alerts.yml")))
        self.url = f"http://127.0.0.1:{reserve_port()}"
        self.log_path = os.path.join(folder, "prometheus.log")
        with open(self.log_path, "wb") as log:
            self.process = subprocess.Popen(
                [
                    "prometheus",
                    f"--config.file={folder}/prometheus.yml",
                    f"--storage.tsdb.path={folder}/data",
                    f"--web.listen-address={self.url.removeprefix('http://')}",
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def get(self, path, **parameters):
        query = urllib.parse.urlencode(parameters)
        with urllib.request.urlopen(f"{self.url}/api/v1/{path}?{query}", timeout=10) as answer:
            return json.load(answer)["data"]

    def ask(self, expression):
        return self.get("query", query=expression)["result"]

    def answers(self):
        if self.process.poll() is not None:
            with open(self.log_path, encoding="utf-8") as log:
                raise AssertionError(f"prometheus ended:\n{log.read()[-2000:]}")
        try:
            return self.ask("gradfoldd_rounds_closed_total")
        except urllib.error.URLError, ConnectionError:
            return False

    def stop(self):
        self.process.terminate()
        self.process.wait()


def tokens(folder, identity):
    """Runs the commands of the service "tokens" in torchrun/compose.yaml."""
    commands = re.search(r"command:\n +- \|\n((?: {8}.*\n)+)", text_of("torchrun/compose.yaml"))[1]
    commands = commands.replace("/tokens/", f"{folder}/").replace("/var/lib/gradfold", identity)
    commands = commands.replace("/worker-token/", f"{folder}/").replace("sleep 20m", "exit")
    if os.geteuid() != 0:
        commands = re.sub(r"-m 400 -o \d+", "-m 600", commands)
    subprocess.run(
        ["bash", "-ec", commands],
        check=True,
        env={
            **os.environ,
            "PATH": f"{server.BIN[0]}:{os.environ['PATH']}",
            "GRADFOLDD_IDENTITY": identity,
        },
    )


def push_rounds(secure_server, worker, stop):
    """Trains as worker of the job "digits", with up to fifty rounds a second."""
    conn = SecureConnection(secure_server)
    for round in itertools.count():
        message, body = push_message(
            "digits", [tensor(0, [1] * 1000)], worker=worker, round=round, final=True
        )
        conn.call("push", message, body)
        conn.call("pull", job="digits", round=round, nodes=[0], wait_ms=1000)
        if stop.wait(0.02):
            break
    conn.close()


def expressions():
    """The titles and queries of all panels, as Grafana sends them."""
    for panel in json.loads(text_of("monitoring/grafana", "dashboard.json"))["panels"]:
        for target in panel["targets"]:
            query = target["expr"].replace("$__rate_interval", "1m").replace("$instance", ".*")
            yield panel["title"], query


@unittest.skipUnless(shutil.which("prometheus"), "prometheus is not installed")
class Monitoring(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.folder = tempfile.TemporaryDirectory(prefix="gradfold-monitoring-")
        cls.addClassCleanup(cls.folder.cleanup)
        state = tempfile.TemporaryDirectory(prefix="gradfold-", dir="/dev/shm")
        cls.addClassCleanup(state.cleanup)
        cls.server = SecureServer("--state-dir", state.name).start()
        tokens(cls.folder.name, cls.server.identity)
        cls.addClassCleanup(cls.server.kill)
        conn = SecureConnection(cls.server)
        conn.call(
            "create_job",
            spec=new("JobSpec", name="digits", nodes=[node(F32, [1000])], world_size=WORKERS),
        )
        conn.close()
        stop = threading.Event()
        for worker in range(WORKERS):
            thread = threading.Thread(target=push_rounds, args=(cls.server, worker, stop))
            thread.start()
            cls.addClassCleanup(thread.join)
        cls.addClassCleanup(stop.set)
        cls.prometheus = Prometheus(cls.folder.name, [cls.server])
        cls.addClassCleanup(cls.prometheus.stop)
        wait_until(cls.prometheus.answers, "a scrape")
        several = "min(count_over_time(gradfoldd_job_open_round[1m])) >= 3"
        wait_until(lambda: cls.prometheus.ask(several), "three scrapes", pause=0.2)

    def test_every_panel_has_something_to_draw(self):
        asked = list(expressions())
        self.assertGreater(len(asked), 20)
        for title, query in asked:
            with self.subTest(title, query=query):
                self.assertTrue(self.prometheus.ask(query), "no data")

    def test_the_panels_show_that_the_training_continues(self):
        titles = dict(expressions())
        rounds = self.prometheus.ask(titles["Rounds a second"])
        self.assertEqual(rounds[0]["metric"]["exported_job"], "digits")
        self.assertGreater(float(rounds[0]["value"][1]), 0)
        connected = self.prometheus.ask(titles["Workers connected"])
        self.assertGreaterEqual(float(connected[0]["value"][1]), WORKERS)

    def test_every_metric_that_is_named_is_served(self):
        with open(f"{self.folder.name}/prometheus", encoding="ascii") as file:
            authorization = f"Bearer {file.read().strip()}"
        request = urllib.request.Request(
            "https://%s:%d/metrics" % self.server.admin, headers={"Authorization": authorization}
        )
        with urllib.request.urlopen(request, context=any_server()) as answer:
            served = metric_names(answer.read().decode())
        for path in (("monitoring/grafana", "dashboard.json"), ("monitoring/alerts.yml",)):
            named = metric_names(text_of(*path))
            self.assertEqual(sorted(named - served), [], path)

    def test_every_alert_is_evaluated_and_none_fires(self):
        def evaluated():
            groups = self.prometheus.get("rules")["groups"]
            rules = [rule for group in groups for rule in group["rules"]]
            return rules if rules and all(r["health"] != "unknown" for r in rules) else False

        rules = wait_until(evaluated, "alerts are evaluated", pause=0.2)
        self.assertEqual(len(rules), len(re.findall(r"- alert:", text_of("monitoring/alerts.yml"))))
        for rule in rules:
            self.assertEqual((rule["health"], rule["state"]), ("ok", "inactive"), rule)


class FaultyServer(SecureServer):
    """A server with the identity of others, a certificate that ends soon, and a small disk."""

    def __init__(self, folder, *options, state=False, **others):
        super().__init__(
            "--tls-cert",
            f"{folder}/gradfoldd.crt",
            "--tls-key",
            f"{folder}/gradfoldd.key",
            *options,
            **others,
        )
        self.identity = self.command[-1] = f"{folder}/identity"
        disk = os.path.join(self.folder.name, "disk")
        os.mkdir(disk)
        if state:
            self.command += ["--state-dir", f"{disk}/state"]
        self.command = [
            "unshare",
            "--mount",
            "sh",
            "-ec",
            'mount -t tmpfs -o size=64m none "$0"; exec "$@"',
            disk,
            *self.command,
        ]

    def disk(self):
        """The folder of the disk, which only the server sees."""
        return f"/proc/{self.process.pid}/root{self.folder.name}/disk"

    def create(self, name, elements=1, **fields):
        """Creates a job for two workers. Returns the connection."""
        conn = SecureConnection(self)
        spec = new("JobSpec", name=name, nodes=[node(F32, [elements])], world_size=2, **fields)
        assert conn.call("create_job", spec=spec).code == OK
        return conn


@unittest.skipUnless(
    shutil.which("prometheus") and os.geteuid() == 0,
    "needs Prometheus, and root to mount a small disk",
)
class Faults(unittest.TestCase):
    """Faults of real servers."""

    # These would need a server without TLS, and one with a bug.
    NOT_TRIED = {"GradfoldInsecure", "GradfoldInternalError"}

    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="gradfold-monitoring-")
        self.addCleanup(folder.cleanup)
        self.folder = folder.name
        make_certificate(
            self.folder, "gradfoldd", "-days", "7", "-addext", "subjectAltName=DNS:gradfoldd"
        )

    def start(self, *options, **others):
        server = FaultyServer(self.folder, *options, **others)
        self.addCleanup(server.kill)
        return server.start()

    def lose_workers(self, server):
        """One job loses all workers, another one loses one of two. A third one gets a NaN."""
        for job, workers, value in (("gone", 2, 1), ("stuck", 1, 1), ("nan", 1, math.nan)):
            conn = server.create(job)
            for worker in range(workers):
                conn.call(
                    "push", *push_message(job, [tensor(0, [value])], worker=worker, final=True)
                )
            conn.close()

    def stall_elastic_job(self, server):
        """Three workers die in one micro-batch, and a fourth one freezes."""
        secure = types.SimpleNamespace(connect=lambda: SecureConnection(server))
        training = RawTraining(secure, "elastic")
        self.addCleanup(training.close)
        for _ in range(3):
            training.compute(1).close()
        training.compute(1)

    def fill_memory(self, server):
        """A job reserves nearly all memory, with room for one push, so a second job is refused. A
        worker stops in the middle of its push, and another one waits for that room."""
        elements = 13 << 18
        first = server.create("large", elements, retain_rounds=4, round_bytes=4 * elements)
        spec = new("JobSpec", name="second", nodes=[node(F32, [elements])], world_size=2)
        self.assertNotEqual(first.call("create_job", spec=spec).code, OK)
        for worker, conn in enumerate((first, SecureConnection(server))):
            self.addCleanup(conn.close)
            message, _ = push_message("large", [tensor(0, shape=[elements])], worker=worker)
            header = request_header("push", 9, message)
            conn.send_raw(PREFIX.pack(MAGIC, len(header), 4 * elements) + header + bytes(100))

    def fill_places(self, server):
        """There are more workers than --max-connections, and somebody tries tokens."""
        for _ in range(60):
            conn = SecureConnection(server, greets=False)
            conn.call("hello", protocol=1, token="gf1,key=" + "A" * 43)
            conn.close()
        for _ in range(12):
            conn = SecureConnection(server, greets=False)
            self.addCleanup(conn.close)
            conn.call("hello", protocol=1, token=server.token())

    def fill_descriptors(self, server):
        while server.held()[0] < 0.93 * FEW:
            self.addCleanup(SecureConnection(server).close)

    def crash(self, server):
        """Prometheus sees each of the starts."""
        for starts in range(1, 4):
            server.kill()
            os.unlink(server.port_file)
            server.start()
            address = "%s:%d" % server.admin
            query = f'changes(process_start_time_seconds{{instance="{address}"}}[5m]) >= {starts}'
            wait_until(lambda query=query: self.prometheus.ask(query), "a scrape", pause=0.2)
        server.kill()

    def fired(self):
        """The alerts that have fired at any time."""
        return {
            one["metric"]["alertname"]
            for one in self.prometheus.ask("last_over_time(ALERTS{alertstate='firing'}[5m])")
        }

    def test_each_alert_fires(self):
        busy = self.start("--max-connections", "10", state=True)
        small = self.start("--memory", "96MiB")
        short = self.start()  # a server that knows its limit at the start stays well below it
        resource.prlimit(short.process.pid, resource.RLIMIT_NOFILE, (FEW, FEW))
        crashing = self.start("--admin", f"127.0.0.1:{reserve_port()}")
        tokens(self.folder, busy.identity)
        shutil.copy(f"{self.folder}/gradfoldd.crt", f"{self.folder}/server.crt")
        self.prometheus = Prometheus(self.folder, [busy, small, short, crashing])
        self.addCleanup(self.prometheus.stop)
        wait_until(lambda: len(self.prometheus.answers() or ()) == 4, "a scrape of each server")
        self.stall_elastic_job(short)
        self.lose_workers(busy)
        time.sleep(1.5)  # the refusal counts from the first scrape of the job on
        self.lose_workers(busy)
        with open(f"{busy.disk()}/filler", "wb") as file:
            file.write(bytes(58 << 20))
        self.fill_places(busy)
        self.fill_memory(small)
        self.fill_descriptors(short)
        self.crash(crashing)
        shutil.rmtree(f"{busy.disk()}/state")
        expected = (
            set(re.findall(r"- alert: (\w+)", text_of("monitoring/alerts.yml"))) - self.NOT_TRIED
        )
        try:
            wait_until(lambda: self.fired() >= expected, "all alerts", 40 * SCALE, pause=0.5)
        except AssertionError:
            self.assertEqual(self.fired(), expected)


@unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
class Alerts(unittest.TestCase):
    def test_they_fire_when_they_should(self):
        """alerts_test.yml has time series and the alerts that must follow from them."""
        done = run("promtool", "test", "rules", os.path.join(HERE, "alerts_test.yml"))
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_each_of_them_is_tested(self):
        with open(os.path.join(HERE, "alerts_test.yml"), encoding="utf-8") as file:
            tested = set(re.findall(r"alertname: (\w+)", file.read()))
        self.assertEqual(
            tested, set(re.findall(r"- alert: (\w+)", text_of("monitoring/alerts.yml")))
        )
