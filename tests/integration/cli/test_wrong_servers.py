"""gradfold with programs that pretend to be a server."""

import contextlib
import http.server
import itertools
import json
import os
import socketserver
import subprocess
import sys
import threading

import pytest
import wire
from server import wait_until
from tool import DONE, TOP, Case, binary

EVIL = "\x1b[2J\x9b1m"  # clears the screen, and makes the text bold
MEMORY_MAX = (300 << 20) * wire.SCALE  # sanitizers need more

# Prints a command's peak memory in KiB. A direct child of pytest would inherit pytest's peak.
MEASURE = """import resource, subprocess, sys
status = subprocess.call(sys.argv[1:], stdout=subprocess.DEVNULL)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
sys.exit(status)"""


def field(number, data):
    """Encodes a field whose value is bytes."""
    varint, left = bytearray(), len(data)
    while left > 127:
        varint.append(left & 127 | 128)
        left >>= 7
    return bytes([number << 3 | 2, *varint, left]) + data


class Worker(socketserver.StreamRequestHandler):
    """Greets a client, and then describes a job with 8 million nodes of two bytes each."""

    def handle(self):
        while prefix := self.rfile.read(wire.PREFIX.size):
            _, size, _ = wire.PREFIX.unpack(prefix)
            request = wire.decode("Request", self.rfile.read(size))
            answer = wire.new("Response", id=request.id, status=wire.new("Status", code=0))
            if request.has("hello"):
                answer.hello = wire.new(
                    "HelloResult",
                    protocol=1,
                    server_id=1,
                    server_version=EVIL,
                    max_header_bytes=1 << 20,
                    max_body_bytes=1 << 20,
                )
            if request.has("list_jobs"):
                answer.list_jobs = wire.new("ListJobsResult", jobs=[EVIL, "$(>ran)", "job"])
            elif request.has("describe_job") and request.describe_job.job == "evil":
                answer.describe_job = wire.new(
                    "DescribeJobResult",
                    job=wire.new(
                        "JobStatus",
                        rounds=[wire.new("RoundStatus", round=0, state=1)],
                        spec=wire.new(
                            "JobSpec",
                            name=EVIL,
                            world_size=1,
                            reduction=1,
                            accumulation=1,
                            non_finite=1,
                            durability=1,
                            nodes=[wire.node(name=EVIL)],
                        ),
                    ),
                )
            header = answer.encode()
            if request.has("describe_job") and request.describe_job.job != "evil":
                header += field(5, field(1, field(1, b"\x12\0" * ((8 << 20) - 100))))
            self.wfile.write(wire.frame(header))


class Admin(http.server.BaseHTTPRequestHandler):
    """Answers with names, numbers and errors that control a terminal."""

    def do_GET(self):
        if self.path == "/metrics":
            text = f'gradfoldd_build_info{{version="{EVIL}",kernels="{EVIL}"}} 1\n'
        elif self.path == "/v1/jobs":
            text = json.dumps({"jobs": [{"name": "job"}]})
        else:
            text = json.dumps(
                {"name": EVIL, "state": EVIL, "rounds": [{"round": 0}], "error": {"message": EVIL}}
            )
        self.send_response(500 if self.path.startswith("/v1/jobs/wrong") else 200)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


class Counter(Admin):
    """Answers with the largest and the smallest numbers in turn."""

    numbers = itertools.cycle([2**63 - 1, -(2**63)])

    def do_GET(self):
        number = next(self.numbers)
        job = {
            "name": "job",
            "number": 2**63 - 1,
            "internal": self.path == "/v1/jobs",
            "rounds": [{"round": number, "pushes": 1, "missing_workers": [2**63 - 1, -(2**63)]}],
        }
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({**job, "jobs": [job, job]}).encode())


class Talker(Admin):
    """Answers with 300 MiB."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        with contextlib.suppress(ConnectionError):
            for _ in range(300):
                self.wfile.write(b" " * (1 << 20))


class WrongServers(Case):
    def serve(self, handler):
        """Returns the address of a program with this handler."""
        program = socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler)
        program.daemon_threads = True
        threading.Thread(target=program.serve_forever, daemon=True).start()
        self.addCleanup(program.server_close)
        self.addCleanup(program.shutdown)
        return "%s:%d" % program.server_address

    def test_nobody_controls_the_terminal(self):
        worker, admin = self.serve(Worker), self.serve(Admin)
        logged = [
            self.output("ping", "-s", worker),
            self.output("jobs", "-s", worker),
            self.output("describe", "evil", "-s", worker),
            self.output("status", "-s", admin),
            self.output("top", "-s", admin),
            self.error("status", "wrong", "-s", admin),
        ]
        for text in logged:
            self.assertIn("?[2J", text)
            self.assertNotIn("\x1b", text)
            self.assertNotIn("\x9b", text)

    def test_the_completion_runs_no_command_in_the_name_of_a_job(self):
        script = (
            'source "$1"; COMP_WORDS=("$2" delete ""); COMP_CWORD=2; _gradfold; '
            'echo "${COMPREPLY[@]}"'
        )
        command = [
            "bash",
            "--norc",
            "-c",
            script,
            "bash",
            f"{TOP}/deploy/packaging/completion.bash",
            binary(),
        ]
        environment = self.environment(GRADFOLD_SERVER=self.serve(Worker))
        offered = wait_until(
            lambda: subprocess.check_output(
                command, cwd=self.folder, env=environment, text=True
            ).split(),
            "the names of jobs",
        )
        self.assertFalse(os.path.exists(self.path("ran")))
        self.assertEqual(offered, ["job"])

    def test_large_numbers_do_not_overflow(self):
        logged = self.output("top", "-i", "50ms", "-s", self.serve(Counter))
        self.assertIn(f"{2**63 - 1},{-(2**63)}", logged)

    @pytest.mark.slow
    @pytest.mark.ci
    def test_an_http_answer_has_a_limit(self):
        logged = self.error("status", "-s", self.serve(Talker), "--timeout", "10m")
        self.assertIn("the answer is too long", logged)

    def test_a_long_answer_takes_little_memory(self):
        done = subprocess.run(
            [sys.executable, "-c", MEASURE, binary(), "describe", "job", "-s", self.serve(Worker)],
            capture_output=True,
            text=True,
            env=self.environment(GRADFOLD_TIMEOUT="5s"),
        )
        self.assertNotEqual(done.returncode, DONE)
        self.assertIn("memory", done.stderr)
        self.assertLess(int(done.stdout) << 10, MEMORY_MAX)
