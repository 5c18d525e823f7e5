# Tests watch_commands.c, snapshot.c, http_client.c, interrupt.c, output.c.
"""gradfoldctl status and top, and output that only a terminal gets."""

import contextlib
import fcntl
import json
import os
import pty
import re
import select
import signal
import socket
import struct
import subprocess
import tempfile
import termios
import time

import pytest
from server import Server, wait_until
from tool import DONE, INTERRUPTED, NOBODY, SECONDS, TIMEOUT, UNREACHABLE, USAGE, Case, binary, node
from wire import OK


class Terminal:
    """Runs gradfold in a terminal and collects its output in `text`."""

    def __init__(self, case, *arguments, rows=24, columns=100, environment=None):
        self.case, self.text = case, ""
        self.master, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
        self.modes = termios.tcgetattr(terminal)[:4]
        self.pid = os.fork()
        if self.pid == 0:
            os.login_tty(terminal)
            os.chdir(case.folder)
            os.execve(binary(), [binary(), *arguments], environment or case.environment())
        os.close(terminal)
        case.addCleanup(self.close)

    def close(self):
        if self.pid is not None:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
        os.close(self.master)

    def read(self):
        """Reads more output. Returns False at the end."""
        if not select.select([self.master], [], [], SECONDS)[0]:
            self.case.fail(f"silent for {SECONDS} s after: {self.text!r}")
        try:
            data = os.read(self.master, 65536)
        except OSError:  # the other side is closed
            data = b""
        self.text += data.decode()
        return bool(data)

    def expect(self, word):
        """Reads until the word appears. Removes the word and the text before it."""
        end = time.monotonic() + SECONDS
        while word not in self.text:
            if time.monotonic() > end or not self.read():
                self.case.fail(f"no {word!r} in {self.text!r}")
        before, _, self.text = self.text.partition(word)
        return before

    def type(self, keys):
        os.write(self.master, keys)

    def finish(self):
        """Waits for the end and returns the exit status."""
        while self.read():
            pass
        _, status = os.waitpid(self.pid, 0)
        self.pid = None
        return os.waitstatus_to_exitcode(status)


@contextlib.contextmanager
def unresponsive_server():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(SECONDS)
        yield listener, "127.0.0.1:%d" % listener.getsockname()[1]


class Restart(Case):
    """A server that is killed, and the next one with the same state directory."""

    @classmethod
    def setUpClass(cls):
        folder = tempfile.TemporaryDirectory(prefix="gradfold-", dir="/dev/shm")
        cls.addClassCleanup(folder.cleanup)
        cls.server_options = ("--state-dir", os.path.join(folder.name, "state"))
        super().setUpClass()

    def test_what_was_restored(self):
        job = self.create([node("a", "f32", [1])], world_size=3)
        self.push(job, worker=1)
        self.assertNotIn("restored", self.output("status", job))
        self.server.kill()
        self.server.finished = True
        type(self).server = Server(*self.server_options).start()
        self.addClassCleanup(self.server.stop)
        self.assertRegex(self.output("status", job), r"restored .* ago with 1 push of round 0\n")
        self.assertRegex(self.output("ping"), "jobs survive the server, but not the machine")
        self.assertEqual(self.json("ping")["survives"], "server")


