# Tests server/main.c.
"""The server as a service: what it tells systemd and Prometheus, and its log file."""

import contextlib
import ctypes
import os
import signal
import socket
import tempfile
import unittest

import pytest
from case import push_message, tensor
from server import Server, wait_until
from wire import F32, OK, SCALE, new, node

WATCHDOG_S = 1.2 * min(SCALE, 3)
SEIZE, INTERRUPT, DETACH, ANY_THREAD = 0x4206, 0x4207, 17, 0x40000000


@contextlib.contextmanager
def stuck(thread):
    """Stops one thread of another process."""
    ptrace = ctypes.CDLL(None, use_errno=True).ptrace
    ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]

    def call(request):
        if ptrace(request, thread, None, None) != 0:
            raise unittest.SkipTest(f"ptrace: {os.strerror(ctypes.get_errno())}")

    call(SEIZE)
    call(INTERRUPT)
    os.waitpid(thread, ANY_THREAD)
    try:
        yield
    finally:
        call(DETACH)


class Systemd(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory(prefix="gradfold-")
        self.addCleanup(folder.cleanup)
        self.path = os.path.join(folder.name, "notify")
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(self.socket.close)
        self.socket.bind(self.path)

    def told(self, seconds=10 * SCALE):
        """The next message, or None."""
        self.socket.settimeout(seconds)
        try:
            return self.socket.recv(100).decode()
        except TimeoutError:
            return None

    def forget(self):
        while self.told(0.01):
            pass

    @pytest.mark.slow
    def test_it_hears_that_the_server_is_ready_lives_and_stops(self):
        environment = {"NOTIFY_SOCKET": self.path, "WATCHDOG_USEC": str(int(WATCHDOG_S * 1e6))}
        with Server("--io-threads", "2", environment=environment) as server:
            self.assertEqual(self.told(), "READY=1")
            self.assertEqual(self.told(), "WATCHDOG=1")
            threads = [int(name) for name in os.listdir(f"/proc/{server.process.pid}/task")]
            watched = []  # a sanitizer has a thread, too, which is no I/O loop
            for thread in threads:
                with stuck(thread):
                    self.forget()
                    self.told(WATCHDOG_S / 2)  # a loop that has just turned counts once more
                    self.forget()
                    if self.told(WATCHDOG_S) is None:
                        watched.append(thread)
                self.assertEqual(self.told(), "WATCHDOG=1")
            self.assertIn(server.process.pid, watched)
            self.assertGreaterEqual(len(watched), 2)
            server.terminate()
            while (last := self.told()) == "WATCHDOG=1":
                pass
            self.assertEqual(last, "STOPPING=1")

    def test_without_a_watchdog_it_hears_only_the_start(self):
        with Server(environment={"NOTIFY_SOCKET": self.path}):
            self.assertEqual(self.told(), "READY=1")
            self.assertIsNone(self.told(0.5))


class LogFile(unittest.TestCase):
    def log_job(self, server, name):
        spec = new("JobSpec", name=name, nodes=[node(F32, [1])], world_size=1)
        with contextlib.closing(server.connect()) as conn:
            self.assertEqual(conn.call("create_job", spec=spec).code, OK)
        wait_until(lambda: name in server.log(), "a line in the log")

    def test_sighup_continues_a_rotated_log_in_a_new_file(self):
        with Server() as server:
            os.chmod(server.log_path, 0o600)
            for job in ("job-of-monday", "job-of-tuesday"):
                os.rename(server.log_path, f"{server.log_path}.1")
                server.process.send_signal(signal.SIGHUP)
                wait_until(
                    lambda: (
                        {os.readlink(f"/proc/{server.process.pid}/fd/{fd}") for fd in (1, 2)}
                        == {os.path.realpath(server.log_path)}
                    ),
                    "both outputs have left the old file",
                )
                self.log_job(server, job)
                self.assertEqual(os.stat(server.log_path).st_mode & 0o777, 0o600)
            self.assertNotIn("monday", server.log())

    def test_a_link_in_the_place_of_the_log_is_not_followed(self):
        with Server() as server:
            os.rename(server.log_path, f"{server.log_path}.1")
            os.symlink(f"{server.log_path}.other", server.log_path)
            server.log_path += ".1"
            server.process.send_signal(signal.SIGHUP)
            wait_until(lambda: "cannot open a new log file" in server.log(), "a warning")
            self.log_job(server, "job-of-monday")


class Metrics(unittest.TestCase):
    def test_an_ended_job_does_not_wait_for_workers(self):
        """The alert GradfoldRoundStuck would fire for as long as the server keeps the job."""
        no_age = 'gradfoldd_job_open_round_age_seconds{job="j"} 0\n'
        with Server() as server, contextlib.closing(server.connect()) as conn:
            conn.call(
                "create_job", spec=new("JobSpec", name="j", nodes=[node(F32, [1])], world_size=2)
            )
            pushed = conn.call("push", *push_message("j", [tensor(0, [1])], final=True))
            self.assertEqual(pushed.code, OK)
            wait_until(lambda: no_age not in server.http("/metrics"), "an age", pause=0.1)
            self.assertEqual(conn.call("delete_job", job="j", when_needed=True).code, OK)
            self.assertIn(no_age, server.http("/metrics"))
