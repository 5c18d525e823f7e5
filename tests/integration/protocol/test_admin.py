"""The admin interface: health, metrics, and jobs as JSON."""

import gzip
import json
import re
import shutil
import subprocess
import unittest
import urllib.error
import urllib.request

import pytest
import wire
from case import ServerCase, tensor
from wire import F32, node


class Admin(ServerCase):
    def status(self, path):
        try:
            self.server.http(path)
            return 200
        except urllib.error.HTTPError as error:
            error.close()
            return error.code

    def prepared(self):
        job = self.create(
            [node(F32, [2], name="w"), node(F32, [3], requires_grad=False)], 3, quorum=2
        )
        self.accept(job, [tensor(0, [1, 2])], worker=2, final=True)
        self.accept(job, [tensor(0, [1, 2])], worker=0)
        return job

    def test_health_and_readiness(self):
        self.assertEqual((self.status("/healthz"), self.status("/readyz")), (200, 200))

    def test_unknown_pages_are_404(self):
        for path in ("/nothing", "/v1", "/v1/jobs/no-such-job", "/v1/jobs/a/b"):
            self.assertEqual(self.status(path), 404, path)

    def test_the_web_page_comes_from_the_server_alone(self):
        url = "http://%s:%d" % self.server.admin
        total, paths = 0, {"/"}
        for path in ("/", "/dashboard.js", "/dashboard.css", "/dygraph.js", "/icon.svg"):
            with urllib.request.urlopen(url + path) as answer:
                body = answer.read()
                self.assertIn("default-src 'self'", answer.headers["Content-Security-Policy"])
            total += len(body)
            if path == "/":
                text = gzip.decompress(body).decode()
                paths = set(re.findall(r'(?:src|href)="([^"#]+)"', text)) - {"v1/jobs"}
        self.assertEqual(paths, {"dashboard.js", "dashboard.css", "dygraph.js", "icon.svg"})
        self.assertLess(total, 300_000)

    def test_metrics_are_there(self):
        self.prepared()
        text = self.server.http("/metrics")
        for word in ("gradfold", "# TYPE", "# HELP"):
            self.assertIn(word, text)

    @unittest.skipUnless(shutil.which("promtool"), "promtool is not installed")
    @pytest.mark.slow
    def test_metrics_please_promtool(self):
        self.prepared()
        done = subprocess.run(
            ["promtool", "check", "metrics"],
            input=self.server.http("/metrics").encode(),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            check=False,
        )
        self.assertEqual((done.returncode, done.stdout), (0, b""))

    def test_counters_grow(self):
        def samples():
            lines = [
                line
                for line in self.server.http("/metrics").splitlines()
                if line and line[0] != "#"
            ]
            return {line.rpartition(" ")[0]: float(line.rpartition(" ")[2]) for line in lines}

        before = samples()
        self.prepared()
        after = samples()
        grown = [name for name in after if after[name] > before.get(name, 0) and "push" in name]
        self.assertTrue(grown, after)

    def test_all_jobs(self):
        job = self.prepared()
        listing = json.loads(self.server.http("/v1/jobs"))
        self.assertIn(job, json.dumps(listing))

    def test_one_job(self):
        job = self.prepared()
        page = json.loads(self.server.http(f"/v1/jobs/{job}"))
        spec = page["spec"]
        self.assertEqual((page["name"], spec["world_size"], spec["quorum"]), (job, 3, 2))
        self.assertEqual([n["name"] for n in spec["nodes"]], ["w", ""])
        self.assertEqual([n["shape"] for n in spec["nodes"]], [[2], [3]])
        round = page["rounds"][0]
        self.assertEqual((round["round"], round["pushes"], round["bytes"]), (0, 2, 16))
        self.assertEqual((round["final_workers"], round["missing_workers"]), ([2], [0, 1]))
        self.assertEqual(round["unfinished_workers"], [0])
        self.assertIn("age_ms", round)

    def test_a_job_with_several_parts(self):
        def parts(path):
            jobs = json.loads(self.server.http(path))["jobs"]
            return [one["part"] for one in jobs if one["name"] == job]

        job = self.name()
        for part, number in (("meeting", 0), ("b", 2), ("a", 1)):
            self.create(
                [node(F32, [1])], name=job, part=part, number=number, internal=part == "meeting"
            )
        self.assertEqual(parts("/v1/jobs"), ["a"])
        self.assertEqual(parts("/v1/jobs?parts=1"), ["meeting", "b", "a"])
        for query, part in (("", "a"), ("?part=meeting", "meeting")):
            page = json.loads(self.server.http(f"/v1/jobs/{job}{query}"))
            self.assertEqual(
                (page["name"], page["part"], page["internal"]), (job, part, part == "meeting")
            )
        self.assertEqual(self.status(f"/v1/jobs/{job}?part=none"), 404)

    def test_pages_of_a_huge_job_do_not_stall_the_wire(self):
        job = self.create([node(F32, [1])] * int(50_000 / wire.SCALE))
        page = json.loads(self.server.http(f"/v1/jobs/{job}"))
        self.assertEqual(page["name"], job)
        self.expect(self.conn.call("delete_job", job=job), wire.OK)


if __name__ == "__main__":
    unittest.main()