class Status(Case):
    def test_missing_workers(self):
        job = self.create([node("a", "f32", [1])], world_size=12)
        for worker in (0, 3, 7):
            self.push(job, worker=worker)
        self.assertRegex(
            self.output("status"), rf"{job} +1 +4 B +[\d.]+ KiB +0 +3/12 .* 1-2,4-6,8-11\n"
        )
        told = self.json("status", job)
        self.assertEqual([j["name"] for j in told["jobs"]], [job])
        self.assertEqual(
            told["jobs"][0]["rounds"][-1]["missing_workers"], [1, 2, 4, 5, 6, 8, 9, 10, 11]
        )

    def test_nobody_is_missing_before_the_first_push_of_a_round(self):
        job = self.create([node("a", "f32", [1])], world_size=2)
        for worker in range(2):
            self.push(job, worker)
        wait_until(
            lambda: re.search(rf"{job} .* 0/2 .* running\n", self.output("status")),
            "the job runs after its first round has closed",
        )

    def test_a_job_that_has_ended(self):
        job = self.create([node("a", "f32", [1])], world_size=2)
        conn = self.server.connect()
        self.assertEqual(conn.call("delete_job", job=job, when_needed=True).code, OK)
        conn.close()
        self.assertRegex(self.output("status"), rf"{job} .* finished .* ago\n")
        self.assertRegex(self.server.log(), f"job ended job={job} ")

    def test_a_forgotten_final_push(self):
        job = self.create([node("a", "f32", [1])], world_size=3)
        self.push(job, 1, [1], final=False)
        self.assertRegex(
            self.output("status", job), r" 0/3 .* 0-2  \(workers that began to push: 1\)\n"
        )
        self.push(job, 1)
        self.assertRegex(self.output("status", job), r" 1/3 .* 0,2\n")

    @pytest.mark.slow
    @pytest.mark.ci
    def test_who_keeps_the_others_waiting(self):
        job = self.create([node("a", "f32", [1])], world_size=2)
        for worker in (0, 1, 0):
            self.push(job, worker)
        self.assertNotIn("has sent nothing", self.output("status", job))  # that is normal
        wait_until(
            lambda: re.search(
                r"\nworker 1 has sent nothing for \d.* s\n", self.output("status", job)
            ),
            "the line about worker 1",
        )

    def test_a_long_list_of_missing_workers_is_cut(self):
        job = self.create([node("a", "f32", [1])], world_size=101)
        for worker in range(0, 101, 2):
            self.push(job, worker=worker)
        self.assertRegex(self.output("status", job), r" 51/101 .* 1,3,5,7,[\d,]*,\.\.\.\n")

    def test_rounds_of_a_job(self):
        job = self.create([node("a", "f32", [1])], world_size=2, retain_rounds=3)
        for round in range(2):
            self.push(job, round=round, final=False)
            self.run_tool("close", "-q", job)
        wait_until(lambda: "closing" not in self.output("status", job), "both rounds are closed")
        text = self.output("status", job)
        for line in (
            rf"{job} +1 +4 B +[\d.]+ KiB +2 +0/2 ",
            r"0  closed +0/2",
            r"1  closed +0/2",
            r"2  open +0/2",
        ):
            self.assertRegex(text, line)

    def test_a_job_whose_workers_meet(self):
        self.create_part("meets", "meeting", internal=True)
        self.push("meets", part="meeting")
        self.assertRegex(self.output("status"), r"\nmeets .* - .* waits for workers to join\n")
        self.assertRegex(self.output("status", "--parts"), r"\nmeets/meeting .* 1/2 .* 1\n")
        self.create_part("meets", "training", number=7)
        self.assertRegex(self.output("status"), r"\nmeets .* 0/2 .* no push yet\n")

    def test_the_server(self):
        told = self.json("status")["server"]
        self.assertEqual(
            (told["metrics"]["ready"], told["address"]), (1, "%s:%d" % self.server.address)
        )
        self.assertGreater(told["metrics"]["memory_limit_bytes"], 1 << 20)
        text = self.output("status")
        self.assertRegex(text, rf"gradfoldd {told['version']} at .*: ready, .* {told['kernels']} ")

    def test_refusals_are_counted(self):
        before = self.json("status")["server"]["replies"].get("NOT_FOUND", 0)
        self.error("describe", "nowhere")
        self.assertEqual(self.json("status")["server"]["replies"]["NOT_FOUND"], before + 1)

    def test_what_fails(self):
        logged = self.error("status", "nowhere")
        self.assertIn("NOT_FOUND", logged)
        logged = self.error("status", "a/../b c%?")
        self.assertIn("NOT_FOUND", logged)
        logged = self.error("status", "--server", NOBODY, status=UNREACHABLE)
        self.assertIn("--server or GRADFOLD_SERVER", logged)
        for address in ("http://127.0.0.1:7433", "user@127.0.0.1:7433", "["):
            self.error("status", "-s", address, status=USAGE)

    def test_a_proxy_is_not_asked(self):
        self.run_tool("status", http_proxy=f"http://{NOBODY}", status=DONE)

    def test_a_server_that_is_unresponsive(self):
        with unresponsive_server() as (_, address):
            self.error("status", "-s", address, "--timeout=200ms", status=TIMEOUT)


