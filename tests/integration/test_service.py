# Tests server/main.c.
"""The server as a service of systemd: what it tells through $NOTIFY_SOCKET."""

import contextlib
import ctypes
import os
import socket
import tempfile
import unittest

from server import Server
from wire import SCALE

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
        except socket.timeout:
            return None

    def forget(self):
        while self.told(0.01):
            pass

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