class Top(Case):
    def test_looks_once_in_a_pipe(self):
        job = self.create([node("a", "f32", [1])])
        text = self.output("top", "--interval=50ms")
        self.assertEqual(text.count("gradfoldd "), 1)
        self.assertRegex(text, r"rates: pushed \d+\.\d+ GB/s, sent \d+\.\d+ GB/s")
        self.assertIn(job, text)
        self.assertNotIn("\033", text)

    def test_rates_are_those_of_what_happened(self):
        job = self.create([node("a", "f32", [100_000])])
        process = Terminal(self, "top", "--json", "--interval=50ms", "--count=1000000")
        process.expect("\n")
        for _ in range(3):
            self.push(job, 0, [1] * 100_000)
        pushed = rounds = 0.0
        lines = 0
        while lines < 1000 and (rounds < 2.9 or pushed < 1.1e6):
            line = process.expect("\n")
            rates = json.loads(line)["rates"]
            pushed += rates["pushed_gb_per_s"] * rates["seconds"] * 1e9
            rounds += rates["jobs"].get(job, 0) * rates["seconds"]
            lines += 1
        self.assertAlmostEqual(pushed, 1.2e6, delta=1e5)
        self.assertAlmostEqual(rounds, 3, delta=0.1)
        process.type(b"\x03")
        self.assertEqual(process.finish(), DONE)

    def test_ends_when_nobody_reads_its_output(self):
        process = subprocess.Popen(
            [binary(), "top", "--json", "--interval=50ms", "--count=1000000"],
            text=True,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=self.environment(),
        )
        self.addCleanup(process.kill)
        self.assertIn("rates", process.stdout.readline())
        process.stdout.close()
        process.stdout = None
        self.assertEqual(process.communicate(timeout=SECONDS)[1], "")
        self.assertEqual(process.returncode, -signal.SIGPIPE)

    def test_on_a_terminal_until_q(self):
        job = self.create([node("a", "f32", [1])], world_size=3)
        process = Terminal(self, "top", "--interval=50ms")
        process.expect("\033[?1049h")
        process.expect(job)
        self.push(job, worker=0)
        process.expect("1/3")
        process.type(b"xq")
        self.assertEqual(process.finish(), DONE)
        self.assertTrue(process.text.endswith("\033[?25h\033[?1049l"), process.text[-80:])
        self.assertNotIn("xq", process.text)

    def test_ctrl_c_gives_the_terminal_back(self):
        process = Terminal(self, "top", "--interval=60s")
        process.expect("gradfoldd ")
        process.type(b"\x03")
        self.assertEqual(process.finish(), DONE)
        self.assertIn("\033[?1049l", process.text)

    def test_ctrl_c_while_the_server_is_unresponsive(self):
        with unresponsive_server() as (listener, address):
            process = Terminal(self, "top", "--timeout=1h", "--server", address)
            with listener.accept()[0]:
                process.type(b"\x03")
                self.assertEqual(process.finish(), INTERRUPTED)

    def test_modes_of_the_terminal_are_given_back(self):
        process = Terminal(self, "top", "--interval=50ms")
        process.expect("gradfoldd ")
        taken = termios.tcgetattr(process.master)[:4]
        self.assertNotEqual(taken, process.modes)
        copy = os.open(os.readlink(f"/proc/{process.pid}/fd/0"), os.O_RDWR | os.O_NOCTTY)
        self.addCleanup(os.close, copy)  # keeps the terminal open after gradfold ends
        process.type(b"q")
        _, status = os.waitpid(process.pid, 0)
        process.pid = None
        self.assertEqual(os.waitstatus_to_exitcode(status), DONE)
        self.assertEqual(termios.tcgetattr(copy)[:4], process.modes)

    def test_a_small_screen_has_no_more_than_fits(self):
        for _ in range(12):
            self.create([node("a", "f32", [1])])
        for rows in (12, 3):
            process = Terminal(self, "top", "--interval=50ms", rows=rows, columns=40)
            process.expect("\033[J")
            frame = process.expect("\033[J").replace("\033[H", "").replace("\033[K", "")
            lines = frame.split("\r\n")
            self.assertLessEqual(len(lines), rows)
            self.assertLess(max(map(len, lines)), 40)
            self.assertEqual("more jobs" in frame, rows == 12)
            process.type(b"q")
            self.assertEqual(process.finish(), DONE)

    def test_a_server_that_goes_and_comes(self):
        with Server() as other:
            address = "%s:%d" % other.address
            process = Terminal(self, "top", "--interval=50ms", "--server", address)
            process.expect("connections")
            other.terminate()
            other.finish()
            process.expect("NO ANSWER")
            process.type(b"q")
            self.assertEqual(process.finish(), DONE)

    def test_a_server_that_is_away_is_no_screen(self):
        process = Terminal(self, "top", "--server", NOBODY)
        self.assertEqual(process.finish(), UNREACHABLE)
        self.assertNotIn("\033", process.text)
        self.assertIn("--server or GRADFOLD_SERVER", process.text)
        self.error("top", "--server", NOBODY, status=UNREACHABLE)
